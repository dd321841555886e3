//! Client errors. They are typed because callers map them to `storctl` exit statuses and to the CSI driver's
//! gRPC codes.

use std::path::PathBuf;
use std::time::Duration;

use thiserror::Error as ThisError;

use super::Response;
use crate::problem::Problem;

/// An error while creating a client.
#[derive(Debug, ThisError)]
pub enum SetupError {
    /// The list of URLs is empty.
    #[error("no controller URL was specified")]
    NoUrl,
    /// A controller URL is invalid.
    #[error("invalid controller URL {url:?}: {why}")]
    Url {
        /// The URL as it was specified.
        url: String,
        /// Why the URL is invalid.
        why: String,
    },
    /// The token would be sent to another machine in plaintext.
    #[error("cannot send the API token to {url} without TLS: it could be intercepted; use https://")]
    Plain {
        /// The URL.
        url: String,
    },
    /// The TLS configuration is invalid.
    #[error("cannot configure TLS: {source}")]
    Tls {
        /// The underlying error.
        source: stor_pki::TrustError,
    },
    /// The CA file contains no valid certificate.
    #[error("the CA file {} contains no valid certificate", path.display())]
    NoCertificate {
        /// The file.
        path: PathBuf,
    },
    /// The CA file cannot be read.
    #[error("cannot read the CA file {}: {source}", path.display())]
    CaFile {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The token file cannot be read.
    #[error("cannot read the token file {}: {source}", path.display())]
    TokenFile {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The token file does not contain a valid API token.
    #[error("cannot parse the token file {}: {source}", path.display())]
    Token {
        /// The file.
        path: PathBuf,
        /// The parse error.
        source: stor_pki::TokenError,
    },
    /// The HTTP client cannot be created.
    #[error("cannot create the HTTP client: {source}")]
    Http {
        /// The underlying error.
        source: reqwest::Error,
    },
}

/// The result of the last attempt on one URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tried {
    /// The base URL.
    pub url: String,
    /// Human-readable description of the result.
    pub outcome: String,
    /// The connection failed, or the controller reported that there is no quorum.
    pub(super) unavailable: bool,
    /// A controller received the request, or the attempt timed out.
    pub(super) slow: bool,
    cause: Cause,
}

/// The causes of a failed attempt that callers distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Certificate,
    NoQuorum,
    Other,
}

impl Tried {
    /// Whether the server's TLS certificate could not be verified.
    pub fn is_certificate_error(&self) -> bool {
        self.cause == Cause::Certificate
    }

    /// Whether the controller responded that the cluster has no quorum.
    pub fn is_no_quorum(&self) -> bool {
        self.cause == Cause::NoQuorum
    }

    pub(super) fn timed_out(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            outcome: "request timed out".to_owned(),
            unavailable: false,
            cause: Cause::Other,
            slow: true,
        }
    }

    pub(super) fn failed(url: &str, error: &reqwest::Error) -> Self {
        let unavailable = error.is_connect() && !error.is_timeout();
        Self {
            url: url.to_owned(),
            outcome: reason(error),
            unavailable,
            slow: error.is_timeout(),
            cause: if is_certificate_error(error) {
                Cause::Certificate
            } else {
                Cause::Other
            },
        }
    }

    pub(super) fn busy(url: &str, response: &Response) -> Self {
        let problem = response.problem();
        let no_quorum = problem.code() == "no-quorum";
        let outcome = if problem.detail.is_empty() {
            problem.title
        } else {
            format!("{}: {}", problem.title, problem.detail)
        };
        Self {
            url: url.to_owned(),
            outcome,
            unavailable: no_quorum,
            cause: if no_quorum { Cause::NoQuorum } else { Cause::Other },
            slow: true,
        }
    }
}

