//! The `storctl replica` commands: add, remove and move the replicas of a volume while it is in use.

use clap::{Args, Subcommand};
use stor_api::calls;
use stor_api::client::{Client, Filter};
use stor_api::objects::{Replica, ReplicaSpec, ReplicaState, Volume};

use crate::commands::completion;
use crate::commands::volume::{replica_table, volume_and_replicas};
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::Done;
use crate::parse;
use crate::wait::{self, GoalState};

/// Subcommands of `storctl replica`.
#[derive(Debug, Subcommand)]
pub(crate) enum ReplicaVerb {
    /// List replicas with their state and resync progress
    List {
        /// Show only the replicas of this volume
        #[arg(add = completion::volumes(), value_parser = parse::existing)]
        volume: Option<String>,
        /// Show only the replicas on this node
        #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
        node: Option<String>,
    },
    /// Add a replica to a volume; the volume may be in use
    Add {
        /// Volume name
        #[arg(add = completion::volumes(), value_parser = parse::existing)]
        volume: String,
        /// Node for the new replica [default: chosen by the volume's placement rules]
        #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
        node: Option<String>,
        /// Pool for the new replica [default: the volume's pool]
        #[arg(long, add = completion::pools(), value_parser = parse::existing)]
        pool: Option<String>,
    },
    /// Remove a replica, as soon as this is possible without data loss
    Remove {
        /// Volume name
        #[arg(add = completion::volumes(), value_parser = parse::existing)]
        volume: String,
        #[command(flatten)]
        selector: ReplicaSelector,
        /// Remove it even if no good in-sync replica is reachable; data stored only on this replica is lost
        #[arg(long)]
        force: bool,
    },
    /// Start the resyncs of a volume that are delayed after repeated failures
    Resync {
        /// Volume name
        #[arg(add = completion::volumes(), value_parser = parse::existing)]
        volume: String,
    },
    /// Move a replica to another node or pool; the old replica is removed once the new one is in sync
    Move {
        /// Volume name
        #[arg(add = completion::volumes(), value_parser = parse::existing)]
        volume: String,
        /// Node that currently has the replica
        #[arg(long, value_name = "NODE", add = completion::nodes(), value_parser = parse::existing)]
        from: String,
        /// Destination node [default: chosen by the volume's placement rules]
        #[arg(long, value_name = "NODE", add = completion::nodes(), value_parser = parse::existing)]
        to: Option<String>,
        /// Destination pool [default: the volume's pool]
        #[arg(long, add = completion::pools(), value_parser = parse::existing)]
        pool: Option<String>,
    },
}

/// Options that select one replica of a volume.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct ReplicaSelector {
    /// Select the replica on this node
    #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
    node: Option<String>,
    /// Select the replica with this ID, as shown by `storctl volume describe`
    #[arg(long)]
    id: Option<u32>,
}

/// Runs a `storctl replica` subcommand.
pub(crate) async fn run(context: &Context, verb: ReplicaVerb) -> Result<(), Failure> {
    match verb {
        ReplicaVerb::List { volume, node } => {
            let filter = Filter::new(node, volume);
            let replicas = context.client.replicas(&filter).await?;
            context
                .out
                .list(replicas, "no replicas found", |all| replica_table(all, true))
        }
        ReplicaVerb::Add { volume, node, pool } => {
            let spec = ReplicaSpec {
                node,
                pool,
                replaces: None,
            };
            create_replica(context, &volume, &spec).await
        }
        ReplicaVerb::Move {
            volume,
            from,
            to,
            pool,
        } => {
            let node = Some(from);
            let old = find(&context.client, &volume, &ReplicaSelector { node, id: None }).await?;
            let spec = ReplicaSpec {
                node: to,
                pool,
                replaces: Some(old.id),
            };
            create_replica(context, &volume, &spec).await
        }
        ReplicaVerb::Resync { volume } => resync(context, &volume).await,
        ReplicaVerb::Remove {
            volume,
            selector,
            force,
        } => remove(context, &volume, &selector, force).await,
    }
}

async fn resync(context: &Context, name: &str) -> Result<(), Failure> {
    let plan = context.send(calls::resync_now(name)).await?;
    let (result, text) = if plan.steps.is_empty() {
        (
            "unchanged",
            format!("volume {name} reports no delayed resync, nothing was changed"),
        )
    } else {
        (
            "resyncing",
            format!("the resync of volume {name} is no longer delayed"),
        )
    };
    context.out.done(&Done::new("volume", name, result), &text)
}

/// Finds the one replica of volume `name` that `selector` matches.
async fn find(client: &Client, name: &str, selector: &ReplicaSelector) -> Result<Replica, Failure> {
    let volume = client.volume(name).await?;
    let matches = |replica: &&Replica| match (&selector.node, selector.id) {
        (Some(node), _) => replica.node == *node,
        (None, Some(id)) => replica.id == id,
        (None, None) => false,
    };
    let found: Vec<&Replica> = volume.replicas.iter().filter(matches).collect();
    match found[..] {
        [replica] => Ok(replica.clone()),
        [] => {
            let locations: Vec<String> = volume
                .replicas
                .iter()
                .map(|replica| format!("{} (id {})", replica.node, replica.id))
                .collect();
            let replica = match &selector.node {
                Some(node) => format!("{name}/{node}"),
                None => format!("{} of volume {name}", selector.id.unwrap_or_default()),
            };
            Err(
                Failure::new(Exit::NotFound, format!("replica {replica} not found"))
                    .detail(format!("the volume has replicas on {}", locations.join(", "))),
            )
        }
        [..] => Err(Failure::new(
            Exit::Usage,
            format!("volume {name} has more than one replica on that node"),
        )
        .help("select one with --id; `storctl volume describe` shows the IDs")),
    }
}

