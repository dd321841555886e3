//! Status reports to the controllers about the node's pools, replicas and snapshot replicas.

use stor_proto::satellite as proto;
use stor_replication::checksum::Mode;
use stor_replication::ids::VolumeId;
use stor_replication::metadata_format::Superblock;
use stor_replication::range::SECTOR;
use stor_satellite_server::replica_server::{EngineActivity, ReplicaReport, ReplicaState, SuperblockInfo};
use stor_satellite_storage::pool::backing::replica_keys;
use stor_satellite_storage::pool::orphans::Orphan;
use stor_satellite_storage::pool::snapshots::{SnapshotAction, SnapshotPresence, SnapshotReplicaKey};
use stor_satellite_storage::pool::store::ReplicaStore;
use stor_satellite_storage::pool::subprocess::CommandError;

use super::pool_state::Slot;
use super::{Key, Storage};
use crate::desired::by_volume::snapshot_keys;
use crate::desired::snapshots::DesiredSnapshotReplica;
use crate::desired::{DesiredReplica, ReplicaAction};
use crate::rebuild::Stage;

/// Maximum number of damaged offsets in the status of a snapshot replica.
const MAX_DAMAGED_OFFSETS: usize = 16;

fn load(store: &ReplicaStore) -> proto::PoolLoad {
    let load = store.queue().load();
    let busiest = load.busiest.iter().filter(|_| !load.saturated_for.is_zero());
    proto::PoolLoad {
        queue: load.queue,
        latency_us: u64::try_from(load.latency.as_micros()).unwrap_or(u64::MAX),
        saturated_seconds: u32::try_from(load.saturated_for.as_secs()).unwrap_or(u32::MAX),
        busiest_volume_ids: busiest.map(ToString::to_string).collect(),
        demands: super::limits::demands(store),
    }
}

fn unknown_snapshot((volume, snapshot, replica): &SnapshotReplicaKey) -> proto::UnknownSnapshotReplica {
    proto::UnknownSnapshotReplica {
        volume_id: volume.to_string(),
        snapshot_id: snapshot.to_string(),
        replica: replica.0,
    }
}

impl Storage {
    /// Returns the status of each pool.
    pub fn pools(&self) -> Vec<proto::PoolStatus> {
        self.pools
            .iter()
            .filter_map(|(name, slot)| {
                let mut status = proto::PoolStatus {
                    name: name.clone(),
                    revision: slot.revision,
                    ..Default::default()
                };
                if slot.removing {
                    status.error = self.name_conflict(name, slot)?;
                    return Some(status);
                }
                let store = slot.store.as_ref();
                (status.checksum_errors, status.checksum_repairs) =
                    store.map_or_default(ReplicaStore::checksum_totals);
                status.load = Some(store.map_or_default(load));
                match &slot.last {
                    Some(Ok(report)) => {
                        status.error = report.obstacle.clone().unwrap_or_default();
                        status.storage_failed = report.storage_failed;
                        status.capacity_bytes = report.usage.capacity;
                        status.free_bytes = report.usage.free;
                        status.max_volume_bytes = report.max_volume.unwrap_or(0);
                        status.metadata_capacity_bytes = report.usage.metadata_capacity;
                        status.metadata_used_bytes = report.usage.metadata_used;
                        status.checked = report.orphans.is_some();
                        status.orphans = report.orphans.iter().flatten().map(orphan).collect();
                        let unknown = slot.search.iter().flat_map(|search| &search.snapshots);
                        status.unknown_snapshots = unknown.map(unknown_snapshot).collect();
                        status.occupant = report.occupant.clone().unwrap_or_default();
                        status.id = report.id.to_string();
                        status.disks.clone_from(&report.footprint.disks);
                        status.uuids.clone_from(&report.footprint.uuids);
                        status.drift.clone_from(&report.drift);
                        if let Some((revision, result)) = &report.extended {
                            status.extension_revision = *revision;
                            status.extension_error = result.clone().err().unwrap_or_default();
                        }
                        // Satellites of one machine see the same boot id.
                        status.filesystem = format!("{}/{:x}", self.boot, report.usage.device);
                        report.snapshots.name().clone_into(&mut status.snapshots);
                        if let Some(recovered) = &report.recovered {
                            status.repaired.clone_from(&recovered.description);
                            status.repaired_at = recovered.at;
                        }
                    }
                    Some(Err(error)) => {
                        status.error.clone_from(error);
                        status.storage_failed = true;
                    }
                    None => {}
                }
                if let Some(reason) = Self::stall_reason(slot) {
                    status.error = reason;
                    status.storage_failed = true;
                }
                // Omit a pool that has not been checked yet instead of reporting it with no free space.
                (slot.last.is_some() || !status.error.is_empty()).then_some(status)
            })
            .collect()
    }

