//! The interface to the replica server: passes it the replicas to serve and polls its reports.

use std::collections::BTreeSet;

use stor_replication::ids::SnapshotId;

use super::{Key, Storage};
use crate::agent::inventory::{InventoryChange, InventoryError};
use crate::agent::storage::pool_worker::PoolReport;
use crate::desired::snapshots::SnapshotAction;
use crate::desired::{Desired, DesiredReplica, ReplicaAction};
use crate::replica_server::{ReplicaReport, ReplicaSpec, ReplicaState, Server};
use crate::snapshot::rebuild;

impl Storage {
    /// Removes the specs of replicas that must no longer be served, but only after the server has reported
    /// them. Only then does their absence from a later report mean that the files are closed, rather than
    /// about to be created. Returns whether any spec was removed.
    pub(super) fn prune_specs(&mut self) -> bool {
        let before = self.specs.len();
        let open = self.open();
        let (replicas, has_server) = (&self.desired.replicas, self.server.is_some());
        self.specs.retain(|key, _| {
            let wanted = matches!(replicas.get(key), Some(one) if one.action != ReplicaAction::Delete);
            wanted || (has_server && !open.contains(key))
        });
        self.specs.len() < before
    }

    /// Returns the replicas that the server had open at the last poll.
    pub(super) fn open(&self) -> BTreeSet<Key> {
        let key = |report: &ReplicaReport| (report.volume, report.replica);
        self.reports.iter().map(key).collect()
    }

    /// Updates each replica's spec with the snapshots for which the server may create a snapshot replica.
    pub(super) fn update_allowed_snapshots(&mut self) {
        for (key, spec) in &mut self.specs {
            spec.snapshots = snapshots_with_action(&self.desired, *key, SnapshotAction::Create);
        }
    }

    pub(super) fn spec(&self, key: Key, wanted: &DesiredReplica, report: &PoolReport) -> ReplicaSpec {
        let (data, meta) = report.store.replica_paths(key);
        let create = match wanted.action {
            ReplicaAction::Create { in_sync } if !self.inventory.was_created(key.0, key.1) => Some(in_sync),
            _ => None,
        };
        ReplicaSpec {
            volume: key.0,
            replica: key.1,
            store: report.store.clone(),
            data,
            meta,
            size: wanted.size,
            lineage: wanted.lineage,
            create,
            source: wanted.source.filter(|_| create.is_some()).map(|source| {
                report
                    .store
                    .snapshot_path((source.volume, source.snapshot, source.replica))
            }),
            downloaded: wanted.awaits_data,
            snapshots: snapshots_with_action(&self.desired, key, SnapshotAction::Create),
            cache: report.cache,
        }
    }

    pub(super) fn serve(&self) {
        if let Some(server) = &self.server {
            server.set_readable_snapshots(rebuild::readable_snapshots(&self.desired, &self.stores()));
            let copies = self.desired.snapshot_replicas.iter();
            let unwanted = copies.filter(|(_, copy)| copy.action == SnapshotAction::Delete);
            server.abort_snapshots(unwanted.map(|(key, _)| *key).collect());
            server.set(self.specs.values().cloned().collect());
        }
    }

    /// Polls the replica server. Returns whether anything changed.
    pub fn poll_server(&mut self) -> Result<bool, InventoryError> {
        let transfers_changed = self.advance_transfers();
        let Some(server) = &self.server else {
            return Ok(transfers_changed);
        };
        let reports = server.report();
        if reports == self.reports {
            return Ok(transfers_changed);
        }
        for report in &reports {
            if let ReplicaState::Failed(reason) | ReplicaState::Damaged(reason) = &report.state
                && !self.reports.iter().any(|before| before.has_same_state(report))
            {
                tracing::error!(volume = %report.volume, replica = %report.replica, reason, "replica failed");
            }
        }
        let ready = reports
            .iter()
            .filter(|report| report.state == ReplicaState::Ready);
        let created: Vec<_> = ready
            .map(|report| InventoryChange::Created(report.volume, report.replica))
            .collect();
        // Record the ready replicas before the controllers learn of them and stop requesting their creation.
        self.inventory.change(created)?;
        let only_progress_changed = reports.iter().map(ReplicaReport::without_progress);
        let only_progress_changed =
            only_progress_changed.eq(self.reports.iter().map(ReplicaReport::without_progress));
        self.reports = reports;
        if only_progress_changed {
            // Only progress has changed: report it, but do not run the pool jobs.
            return Ok(true);
        }
        if self.prune_specs() {
            self.serve();
        }
        // Some files may have been closed, and others expanded.
        self.start_all();
        Ok(true)
    }

    /// Whether a replica is being opened or closed, so that the server's report will change soon.
    pub fn is_pending(&self) -> bool {
        let reported = |key: &Key| {
            self.reports.iter().any(|report| {
                (report.volume, report.replica) == *key && report.state != ReplicaState::Opening
            })
        };
        self.specs.keys().any(|key| !reported(key))
            || self
                .reports
                .iter()
                .any(|report| !self.specs.contains_key(&(report.volume, report.replica)))
    }

    /// Closes every replica.
    pub fn close(&mut self) {
        self.specs.clear();
        self.serve();
    }

    /// Returns the number of engine connections to the replicas on this node.
    pub fn sessions(&self) -> usize {
        self.server.as_ref().map_or(0, Server::sessions)
    }

    /// Whether every replica is closed.
    pub fn is_closed(&self) -> bool {
        self.server
            .as_ref()
            .is_none_or(|server| server.report().is_empty())
    }
}

/// Returns the snapshots whose snapshot replica for the given replica has `action` as its desired action.
fn snapshots_with_action(
    desired: &Desired,
    (volume, replica): Key,
    action: SnapshotAction,
) -> BTreeSet<SnapshotId> {
    desired
        .snapshot_replicas
        .iter()
        .filter(|(key, copy)| (key.0, key.2) == (volume, replica) && copy.action == action)
        .map(|(key, _)| key.1)
        .collect()
}
