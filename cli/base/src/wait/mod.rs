//! Waiting for asynchronous operations: polls the cluster until the operation completes or the command times
//! out, with a spinner on a terminal.

use std::time::Duration;

use stor_api::calls::Call;
use stor_api::client::Error;
use stor_client::goal::Unmet;
pub use stor_client::goal::{GoalState, Poller};

use crate::context::Context;
use crate::duration::seconds;
use crate::error::{Exit, Failure};
use crate::output::progress::Progress;

pub mod snapshot;
pub mod volume;

/// How long the controllers may be unavailable before a wait ends. It covers an election or a reboot.
const OUTAGE_TIMEOUT: Duration = Duration::from_mins(10);

/// Calls `poll` until the operation completes, fails or times out. `operation` names it in messages, such as
/// "creation of volume db1".
pub async fn until<T>(
    context: &Context,
    operation: &str,
    mut poll: impl AsyncFnMut() -> Result<GoalState<T>, Failure>,
) -> Result<T, Failure> {
    let mut display = Progress::spinner(context.out.format, operation);
    let shown = async || {
        let state = poll().await?;
        match &state {
            GoalState::Pending(status, percent) => {
                display.show(status, &percent.map_or_default(|p| format!(" {p:.0} %")));
            }
            GoalState::Failing(fault) => display.show(&fault.to_string(), ""),
            GoalState::Done(_) | GoalState::Failed(_) => {}
        }
        Ok::<_, Failure>(state)
    };
    let result = Poller::ending_at(context.deadline).until(shown).await;
    drop(display);
    result?.map_err(|unmet| match unmet {
        Unmet::Failed(fault) => fault.into(),
        Unmet::TimedOut(status) => {
            let waited = seconds(context.timeout);
            Failure::new(
                Exit::TimedOut,
                format!("timed out after {waited} waiting for {operation}"),
            )
            .detail(status)
            .help(
                "the operation continues in the background; check its progress with `storctl status`, \
                     or use --timeout to wait longer",
            )
        }
    })
}

/// Waits until the object of `read` reaches a goal.
pub async fn until_read<R, T>(
    context: &Context,
    operation: &str,
    read: Call<R>,
    goal: impl Fn(Option<R>) -> GoalState<T>,
) -> Result<T, Failure> {
    until(context, operation, async || {
        Ok(goal(context.client.find(read.clone()).await?))
    })
    .await
}

/// Repeats a read while the controllers are unavailable, and passes each cause to `report`.
pub async fn through_outage<T>(
    mut report: impl FnMut(&str),
    read: impl AsyncFn() -> Result<T, Error>,
) -> Result<T, Failure> {
    let mut poller = Poller::new(OUTAGE_TIMEOUT);
    loop {
        match read().await.map_err(Failure::from) {
            Err(failure) if matches!(failure.exit, Exit::Unreachable | Exit::TimedOut) => {
                report(&failure.title);
                if !poller.pause().await {
                    return Err(failure);
                }
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn a_read_is_repeated_while_no_controller_is_reachable() {
        let (attempts, mut reports) = (Cell::new(0), 0);
        let read = async || match attempts.replace(attempts.get() + 1) {
            0 => Err(Error::Unreachable { tried: Vec::new() }),
            attempt => Ok(attempt),
        };
        assert_eq!(through_outage(|_| reports += 1, read).await.unwrap(), 1);
        assert_eq!(reports, 1);
    }
}
