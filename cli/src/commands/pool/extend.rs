//! `storctl pool extend`: gives a thin pool more space.

use clap::Args;
use stor_api::maintenance::PoolExtension;
use stor_api::objects::{Pool, PoolSpec, PoolState};
use stor_api::{calls, size};

use super::wipe;
use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::parse;
use crate::wait::{self, GoalState};

/// Arguments of `pool extend`.
#[derive(Debug, Args)]
pub(crate) struct ExtendArgs {
    /// Pool name
    #[arg(add = completion::pools(), value_parser = parse::existing)]
    name: String,
    /// Node that has the pool
    #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
    node: String,
    /// Unused disk to add; repeatable [default: use the new space of disks that have grown]
    #[arg(long, value_name = "DEV")]
    device: Vec<String>,
    /// Add only this much, from any free space of the volume group
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    by: Option<u64>,
    /// Overwrite partitions, signatures and data on the disks, after confirmation
    #[arg(long, requires = "device")]
    wipe: bool,
}

pub(super) async fn run(context: &Context, args: ExtendArgs) -> Result<(), Failure> {
    let (name, node) = (args.name.as_str(), args.node.as_str());
    let mut extension = PoolExtension {
        devices: args.device,
        by_bytes: args.by,
        wipe: args.wipe,
        ..PoolExtension::default()
    };
    context
        .preview(vec![calls::extend_pool(name, node, &extension).dry_run()])
        .await?;
    if extension.wipe && context.asks() {
        let spec = PoolSpec {
            name: name.to_owned(),
            node: node.to_owned(),
            devices: extension.devices.clone(),
            ..PoolSpec::default()
        };
        let verb = args
            .by
            .map_or_else(|| "extend".to_owned(), |bytes| format!("extend --by {bytes}"));
        extension.shown = wipe::confirm_wipe(context, &spec, &verb).await?;
        extension.wipe = !extension.shown.is_empty();
    }
    let pool = context.send(calls::extend_pool(name, node, &extension)).await?;
    let subject = format!("pool {name} on {node}");
    if context.no_wait {
        return context
            .out
            .object(&pool, |_| format!("{subject} is being extended\n"));
    }
    let operation = format!("extension of {subject}");
    let pool = wait::until(context, &operation, || progress(context, &pool)).await?;
    context.out.object(&pool, |pool| {
        let [free, capacity] = [pool.free_bytes, pool.capacity_bytes].map(size::format);
        format!("{subject} extended: {free} of {capacity} free\n")
    })
}

/// Polls the extension that `requested` shows.
async fn progress(context: &Context, requested: &Pool) -> Result<GoalState<Pool>, Failure> {
    let (name, node) = (&requested.name, &requested.node);
    let pool = context.client.pool(name, node).await?;
    let revision = requested.extension.as_ref().map(|extension| extension.revision);
    let Some(extension) = pool
        .extension
        .clone()
        .filter(|one| Some(one.revision) == revision)
    else {
        return Err(
            Failure::failed(format!("pool {name} on {node} was changed by another request")).help(format!(
                "see how the extension ended: storctl event list --node {node}"
            )),
        );
    };
    if let Some(error) = extension.error {
        return Err(Failure::failed(format!("cannot extend pool {name} on {node}")).detail(error.as_str()));
    }
    Ok(match pool.state {
        _ if !extension.running => GoalState::Done(pool),
        PoolState::Offline => GoalState::Pending(format!("node {node} is offline"), None),
        _ => GoalState::Pending("the node is extending the thin pool".to_owned(), None),
    })
}
