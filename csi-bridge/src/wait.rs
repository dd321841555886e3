//! Deadlines and polling for operations that a CSI call has started.
//!
//! Every call returns before Kubernetes times it out, and reports what it is still waiting for. The retried
//! call resumes where the previous call stopped, so the status code means "not finished yet" (`ABORTED`),
//! never "nothing was done".

use std::time::Duration;

use tokio::time::Instant;
use tonic::{Request, Status};

/// Maximum duration of a call. The sidecars are configured with a longer timeout.
const MAX_CALL_DURATION: Duration = Duration::from_secs(50);
/// Part of the caller's timeout that is reserved for delivering the response.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// Initial and maximum polling interval.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// Returns the deadline by which the call must respond.
pub(crate) fn deadline<T>(request: &Request<T>) -> Instant {
    let header = request.metadata().get("grpc-timeout");
    let given = header.and_then(|value| timeout(value.to_str().ok()?));
    let given = given.map(|given| given.saturating_sub(RESPONSE_MARGIN).max(given / 2));
    Instant::now() + given.unwrap_or(MAX_CALL_DURATION).min(MAX_CALL_DURATION)
}

/// Parses the `grpc-timeout` header: up to eight digits followed by a unit.
fn timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number.checked_mul(3600)?),
        "M" => Duration::from_secs(number.checked_mul(60)?),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

/// Backoff and deadline for a polling loop.
#[derive(Debug)]
pub(crate) struct Poller {
    deadline: Instant,
    subject: String,
    interval: Duration,
}

impl Poller {
    /// Creates a poller that waits until `deadline`. `subject` names the object in the timeout message.
    pub(crate) fn new(deadline: Instant, subject: String) -> Self {
        Self {
            deadline,
            subject,
            interval: POLL_INTERVALS.0,
        }
    }

    /// Sleeps until the next poll. At the deadline, returns `ABORTED` with `reason`, which explains why the
    /// operation has not finished.
    pub(crate) async fn wait(&mut self, reason: &str) -> Result<(), Status> {
        if Instant::now() + self.interval >= self.deadline {
            return Err(Status::aborted(format!(
                "{}: {reason}; the operation is still in progress, retry later",
                self.subject
            )));
        }
        tokio::time::sleep(self.interval).await;
        self.interval = (self.interval * 3 / 2).min(POLL_INTERVALS.1);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_grpc_timeout_header() {
        assert_eq!(timeout("10S"), Some(Duration::from_secs(10)));
        assert_eq!(timeout("59999999u"), Some(Duration::from_micros(59_999_999)));
        assert_eq!(timeout("2M"), Some(Duration::from_mins(2)));
        for bad in ["", "S", "10", "1x", "ß", "-1S"] {
            assert_eq!(timeout(bad), None, "{bad}");
        }
    }
}
