//! `storctl pool replace`: gives a failed pool new backing storage.

use std::collections::BTreeSet;

use clap::Args;
use stor_api::client::Filter;
use stor_api::maintenance::PoolReplacement;
use stor_api::objects::{Pool, PoolSpec, PoolState, ReplicaState};
use stor_api::{calls, size};

use super::wipe;
use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::output::preview_steps;
use crate::parse;
use crate::wait::{self, GoalState};

/// Arguments of `pool replace`.
#[derive(Debug, Args)]
pub(crate) struct ReplaceArgs {
    /// Pool name
    #[arg(add = completion::pools(), value_parser = parse::existing)]
    name: String,
    /// Node that has the pool
    #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
    node: String,
    /// Directory in which the new disk is mounted [default: the pool's directory]
    #[arg(long, value_name = "PATH", conflicts_with_all = ["lvm_thin", "device"])]
    dir: Option<String>,
    /// Existing LVM thin pool on the node; with --device, the names to create
    #[arg(long, value_name = "VG/POOL")]
    lvm_thin: Option<String>,
    /// Unused disk on which to create a volume group and thin pool; repeatable
    #[arg(long, value_name = "DEV")]
    device: Vec<String>,
    /// Use a thin pool in a volume group that Stor did not create
    #[arg(long, requires = "lvm_thin", conflicts_with = "device")]
    adopt: bool,
    /// Overwrite partitions, signatures and data on the disks, after confirmation
    #[arg(long, requires = "device")]
    wipe: bool,
    /// Proceed even if the old disk holds the last good replica of a volume or snapshot; that data is lost
    #[arg(long)]
    force: bool,
}

pub(super) async fn run(context: &Context, args: ReplaceArgs) -> Result<(), Failure> {
    let (name, node, force) = (args.name.as_str(), args.node.as_str(), args.force);
    let mut storage = PoolReplacement {
        dir: args.dir.clone().unwrap_or_default(),
        lvm_thin: args.lvm_thin.clone().unwrap_or_default(),
        devices: args.device.clone(),
        adopt: args.adopt,
        wipe: args.wipe,
        shown: Vec::new(),
    };
    let request = calls::replace_pool(name, node, &storage, force);
    let plan = context.prepare(request).await?.plan().await?;
    if context.yes {
        context.out.announce(&plan);
    } else {
        let question = format!(
            "The storage of pool {name} on {node} will be replaced. The cluster will:\n  {}\n",
            preview_steps(&plan.steps).join("\n  ")
        );
        context.confirm(&question, &command(&args))?;
        if storage.wipe {
            let spec = PoolSpec {
                name: name.to_owned(),
                node: node.to_owned(),
                lvm_thin: storage.lvm_thin.clone(),
                devices: storage.devices.clone(),
                ..PoolSpec::default()
            };
            storage.shown = wipe::confirm_wipe(context, &spec, "replace").await?;
            storage.wipe = !storage.shown.is_empty();
        }
    }
    let lost = rebuildable(context, name, node).await?;
    let pool = context
        .send(calls::replace_pool(name, node, &storage, force))
        .await?;
    if context.no_wait {
        let text = format!("pool {name} on {node} is being replaced\n");
        return context.out.object(&pool, |_| text);
    }
    let subject = format!("pool {name} on {node}");
    let pool = wait::until(context, &subject, || progress(context, name, node, &lost)).await?;
    context.out.object(&pool, |pool| {
        format!(
            "{subject} replaced: {} of {} free\n",
            size::format(pool.free_bytes),
            size::format(pool.capacity_bytes)
        )
    })
}

/// Returns the pool's replicas, as volume name and replica id, that can be rebuilt from an in-sync replica
/// elsewhere.
async fn rebuildable(context: &Context, name: &str, node: &str) -> Result<BTreeSet<(String, u32)>, Failure> {
    let filter = Filter {
        node: Some(node.to_owned()),
        ..Filter::default()
    };
    let mut found = BTreeSet::new();
    for volume in context.client.volumes(&filter).await? {
        let replicas = volume.replicas.into_iter();
        let (in_pool, others): (Vec<_>, Vec<_>) =
            replicas.partition(|replica| replica.node == node && replica.pool == name);
        if others.iter().any(|replica| replica.state == ReplicaState::InSync) {
            found.extend(in_pool.into_iter().map(|replica| (replica.volume, replica.id)));
        }
    }
    Ok(found)
}

/// Polls the replacement. It is complete when the pool is ready and none of the `lost` replicas remains.
async fn progress(
    context: &Context,
    name: &str,
    node: &str,
    lost: &BTreeSet<(String, u32)>,
) -> Result<GoalState<Pool>, Failure> {
    let pool = context.client.pool(name, node).await?;
    match pool.state {
        PoolState::Ready => {}
        PoolState::Pending | PoolState::Offline => return Ok(stor_client::pool::ready(pool)),
        PoolState::Failed => {
            let title = format!("cannot use the new storage of pool {name} on {node}");
            return Err(Failure::failed(title).detail(pool.error.as_str()).help(
                "the node keeps retrying; fix the cause, or run `storctl pool replace` with different \
                 storage",
            ));
        }
    }
    let filter = Filter {
        node: Some(node.to_owned()),
        ..Filter::default()
    };
    let mut remaining = context.client.replicas(&filter).await?;
    remaining.retain(|replica| lost.contains(&(replica.volume.clone(), replica.id)));
    Ok(match remaining.len() {
        0 => GoalState::Done(pool),
        count => GoalState::Pending(
            format!("{count} of {} replicas left to rebuild", lost.len()),
            None,
        ),
    })
}

/// Reconstructs the command line for the hint that suggests `--yes`.
fn command(args: &ReplaceArgs) -> String {
    let mut words = vec![format!("storctl pool replace {} --node {}", args.name, args.node)];
    words.extend(args.dir.iter().map(|dir| format!("--dir {dir}")));
    words.extend(args.lvm_thin.iter().map(|pool| format!("--lvm-thin {pool}")));
    words.extend(args.device.iter().map(|path| format!("--device {path}")));
    let flags = [
        (args.adopt, "--adopt"),
        (args.wipe, "--wipe"),
        (args.force, "--force"),
    ];
    words.extend(
        flags
            .iter()
            .filter(|(set, _)| *set)
            .map(|(_, flag)| (*flag).to_owned()),
    );
    words.join(" ")
}