async fn create_replica(context: &Context, volume: &str, spec: &ReplicaSpec) -> Result<(), Failure> {
    let request = context.prepare(calls::create_replica(volume, spec)).await?;
    let before: Vec<u32> = context
        .client
        .volume(volume)
        .await?
        .replicas
        .iter()
        .map(|replica| replica.id)
        .collect();
    let response = match spec.replaces {
        Some(_) => request.send().await?,
        None => add_once(context, volume, spec, &before).await?,
    };
    let new = response
        .replicas
        .iter()
        .filter(|replica| match spec.replaces {
            Some(_) => replica.replaces == spec.replaces,
            None => !before.contains(&replica.id),
        })
        .map(|replica| replica.id)
        .next();
    let (Some(new), false) = (new, context.no_wait) else {
        return context.out.object(&response, volume_and_replicas);
    };
    let done = wait::until(context, &format!("resync of volume {volume}"), || async {
        poll_new_replica(&context.client, volume, new, spec.replaces).await
    })
    .await?;
    context.out.object(&done, volume_and_replicas)
}

/// Adds one replica to those with the IDs `before`. The request names its node, because a repetition after a lost response
/// would otherwise add a second one.
async fn add_once(
    context: &Context,
    volume: &str,
    spec: &ReplicaSpec,
    before: &[u32],
) -> Result<Volume, Failure> {
    let (client, as_asked) = (&context.client, calls::create_replica(volume, spec));
    let verdicts = client
        .send(as_asked.clone().dry_run())
        .await
        .map(|plan| plan.placement);
    let chosen = verdicts.into_iter().flatten().find(|verdict| verdict.chosen);
    let node = chosen.map(|verdict| verdict.node).or(spec.node.clone());
    let pinned = ReplicaSpec { node, ..spec.clone() };
    let failure = match context.send(calls::create_replica(volume, &pinned)).await {
        Ok(volume) => return Ok(volume),
        Err(failure) => failure,
    };
    if client.has_repeated_a_request() {
        let now = client.volume(volume).await?;
        let is_new = |one: &Replica| Some(&one.node) == pinned.node.as_ref() && !before.contains(&one.id);
        return if now.replicas.iter().any(is_new) {
            Ok(now)
        } else {
            Err(failure)
        };
    }
    if pinned == *spec || failure.placement.is_empty() {
        return Err(failure);
    }
    // Another change has taken the node since the plan.
    context.send(as_asked).await
}

/// Polls until the `new` replica is in sync and the `old` replica, if any, has been removed.
async fn poll_new_replica(
    client: &Client,
    name: &str,
    new: u32,
    old: Option<u32>,
) -> Result<GoalState<Volume>, Failure> {
    let volume = client.volume(name).await?;
    let Some(replica) = volume.replicas.iter().find(|replica| replica.id == new) else {
        return Err(Failure::new(
            Exit::Conflict,
            format!("the new replica of volume {name} was removed before the operation completed"),
        ));
    };
    let old_removed = old.is_none_or(|old| volume.replicas.iter().all(|replica| replica.id != old));
    if replica.in_sync && old_removed {
        return Ok(GoalState::Done(volume));
    }
    let (status, percent) = replica_progress(replica);
    let status = if replica.in_sync {
        "removing the old replica".to_owned()
    } else {
        status
    };
    Ok(GoalState::Pending(status, percent))
}

/// Returns the progress message and percentage for a replica that is not in sync yet.
pub(crate) fn replica_progress(replica: &Replica) -> (String, Option<f64>) {
    let node = &replica.node;
    match replica.state {
        ReplicaState::Creating => (format!("creating the replica on {node}"), None),
        ReplicaState::Syncing => (format!("resyncing the replica on {node}"), replica.resync_percent),
        ReplicaState::Stale => (format!("the replica on {node} is waiting for resync"), None),
        _ if replica.reason.is_empty() => (format!("replica on {node}"), None),
        _ => (format!("replica on {node}: {}", replica.reason), None),
    }
}

async fn remove(
    context: &Context,
    name: &str,
    selector: &ReplicaSelector,
    force: bool,
) -> Result<(), Failure> {
    let old = find(&context.client, name, selector).await?;
    let request = context
        .prepare(calls::delete_replica(name, old.id, force))
        .await?;
    let flag = if force { " --force" } else { "" };
    request
        .confirm(&format!("storctl replica remove {name} --id {}{flag}", old.id))
        .await?;
    request.send().await?;
    let volume = if context.no_wait {
        context.client.volume(name).await?
    } else {
        wait::until(
            context,
            &format!("replica removal from volume {name}"),
            || async {
                let volume = context.client.volume(name).await?;
                let is_replaced = volume.replicas.iter().any(|new| new.replaces == Some(old.id));
                match volume.replicas.iter().find(|replica| replica.id == old.id) {
                    None => Ok(GoalState::Done(volume)),
                    Some(replica) if replica.leaving || is_replaced => {
                        let status = format!("the replica on {} is pending removal", old.node);
                        Ok(GoalState::Pending(status, None))
                    }
                    Some(_) => Err(Failure::failed(format!(
                        "the replica on {} was kept, because another replica has failed or was removed",
                        old.node
                    ))
                    .help(format!("see `storctl replica list {name}`"))),
                }
            },
        )
        .await?
    };
    context.out.object(&volume, volume_and_replicas)
}
