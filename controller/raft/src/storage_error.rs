//! Conversion of storage errors to `io::Error`, which openraft's storage traits require.

use std::error::Error;
use std::io;

/// A storage error together with the operation that failed.
#[derive(Debug, thiserror::Error)]
#[error("{operation}: {source}")]
struct OperationError {
    operation: &'static str,
    source: Box<dyn Error + Send + Sync>,
}

/// Returns a function that wraps an error for openraft. The error stops the node.
pub(crate) fn fatal(operation: &'static str) -> impl FnOnce(Box<dyn Error + Send + Sync>) -> io::Error {
    move |source| io::Error::other(OperationError { operation, source })
}

/// Extension trait that applies [`fatal`] to the error of a `Result`.
pub(crate) trait OrFatal<T> {
    /// Returns the value, or a fatal error that names the failed operation.
    fn or_fatal(self, operation: &'static str) -> Result<T, io::Error>;
}

impl<T, E: Into<Box<dyn Error + Send + Sync>>> OrFatal<T> for Result<T, E> {
    fn or_fatal(self, operation: &'static str) -> Result<T, io::Error> {
        self.map_err(|source| fatal(operation)(source.into()))
    }
}

/// Returns an error for corrupt stored data.
pub(crate) fn corrupt(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}
