//! The error type of all commands: a title, a detail, a help line and the exit status that scripts branch on.

use stor_api::client::{Error, SetupError, Tried};
use stor_api::objects::PlacementVerdict;
use stor_api::problem::Problem;
use stor_backup::ErrorKind;
use stor_client::goal::Fault;

use crate::duration::seconds;

/// The exit statuses. Their values are a stable interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// A dry run has printed its plan. This ends the command, and is no failure.
    Planned = 0,
    Failed = 1,
    Usage = 2,
    NotFound = 3,
    Conflict = 4,
    Unauthorized = 5,
    Unreachable = 6,
    TimedOut = 7,
}

/// The error of a failed command.
#[derive(Clone, Debug)]
pub struct Failure {
    pub exit: Exit,
    /// One-line statement of what failed.
    pub title: String,
    /// The cause or further details; may be empty.
    pub detail: String,
    /// The suggested remedy; may be empty.
    pub help: String,
    /// For a rejected placement, the decision and reason for each node.
    pub placement: Vec<PlacementVerdict>,
    /// Print nothing, because the reader of the output has closed the pipe.
    pub quiet: bool,
    /// The controller's error response, if a controller rejected the request.
    pub problem: Option<Box<Problem>>,
}

impl Failure {
    pub fn new(exit: Exit, title: impl Into<String>) -> Self {
        Self {
            exit,
            title: title.into(),
            detail: String::new(),
            help: String::new(),
            placement: Vec::new(),
            quiet: false,
            problem: None,
        }
    }

    pub fn failed(title: impl Into<String>) -> Self {
        Self::new(Exit::Failed, title)
    }

    #[must_use]
    pub fn detail(self, detail: impl Into<String>) -> Self {
        Self {
            detail: detail.into(),
            ..self
        }
    }

    #[must_use]
    pub fn help(self, help: impl Into<String>) -> Self {
        Self {
            help: help.into(),
            ..self
        }
    }

    /// Prefixes the title with the operation that was in progress.
    #[must_use]
    pub fn with_context(mut self, operation: &str) -> Self {
        self.title = format!("{operation}: {}", self.title);
        self
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let exit = match &error {
            Error::NotFound { .. } => Exit::NotFound,
            Error::Conflict(_) => Exit::Conflict,
            // An unsatisfiable placement is not a usage error.
            Error::Invalid(problem) if problem.code() != "no-placement" => Exit::Usage,
            Error::Unauthorized(_) => Exit::Unauthorized,
            Error::Unreachable { .. } => Exit::Unreachable,
            // Without a quorum the cluster is unreachable, and a longer timeout would not have helped.
            Error::TimedOut { tried, .. } if reports_no_quorum(tried) => Exit::Unreachable,
            Error::TimedOut { .. } => Exit::TimedOut,
            Error::Invalid(_) | Error::Failed(_) | Error::Answer { .. } | Error::Endless { .. } => {
                Exit::Failed
            }
        };
        if let Some(problem) = error.problem() {
            let mut failure = Self::new(exit, problem.title.clone());
            failure.help.clone_from(&problem.remedy);
            failure.placement.clone_from(&problem.placement);
            failure.problem = Some(Box::new(problem.clone()));
            // The detail of a rejected placement only repeats the placement table.
            if problem.placement.is_empty() {
                failure.detail.clone_from(&problem.detail);
            }
            return failure;
        }
        let tried = |tried: &[Tried]| {
            tried
                .iter()
                .map(|t| format!("{}: {}", t.url, t.outcome))
                .collect::<Vec<_>>()
                .join("\n")
        };
        match &error {
            Error::Unreachable { tried: list }
                if list.iter().any(Tried::is_certificate_error) =>
            {
                Self::new(exit, "cannot verify the TLS certificate of any controller")
                    .detail(tried(list))
                    .help(
                        "use a token issued by this cluster (--token-file), or pass the CA that signed the \
                         controller's certificate with --ca-file",
                    )
            }
            Error::Unreachable { tried: list } => Self::new(exit, "cannot reach any controller")
                .detail(tried(list))
                .help("check --url or STOR_URL, and that a controller is running at that address"),
            // At least one controller responded and reported that it has no quorum.
            Error::TimedOut { tried: list, .. } if reports_no_quorum(list) => {
                Self::new(exit, "the controllers have no quorum")
                    .detail(tried(list))
                    .help(
                        "start the controllers that are down, or repair the network between them. If their \
                         addresses have changed, restart them with `stor-controller run --seed \
                         NEW-PEER-ADDRESS-OF-ANOTHER` (see \"Changing addresses\" in docs/admin/controllers.md). \
                         If they are lost, see \"Lost controllers\" in docs/admin/recovery.md. Attached volumes keep \
                         working unless one of their replicas fails",
                    )
            }
            Error::TimedOut {
                after, tried: list, ..
            } => Self::new(exit, format!("request timed out after {}", seconds(*after)))
                .detail(tried(list))
                .help(
                    "check the controller logs; run `storctl controller list` against each URL to see that \
                     controller's view of the cluster",
                ),
            other => Self::new(exit, other.to_string())
                .help("compare `storctl --version` with the controller version shown by `storctl status`"),
        }
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        let exit = if fault.is_cancelled {
            Exit::Conflict
        } else {
            Exit::Failed
        };
        Self::new(exit, fault.title)
            .detail(fault.detail)
            .help(fault.remedy)
    }
}

/// Whether any controller responded that it has no quorum.
fn reports_no_quorum(tried: &[Tried]) -> bool {
    tried.iter().any(Tried::is_no_quorum)
}

impl From<SetupError> for Failure {
    fn from(error: SetupError) -> Self {
        let help = match &error {
            SetupError::NoUrl | SetupError::Url { .. } | SetupError::Plain { .. } => {
                "set --url or STOR_URL to https://HOST:PORT, with one URL for each controller"
            }
            SetupError::CaFile { .. } | SetupError::NoCertificate { .. } => "check --ca-file or STOR_CA_FILE",
            SetupError::TokenFile { .. } | SetupError::Token { .. } => {
                "check --token-file or STOR_TOKEN_FILE"
            }
            SetupError::Http { .. } | SetupError::Tls { .. } => "",
        };
        Self::new(Exit::Usage, error.to_string()).help(help)
    }
}

/// Converts an error from writing the command's output.
impl From<stor_backup::Error> for Failure {
    fn from(error: stor_backup::Error) -> Self {
        let exit = match error.kind() {
            ErrorKind::Invalid => Exit::Usage,
            ErrorKind::NotFound | ErrorKind::NoRepository => Exit::NotFound,
            ErrorKind::Denied | ErrorKind::Passphrase => Exit::Unauthorized,
            _ => Exit::Failed,
        };
        Self::new(exit, error.to_string()).help(error.remedy())
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        // A broken pipe is normal, as in `storctl volume list | head -1`.
        let quiet = error.kind() == std::io::ErrorKind::BrokenPipe;
        Self {
            quiet,
            ..Self::failed(format!("cannot write the output: {error}"))
        }
    }
}