    /// Returns the error for a new pool whose name is still held by a pool that is being removed, once the
    /// release has been attempted for the new pool's revision.
    fn name_conflict(&self, name: &str, slot: &Slot) -> Option<String> {
        let desired_revision = self.desired.pool_revisions.get(name)?;
        let reason = slot.last.as_ref()?.as_ref().err()?;
        (*desired_revision == slot.revision)
            .then(|| format!("the previous pool with this name has not been released yet: {reason}"))
    }

    /// Describes what the pool's job is waiting for, if it has been running for too long.
    fn stall_reason(slot: &Slot) -> Option<String> {
        if let Some(pool) = slot.activating_pool() {
            return Some(CommandError::Activating { pool }.to_string());
        }
        let seconds = slot.hung_for()?.as_secs();
        let path = slot.spec.path.display();
        Some(format!(
            "{path} has not responded for {seconds} s: check for a hung disk"
        ))
    }

    /// Returns the deleted pools whose storage cannot be released yet.
    pub fn unreleased_pools(&self) -> Vec<proto::LeftPool> {
        let removing = self.pools.iter().filter(|(_, slot)| slot.removing);
        let failed = removing.filter_map(|(name, slot)| {
            let error = || slot.last.as_ref()?.as_ref().err().cloned();
            Some(proto::LeftPool {
                name: name.clone(),
                error: Self::stall_reason(slot).or_else(error)?,
            })
        });
        failed.collect()
    }

    /// Returns the replicas and snapshot replicas of each volume whose status may have changed since the last call.
    pub fn take_volume_reports(
        &mut self,
    ) -> Vec<(
        VolumeId,
        Vec<proto::ReplicaStatus>,
        Vec<proto::SnapshotReplicaStatus>,
    )> {
        // Unknown replicas are reported again next time, because they may be gone by then.
        let searches = self.pools.values().filter_map(|slot| slot.search.as_ref());
        let unknown = searches
            .flat_map(|search| search.replicas.keys().map(|key| key.0))
            .collect();
        let mut volumes = std::mem::replace(&mut self.activity.unreported, unknown);
        volumes.extend(&self.activity.unreported);
        volumes.extend(self.activity.volumes());
        let report = |volume| (volume, self.replicas(volume), self.snapshot_replicas(volume));
        volumes.into_iter().map(report).collect()
    }

    fn snapshot_replicas(&self, volume: VolumeId) -> Vec<proto::SnapshotReplicaStatus> {
        let found = |key: &SnapshotReplicaKey, copy: &DesiredSnapshotReplica| {
            let report = self.pools.get(&copy.pool)?.last.as_ref()?.as_ref().ok()?;
            Some((&report.store, report.snapshot_replicas.get(key)?))
        };
        let copy_progress = |key: &SnapshotReplicaKey| {
            self.reports
                .get(&(key.0, key.2))?
                .cow_progress
                .get(&key.1)
                .copied()
        };
        self.desired
            .snapshot_replicas
            .range(snapshot_keys(volume))
            .filter_map(|(key, copy)| {
                if copy.action == SnapshotAction::Keep
                    && let Some(progress) = copy_progress(key)
                {
                    return Some(copying_status(*key, progress));
                }
                let stage = copy
                    .rebuild
                    .as_ref()
                    .map(|of| (of.size, self.rebuilds.stage(key)));
                let (store, found) = found(key, copy)?;
                let mut status = snapshot_replica_status(*key, copy.action, found, stage);
                if status.state() == proto::SnapshotReplicaState::Present {
                    store.findings(*key, |findings| {
                        status.has_checksums = findings.has_table;
                        status.damaged_sectors = findings.damaged.count();
                        let first = findings.damaged.iter().take(MAX_DAMAGED_OFFSETS);
                        status.damaged_offsets = first.map(|sector| sector * SECTOR).collect();
                        status.repaired_sectors = findings.repaired;
                        status.verified_run = findings.verified_run;
                        status.unconfirmed = findings.unconfirmed;
                    });
                }
                Some(status)
            })
            .collect()
    }

