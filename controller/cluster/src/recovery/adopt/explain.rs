//! The description of an adoption for the operator: its steps, and the data that it may lose.

use std::collections::BTreeSet;

use stor_catalogue::command::Adoption;
use stor_catalogue::row::Volume;
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::{ReplicaId, VolumeId};

use super::Told;
use crate::recovery::Findings;

fn numbers(ids: &[u32]) -> String {
    let ids: Vec<String> = ids.iter().map(u32::to_string).collect();
    ids.join(", ")
}

pub(super) fn steps(
    told: &[Told<'_>],
    best: &Told<'_>,
    adoption: &Adoption,
    row: Option<&Volume>,
) -> Vec<String> {
    let mut steps = Vec::new();
    match row {
        Some(row) => steps.push(format!(
            "replace the row of volume {}, which is at view {}",
            row.name, row.row.view
        )),
        None => steps.push(format!(
            "give volume {} the name {}, without the snapshots that it may have had",
            adoption.volume, adoption.name
        )),
    }
    for one in told {
        let set = match one.stored.in_sync.as_slice() {
            [] => "is in no in-sync set".to_owned(),
            ids => format!("in-sync set {}", numbers(ids)),
        };
        let fence = match one.stored.fence_epoch {
            fence if fence > one.found.report.stored_epoch => format!(", promised epoch {fence}"),
            _ => String::new(),
        };
        steps.push(format!(
            "go by replica {} on {} in pool {}: view {}{fence}, {set}{}",
            one.found.replica,
            one.found.node,
            one.stored.pool,
            one.view(),
            if std::ptr::eq(one, best) {
                "; this one decides"
            } else {
                ""
            }
        ));
    }
    if let Some(row) = row {
        for (id, member) in &row.row.replicas {
            if !adoption.replicas.iter().any(|replica| replica.replica == *id) {
                steps.push(format!(
                    "drop replica {id} on {}, whose files are gone",
                    member.node
                ));
            }
        }
    }
    let of = |member: bool| -> Vec<&str> {
        let chosen = adoption
            .replicas
            .iter()
            .filter(|replica| replica.joined.is_some() == member);
        chosen.map(|replica| replica.node.as_str()).collect()
    };
    steps.push(format!(
        "make the row view {}, in sync: {}",
        adoption.view,
        of(true).join(", ")
    ));
    let stale = of(false);
    if !stale.is_empty() {
        steps.push(format!("copy everything anew to {}", stale.join(", ")));
    }
    steps.push(match &adoption.owner {
        Some(owner) => format!("leave it attached on {} with a new engine", owner.node),
        None => "leave it detached".to_owned(),
    });
    steps
}

pub(super) fn risks(
    told: &[Told<'_>],
    best: &Told<'_>,
    set: &BTreeSet<ReplicaId>,
    row: Option<&Volume>,
    findings: &Findings<'_>,
) -> Vec<String> {
    let mut risks: Vec<String> = findings.unheard.clone();
    for (id, member) in row.into_iter().flat_map(|row| &row.row.replicas) {
        let reports = findings.replicas(best_volume(best));
        let report = reports.iter().find(|f| f.replica == *id && f.node == member.node);
        match report.map(|found| found.report.state()) {
            Some(
                ReplicaState::Ready | ReplicaState::Found | ReplicaState::Missing | ReplicaState::Deleted,
            ) => {}
            Some(ReplicaState::Failed | ReplicaState::Unspecified) => {
                risks.push(format!("the replica on node {} can't be read", member.node));
            }
            None => risks.push(format!("node {} has not reported its replica", member.node)),
        }
    }
    for found in findings.replicas(best_volume(best)) {
        let in_row = row.is_some_and(|row| row.row.replicas.contains_key(&found.replica));
        if !in_row && found.report.state() == ReplicaState::Failed {
            risks.push(format!(
                "replica {} on node {} can't be read",
                found.replica, found.node
            ));
        }
    }
    for id in set {
        if !told.iter().any(|told| told.found.replica == *id) {
            risks.push(format!("replica {id} of the in-sync set was not found"));
        }
    }
    let conflicting = told.iter().filter(|told| told.is_member()).any(|told| {
        let (one, other) = (told.view(), best.view());
        let is_later = one.config > other.config || one.epoch > other.epoch;
        (is_later && one.config != other.config) || told.lineage() != best.lineage()
    });
    if conflicting {
        risks.push(
            "two replicas speak of different histories of the data; the others' is given up".to_owned(),
        );
    }
    risks
}

fn best_volume(best: &Told<'_>) -> VolumeId {
    // Reports without a valid id were dropped when they came.
    VolumeId(best.found.report.volume_id.parse().unwrap_or_default())
}
