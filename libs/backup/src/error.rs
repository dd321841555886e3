//! Errors, classified by what the caller can do about them.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// The class of an [`Error`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorKind {
    /// The settings or the request are invalid.
    Invalid,
    /// The credentials are wrong or lack a permission.
    Denied,
    /// The backup does not exist.
    NotFound,
    /// The bucket, the directory or the repository file does not exist.
    NoRepository,
    /// The passphrase is wrong, missing or not expected.
    Passphrase,
    /// A backup of another snapshot has this name.
    Exists,
    /// The target has no space left.
    Full,
    /// An object is missing or corrupt.
    Damaged,
    /// Reading the source or writing the sink failed.
    Local,
    /// A network error, a server error, throttling or a timeout. Only this kind is worth a retry.
    Unavailable,
}

/// A failed operation. The message is one line and contains no secret.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
    remedy: Option<&'static str>,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Display) -> Self {
        Self {
            kind,
            message: message.to_string().replace(char::is_control, " "),
            remedy: None,
        }
    }

    pub(crate) fn invalid(message: impl Display) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn damaged(message: impl Display) -> Self {
        Self::new(ErrorKind::Damaged, message)
    }

    pub(crate) fn unavailable(message: impl Display) -> Self {
        Self::new(ErrorKind::Unavailable, message)
    }

    pub(crate) fn local(message: impl Display) -> Self {
        Self::new(ErrorKind::Local, message)
    }

    pub(crate) fn with_remedy(mut self, remedy: &'static str) -> Self {
        self.remedy = Some(remedy);
        self
    }

    /// Returns the class of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns what an operator can do about the error.
    pub fn remedy(&self) -> &str {
        self.remedy.unwrap_or(match self.kind {
            ErrorKind::Invalid => "check the URL and the options of the remote",
            ErrorKind::Denied => "check the credentials and their permissions on the bucket or directory",
            ErrorKind::NotFound => "list the backups with `storctl backup list`",
            ErrorKind::NoRepository => {
                "check the URL, and that the bucket exists or the directory is mounted"
            }
            ErrorKind::Passphrase => "give the passphrase that the repository was created with",
            ErrorKind::Exists => "choose another name, or delete the existing backup",
            ErrorKind::Full => "free space on the target, raise its quota, or delete old backups and purge them",
            ErrorKind::Damaged => {
                "back up the volume under a new name, which repairs the chunks that it still has, and verify this \
                 backup again; if it stays damaged, delete it and use another one"
            }
            ErrorKind::Local => "check the local disk and its free space",
            ErrorKind::Unavailable => "check that the target is reachable, and try again",
        })
    }
}

/// Turns damage into `None`, for callers that can continue without the object.
pub(crate) fn unless_damaged<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind == ErrorKind::Damaged => Ok(None),
        other => other.map(Some),
    }
}

/// Runs CPU or disk work on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    joined(tokio::task::spawn_blocking(work).await)
}

/// Returns the result of a task.
pub(crate) fn joined<T>(result: std::result::Result<Result<T>, tokio::task::JoinError>) -> Result<T> {
    result.map_err(|error| Error::local(format!("a worker stopped: {error}")))?
}

/// Logs the failure of a step that the operation does not depend on.
pub(crate) fn best_effort(step: &str, result: Result<()>) {
    if let Err(error) = result {
        tracing::info!(%error, step, "skipped an optional step in the backup repository");
    }
}