    fn replicas(&self, volume: VolumeId) -> Vec<proto::ReplicaStatus> {
        let desired = self.desired.replicas.range(replica_keys(volume));
        let desired = desired.filter_map(|(key, wanted)| self.replica(*key, wanted, self.reports.get(key)));
        desired.chain(self.unknown_replicas(volume)).collect()
    }

    /// Returns the volume's replicas found in the pools that are not in the desired state.
    fn unknown_replicas(&self, volume: VolumeId) -> impl Iterator<Item = proto::ReplicaStatus> + '_ {
        let searched = self
            .pools
            .iter()
            .filter_map(|(name, slot)| Some((name, slot.search.as_ref()?)));
        searched.flat_map(move |(name, search)| {
            search
                .replicas
                .range(replica_keys(volume))
                .filter(|(key, _)| !self.desired.replicas.contains_key(key))
                .map(|(key, superblock)| unknown_replica_status(*key, name, superblock))
        })
    }

    fn replica(
        &self,
        key: Key,
        wanted: &DesiredReplica,
        report: Option<&ReplicaReport>,
    ) -> Option<proto::ReplicaStatus> {
        use proto::ReplicaState as Reported;
        let mut status = proto::ReplicaStatus {
            volume_id: key.0.to_string(),
            replica: key.1.0,
            ..Default::default()
        };
        if let Some(report) = report {
            status.grow_error.clone_from(&report.grow_error);
            status.checksum_error.clone_from(&report.checksum_error);
            status.checksums = report.checksums.map(|checksums| proto::ReplicaChecksums {
                mode: checksum_mode(checksums.mode).into(),
                unconfirmed_bytes: checksums.unconfirmed_bytes,
                errors: checksums.errors,
                repaired: checksums.errors - checksums.unrepaired,
                last_error_offset: checksums.last_error_offset,
            });
            status.set_engine_activity(engine_activity(report.engine_activity));
            status.stored_epoch = report.stored.epoch.0;
            status.stored_config = report.stored.config.0;
            if let Some(about) = &report.superblock {
                status.size_bytes = about.size;
                status.milestone = about.milestone.0;
                status.lineage = about.lineage.to_string();
                status.fills_from = about.source.map_or_default(|source| source.id.to_string());
            }
            let about = report.superblock.as_ref().filter(|_| self.desired.recovering);
            status.stored = about.map(|about| stored_metadata(about, &wanted.pool));
            (status.done_bytes, status.total_bytes) = report.restore_progress.unwrap_or_default();
            if !report.repair.is_empty() {
                status.repaired.clone_from(&report.repair);
                status.repaired_at = report.repaired_at;
            }
            status.unrecoverable = matches!(report.state, ReplicaState::Damaged(_) | ReplicaState::Missing);
        }
        if let Some(progress) = self
            .backups
            .fills
            .progress_of(key)
            .filter(|_| wanted.awaits_data)
            .or_else(|| self.imports.progress_of(key))
        {
            (status.done_bytes, status.total_bytes) = progress;
        }
        if let Some(Err(error)) = self.imports.outcome(key) {
            status.state = Reported::Failed.into();
            status.error.clone_from(error);
            return Some(status);
        }
        if let Some((source, size)) = self.awaited_source(wanted) {
            match self.rebuilds.stage(&source) {
                Stage::Waiting(cause) if !cause.is_empty() => {
                    status.state = Reported::Failed.into();
                    status.error = format!("cannot fetch the source snapshot yet: {cause}");
                    return Some(status);
                }
                Stage::Waiting(_) => status.total_bytes = size,
                Stage::Running(done) => (status.done_bytes, status.total_bytes) = (done, size),
                Stage::Done => (status.done_bytes, status.total_bytes) = (size, size),
            }
        }
        let last_result = self.pools.get(&wanted.pool).and_then(|slot| slot.last.as_ref());
        let work =
            last_result.and_then(|last_result| last_result.as_ref().ok()?.replicas.get(&key)?.as_ref().ok());
        status.allocated_bytes = work.map_or(0, |work| work.allocated);
        let must_be_full = wanted.awaits_data && !wanted.serves_early && !status.fills_from.is_empty();
        let served = report
            .map(|report| &report.state)
            .filter(|state| !must_be_full || **state != ReplicaState::Ready);
        let (state, error) = match (wanted.action, served) {
            (ReplicaAction::Delete, _) if self.deleted.contains(&key) => (Reported::Deleted, String::new()),
            (ReplicaAction::Serve | ReplicaAction::Create { .. }, Some(_))
                if self.abandoned.contains(&key) =>
            {
                (Reported::Missing, String::new())
            }
            (ReplicaAction::Serve | ReplicaAction::Create { .. }, Some(ReplicaState::Ready)) => {
                (Reported::Ready, String::new())
            }
            (ReplicaAction::Serve | ReplicaAction::Create { .. }, Some(ReplicaState::Missing)) => {
                (Reported::Missing, String::new())
            }
            (
                ReplicaAction::Serve | ReplicaAction::Create { .. },
                Some(ReplicaState::Failed(reason) | ReplicaState::Damaged(reason)),
            ) => (Reported::Failed, reason.clone()),
            // The operation is still in progress, unless an error blocks it.
            (ReplicaAction::Delete, _) | (_, Some(ReplicaState::Opening) | None) => {
                match self.obstacle(key, wanted) {
                    Some(cause) => (Reported::Failed, cause),
                    None if status.total_bytes > 0 => (Reported::Unspecified, String::new()),
                    None => return None,
                }
            }
        };
        status.state = state.into();
        status.error = error;
        Some(status)
    }

    /// Returns the error that prevents a replica from being served or deleted.
    fn obstacle(&self, key: Key, wanted: &DesiredReplica) -> Option<String> {
        if self.server.is_none() {
            return Some("this satellite does not serve replicas: start it with --data-listen".to_owned());
        }
        let Some(slot) = self.pools.get(&wanted.pool).filter(|slot| !slot.removing) else {
            return Some(format!("pool {} not found on this node", wanted.pool));
        };
        match slot.last.as_ref()? {
            Err(error) => Some(error.clone()),
            Ok(report) => report.replicas.get(&key)?.clone().err(),
        }
    }
}