/// An error from an API call.
#[derive(Debug, ThisError)]
pub enum Error {
    /// The object was not found (404).
    #[error("{}", problem_message(problem))]
    NotFound {
        /// The controller's error response.
        problem: Box<Problem>,
        /// Whether an earlier attempt of the same call may have been applied.
        retried: bool,
    },
    /// The request conflicts with the state of the cluster (409, 412).
    #[error("{}", problem_message(.0))]
    Conflict(Box<Problem>),
    /// The request is invalid (400, 413, 422).
    #[error("{}", problem_message(.0))]
    Invalid(Box<Problem>),
    /// The token is missing, invalid or not authorized for this request (401, 403).
    #[error("{}", problem_message(.0))]
    Unauthorized(Box<Problem>),
    /// The controller failed or returned an unexpected status.
    #[error("{}", problem_message(.0))]
    Failed(Box<Problem>),
    /// No controller could be reached.
    #[error("cannot reach any controller ({})", format_attempts(tried))]
    Unreachable {
        /// The last result for each URL.
        tried: Vec<Tried>,
    },
    /// A controller was reachable, but the request did not complete in time.
    #[error("request to {path} timed out after {} s ({})", after.as_secs(), format_attempts(tried))]
    TimedOut {
        /// The request path.
        path: String,
        /// The timeout.
        after: Duration,
        /// The last result for each URL.
        tried: Vec<Tried>,
    },
    /// This version of the client cannot parse the response.
    #[error("cannot parse the response to {path}: {source}")]
    Answer {
        /// The request path.
        path: String,
        /// The parse error.
        source: serde_json::Error,
    },
    /// A list exceeded the maximum number of pages.
    #[error("cannot list {path}: the server returned too many pages")]
    Endless {
        /// The request path.
        path: String,
    },
}

impl Error {
    /// The controller's error response, if one was received.
    pub fn problem(&self) -> Option<&Problem> {
        match self {
            Self::NotFound { problem, .. }
            | Self::Conflict(problem)
            | Self::Invalid(problem)
            | Self::Unauthorized(problem)
            | Self::Failed(problem) => Some(problem),
            Self::Unreachable { .. } | Self::TimedOut { .. } | Self::Answer { .. } | Self::Endless { .. } => {
                None
            }
        }
    }

    pub(super) fn from_problem(problem: Problem, retried: bool) -> Self {
        let problem = Box::new(problem);
        match problem.status {
            404 => Self::NotFound { problem, retried },
            409 | 412 => Self::Conflict(problem),
            400 | 413 | 422 => Self::Invalid(problem),
            401 | 403 => Self::Unauthorized(problem),
            _ => Self::Failed(problem),
        }
    }

    pub(super) fn from_attempts(path: &str, after: Duration, tried: Vec<Tried>) -> Self {
        if tried.iter().any(|t| t.slow) || tried.is_empty() {
            Self::TimedOut {
                path: path.to_owned(),
                after,
                tried,
            }
        } else {
            Self::Unreachable { tried }
        }
    }
}

fn problem_message(problem: &Problem) -> String {
    if problem.detail.is_empty() {
        problem.title.clone()
    } else {
        format!("{}: {}", problem.title, problem.detail)
    }
}

fn format_attempts(tried: &[Tried]) -> String {
    let results: Vec<String> = tried
        .iter()
        .map(|t| format!("{}: {}", t.url, t.outcome))
        .collect();
    if results.is_empty() {
        "the deadline passed before the first attempt".to_owned()
    } else {
        results.join("; ")
    }
}

fn is_certificate_error(error: &(dyn std::error::Error + 'static)) -> bool {
    if let Some(tls) = error.downcast_ref::<rustls::Error>() {
        return matches!(
            tls,
            rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented
        );
    }
    // `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref().and_then(std::io::Error::get_ref) {
        Some(wrapped) => is_certificate_error(wrapped),
        None => error.source().is_some_and(is_certificate_error),
    }
}

/// Why a request failed. reqwest's own message only repeats the URL and says "error sending request".
fn reason(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        return "request timed out".to_owned();
    }
    stor_host::root_cause(error)
}
