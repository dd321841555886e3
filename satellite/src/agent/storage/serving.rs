//! The interface to the replica server: passes it the replicas to serve and polls its reports.

use std::collections::BTreeSet;

use stor_replication::ids::{SnapshotId, VolumeId};
use stor_satellite_server::replica_server::{ReplicaReport, ReplicaState, Server};
use stor_satellite_storage::pool::backing::replica_keys;
use stor_satellite_storage::pool::probe::SnapshotMethod;
use stor_satellite_storage::pool::replica::ReplicaSpec;
use stor_satellite_storage::pool::snapshots::SnapshotAction;
use stor_satellite_storage::pool_worker::PoolReport;

use super::{Key, Storage};
use crate::agent::inventory::{InventoryChange, InventoryError};
use crate::desired::by_volume::snapshot_keys;
use crate::desired::{Desired, DesiredReplica, ReplicaAction};
use crate::rebuild;

impl Storage {
    /// Removes the specs of replicas that must no longer be served, but only after the server has reported
    /// them. Only then does their absence from a later report mean that the files are closed, rather than
    /// about to be created. Returns whether any spec was removed.
    pub(super) fn prune_specs(&mut self) -> bool {
        let is_unwanted = |key: &Key| {
            let wanted = self
                .desired
                .replicas
                .get(key)
                .is_some_and(|one| one.action != ReplicaAction::Delete);
            !wanted && (self.server.is_none() || self.reports.contains_key(key))
        };
        let mut has_removed = false;
        for volume in self.activity.volumes() {
            has_removed |= self.specs.remove(replica_keys(volume), is_unwanted);
        }
        has_removed
    }

    /// Updates the specs of a volume with the snapshots for which the server may create a snapshot replica.
    pub(super) fn update_allowed_snapshots(&mut self, volume: VolumeId) {
        self.specs.edit(replica_keys(volume), |key, spec| {
            spec.snapshots = snapshots_with_action(&self.desired, key, SnapshotAction::Create);
            true
        });
    }

    /// Puts a pool's write cache id into all its specs at once, so that no replica is reopened with the old one.
    pub(super) fn update_write_cache(&mut self, report: &PoolReport) {
        self.specs.edit(.., |_, spec| {
            spec.store == report.store && std::mem::replace(&mut spec.cache, report.cache) != report.cache
        });
    }

    pub(super) fn spec(&self, key: Key, wanted: &DesiredReplica, report: &PoolReport) -> ReplicaSpec {
        let (data, meta) = report.store.replica_paths(key);
        let create = match wanted.action {
            ReplicaAction::Create { in_sync } if !self.inventory.was_created(key.0, key.1) => Some(in_sync),
            _ => None,
        };
        let fills_from = self.backups.fills.source_of(key).filter(|_| wanted.awaits_data);
        ReplicaSpec {
            volume: key.0,
            replica: key.1,
            store: report.store.clone(),
            data,
            meta,
            size: wanted.size,
            lineage: wanted.lineage,
            format: wanted.format.clone(),
            checksums: wanted.checksums,
            create,
            source: wanted
                .source
                .filter(|_| create.is_some())
                .map(|source| (source.volume, source.snapshot, source.replica)),
            relative: wanted
                .relative
                .filter(|_| matches!(report.snapshots, SnapshotMethod::Reflink | SnapshotMethod::Thin))
                .map(|relative| report.store.path_of(relative)),
            downloaded: wanted.awaits_data && fills_from.is_none(),
            fills_from,
            snapshots: snapshots_with_action(&self.desired, key, SnapshotAction::Create),
            cache: report.cache,
        }
    }

    /// Passes the changes since the last call to the server.
    pub(super) fn serve(&mut self) {
        let changes = self.specs.take_changes().collect();
        let Some(server) = &self.server else {
            return;
        };
        if std::mem::take(&mut self.activity.readable_changed) {
            server.set_readable_snapshots(rebuild::readable_snapshots(&self.desired, &self.stores()));
        }
        let unwanted = self
            .active_snapshots()
            .filter(|(_, copy)| copy.action == SnapshotAction::Delete);
        server.abort_snapshots(unwanted.map(|(key, _)| *key).collect());
        server.update(changes);
    }

    /// Polls the replica server. Returns whether anything changed.
    pub fn poll_server(&mut self) -> Result<bool, InventoryError> {
        self.watch_files();
        let transfers_changed = self.advance_transfers() | self.advance_snapshot_checks();
        self.unrecorded
            .extend(self.server.iter().flat_map(Server::take_changed_reports));
        self.unrecorded
            .retain(|key, report| self.reports.get(key) != report.as_ref());
        if self.unrecorded.is_empty() {
            return Ok(transfers_changed);
        }
        let ready = self
            .unrecorded
            .values()
            .flatten()
            .filter(|report| report.state == ReplicaState::Ready);
        // Record the ready replicas before the controllers learn of them and stop requesting their creation.
        self.inventory
            .change(ready.map(|report| InventoryChange::Created(report.volume, report.replica)))?;
        let mut only_progress_changed = true;
        for (key, report) in std::mem::take(&mut self.unrecorded) {
            let before = self.reports.remove(&key);
            if let Some(report) = &report
                && let ReplicaState::Failed(reason) | ReplicaState::Damaged(reason) = &report.state
                && before.as_ref().is_none_or(|before| before.state != report.state)
            {
                tracing::error!(volume = %report.volume, replica = %report.replica, reason, "replica failed");
            }
            let [before, now] =
                [&before, &report].map(|one| one.as_ref().map(ReplicaReport::without_progress));
            only_progress_changed &= before == now;
            self.reports.extend(report.map(|report| (key, report)));
            self.activity.activate(key.0);
        }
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

    /// Whether a replica is being opened or closed or a snapshot is being filled or checked, so that the status may change soon.
    pub fn is_pending(&self) -> bool {
        let is_opening = |key: &Key| {
            self.reports
                .get(key)
                .is_none_or(|report| report.state == ReplicaState::Opening)
        };
        self.rebuilds.any_running()
            || self.backups.fills.any_opening()
            || self.checks.any_running()
            || self.activity.volumes().any(|volume| {
                self.specs
                    .range(replica_keys(volume))
                    .any(|(key, _)| is_opening(key))
                    || self
                        .reports
                        .range(replica_keys(volume))
                        .any(|(key, report)| !self.specs.contains_key(key) || !report.cow_progress.is_empty())
            })
    }

    /// Closes every replica.
    pub fn close(&mut self) {
        self.specs.remove(.., |_| true);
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
        .range(snapshot_keys(volume))
        .filter(|(key, copy)| key.2 == replica && copy.action == action)
        .map(|(key, _)| key.1)
        .collect()
}
