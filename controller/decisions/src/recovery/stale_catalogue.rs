//! Detection of a stale catalogue, which is older than the data on the nodes.
//!
//! After a restore from a backup, every row is possibly stale. [`Findings`] collects the node reports for all
//! volumes, including those unknown to the catalogue. [`recovery_status`] compares a row with these findings,
//! and [`super::adoption`] computes the corrected row. All are pure functions of rows and observations.
//!
//! Guarantees: a row is verified only when every storage node has reported in the current timeline and has
//! scanned all its pools, and no replica or engine of the volume is newer than the row or unknown to it.
//!
//! Non-goals: guessing. Anything that has not been reported counts as possibly newer.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use stor_catalogue::node::{Node, NodeKind};
use stor_catalogue::recovery::{FoundSnapshotReplica, is_newer_view};
use stor_catalogue::replica::ReplicaPhase;
use stor_catalogue::volume::Volume;
use stor_proto::satellite::{EngineStatus, PoolStatus, ReplicaState, ReplicaStatus};
use stor_replication::ids::{ConfigSeq, Epoch, ReplicaId, SnapshotId, View, VolumeId};

use super::format::stored_keys;
use crate::observed::Observations;

/// A replica that a node reports.
#[derive(Clone, Copy, Debug)]
pub struct FoundReplica<'a> {
    /// The node that reports the replica.
    pub node: &'a str,
    /// The replica id.
    pub replica: ReplicaId,
    /// The node's report for the replica.
    pub report: &'a ReplicaStatus,
}

impl FoundReplica<'_> {
    /// The highest epoch and membership version that the replica has stored.
    pub fn view(&self) -> View {
        let fence = self.report.stored.as_ref().map_or(0, |stored| stored.fence_epoch);
        View {
            epoch: Epoch(self.report.stored_epoch.max(fence)),
            config: ConfigSeq(self.report.stored_config),
        }
    }

    /// Whether the replica's files exist and are readable.
    pub fn is_present(&self) -> bool {
        matches!(self.report.state(), ReplicaState::Ready | ReplicaState::Found)
    }
}

/// The replicas and engines that all nodes report, by volume.
#[derive(Debug, Default)]
pub struct Findings<'a> {
    replicas: BTreeMap<VolumeId, Vec<FoundReplica<'a>>>,
    engines: BTreeMap<VolumeId, Vec<(&'a str, &'a EngineStatus)>>,
    pools: Vec<(&'a str, &'a PoolStatus)>,
    /// The reasons why the reports may be incomplete, one line for each node.
    pub unreported: Vec<String>,
}

impl<'a> Findings<'a> {
    /// Collects the findings from `observed`. `timeline` is the id of the catalogue's current timeline.
    pub fn of(nodes: &'a [Node], observed: &'a Observations, timeline: &str) -> Self {
        let mut findings = Self::default();
        for node in nodes {
            let name = node.name.as_str();
            let Some(node_report) = observed.node(name) else {
                if node.kind == NodeKind::Storage {
                    findings.unreported.push(format!("node {name} is not connected"));
                }
                continue;
            };
            if node.kind == NodeKind::Storage && node_report.timeline != timeline {
                findings
                    .unreported
                    .push(format!("node {name} has not applied the restored catalogue yet"));
            } else if node.kind == NodeKind::Storage && !node_report.pools_scanned {
                let failed: Vec<&str> = node_report
                    .pools
                    .values()
                    .filter(|pool| !pool.error.is_empty())
                    .map(|pool| pool.name.as_str())
                    .collect();
                let failed_pools = if failed.is_empty() {
                    String::new()
                } else {
                    format!(" ({} failed)", failed.join(", "))
                };
                findings.unreported.push(format!(
                    "node {name} has not scanned all of its pools{failed_pools}"
                ));
            }
            for ((volume, replica), report) in &node_report.replicas {
                let found = FoundReplica {
                    node: name,
                    replica: *replica,
                    report,
                };
                findings.replicas.entry(*volume).or_default().push(found);
            }
            for (volume, engine) in &node_report.engines {
                findings.engines.entry(*volume).or_default().push((name, engine));
            }
            findings
                .pools
                .extend(node_report.pools.values().map(|pool| (name, pool)));
        }
        for unregistered in observed.unregistered() {
            findings.unreported.push(format!(
                "node {unregistered} is trying to connect but is not registered: storctl node create \
                 {unregistered} ADDRESS"
            ));
        }
        for found in findings.replicas.values_mut() {
            found.sort_by_key(|found| (found.replica, found.node));
        }
        findings
    }

    /// The reported replicas of a volume, sorted by id.
    pub fn replicas(&self, volume: VolumeId) -> &[FoundReplica<'a>] {
        self.replicas.get(&volume).map_or(&[], Vec::as_slice)
    }

    /// The reported engines of a volume, with their nodes.
    pub fn engines(&self, volume: VolumeId) -> &[(&'a str, &'a EngineStatus)] {
        self.engines.get(&volume).map_or(&[], Vec::as_slice)
    }

