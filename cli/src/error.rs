//! How a command fails: what, why, what to do, and the exit status scripts branch on.

use stor_api::client::{Error, SetupError};
use stor_api::objects::PlacementVerdict;
use stor_api::problem::Problem;

use crate::duration::seconds;

/// The pinned exit statuses, but for 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    Failed = 1,
    Usage = 2,
    NotFound = 3,
    Conflict = 4,
    Unauthorized = 5,
    Unreachable = 6,
    TimedOut = 7,
}

/// A command that failed.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    /// What.
    pub(crate) what: String,
    /// Why; may be empty.
    pub(crate) why: String,
    /// What to do; may be empty.
    pub(crate) help: String,
    /// For refused placements: every node and its rule.
    pub(crate) placement: Vec<PlacementVerdict>,
    /// The reader of our output is gone: nothing to say.
    pub(crate) quiet: bool,
    /// What a controller answered, when it was one that refused.
    pub(crate) problem: Option<Box<Problem>>,
}

impl Failure {
    pub(crate) fn new(exit: Exit, what: impl Into<String>) -> Self {
        Self {
            exit,
            what: what.into(),
            why: String::new(),
            help: String::new(),
            placement: Vec::new(),
            quiet: false,
            problem: None,
        }
    }

    pub(crate) fn failed(what: impl Into<String>) -> Self {
        Self::new(Exit::Failed, what)
    }

    #[must_use]
    pub(crate) fn why(self, why: impl Into<String>) -> Self {
        Self {
            why: why.into(),
            ..self
        }
    }

    #[must_use]
    pub(crate) fn help(self, help: impl Into<String>) -> Self {
        Self {
            help: help.into(),
            ..self
        }
    }

    /// What was being done when it happened, put before the rest.
    #[must_use]
    pub(crate) fn during(mut self, doing: &str) -> Self {
        self.what = format!("{doing}: {}", self.what);
        self
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let exit = match &error {
            Error::NotFound { .. } => Exit::NotFound,
            Error::Conflict(_) => Exit::Conflict,
            // A placement that no node satisfies is not a mistake in the command's form.
            Error::Invalid(problem) if problem.code() != "no-placement" => Exit::Usage,
            Error::Unauthorized(_) => Exit::Unauthorized,
            Error::Unreachable { .. } => Exit::Unreachable,
            // The cluster as such is what can't be reached: waiting longer would not have helped.
            Error::TimedOut { tried, .. } if has_no_majority(tried) => Exit::Unreachable,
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
            // The detail of a refused placement is the table in one sentence.
            if problem.placement.is_empty() {
                failure.why.clone_from(&problem.detail);
            }
            return failure;
        }
        let tried = |tried: &[stor_api::client::Tried]| {
            tried
                .iter()
                .map(|t| format!("{}: {}", t.url, t.outcome))
                .collect::<Vec<_>>()
                .join("\n")
        };
        match &error {
            Error::Unreachable { tried: list } if list.iter().any(|one| one.outcome.contains("certificate")) => {
                Self::new(exit, "nobody was reached who is known to be a controller")
                    .why(tried(list))
                    .help(
                        "give the token of this cluster with --token-file: it says by what its controllers are known; or \
                         their certificate with --ca-file",
                    )
            }
            Error::Unreachable { tried: list } => Self::new(exit, "no controller can be reached")
                .why(tried(list))
                .help("check --url or STOR_URL, and that a controller runs there"),
            // Some were reached, and know why they have no answer.
            Error::TimedOut { tried: list, .. } if has_no_majority(list) => {
                Self::new(exit, "the controllers have no majority")
                    .why(tried(list))
                    .help(
                        "start the controllers that are down or repair the network between them; if they have new \
                         addresses, restart them with `stor-controller run --seed NEW-PEER-ADDRESS-OF-ANOTHER` \
                         (\"Changing addresses\" in docs/operations.md); volumes in use go on meanwhile",
                    )
            }
            Error::TimedOut {
                after, tried: list, ..
            } => Self::new(exit, format!("no answer within {}", seconds(*after)))
                .why(tried(list))
                .help(
                    "look at the controllers' logs; `storctl controller list` at each URL shows what it sees",
                ),
            other => Self::new(exit, other.to_string())
                .help("compare `storctl --version` with the controllers' version in `storctl status`"),
        }
    }
}

/// A controller was reached that knows it is cut off from the others.
fn has_no_majority(tried: &[stor_api::client::Tried]) -> bool {
    tried.iter().any(|one| one.outcome.starts_with("no quorum"))
}

impl From<SetupError> for Failure {
    fn from(error: SetupError) -> Self {
        let help = match &error {
            SetupError::NoUrl | SetupError::Url { .. } | SetupError::Plain { .. } => {
                "give --url or STOR_URL as https://HOST:PORT, one for each controller"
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

/// Writing our own output failed.
impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        // `storctl volume list | head -1`: the reader has what it wanted.
        let quiet = error.kind() == std::io::ErrorKind::BrokenPipe;
        Self {
            quiet,
            ..Self::failed(format!("the answer can't be written: {error}"))
        }
    }
}
