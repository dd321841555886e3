//! `storctl pool replace`: new storage for a failed pool.

use std::collections::BTreeSet;

use clap::Args;
use stor_api::client::{Filter, Wish};
use stor_api::maintenance::PoolReplacement;
use stor_api::objects::{Pool, PoolSpec, PoolState, ReplicaState};
use stor_api::size;

use super::wipe;
use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::output::{confirm, first};
use crate::parse;
use crate::wait::{self, Look};

/// The pool and its new storage.
#[derive(Debug, Args)]
pub(crate) struct ReplaceArgs {
    /// Its name
    #[arg(add = completion::pools(), value_parser = parse::existing)]
    name: String,
    /// The node
    #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
    node: String,
    /// Directory in which the new disk is mounted [default: the pool's directory]
    #[arg(long, value_name = "PATH", conflicts_with_all = ["lvm_thin", "device"])]
    dir: Option<String>,
    /// LVM thin pool on the node; with --device, the names to create
    #[arg(long, value_name = "VG/POOL")]
    lvm_thin: Option<String>,
    /// Unused disk from which a volume group and thin pool are created; repeatable
    #[arg(long, value_name = "DEV")]
    device: Vec<String>,
    /// Use a thin pool in a volume group that Stor did not create
    #[arg(long, requires = "lvm_thin", conflicts_with = "device")]
    adopt: bool,
    /// Overwrite partitions, signatures and data on the disks; asks first
    #[arg(long, requires = "device")]
    wipe: bool,
    /// Proceed even if the old disk holds the last good copy of a volume or snapshot, which is lost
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
    let wish = Wish::ReplacePool {
        name,
        node,
        storage: &storage,
        force,
    };
    if context.planned(&wish).await? {
        return Ok(());
    }
    let plan = context.client.plan(&wish).await?;
    if context.yes {
        context.out.ahead(&plan);
    } else {
        let question = format!(
            "The storage of pool {name} on {node} is replaced. This will\n  {}\n",
            first(&plan.steps).join("\n  ")
        );
        confirm(&question, &command(&args))?;
        if storage.wipe {
            let spec = PoolSpec {
                name: name.to_owned(),
                node: node.to_owned(),
                lvm_thin: storage.lvm_thin.clone(),
                devices: storage.devices.clone(),
                ..PoolSpec::default()
            };
            storage.shown = wipe::agreed(context, &spec, "replace").await?;
            storage.wipe = !storage.shown.is_empty();
        }
    }
    let lost = rebuildable(context, name, node).await?;
    let pool = context.client.replace_pool(name, node, &storage, force).await?;
    if context.no_wait {
        let text = format!("pool {name} on {node} is being replaced\n");
        return context.out.object(&pool, |_| text);
    }
    let what = format!("pool {name} on {node}");
    let pool = wait::until(context, &what, || progress(context, name, node, &lost)).await?;
    context.out.object(&pool, |pool| {
        format!(
            "{what} replaced: {} of {} free\n",
            size::format(pool.free_bytes),
            size::format(pool.capacity_bytes)
        )
    })
}

/// The pool's replicas, by volume and id, for which another replica is in sync.
async fn rebuildable(context: &Context, name: &str, node: &str) -> Result<BTreeSet<(String, u32)>, Failure> {
    let filter = Filter {
        node: Some(node.to_owned()),
        ..Filter::default()
    };
    let mut found = BTreeSet::new();
    for volume in context.client.volumes(&filter).await? {
        let replicas = volume.replicas.into_iter();
        let (here, others): (Vec<_>, Vec<_>) = replicas.partition(|one| one.node == node && one.pool == name);
        if others.iter().any(|one| one.state == ReplicaState::InSync) {
            found.extend(here.into_iter().map(|one| (one.volume, one.id)));
        }
    }
    Ok(found)
}

/// Done when the pool is ready and none of the `lost` replicas is left.
async fn progress(
    context: &Context,
    name: &str,
    node: &str,
    lost: &BTreeSet<(String, u32)>,
) -> Result<Look<Pool>, Failure> {
    let pool = context.client.pool(name, node).await?;
    match pool.state {
        PoolState::Ready => {}
        PoolState::Pending => return Ok(Look::Pending("the node has not reported it yet".to_owned(), None)),
        PoolState::Offline => return Ok(Look::Pending(format!("node {node} is offline"), None)),
        PoolState::Failed => {
            let title = format!("the new storage of pool {name} on {node} cannot be used");
            return Err(Failure::failed(title).why(pool.error.as_str()).help(
                "the node keeps trying; fix the cause, or run storctl pool replace with other storage",
            ));
        }
    }
    let filter = Filter {
        node: Some(node.to_owned()),
        ..Filter::default()
    };
    let mut left = context.client.replicas(&filter).await?;
    left.retain(|one| lost.contains(&(one.volume.clone(), one.id)));
    Ok(match left.len() {
        0 => Look::Done(pool),
        count => Look::Pending(
            format!("{count} of {} replicas left to rebuild", lost.len()),
            None,
        ),
    })
}

/// The command line, for the hint that asks for `--yes`.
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
