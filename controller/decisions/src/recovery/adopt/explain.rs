//! The description of an adoption for the operator: its steps, and the data that it may lose.

use std::collections::BTreeSet;

use stor_catalogue::recovery::Adoption;
use stor_catalogue::volume::Volume;
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::{ReplicaId, VolumeId};

use super::Candidate;
use crate::recovery::Findings;

fn numbers(ids: &[u32]) -> String {
    let ids: Vec<String> = ids.iter().map(u32::to_string).collect();
    ids.join(", ")
}

pub(super) fn steps(
    candidates: &[Candidate<'_>],
    best: &Candidate<'_>,
    adoption: &Adoption,
    row: Option<&Volume>,
) -> Vec<String> {
    let mut steps = Vec::new();
    match row {
        Some(row) => steps.push(format!(
            "replace the catalogue entry of volume {}, which is at view {}",
            row.name, row.row.view
        )),
        None => steps.push(format!(
            "register volume {} under the name {}, without any snapshots that it had",
            adoption.volume, adoption.name
        )),
    }
    for one in candidates {
        let (replica, node) = (one.found.replica, one.found.node);
        if adoption.replicas.iter().all(|adopted| adopted.replica != replica) {
            steps.push(format!(
                "leave out replica {replica} on {node}, which a rollback has overwritten"
            ));
            continue;
        }
        let set = match one.stored.in_sync.as_slice() {
            [] => "not in any in-sync set".to_owned(),
            ids => format!("in-sync set {}", numbers(ids)),
        };
        let fence = match one.stored.fence_epoch {
            fence if fence > one.found.report.stored_epoch => format!(", fenced at epoch {fence}"),
            _ => String::new(),
        };
        steps.push(format!(
            "use replica {} on {} in pool {}: view {}{fence}, {set}{}",
            one.found.replica,
            one.found.node,
            one.stored.pool,
            one.view(),
            if std::ptr::eq(one, best) {
                "; authoritative"
            } else {
                ""
            }
        ));
    }
    if let Some(row) = row {
        for (id, member) in &row.row.replicas {
            if !adoption.replicas.iter().any(|replica| replica.replica == *id) {
                steps.push(format!(
                    "remove replica {id} on {}, whose files are missing",
                    member.node
                ));
            }
        }
    }
    let nodes_with = |member: bool| -> Vec<&str> {
        let chosen = adoption
            .replicas
            .iter()
            .filter(|replica| replica.joined.is_some() == member);
        chosen.map(|replica| replica.node.as_str()).collect()
    };
    steps.push(format!(
        "set the catalogue entry to view {}, in sync: {}",
        adoption.view,
        nodes_with(true).join(", ")
    ));
    let stale = nodes_with(false);
    if !stale.is_empty() {
        steps.push(format!("run a full resync to {}", stale.join(", ")));
    }
    steps.push(match &adoption.owner {
        Some(owner) => format!("keep the volume attached on {} with a new engine", owner.node),
        None => "leave the volume detached".to_owned(),
    });
    steps
}

pub(super) fn risks(
    candidates: &[Candidate<'_>],
    best: &Candidate<'_>,
    set: &BTreeSet<ReplicaId>,
    row: Option<&Volume>,
    findings: &Findings<'_>,
) -> Vec<String> {
    let mut risks: Vec<String> = findings.unreported.clone();
    for (id, member) in row.into_iter().flat_map(|row| &row.row.replicas) {
        let reports = findings.replicas(best_volume(best));
        let report = reports.iter().find(|f| f.replica == *id && f.node == member.node);
        match report.map(|found| found.report.state()) {
            Some(
                ReplicaState::Ready | ReplicaState::Found | ReplicaState::Missing | ReplicaState::Deleted,
            ) => {}
            Some(ReplicaState::Failed | ReplicaState::Unspecified) => {
                risks.push(format!("the replica on node {} cannot be read", member.node));
            }
            None => risks.push(format!("node {} has not reported its replica", member.node)),
        }
    }
    for found in findings.replicas(best_volume(best)) {
        let in_row = row.is_some_and(|row| row.row.replicas.contains_key(&found.replica));
        if !in_row && found.report.state() == ReplicaState::Failed {
            risks.push(format!(
                "replica {} on node {} cannot be read",
                found.replica, found.node
            ));
        }
    }
    for id in set {
        if !candidates
            .iter()
            .any(|candidates| candidates.found.replica == *id)
        {
            risks.push(format!("replica {id} of the in-sync set was not found"));
        }
    }
    let conflicting = candidates
        .iter()
        .filter(|candidates| candidates.is_member())
        .any(|candidates| {
            let (one, other) = (candidates.view(), best.view());
            let is_later = one.config > other.config || one.epoch > other.epoch;
            // The trash keeps what a rollback has overwritten, under the lineage and the epoch from before it.
            let is_overwritten = one.epoch < other.epoch;
            (is_later && one.config != other.config)
                || (candidates.lineage() != best.lineage() && !is_overwritten)
        });
    if conflicting {
        risks.push(
            "the replicas have diverged; only the data of the authoritative replica is kept".to_owned(),
        );
    }
    risks
}

fn best_volume(best: &Candidate<'_>) -> VolumeId {
    // Reports without a valid volume id were dropped on arrival.
    VolumeId(best.found.report.volume_id.parse().unwrap_or_default())
}