    /// The snapshot replicas of a volume that the catalogue does not list for their nodes.
    pub(super) fn snapshot_replicas(&self, volume: VolumeId) -> Vec<FoundSnapshotReplica> {
        let volume = volume.to_string();
        let found = self.pools.iter().flat_map(|(node, pool)| {
            let of_volume = pool
                .unknown_snapshots
                .iter()
                .filter(|one| one.volume_id == volume);
            of_volume.filter_map(|one| {
                Some(FoundSnapshotReplica {
                    snapshot: SnapshotId(one.snapshot_id.parse().ok()?),
                    replica: ReplicaId(one.replica),
                    node: (*node).to_owned(),
                    pool: pool.name.clone(),
                })
            })
        });
        found.collect()
    }

    /// The volumes that have readable replicas but are not in `known`.
    pub fn unknown(&self, known: &BTreeSet<VolumeId>) -> Vec<(VolumeId, Vec<FoundReplica<'a>>)> {
        self.replicas
            .iter()
            .filter(|(volume, _)| !known.contains(volume))
            .map(|(volume, found)| {
                let present = found.iter().filter(|found| found.is_present()).copied().collect();
                (*volume, present)
            })
            .filter(|(_, found): &(_, Vec<_>)| !found.is_empty())
            .collect()
    }
}

/// The result of comparing a row with the findings.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RecoveryStatus {
    /// All nodes have reported, and nothing is newer than the row.
    Verified,
    /// A replica or engine is newer than the row or does not match it. Holds the reason.
    Stale(String),
    /// All nodes have reported, and no replica of the volume exists.
    Deleted,
    /// Reports are still missing. Holds one line for each.
    Pending(Vec<String>),
}

/// Compares a row with the findings.
pub fn recovery_status(volume: &Volume, findings: &Findings<'_>) -> RecoveryStatus {
    let row = &volume.row;
    let found = findings.replicas(row.volume);
    for one in found.iter().filter(|found| found.is_present()) {
        let view = one.view();
        if is_newer_view(view, row.view) {
            return RecoveryStatus::Stale(format!(
                "the replica on node {} is at view {view}, but the catalogue is at {}",
                one.node, row.view
            ));
        }
        let member = row.replicas.get(&one.replica);
        if member.is_none_or(|member| member.node != one.node) {
            return RecoveryStatus::Stale(format!(
                "replica {} on node {} is not in the catalogue",
                one.replica, one.node
            ));
        }
    }
    let known_key = volume.format.wrapped_key.as_deref();
    if let Some((node, _)) = stored_keys(volume, findings).find(|(_, key)| Some(*key) != known_key) {
        return RecoveryStatus::Stale(format!(
            "the replica on node {node} has another wrapped key than the catalogue, as after a rekey"
        ));
    }
    for (node, engine) in findings.engines(row.volume) {
        if engine.epoch > row.view.epoch.0 {
            return RecoveryStatus::Stale(format!(
                "an engine of epoch {} runs on node {node}, but the catalogue is at epoch {}",
                engine.epoch, row.view.epoch
            ));
        }
    }
    let mut pending = findings.unreported.clone();
    let mut missing = Vec::new();
    for (id, member) in &row.replicas {
        let report = found.iter().find(|f| f.replica == *id && f.node == member.node);
        match report.map(|found| found.report.state()) {
            Some(ReplicaState::Ready | ReplicaState::Found) => {}
            Some(ReplicaState::Missing | ReplicaState::Deleted) => missing.push(member.node.as_str()),
            Some(ReplicaState::Failed | ReplicaState::Unspecified) => {
                pending.push(format!("the replica on node {} cannot be read", member.node));
            }
            None if is_removal(volume, *id) => {}
            None => pending.push(format!("node {} has not reported its replica", member.node)),
        }
    }
    if !pending.is_empty() {
        RecoveryStatus::Pending(pending)
    } else if missing.is_empty() {
        RecoveryStatus::Verified
    } else if found.iter().any(FoundReplica::is_present) {
        RecoveryStatus::Stale(format!("the replica on {} is missing", missing.join(", ")))
    } else {
        RecoveryStatus::Deleted
    }
}

fn is_removal(volume: &Volume, id: ReplicaId) -> bool {
    volume
        .locations
        .get(&id)
        .is_some_and(|location| location.phase == ReplicaPhase::Deleting)
}

/// A cheap variant of [`recovery_status`] for lists, which needs no [`Findings`]. Returns the reason why the
/// row may be stale, or `None` if it appears current.
pub fn stale_reason(volume: &Volume, observed: &Observations) -> Option<String> {
    let row = &volume.row;
    if let Some((node, stored)) = observed.ahead_of(row) {
        return Some(format!(
            "the replica on node {node} is at view {stored}, but the catalogue is at {}",
            row.view
        ));
    }
    if !volume.maybe_stale {
        return None;
    }
    let missing: Vec<&str> = row
        .replicas
        .iter()
        .filter(|(id, member)| {
            let report = observed.replica(&member.node, row.volume, **id);
            report.is_some_and(|report| report.state() == ReplicaState::Missing)
        })
        .map(|(_, member)| member.node.as_str())
        .collect();
    Some(if missing.is_empty() {
        "the catalogue was restored, and some nodes that may hold newer data have not reported".to_owned()
    } else {
        format!("the replica on {} is missing", missing.join(", "))
    })
}
