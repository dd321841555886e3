//! `storctl node drain` and `storctl node lost`: evacuate a node and wait until it holds no replicas, and its
//! targets serve elsewhere.

use stor_api::calls::{self, Call};
use stor_api::client::Filter;
use stor_api::objects::{Node, PoolState, Replica, Snapshot, SnapshotCopy, SnapshotCopyState};

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::preview_steps;
use crate::wait::{self, GoalState};

/// The way a node is evacuated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Evacuation {
    Drain,
    Lost,
}

impl Evacuation {
    fn call(self, name: &str) -> Call<Node> {
        match self {
            Self::Drain => calls::drain_node(name),
            Self::Lost => calls::lose_node(name),
        }
    }
}

pub(super) async fn evacuate(context: &Context, name: &str, mode: Evacuation) -> Result<(), Failure> {
    let request = context.prepare(mode.call(name)).await?;
    let plan = request.plan().await?;
    if mode == Evacuation::Lost && context.asks() {
        context.confirm(
            &confirmation_prompt(name, &plan.steps),
            &format!("storctl node lost {name}"),
        )?;
    } else {
        context.out.announce(&plan);
    }
    let node = request.send().await?;
    if !context.no_wait {
        wait_until_evacuated(context, name, mode).await?;
    }
    let outcome = match (mode, context.no_wait) {
        (_, false) => "no longer holds any replicas",
        (Evacuation::Drain, true) => "is being drained",
        (Evacuation::Lost, true) => "was declared lost",
    };
    context
        .out
        .object(&node, |node| format!("node {} {outcome}\n", node.name))
}

/// Builds the confirmation prompt for declaring a node lost.
fn confirmation_prompt(name: &str, steps: &[String]) -> String {
    let steps: Vec<String> = preview_steps(steps)
        .iter()
        .map(|step| format!("  {step}\n"))
        .collect();
    let steps = if steps.is_empty() {
        " No replicas need to be rebuilt. ".to_owned()
    } else {
        format!(" The cluster will:\n{}", steps.concat())
    };
    format!("Node {name} will be declared lost.{steps}If the node reconnects, it deletes its old replicas.")
}

async fn wait_until_evacuated(context: &Context, name: &str, mode: Evacuation) -> Result<(), Failure> {
    let result = wait::until(
        context,
        &format!("removal of the replicas from node {name}"),
        || async {
            let filter = Filter::node(name);
            let remaining = context.client.replicas(&filter).await?;
            if !remaining.is_empty() {
                return Ok(GoalState::Pending(describe_remaining_replicas(&remaining), None));
            }
            let targets = context.client.targets_matching(&filter).await?;
            if let Some(target) = targets.first() {
                return Ok(GoalState::Pending(
                    format!("target {} remaining: {}", target.name, target.state.word()),
                    None,
                ));
            }
            // Snapshot replicas move after their volume replicas. They cannot be removed from a lost node, so do
            // not wait for them in that case.
            let copies = match mode {
                Evacuation::Lost => Vec::new(),
                Evacuation::Drain => snapshots_to_wait_for(context, name, &filter).await?,
            };
            if copies.is_empty() {
                return Ok(GoalState::Done(()));
            }
            Ok(GoalState::Pending(describe_remaining_snapshots(&copies), None))
        },
    )
    .await;
    match result {
        Err(failure) if failure.exit == Exit::TimedOut => {
            let remaining = context.client.send(mode.call(name).dry_run()).await?.steps;
            Err(failure.detail(remaining.join("\n")).help(
                "it continues in the background; repeat the command with --dry-run to see the \
                 remaining and the blocked steps",
            ))
        }
        result => result,
    }
}

/// Returns the snapshots that have a replica on the node, ignoring replicas that only await deletion from a
/// failed pool.
async fn snapshots_to_wait_for(
    context: &Context,
    node: &str,
    filter: &Filter,
) -> Result<Vec<Snapshot>, Failure> {
    let mut snapshots = context.client.snapshots(filter).await?;
    if snapshots.is_empty() {
        return Ok(snapshots);
    }
    let mut failed = context.client.pools().await?;
    failed.retain(|pool| pool.node == node && pool.state == PoolState::Failed);
    let is_abandoned = |copy: &SnapshotCopy| {
        copy.state == SnapshotCopyState::Deleting && failed.iter().any(|pool| pool.name == copy.pool)
    };
    snapshots.retain(|snapshot| {
        snapshot
            .copies
            .iter()
            .any(|copy| copy.node == node && !is_abandoned(copy))
    });
    Ok(snapshots)
}

fn describe_remaining_snapshots(remaining: &[Snapshot]) -> String {
    let names = remaining
        .iter()
        .take(5)
        .map(|snapshot| format!("{}@{}", snapshot.volume, snapshot.name));
    let more = if remaining.len() > 5 { ", …" } else { "" };
    let noun = if remaining.len() == 1 {
        "snapshot replica"
    } else {
        "snapshot replicas"
    };
    format!(
        "{} {noun} remaining: {}{more}",
        remaining.len(),
        names.collect::<Vec<_>>().join(", ")
    )
}

fn describe_remaining_replicas(remaining: &[Replica]) -> String {
    let mut volumes: Vec<&str> = remaining.iter().map(|replica| replica.volume.as_str()).collect();
    let count = volumes.len();
    volumes.truncate(5);
    let more = if count > volumes.len() { ", …" } else { "" };
    let noun = if count == 1 { "replica" } else { "replicas" };
    format!("{count} {noun} remaining: {}{more}", volumes.join(", "))
}
