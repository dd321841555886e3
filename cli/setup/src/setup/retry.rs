//! Retries of API calls during a setup. The cluster has no quorum for a moment while its second controller
//! joins, and none while its first one starts.

use stor_api::client::Error;

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::wait::{self, GoalState};

/// Polls until `poll` is done or the command times out. `unit` is the unit whose log explains a timeout.
pub(super) async fn until<T>(
    context: &Context,
    awaited: &str,
    unit: &str,
    poll: impl AsyncFn() -> Result<GoalState<T>, Error>,
) -> Result<T, Failure> {
    let result = wait::until(context, awaited, async || match poll().await {
        Err(error @ (Error::Unreachable { .. } | Error::TimedOut { .. })) => {
            Ok(GoalState::Pending(Failure::from(error).title, None))
        }
        other => Ok(other?),
    })
    .await;
    result.map_err(|failure| match failure.exit {
        Exit::TimedOut => failure.help(format!(
            "read `journalctl -u {unit}`, and check the clocks and that TCP ports 3369 to 3371 are open \
             between the machines; then repeat the command, which continues where it stopped"
        )),
        _ => failure,
    })
}

/// Repeats a call until the controllers answer it.
pub(super) async fn call<T>(
    context: &Context,
    call: impl AsyncFn() -> Result<T, Error>,
) -> Result<T, Failure> {
    until(context, "the controllers", "stor-controller", async || {
        call().await.map(GoalState::Done)
    })
    .await
}
