//! Log setup for the daemons: text on standard error, filtered by `STOR_LOG`.

use std::io::{self, IsTerminal as _};

use thiserror::Error;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;

/// The filter of a daemon that needs no other. rustls warns about every unexpected message, and any client
/// that reaches a port can send those.
pub const DEFAULT_FILTER: &str = "info,rustls=error";

/// `STOR_LOG` is not a valid filter. The message includes the cause.
#[derive(Debug, Error)]
#[error("STOR_LOG={directives:?} is not a valid log filter: {cause}")]
pub struct FilterError {
    directives: String,
    cause: ParseError,
}

/// Installs the global subscriber. `default_filter` applies when `STOR_LOG` is not set.
///
/// # Panics
///
/// If the process already has a global subscriber.
pub fn init(default_filter: &str) -> Result<(), FilterError> {
    let directives = std::env::var("STOR_LOG").unwrap_or_else(|_| default_filter.to_owned());
    tracing_subscriber::fmt()
        .with_env_filter(filter(directives)?)
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        .init();
    Ok(())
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
