//! `storctl rebalance`: evens out the pools.

use clap::Args;
use stor_api::client::Wish;
use stor_api::maintenance::{Rebalance, RebalanceSpec};

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::wait::{self, Look};

/// Options.
#[derive(Debug, Args)]
pub(crate) struct RebalanceArgs {
    /// How many replicas move at a time, 1 to 16 [default: 4]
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
    let wish = Wish::Rebalance(&spec);
    if context.planned(&wish).await? {
        return Ok(());
    }
    context.out.ahead(&context.client.plan(&wish).await?);
    let mut state = context.client.start_rebalance(&spec).await?;
    if state.running && !context.no_wait {
        state = wait::until(context, "the rebalance", || async {
            let state = context.client.rebalance().await?;
            Ok(if state.running {
                Look::Pending(progress(&state), None)
            } else {
                Look::Done(state)
            })
        })
        .await?;
        if !state.planned.is_empty() {
            return Err(
                Failure::new(Exit::Conflict, "the rebalance ended before the pools were even")
                    .why("It was cancelled, or the cluster changed at its end.")
                    .help("run `storctl rebalance` again"),
            );
        }
    }
    context.out.object(&state, |state| {
        if state.running {
            format!("the rebalance is running: {}\n", progress(state))
        } else {
            "no move would make the pools more even\n".to_owned()
        }
    })
}

async fn cancel(context: &Context) -> Result<(), Failure> {
    if context.planned(&Wish::CancelRebalance).await? {
        return Ok(());
    }
    let state = context.client.cancel_rebalance().await?;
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
