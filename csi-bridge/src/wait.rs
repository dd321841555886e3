//! Deadlines and polling for operations that a CSI call has started.
//!
//! Every call returns before Kubernetes times it out, and reports what it is still waiting for. The retried
//! call resumes where the previous call stopped, so the status code means "not finished yet" (`ABORTED`),
//! never "nothing was done".

use std::time::Duration;

use stor_api::calls::Call;
use stor_client::goal::{GoalState, Poller, Unmet};
use stor_client::transport::Transport;
use tokio::time::Instant;
use tonic::{Code, Request, Status};

/// Maximum duration of a call. The sidecars are configured with a longer timeout.
const MAX_CALL_DURATION: Duration = Duration::from_secs(50);
/// Part of the caller's timeout that is reserved for delivering the response.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);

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

/// A wait within a call, which ends with a gRPC status.
#[derive(Debug)]
pub(crate) struct Wait {
    poller: Poller,
    subject: String,
}

impl Wait {
    /// Starts a wait until `deadline`. `subject` names the object in the timeout message.
    pub(crate) fn new(deadline: Instant, subject: String) -> Self {
        let poller = Poller::ending_at(deadline);
        Self { poller, subject }
    }

    /// Sleeps until the next poll. At the deadline, returns `ABORTED` with `reason`, which explains why the
    /// operation has not finished.
    pub(crate) async fn pause(&mut self, reason: &str) -> Result<(), Status> {
        let state = GoalState::<()>::Pending(reason.to_owned(), None);
        self.step(state, Code::Aborted).await.map(drop)
    }

    /// Takes the result of one poll, and returns `None` when it is time for the next. A failure has the code `failed`,
    /// which must be `ABORTED` if it leaves an object behind.
    pub(crate) async fn step<T>(&mut self, state: GoalState<T>, failed: Code) -> Result<Option<T>, Status> {
        self.poller
            .step(state)
            .await
            .map_err(|unmet| self.status(unmet, failed))
    }

    /// Reads an object until it reaches `goal`. `failed` is that of [`Self::step`].
    pub(crate) async fn watch<R: Send, T>(
        &mut self,
        api: &impl Transport<Error = Status>,
        read: Call<R>,
        goal: impl Fn(Option<R>) -> GoalState<T>,
        failed: Code,
    ) -> Result<T, Status> {
        let result = self.poller.watch(api, read, goal).await?;
        result.map_err(|unmet| self.status(unmet, failed))
    }

    fn status(&self, unmet: Unmet, failed: Code) -> Status {
        match unmet {
            Unmet::TimedOut(reason) => Status::aborted(format!(
                "{}: {reason}; the operation is still in progress, retry later",
                self.subject
            )),
            Unmet::Failed(fault) if fault.is_cancelled => {
                Status::aborted(format!("{fault}; retry the request"))
            }
            Unmet::Failed(fault) => Status::new(failed, fault.to_string()),
        }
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
