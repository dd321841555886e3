//! Validation of the timeouts of a class.

use std::ops::RangeInclusive;

use stor_catalogue::class::ClassTimeouts;
use stor_replication::engine::Timeouts;

use crate::operations::{OperationError, Result};

/// Validates the timeouts, in milliseconds, and returns their stored form.
pub fn check(silence_ms: Option<u32>, request_ms: Option<u32>) -> Result<ClassTimeouts> {
    check_range("silence", silence_ms, &Timeouts::SILENCE_MILLIS)?;
    check_range("request", request_ms, &Timeouts::REQUEST_MILLIS)?;
    // Otherwise a request would time out before its connection does.
    let timeouts = Timeouts::from_millis(silence_ms, request_ms);
    if timeouts.request < timeouts.connection() {
        return Err(OperationError::invalid(format!(
            "the request timeout of {:?} is less than twice the silence timeout of {:?}: set a request timeout of \
             at least {:?}, or a shorter silence timeout",
            timeouts.request,
            timeouts.silence,
            timeouts.connection()
        )));
    }
    Ok(ClassTimeouts {
        silence_ms,
        request_ms,
    })
}

fn check_range(name: &str, millis: Option<u32>, range: &RangeInclusive<u32>) -> Result<()> {
    let Some(millis) = millis.filter(|millis| !range.contains(millis)) else {
        return Ok(());
    };
    let [given, min, max] =
        [millis, *range.start(), *range.end()].map(|ms| std::time::Duration::from_millis(ms.into()));
    Err(OperationError::invalid(format!(
        "invalid {name} timeout of {given:?}: expected {min:?} to {max:?}"
    )))
}

#[cfg(test)]
mod tests {
    use stor_api::objects::{DEFAULT_REQUEST_TIMEOUT_MS, DEFAULT_SILENCE_TIMEOUT_MS};

    use super::*;

    #[test]
    fn api_states_the_defaults_of_the_engine() {
        let stated =
            Timeouts::from_millis(Some(DEFAULT_SILENCE_TIMEOUT_MS), Some(DEFAULT_REQUEST_TIMEOUT_MS));
        assert_eq!(stated, Timeouts::DEFAULT);
    }

    #[test]
    fn errors_name_the_valid_values() {
        for (silence, request) in [(500, 6000), (30_000, 60_000), (500, 120_000)] {
            assert!(check(Some(silence), Some(request)).is_ok());
        }
        for (silence, request, expected) in [
            (Some(499), None, "silence timeout of 499ms: expected 500ms to 30s"),
            (None, Some(120_001), "expected 6s to 120s"),
            (Some(5500), None, "set a request timeout of at least 11s"),
        ] {
            let error = check(silence, request).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
