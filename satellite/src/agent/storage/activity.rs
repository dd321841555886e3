//! Tracking of the volumes that need attention, so that the cost of a change does not depend on their number.
//!
//! A volume becomes *active* when its desired state or the server's report changes. Pool jobs, polls and status
//! reports cover only the active volumes. A volume stays active until a job that began after its last change finds
//! it steady: served as desired, with no operation or error. The periodic pool checks visit the others in turn.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stor_replication::ids::VolumeId;
use stor_satellite_server::replica_server::{ReplicaReport, ReplicaState};
use stor_satellite_storage::pool::backing::replica_keys;
use stor_satellite_storage::pool::snapshots::{SnapshotAction, SnapshotPresence, SnapshotReplicaKey};
use stor_satellite_storage::pool_worker::PoolReport;

use super::{Key, Storage};
use crate::desired::by_volume::snapshot_keys;
use crate::desired::snapshots::DesiredSnapshotReplica;
use crate::desired::{DesiredReplica, ReplicaAction};

#[derive(Debug, Default)]
pub(super) struct Activity {
    /// The snapshot replicas that other nodes may read have possibly changed.
    pub(super) readable_changed: bool,
    /// The number of changes so far.
    pub(super) clock: u64,
    /// The active volumes, each with the clock at its last change.
    active: BTreeMap<VolumeId, u64>,
    /// Other volumes whose status may have changed since the last report.
    pub(super) unreported: BTreeSet<VolumeId>,
}

impl Activity {
    pub(super) fn activate(&mut self, volume: VolumeId) {
        self.clock += 1;
        self.active.insert(volume, self.clock);
    }

    pub(super) fn is_active(&self, volume: VolumeId) -> bool {
        self.active.contains_key(&volume)
    }

    pub(super) fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.active.keys().copied()
    }
}

impl Storage {
    /// Activates every volume, after a change to a pool.
    pub(super) fn activate_all(&mut self) {
        for volume in self.desired.stored_volumes(VolumeId::default()) {
            self.activity.activate(volume);
        }
        self.activity.readable_changed = true;
    }

    /// Updates everything that is derived from a volume's desired state.
    pub(super) fn desired_changed(&mut self, volume: VolumeId) {
        self.activity.activate(volume);
        self.update_terms(volume);
        let desired = &self.desired;
        let replicas = || desired.replicas.range(replica_keys(volume)).map(|(key, _)| key);
        let copies = || {
            desired
                .snapshot_replicas
                .range(snapshot_keys(volume))
                .map(|(key, _)| key)
        };
        let had_copies = || self.expected.snapshots.range(snapshot_keys(volume));
        self.activity.readable_changed |= copies().next().is_some() || had_copies().next().is_some();
        if !(replicas().eq(self.expected.replicas.range(replica_keys(volume))) && copies().eq(had_copies())) {
            let expected = Arc::make_mut(&mut self.expected);
            expected
                .replicas
                .extract_if(replica_keys(volume), |_| true)
                .for_each(drop);
            expected
                .snapshots
                .extract_if(snapshot_keys(volume), |_| true)
                .for_each(drop);
            expected.replicas.extend(replicas());
            expected.snapshots.extend(copies());
        }
        let is_gone = |key: &Key| !desired.replicas.contains_key(key);
        self.deleted
            .extract_if(replica_keys(volume), is_gone)
            .for_each(drop);
        for slot in self.pools.values_mut() {
            if let Some(Ok(report)) = &mut slot.last {
                report
                    .replicas
                    .extract_if(replica_keys(volume), |key, _| is_gone(key))
                    .for_each(drop);
                let copies = &mut report.snapshot_replicas;
                copies
                    .extract_if(snapshot_keys(volume), |key, _| {
                        !desired.snapshot_replicas.contains_key(key)
                    })
                    .for_each(drop);
            }
        }
        self.update_allowed_snapshots(volume);
    }

    /// The desired replicas of the active volumes.
    pub(super) fn active_replicas(&self) -> impl Iterator<Item = (&Key, &DesiredReplica)> {
        self.activity
            .volumes()
            .flat_map(|volume| self.desired.replicas.range(replica_keys(volume)))
    }

    /// The desired snapshot replicas of the active volumes.
    pub(super) fn active_snapshots(
        &self,
    ) -> impl Iterator<Item = (&SnapshotReplicaKey, &DesiredSnapshotReplica)> {
        self.activity
            .volumes()
            .flat_map(|volume| self.desired.snapshot_replicas.range(snapshot_keys(volume)))
    }

    /// Activates the volumes in which a job has found a problem, and deactivates the steady ones.
    pub(super) fn settle(&mut self, checked: &BTreeSet<VolumeId>) {
        for &volume in checked {
            if !self.activity.is_active(volume) && !self.is_steady(volume, 0) {
                self.activity.activate(volume);
            }
        }
        let active = self.activity.active.iter();
        let steady = active.filter(|(volume, changed)| self.is_steady(**volume, **changed));
        for volume in steady.map(|(volume, _)| *volume).collect::<Vec<_>>() {
            self.activity.active.remove(&volume);
            self.activity.unreported.insert(volume);
        }
    }

    fn is_steady(&self, volume: VolumeId, changed: u64) -> bool {
        let pool = |name: &String| -> Option<&PoolReport> {
            let slot = self
                .pools
                .get(name)
                .filter(|slot| !slot.removing && slot.checked >= changed)?;
            slot.last.as_ref()?.as_deref().ok()
        };
        let is_served = |(key, wanted): (&Key, &DesiredReplica)| {
            wanted.action == ReplicaAction::Serve
                && self
                    .reports
                    .get(key)
                    .is_some_and(|report| is_idle(report, wanted.size))
                && !self.abandoned.contains(key)
                && self.backups.fills.progress_of(*key).is_none()
                && self.imports.progress_of(*key).is_none()
                && self.imports.outcome(*key).is_none()
                && pool(&wanted.pool).is_some_and(|pool| {
                    matches!(pool.replicas.get(key), Some(Ok(work)) if !work.deleted)
                        && self.specs.get(key) == Some(&self.spec(*key, wanted, pool))
                })
        };
        let is_kept = |(key, copy): (&SnapshotReplicaKey, &DesiredSnapshotReplica)| {
            copy.action == SnapshotAction::Keep
                && pool(&copy.pool).is_some_and(|pool| {
                    matches!(
                        pool.snapshot_replicas.get(key),
                        Some(Ok(SnapshotPresence::Present { .. }))
                    ) && copy.repair.is_none()
                })
        };
        let is_desired = |key: &Key| self.desired.replicas.contains_key(key);
        self.desired.replicas.range(replica_keys(volume)).all(is_served)
            && self
                .desired
                .snapshot_replicas
                .range(snapshot_keys(volume))
                .all(is_kept)
            && self
                .specs
                .range(replica_keys(volume))
                .all(|(key, _)| is_desired(key))
            && self
                .reports
                .range(replica_keys(volume))
                .all(|(key, _)| is_desired(key))
    }
}

/// Whether the server has nothing left to do for a replica of `size`.
fn is_idle(report: &ReplicaReport, size: u64) -> bool {
    report.state == ReplicaState::Ready
        && report.snapshots.is_empty()
        && report.cow_progress.is_empty()
        && report.grow_error.is_empty()
        && report.checksum_error.is_empty()
        && report.superblock.as_ref().is_some_and(|about| about.size >= size)
}