fn copying_status(
    (volume, snapshot, replica): SnapshotReplicaKey,
    (done, total): (u64, u64),
) -> proto::SnapshotReplicaStatus {
    proto::SnapshotReplicaStatus {
        volume_id: volume.to_string(),
        snapshot_id: snapshot.to_string(),
        replica: replica.0,
        state: proto::SnapshotReplicaState::Copying.into(),
        done_bytes: done,
        total_bytes: total,
        ..Default::default()
    }
}

pub(super) fn snapshot_replica_status(
    (volume, snapshot, replica): SnapshotReplicaKey,
    action: SnapshotAction,
    found: &Result<SnapshotPresence, String>,
    rebuild: Option<(u64, Stage)>,
) -> proto::SnapshotReplicaStatus {
    use proto::SnapshotReplicaState as Reported;
    let mut status = proto::SnapshotReplicaStatus {
        volume_id: volume.to_string(),
        snapshot_id: snapshot.to_string(),
        replica: replica.0,
        ..Default::default()
    };
    // A snapshot replica that is being rebuilt is valid only once the rebuild has finished, even if an older
    // one with the same name exists.
    let is_complete = !matches!(rebuild, Some((_, Stage::Waiting(_) | Stage::Running(_))));
    let state = match (found, action) {
        (&Ok(SnapshotPresence::Present { allocated, exclusive }), _) if is_complete => {
            (status.allocated_bytes, status.exclusive_bytes) = (allocated, exclusive.unwrap_or(0));
            status.exclusive_unknown = exclusive.is_none();
            Reported::Present
        }
        (Ok(_), SnapshotAction::Rebuild) => {
            let (total, stage) = rebuild.unwrap_or((0, Stage::Done));
            status.total_bytes = total;
            match stage {
                Stage::Waiting(reason) if !reason.is_empty() => {
                    status.error = reason;
                    Reported::Failed
                }
                Stage::Running(done) => {
                    status.done_bytes = done;
                    Reported::Copying
                }
                Stage::Waiting(_) | Stage::Done => Reported::Copying,
            }
        }
        // The controllers abandon a snapshot replica that is reported as missing, so never report that from a
        // scan that predates its creation.
        (Ok(SnapshotPresence::Lost), SnapshotAction::Keep) => Reported::Missing,
        // Report a deletion only if it is still desired. If the snapshot replica must now be kept or
        // re-created, the last scan is outdated and no state is reported yet.
        (Ok(SnapshotPresence::Deleted), SnapshotAction::Delete) => Reported::Deleted,
        (
            Ok(
                SnapshotPresence::Missing
                | SnapshotPresence::Lost
                | SnapshotPresence::Deleted
                | SnapshotPresence::Present { .. },
            ),
            _,
        ) => Reported::Unspecified,
        (Err(error), _) => {
            status.error.clone_from(error);
            Reported::Failed
        }
    };
    status.state = state.into();
    status
}

