//! The objects whose reported state has changed, so that the reconciler need not look at the others.

use std::collections::BTreeSet;

use stor_proto::delta::{Change, Counters};
use stor_replication::ids::{SnapshotId, VolumeId};

use super::{NodeReport, OFFLINE_AFTER};

/// Above this number of changed objects, a full scan is as cheap as a look at each.
const MAX_CHANGES: usize = 20_000;

/// Changes of reported state. Counters are not state, and neither is a node's going offline, which no report
/// announces.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReportChanges {
    /// There were too many changes to list, and the sets are empty.
    pub all: bool,
    /// Nodes that have come online, or whose pools, disks, backup jobs or other node-wide state has changed.
    pub nodes: BTreeSet<String>,
    /// Volumes with a new, changed or removed replica, snapshot replica or engine. This includes all volumes of
    /// a node that has come online.
    pub volumes: BTreeSet<VolumeId>,
    /// Snapshots with a new, changed or removed snapshot replica.
    pub snapshots: BTreeSet<SnapshotId>,
}

impl ReportChanges {
    /// Whether nothing has changed.
    pub fn is_empty(&self) -> bool {
        !self.all && self.nodes.is_empty() && self.volumes.is_empty() && self.snapshots.is_empty()
    }

    /// Compares a node's report with its previous one.
    pub(super) fn between(node: &str, earlier: Option<&NodeReport>, now: &NodeReport) -> Self {
        let mut changes = Self::default();
        let online = earlier.filter(|earlier| now.at.saturating_duration_since(earlier.at) < OFFLINE_AFTER);
        if online
            .is_none_or(|earlier| earlier.node_state != now.node_state || earlier.features != now.features)
        {
            changes.nodes.insert(node.to_owned());
        }
        if let Some(earlier) = earlier {
            changes.add_differences(earlier, now);
        }
        if online.is_none() {
            changes.volumes.extend(now.replicas.keys().map(|key| key.0));
            changes.volumes.extend(now.engines.keys());
            for (key, copy) in &now.copies {
                changes.add_snapshot(key.0, &copy.volume_id);
            }
        }
        changes
    }

    fn add_differences(&mut self, earlier: &NodeReport, now: &NodeReport) {
        now.replicas.compare(&earlier.replicas, |key, replica, earlier| {
            self.volumes.extend(differs(replica, earlier).then_some(key.0));
        });
        now.engines.compare(&earlier.engines, |key, engine, earlier| {
            self.volumes.extend(differs(engine, earlier).then_some(*key));
        });
        now.copies.compare(&earlier.copies, |key, copy, earlier| {
            if differs(copy, earlier) {
                self.add_snapshot(key.0, &copy.volume_id);
            }
        });
    }

    fn add_snapshot(&mut self, snapshot: SnapshotId, volume: &str) {
        self.snapshots.insert(snapshot);
        self.volumes.extend(volume.parse().ok().map(VolumeId));
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.nodes.extend(other.nodes);
        self.volumes.extend(other.volumes);
        self.snapshots.extend(other.snapshots);
        if self.all || self.volumes.len() + self.snapshots.len() > MAX_CHANGES {
            *self = Self {
                all: true,
                ..Self::default()
            };
        }
    }
}

fn differs<T: Counters>(entry: &T, earlier: Option<&T>) -> bool {
    earlier.is_none_or(|earlier| entry.change_since(earlier) == Change::State)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use stor_proto::delta::StatusTracker;
    use stor_proto::satellite::{ReplicaStatus, Status};
    use uuid::Uuid;

    use super::*;
    use crate::observed::Observed;

    #[test]
    fn only_changed_state_is_announced_for_whole_reports_and_deltas() {
        let volume = |number| VolumeId(Uuid::from_u128(number));
        let replica = |number| ReplicaStatus {
            volume_id: volume(number).to_string(),
            ..ReplicaStatus::default()
        };
        for deltas in [false, true] {
            let (observed, start) = (Observed::default(), Instant::now());
            let (mut tracker, mut wakeups) = (StatusTracker::default(), observed.changes());
            let mut send = |status: &Status, at| {
                tracker.set(status.clone());
                let report = match observed.snapshot().last("s1").filter(|_| deltas) {
                    Some(last) => last.after(tracker.take_delta(), at, String::new()),
                    None => NodeReport::new(tracker.take_whole(), at, String::new()),
                };
                assert_eq!(report.replicas.len(), status.replicas.len());
                let repaired = status.replicas.iter().filter(|one| !one.repaired.is_empty());
                assert_eq!(report.repaired.len(), repaired.count());
                observed.record("s1", report);
                let changes = observed.take_changes();
                assert_eq!(wakeups.has_changed().unwrap(), !changes.is_empty());
                wakeups.mark_unchanged();
                (changes.nodes.len(), Vec::from_iter(changes.volumes))
            };
            let mut status = Status {
                replicas: (0..200).map(replica).collect(),
                ..Status::default()
            };
            assert_eq!(send(&status, start), (1, (0..200).map(volume).collect()));
            assert_eq!(send(&status, start), (0, vec![]));
            (status.desired_revision, status.replicas[3].allocated_bytes) = (7, 4096);
            assert_eq!(send(&status, start), (0, vec![]));
            status.replicas[5].repaired = "superblock".to_owned();
            assert_eq!(send(&status, start), (0, vec![volume(5)]));
            status.replicas[5] = replica(500);
            assert_eq!(send(&status, start), (0, vec![volume(5), volume(500)]));
            status.searched = true;
            assert_eq!(send(&status, start), (1, vec![]));
            assert_eq!(send(&status, start + OFFLINE_AFTER).1.len(), 200);
        }
    }
}
