//! What the controllers are told of the node's pools, replicas and copies for snapshots.

use std::collections::BTreeMap;

use stor_proto::satellite as proto;
use stor_replication::metadata_format::Superblock;

use super::pool_state::Slot;
use super::{Key, Storage};
use crate::desired::snapshots::{CopyKey, CopyWish, WantedCopy};
use crate::desired::{WantedReplica, Wish};
use crate::pool::orphans::Orphan;
use crate::pool::subprocess::CommandError;
use crate::replica_server::{About, ReplicaReport, ReplicaState};
use crate::snapshot::file_pool::Found;
use crate::snapshot::rebuild::Stage;

impl Storage {
    /// What is told of the pools.
    pub fn pools(&self) -> Vec<proto::PoolStatus> {
        self.pools
            .iter()
            .filter_map(|(name, slot)| {
                let mut status = proto::PoolStatus {
                    name: name.clone(),
                    revision: slot.revision,
                    ..Default::default()
                };
                if slot.leaving {
                    status.error = self.in_the_way(name, slot)?;
                    return Some(status);
                }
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
                        status.occupant = report.occupant.clone().unwrap_or_default();
                        // Satellites of one machine see the same boot id.
                        status.filesystem = format!("{}/{:x}", self.boot, report.usage.device);
                        report.snapshots.name().clone_into(&mut status.snapshots);
                        if let Some(mended) = &report.mended {
                            status.mended.clone_from(&mended.what);
                            status.mended_at = mended.at;
                        }
                    }
                    Some(Err(error)) => {
                        status.error.clone_from(error);
                        status.storage_failed = true;
                    }
                    None => {}
                }
                if let Some(why) = self.waits(slot) {
                    status.error = why;
                    status.storage_failed = true;
                }
                // Not looked at yet: saying nothing is better than saying it has no space.
                (slot.last.is_some() || !status.error.is_empty()).then_some(status)
            })
            .collect()
    }

    /// Why a new pool can't have the name of one that goes, once that was tried for it.
    fn in_the_way(&self, name: &str, slot: &Slot) -> Option<String> {
        let wanted = self.desired.pool_revisions.get(name)?;
        let why = slot.last.as_ref()?.as_ref().err()?;
        (*wanted == slot.revision)
            .then(|| format!("the pool that had this name is not given back yet: {why}"))
    }

    /// What the pool's job waits for, once that takes too long.
    fn waits(&self, slot: &Slot) -> Option<String> {
        if let Some(pool) = slot.starts(&self.lvm) {
            return Some(CommandError::Starts { pool }.to_string());
        }
        let since = slot.hangs()?.as_secs();
        let path = slot.spec.path.display();
        Some(format!(
            "{path} gives no answer for {since} s: look for a hanging disk"
        ))
    }

    /// Pools that were taken away and can't be given back yet.
    pub fn left_pools(&self) -> Vec<proto::LeftPool> {
        let leaving = self.pools.iter().filter(|(_, slot)| slot.leaving);
        let failed = leaving.filter_map(|(name, slot)| {
            let error = || slot.last.as_ref()?.as_ref().err().cloned();
            Some(proto::LeftPool {
                name: name.clone(),
                error: self.waits(slot).or_else(error)?,
            })
        });
        failed.collect()
    }

    /// What is told of copies for snapshots.
    pub fn snapshot_copies(&self) -> Vec<proto::SnapshotCopyStatus> {
        let found = |key: &CopyKey, copy: &WantedCopy| {
            let report = self.pools.get(&copy.pool)?.last.as_ref()?.as_ref().ok()?;
            report.copies.get(key)
        };
        let filling = |key: &CopyKey| {
            let of = |report: &&ReplicaReport| (report.volume, report.replica) == (key.0, key.2);
            self.reports.iter().find(of)?.filling.get(&key.1).copied()
        };
        self.desired
            .copies
            .iter()
            .filter_map(|(key, copy)| {
                if copy.wish == CopyWish::Keep
                    && let Some(progress) = filling(key)
                {
                    return Some(being_filled(*key, progress));
                }
                let stage = copy.recopy.as_ref().map(|of| (of.size, self.recopies.stage(key)));
                Some(copy_status(*key, copy.wish, found(key, copy)?, stage))
            })
            .collect()
    }

    /// What is told of the replicas.
    pub fn replicas(&self) -> Vec<proto::ReplicaStatus> {
        let reports: BTreeMap<_, _> = self
            .reports
            .iter()
            .map(|report| ((report.volume, report.replica), report))
            .collect();
        let asked = self
            .desired
            .replicas
            .iter()
            .filter_map(|(key, wanted)| self.replica(*key, wanted, reports.get(key).copied()));
        asked.chain(self.found()).collect()
    }

    /// Replicas in the pools that nobody asked for.
    fn found(&self) -> impl Iterator<Item = proto::ReplicaStatus> + '_ {
        let searched = self
            .pools
            .iter()
            .filter_map(|(name, slot)| Some((name, slot.search.as_ref()?)));
        searched.flat_map(|(name, search)| {
            search
                .iter()
                .filter(|(key, _)| !self.desired.replicas.contains_key(key))
                .map(|(key, superblock)| found(*key, name, superblock))
        })
    }

    fn replica(
        &self,
        key: Key,
        wanted: &WantedReplica,
        report: Option<&ReplicaReport>,
    ) -> Option<proto::ReplicaStatus> {
        use proto::ReplicaState as Told;
        let mut status = proto::ReplicaStatus {
            volume_id: key.0.to_string(),
            replica: key.1.0,
            ..Default::default()
        };
        if let Some(report) = report {
            status.grow_error.clone_from(&report.grow_error);
            status.stored_epoch = report.stored.epoch.0;
            status.stored_config = report.stored.config.0;
            if let Some(about) = &report.about {
                status.size_bytes = about.size;
                status.milestone = about.milestone.0;
                status.lineage = about.lineage.to_string();
            }
            let about = report.about.as_ref().filter(|_| self.desired.keep);
            status.stored = about.map(|about| told(about, &wanted.pool));
            (status.done_bytes, status.total_bytes) = report.restored.unwrap_or_default();
            if !report.mended.is_empty() {
                status.mended.clone_from(&report.mended);
                status.mended_at = report.mended_at;
            }
            status.beyond_help = matches!(report.state, ReplicaState::Damaged(_) | ReplicaState::Missing);
        }
        if let Some((source, size)) = self.awaited_source(wanted) {
            match self.recopies.stage(&source) {
                Stage::Waiting(why) if !why.is_empty() => {
                    status.state = Told::Failed.into();
                    status.error = format!("its snapshot cannot be fetched yet: {why}");
                    return Some(status);
                }
                Stage::Waiting(_) => status.total_bytes = size,
                Stage::Running(done) => (status.done_bytes, status.total_bytes) = (done, size),
                Stage::Done => (status.done_bytes, status.total_bytes) = (size, size),
            }
        }
        let looked = self.pools.get(&wanted.pool).and_then(|slot| slot.last.as_ref());
        let work = looked.and_then(|looked| looked.as_ref().ok()?.replicas.get(&key)?.as_ref().ok());
        status.allocated_bytes = work.map_or(0, |work| work.allocated);
        let served = report.map(|report| &report.state);
        let (state, error) = match (wanted.wish, served) {
            (Wish::Delete, _) if self.deleted.contains(&key) => (Told::Deleted, String::new()),
            (Wish::Serve | Wish::Make { .. }, Some(_)) if self.abandoned.contains(&key) => {
                (Told::Missing, String::new())
            }
            (Wish::Serve | Wish::Make { .. }, Some(ReplicaState::Ready)) => (Told::Ready, String::new()),
            (Wish::Serve | Wish::Make { .. }, Some(ReplicaState::Missing)) => (Told::Missing, String::new()),
            (
                Wish::Serve | Wish::Make { .. },
                Some(ReplicaState::Failed(reason) | ReplicaState::Damaged(reason)),
            ) => (Told::Failed, reason.clone()),
            // Under way, unless something is in the way.
            (Wish::Delete, _) | (_, Some(ReplicaState::Opening) | None) => match self.obstacle(key, wanted) {
                Some(why) => (Told::Failed, why),
                None if status.total_bytes > 0 => (Told::Unspecified, String::new()),
                None => return None,
            },
        };
        status.state = state.into();
        status.error = error;
        Some(status)
    }

    /// Why a replica is neither served nor deleted.
    fn obstacle(&self, key: Key, wanted: &WantedReplica) -> Option<String> {
        if self.server.is_none() {
            return Some("this satellite serves no replicas: start it with --data-listen".to_owned());
        }
        let Some(slot) = self.pools.get(&wanted.pool).filter(|slot| !slot.leaving) else {
            return Some(format!("this node has no pool {}", wanted.pool));
        };
        match slot.last.as_ref()? {
            Err(error) => Some(error.clone()),
            Ok(report) => report.replicas.get(&key)?.clone().err(),
        }
    }
}

