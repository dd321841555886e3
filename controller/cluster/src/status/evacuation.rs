//! Nodes that are to be emptied and can't be: what is in the way.

use stor_api::objects::{Check, Severity};
use stor_catalogue::command::Leaving;
use stor_catalogue::row::Node;
use stor_catalogue::snapshot::{CopyPhase, Snapshot, SnapshotPhase};
use stor_proto::satellite::SnapshotCopyState;

use super::health::{Facts, check};
use crate::observed::Observations;
use crate::placement::evacuation::{Fate, Step};

/// Of one kind of obstacle, this many are named.
const NAMED: usize = 3;

pub(super) fn checks(facts: &Facts<'_>) -> Vec<Check> {
    let leaving = facts.node_rows.iter().filter(|node| node.leaving.is_some());
    let mut checks: Vec<Check> = leaving.filter_map(|node| stuck(node, facts)).collect();
    checks.extend(not_rebuilt(facts));
    checks
}

/// Replicas in failed or replaced pools whose rebuild is due and cannot start.
fn not_rebuilt(facts: &Facts<'_>) -> Vec<Check> {
    let stays = |node: &str| {
        let mut nodes = facts.node_rows.iter();
        nodes.any(|row| row.name == node && row.leaving.is_none())
    };
    let blocked = |step: &Step| {
        let Fate::Stuck(why) = &step.fate else {
            return None;
        };
        let Step { volume, node, .. } = step;
        Some(check(
            "REBUILD_BLOCKED",
            Severity::Warning,
            format!("the replica of volume {volume} in a failed pool on {node} cannot be rebuilt: {why}"),
            format!("replica/{volume}/{node}"),
            &format!(
                "add a pool that satisfies the volume's rules, or install a new disk and run storctl pool replace \
                 POOL --node {node}; if no other replica has all writes, bring the old disk back"
            ),
        ))
    };
    let steps = facts.emptying.iter().filter(|step| stays(&step.node));
    steps.filter_map(blocked).collect()
}

fn stuck(node: &Node, facts: &Facts<'_>) -> Option<Check> {
    let replicas = facts.emptying.iter().filter(|step| step.node == node.name);
    let replicas = replicas.filter_map(|step| match &step.fate {
        Fate::Stuck(why) | Fate::Kept(why) => Some(format!("the replica of volume {} ({why})", step.volume)),
        Fate::Replace(..) | Fate::UnderWay(_) | Fate::Leaving | Fate::GiveUp(_) => None,
    });
    // Those of a node that is gone for good are not waited for.
    let holds = |one: &&Snapshot| {
        let mut copies = one.copies.values();
        node.leaving == Some(Leaving::Drain)
            && one.phase == SnapshotPhase::Ready
            && copies.any(|copy| copy.node == node.name && copy.phase == CopyPhase::Ready)
    };
    let snapshots = facts.snapshots.iter().filter(holds);
    let snapshots = snapshots.filter_map(|one| {
        let why = not_copied(one, facts.seen)?;
        Some(format!("the copy of snapshot {} ({why})", one.title()))
    });
    let all: Vec<String> = replicas.chain(snapshots).collect();
    if all.is_empty() {
        return None;
    }
    let more = match all.len().saturating_sub(NAMED) {
        0 => String::new(),
        more => format!("; and {more} more"),
    };
    let named = all.iter().take(NAMED).cloned().collect::<Vec<_>>().join("; ");
    let name = &node.name;
    let remedy = format!(
        "put right what is named, or delete the snapshot; a replica that will not come back in sync goes with storctl replica remove; \
         storctl node drain {name} --dry-run tells all that is left, \
         storctl node undrain {name} gives it up"
    );
    Some(check(
        "NODE_NOT_EMPTIED",
        Severity::Warning,
        format!("node {name} is to be emptied, and can't let go of {named}{more}"),
        format!("node/{name}"),
        &remedy,
    ))
}

/// Why a copy of a snapshot that is to be made anew is not, where that fails.
pub(super) fn not_copied(one: &Snapshot, seen: &Observations) -> Option<String> {
    let being_made = one
        .copies
        .iter()
        .filter(|(_, copy)| copy.phase == CopyPhase::Creating);
    being_made.into_iter().find_map(|(replica, copy)| {
        let report = seen.copy(&copy.node, one.id, *replica)?;
        let failed = report.state() == SnapshotCopyState::Failed;
        failed.then(|| format!("none can be made on {}: {}", copy.node, report.error))
    })
}
