//! Log setup for the daemons: text on standard error, filtered by `STOR_LOG`.
//!
//! A thread of its own writes the lines, so that a hung disk or a stopped reader of the log stops nothing else.

use std::io::{self, IsTerminal as _};

use thiserror::Error;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;

/// The filter of a daemon that needs no other. rustls warns about every unexpected message, and any client
/// that reaches a port can send those.
pub const DEFAULT_FILTER: &str = "info,rustls=error";

/// Further lines are dropped while this many wait to be written. Each engine has such a queue, at 32 bytes a slot.
const MAX_WAITING_LINES: usize = 2048;

/// `STOR_LOG` is not a valid filter. The message includes the cause.
#[derive(Debug, Error)]
#[error("STOR_LOG={directives:?} is not a valid log filter: {cause}")]
pub struct FilterError {
    directives: String,
    cause: ParseError,
}

/// Installs the global subscriber. `default_filter` applies when `STOR_LOG` is not set. Dropping the guard
/// writes the waiting lines, and ends the log.
///
/// # Panics
///
/// If the process already has a global subscriber.
pub fn init(default_filter: &str) -> Result<WorkerGuard, FilterError> {
    let directives = std::env::var("STOR_LOG").unwrap_or_else(|_| default_filter.to_owned());
    let (writer, guard) = NonBlockingBuilder::default()
        .buffered_lines_limit(MAX_WAITING_LINES)
        .thread_name("log")
        .finish(io::stderr());
    tracing_subscriber::fmt()
        .with_env_filter(filter(directives)?)
        .with_writer(writer)
        .with_ansi(io::stderr().is_terminal())
        .init();
    Ok(guard)
}

fn filter(directives: String) -> Result<EnvFilter, FilterError> {
    EnvFilter::try_new(&directives).map_err(|cause| FilterError { directives, cause })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_filter_error_quotes_original_text() {
        let error = filter("stor_pki=loud".to_owned()).unwrap_err().to_string();
        assert!(
            error.starts_with("STOR_LOG=\"stor_pki=loud\" is not a valid log filter: "),
            "{error}"
        );
    }
}