fn being_filled(
    (volume, snapshot, replica): CopyKey,
    (done, total): (u64, u64),
) -> proto::SnapshotCopyStatus {
    proto::SnapshotCopyStatus {
        volume_id: volume.to_string(),
        snapshot_id: snapshot.to_string(),
        replica: replica.0,
        state: proto::SnapshotCopyState::Copying.into(),
        done_bytes: done,
        total_bytes: total,
        ..Default::default()
    }
}

pub(super) fn copy_status(
    (volume, snapshot, replica): CopyKey,
    wish: CopyWish,
    found: &Result<Found, String>,
    recopy: Option<(u64, Stage)>,
) -> proto::SnapshotCopyStatus {
    use proto::SnapshotCopyState as Told;
    let mut status = proto::SnapshotCopyStatus {
        volume_id: volume.to_string(),
        snapshot_id: snapshot.to_string(),
        replica: replica.0,
        ..Default::default()
    };
    // One that is made anew counts when that has come to its end, whatever had its name before.
    let is_made = !matches!(recopy, Some((_, Stage::Waiting(_) | Stage::Running(_))));
    let state = match (found, wish) {
        (&Ok(Found::There { allocated, own }), _) if is_made => {
            (status.allocated_bytes, status.own_bytes) = (allocated, own.unwrap_or(0));
            status.own_unknown = own.is_none();
            Told::There
        }
        (Ok(_), CopyWish::Recopy) => {
            let (total, stage) = recopy.unwrap_or((0, Stage::Done));
            status.total_bytes = total;
            match stage {
                Stage::Waiting(why) if !why.is_empty() => {
                    status.error = why;
                    Told::Failed
                }
                Stage::Running(done) => {
                    status.done_bytes = done;
                    Told::Copying
                }
                Stage::Waiting(_) | Stage::Done => Told::Copying,
            }
        }
        // The controllers give up what is told to be missing: not on the word of a look from before it was made.
        (Ok(Found::Lost), CopyWish::Keep) => Told::Missing,
        // Of one that was removed, and is to be kept or made again for all that the last look knew: nothing yet.
        (Ok(Found::Deleted), CopyWish::Delete) => Told::Deleted,
        (Ok(Found::Missing | Found::Lost | Found::Deleted | Found::There { .. }), _) => Told::Unspecified,
        (Err(error), _) => {
            status.error.clone_from(error);
            Told::Failed
        }
    };
    status.state = state.into();
    status
}

fn orphan(from: &Orphan) -> proto::Orphan {
    proto::Orphan {
        name: from.name.clone(),
        what: from.what.to_owned(),
        bytes: from.bytes,
        refusals: from.refused.times,
        error: from.refused.why.clone(),
    }
}

fn told(about: &About, pool: &str) -> proto::Stored {
    proto::Stored {
        fence_epoch: about.fence.0,
        size_bytes: about.size,
        lineage: about.lineage.to_string(),
        in_sync: about.in_sync.iter().map(|replica| replica.0).collect(),
        pool: pool.to_owned(),
    }
}

fn found(key: Key, pool: &str, superblock: &Result<Superblock, String>) -> proto::ReplicaStatus {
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
            status.stored = Some(told(&superblock.into(), pool));
            status.found_milestone = Some(superblock.milestone.0);
        }
        Err(error) => {
            status.state = proto::ReplicaState::Failed.into();
            status.error.clone_from(error);
        }
    }
    status
}