fn checksum_mode(mode: Mode) -> proto::ChecksumMode {
    match mode {
        Mode::Off => proto::ChecksumMode::Off,
        Mode::Converting => proto::ChecksumMode::Converting,
        Mode::On => proto::ChecksumMode::On,
    }
}

fn orphan(from: &Orphan) -> proto::Orphan {
    proto::Orphan {
        name: from.name.clone(),
        description: from.kind.to_owned(),
        bytes: from.bytes,
        rejections: from.failures.count,
        error: from.failures.last_error.clone(),
    }
}

fn stored_metadata(about: &SuperblockInfo, pool: &str) -> proto::Stored {
    proto::Stored {
        fence_epoch: about.fence.0,
        size_bytes: about.size,
        lineage: about.lineage.to_string(),
        in_sync: about.in_sync.iter().map(|replica| replica.0).collect(),
        pool: pool.to_owned(),
        format: about.format.as_ref().map(|format| proto::DataFormat {
            sector_size: format.sector_size(),
            wrapped_key: format.wrapped_key().to_owned(),
        }),
    }
}

fn unknown_replica_status(
    key: Key,
    pool: &str,
    superblock: &Result<Superblock, String>,
) -> proto::ReplicaStatus {
    let mut status = proto::ReplicaStatus {
        volume_id: key.0.to_string(),
        replica: key.1.0,
        ..Default::default()
    };
    match superblock {
        Ok(superblock) => {
            status.state = proto::ReplicaState::Found.into();
            status.stored_epoch = superblock.view.epoch.0;
            status.stored_config = superblock.view.config.0;
            status.stored = Some(stored_metadata(&superblock.into(), pool));
            status.checksums = Some(proto::ReplicaChecksums {
                mode: checksum_mode(superblock.checksums).into(),
                ..Default::default()
            });
            status.found_milestone = Some(superblock.milestone.0);
        }
        Err(error) => {
            status.state = proto::ReplicaState::Failed.into();
            status.error.clone_from(error);
        }
    }
    status
}

fn engine_activity(activity: Option<EngineActivity>) -> proto::EngineActivity {
    match activity {
        None => proto::EngineActivity::Unspecified,
        Some(EngineActivity::Silent) => proto::EngineActivity::Silent,
        Some(EngineActivity::Running) => proto::EngineActivity::Running,
        Some(EngineActivity::Writing) => proto::EngineActivity::Writing,
    }
}
