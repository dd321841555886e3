//! The progress of evacuations, and the health checks for those and the rebuilds that are blocked.

use stor_api::objects::{Check, DrainState, Severity, Target};
use stor_catalogue::node::{EvacuationMode, Node};
use stor_catalogue::snapshot::{Snapshot, SnapshotPhase, SnapshotReplicaPhase};
use stor_proto::satellite::SnapshotReplicaState;

use super::check::check;
use super::inputs::StatusInputs;
use crate::observed::Observations;
use crate::placement::evacuation::{EvacuationAction, Step};

/// Maximum number of obstacles listed in a check.
const MAX_LISTED: usize = 3;

pub(super) fn checks(facts: &StatusInputs<'_>) -> Vec<Check> {
    let leaving = facts.node_rows.iter().filter(|node| node.evacuation.is_some());
    let mut checks: Vec<Check> = leaving.filter_map(|node| stuck(node, facts)).collect();
    checks.extend(not_rebuilt(facts));
    checks
}

/// Replicas in failed or replaced pools whose rebuild is due and cannot start.
fn not_rebuilt(facts: &StatusInputs<'_>) -> Vec<Check> {
    let stays = |node: &str| {
        let mut nodes = facts.node_rows.iter();
        nodes.any(|row| row.name == node && row.evacuation.is_none())
    };
    let blocked = |step: &Step| {
        let EvacuationAction::Blocked(reason) = &step.action else {
            return None;
        };
        let Step { volume, node, .. } = step;
        Some(check(
            "REBUILD_BLOCKED",
            Severity::Warning,
            format!("the replica of volume {volume} in a failed pool on {node} cannot be rebuilt: {reason}"),
            format!("replica/{volume}/{node}"),
            &format!(
                "add a pool that satisfies the volume's rules, or install a new disk and run storctl pool \
                 replace POOL --node {node}; if no other replica is in sync, reinstall the old disk"
            ),
        ))
    };
    let steps = facts.evacuation.iter().filter(|step| stays(&step.node));
    steps.filter_map(blocked).collect()
}

/// The progress of a node's drain. `steps` and `snapshots` include those of the node, and `targets` have yet to leave it.
pub fn drain(
    node: &Node,
    steps: &[Step],
    snapshots: &[Snapshot],
    targets: &[Target],
    observed: &Observations,
) -> Option<DrainState> {
    let has_copy = |one: &Snapshot| {
        let mut copies = one.replicas.values();
        copies.any(|copy| copy.node == node.name && copy.phase != SnapshotReplicaPhase::Deleting)
    };
    (node.evacuation == Some(EvacuationMode::Drain)).then(|| {
        let is_stuck = |one: &Target| one.gateway.as_ref() == Some(&node.name) && one.standby.is_empty();
        if !obstacles(node, steps, snapshots, observed).is_empty() || targets.iter().any(is_stuck) {
            DrainState::Blocked
        } else if steps.iter().any(|step| step.node == node.name)
            || snapshots.iter().any(has_copy)
            || !targets.is_empty()
        {
            DrainState::Moving
        } else {
            DrainState::Finished
        }
    })
}

/// A line for each node that still has replicas to give up.
pub(super) fn work(facts: &StatusInputs<'_>) -> Vec<String> {
    let line = |node: &Node| {
        let verb = match node.evacuation? {
            EvacuationMode::Drain => "move",
            EvacuationMode::Lost => "rebuild",
        };
        let left = facts
            .evacuation
            .iter()
            .filter(|step| step.node == node.name)
            .count();
        let blocked = match obstacles(node, facts.evacuation, facts.snapshots, facts.observed).len() {
            0 if left == 0 => return None,
            0 => String::new(),
            count => format!(", blocked: {count}"),
        };
        Some(format!(
            "node {}: replicas left to {verb}: {left}{blocked}",
            node.name
        ))
    };
    facts.node_rows.iter().filter_map(line).collect()
}

/// What cannot be moved off a node, and why.
fn obstacles(node: &Node, steps: &[Step], snapshots: &[Snapshot], observed: &Observations) -> Vec<String> {
    let replicas = steps.iter().filter(|step| step.node == node.name);
    let replicas = replicas.filter_map(|step| match &step.action {
        EvacuationAction::Blocked(reason) | EvacuationAction::Kept(reason) => {
            Some(format!("the replica of volume {}: {reason}", step.label))
        }
        EvacuationAction::Replace(..)
        | EvacuationAction::InProgress(_)
        | EvacuationAction::Follows(_)
        | EvacuationAction::PendingRemoval
        | EvacuationAction::Redirect(_)
        | EvacuationAction::GiveWay(_)
        | EvacuationAction::Abandon(_) => None,
    });
    // Only a drain waits for snapshot replicas. Those on a lost node are abandoned.
    let holds = |one: &&Snapshot| {
        let mut copies = one.replicas.values();
        node.evacuation == Some(EvacuationMode::Drain)
            && one.phase == SnapshotPhase::Ready
            && copies.any(|copy| copy.node == node.name && copy.phase == SnapshotReplicaPhase::Ready)
    };
    let snapshots = snapshots.iter().filter(holds);
    let snapshots = snapshots.filter_map(|one| {
        let reason = rebuild_error(one, observed)?;
        Some(format!("snapshot {} ({reason})", one.full_name()))
    });
    replicas.chain(snapshots).collect()
}

fn stuck(node: &Node, facts: &StatusInputs<'_>) -> Option<Check> {
    let all = obstacles(node, facts.evacuation, facts.snapshots, facts.observed);
    if all.is_empty() {
        return None;
    }
    let more = match all.len().saturating_sub(MAX_LISTED) {
        0 => String::new(),
        more => format!("; and {more} more"),
    };
    let listed = all
        .iter()
        .take(MAX_LISTED)
        .cloned()
        .collect::<Vec<_>>()
        .join("; ");
    let name = &node.name;
    let remedy = format!(
        "fix the listed problems: add a node or a pool if none can take a replica, or delete a snapshot \
         that cannot be moved; remove a replica that cannot be resynced with \
         storctl replica remove; list the remaining work with storctl node drain {name} --dry-run, or \
         cancel the drain with storctl node undrain {name}"
    );
    Some(check(
        "NODE_NOT_EMPTIED",
        Severity::Warning,
        format!("node {name} still holds {listed}{more}"),
        format!("node/{name}"),
        &remedy,
    ))
}

/// The error of a failing snapshot rebuild, if any.
pub(super) fn rebuild_error(one: &Snapshot, observed: &Observations) -> Option<String> {
    let creating = one
        .replicas
        .iter()
        .filter(|(_, copy)| copy.phase == SnapshotReplicaPhase::Creating);
    creating.into_iter().find_map(|(replica, copy)| {
        let report = observed.snapshot_replica(&copy.node, one.id, *replica)?;
        let failed = report.state() == SnapshotReplicaState::Failed;
        failed.then(|| format!("cannot rebuild it on {}: {}", copy.node, report.error))
    })
}
