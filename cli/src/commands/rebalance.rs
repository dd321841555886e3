//! `storctl rebalance`: moves replicas to balance pool usage.

use clap::Args;
use stor_api::calls;
use stor_api::maintenance::{Rebalance, RebalanceSpec};

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::wait::{self, GoalState};

/// Arguments of `rebalance`.
#[derive(Debug, Args)]
pub(crate) struct RebalanceArgs {
    /// Maximum number of replicas to move at the same time, 1 to 16 [default: 4]
    #[arg(long, value_name = "N")]
    max_moves: Option<u32>,
    /// Stop the running rebalance; moves that have started are completed
    #[arg(long, conflicts_with = "max_moves")]
    cancel: bool,
}

pub(crate) async fn run(context: &Context, args: RebalanceArgs) -> Result<(), Failure> {
    if args.cancel {
        return cancel(context).await;
    }
    let spec = RebalanceSpec {
        max_moves: args.max_moves,
    };
    let request = context.prepare(calls::start_rebalance(&spec)).await?;
    context.out.announce(&request.plan().await?);
    let mut state = request.send().await?;
    if state.running && !context.no_wait {
        state = wait::until(context, "rebalance", || async {
            let state = context.client.rebalance().await?;
            Ok(if state.running {
                GoalState::Pending(progress(&state), None)
            } else {
                GoalState::Done(state)
            })
        })
        .await?;
        if !state.planned.is_empty() {
            return Err(Failure::new(
                Exit::Conflict,
                "the rebalance stopped before the pools were balanced",
            )
            .detail("It was cancelled, or the cluster changed just as it finished.")
            .help("run `storctl rebalance` again"));
        }
    }
    context.out.object(&state, |state| {
        if state.running {
            format!("the rebalance is running: {}\n", progress(state))
        } else {
            "no replica move would improve the balance of the pools\n".to_owned()
        }
    })
}

async fn cancel(context: &Context) -> Result<(), Failure> {
    let state = context.send(calls::cancel_rebalance()).await?;
    context.out.object(&state, |state| {
        format!(
            "no rebalance is running; replicas still moving: {}\n",
            state.moving.len()
        )
    })
}

fn progress(state: &Rebalance) -> String {
    format!("{} moving, {} planned", state.moving.len(), state.planned.len())
}
