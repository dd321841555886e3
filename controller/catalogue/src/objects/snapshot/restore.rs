//! Restoring a snapshot to a new volume. The volume's first replicas are created from the snapshot replicas
//! in their pools.

use stor_replication::ids::{ReplicaId, VolumeId};

use super::{
    INSERT_SNAPSHOT_REPLICA, Restore, Snapshot, SnapshotPhase, SnapshotReplica, SnapshotReplicaPhase,
};
use crate::context::{Apply, ApplyResult, expect_revision, stale_placement};
use crate::db::{query, statements};
use crate::feature_version::NAMED_CAUSES;
use crate::objects::replica::{INSERT_REPLICA, INSERT_UNSYNCED_REPLICA, NEXT_REPLICA};
use crate::objects::snapshot;
use crate::objects::volume::{self, Intent, VolumePhase};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    SET_SOURCE = "UPDATE replicas SET source_snapshot = ?, source_volume = ?, source_replica = ? \
        WHERE volume = ? AND replica = ?";
    SET_VOLUME_SOURCE = "UPDATE volumes SET source = ? WHERE id = ?";
}

/// A replica that a restore or rollback will create.
pub(super) struct PlannedReplica<'a> {
    pub(super) replica: ReplicaId,
    pub(super) node: &'a str,
    pub(super) pool: &'a str,
    /// The snapshot replica to create it from. Without one, the replica starts outside the in-sync set.
    pub(super) source: Option<ReplicaId>,
    /// The replica that it replaces once it is in sync.
    pub(super) replaces: Option<ReplicaId>,
}

impl Apply<'_> {
    pub(crate) async fn require_snapshot(
        &mut self,
        id: stor_replication::ids::SnapshotId,
    ) -> ApplyResult<Snapshot> {
        let found = snapshot::snapshot(self.conn, id).await?;
        let found = found.filter(|snapshot| self.can_see(snapshot.tenant.as_deref()));
        let snapshot = found.ok_or_else(|| Object::new(Kind::Snapshot, id.to_string()).not_found())?;
        self.require_ready(&snapshot)?;
        Ok(snapshot)
    }

    pub(super) fn require_ready(&self, snapshot: &Snapshot) -> ApplyResult<()> {
        if snapshot.phase != SnapshotPhase::Ready {
            let state = if snapshot.phase == SnapshotPhase::Taken && self.feature_version >= NAMED_CAUSES {
                let name = snapshot.full_name();
                format!("is not ready yet; wait for it with `storctl wait snapshot {name} --for state=ready`")
            } else {
                format!("is {}", snapshot.phase.word())
            };
            return Err(snapshot.object().wrong_state(state));
        }
        Ok(())
    }

    /// Loads the snapshot of a restore. The new volume belongs to the snapshot's tenant, or to one that has a grant.
    async fn require_source(&mut self, restore: &Restore) -> ApplyResult<Snapshot> {
        let owner = restore.new.spec.tenant.as_deref();
        if self.can_see(owner)
            && snapshot::is_granted(self.conn, restore.snapshot, owner).await?
            && let Some(image) = snapshot::snapshot(self.conn, restore.snapshot).await?
        {
            self.require_ready(&image)?;
            return Ok(image);
        }
        let snapshot = self.require_snapshot(restore.snapshot).await?;
        if owner != snapshot.tenant.as_deref() {
            return Err(stale_placement(
                "the snapshot and the new volume belong to different tenants",
            ));
        }
        Ok(snapshot)
    }

    pub(crate) async fn restore_snapshot(&mut self, restore: &Restore) -> ApplyResult {
        let new = &restore.new;
        let snapshot = self.require_source(restore).await?;
        if let Some(volume) = volume::volume_named(self.conn, &new.name).await? {
            self.reject_foreign_volume(&volume)?;
            let source = snapshot::source_of(self.conn, volume.row.volume).await?;
            // The spec of a volume with a class may have changed since the volume was created.
            let spec_matches = volume.spec == new.spec || volume.spec.class.is_some();
            if source == Some(snapshot.id.to_string())
                && spec_matches
                && volume.phase != VolumePhase::Deleting
            {
                return Ok(Outcome::Unchanged);
            }
            let difference = format!(
                "it was not restored from snapshot {}, or it was restored with different settings",
                snapshot.full_name()
            );
            return Err(Object::new(Kind::Volume, &new.name).exists(difference));
        }
        self.reject_foreign_annotation(&new.name).await?;
        self.require_class(new.spec.class.as_deref()).await?;
        self.check_quota(new.spec.tenant.as_deref(), (1, new.spec.size), &new.placements)
            .await?;
        let planned = self.plan_restore(restore, &snapshot, 0).await?;
        let unformatted = self.snapshot_is_unformatted(snapshot.id).await?;
        self.insert_volume(new, unformatted).await?;
        if let Some(source) = volume::volume(self.conn, snapshot.volume).await? {
            self.set_format(new.id, &source.format).await?;
            self.store_checksums(new.id, source.checksums).await?;
        }
        self.run(SET_VOLUME_SOURCE, (snapshot.id, new.id)).await?;
        self.insert_restored(restore, &snapshot, planned).await?;
        self.record_clone_created(&snapshot, new.id).await?;
        self.pass_damage_to_volume(&snapshot, new.id, snapshot.loss())
            .await?;
        let message = format!(
            "Volume {} is being restored from snapshot {}.",
            new.name,
            snapshot.full_name()
        );
        let object = Object::new(Kind::Volume, &new.name);
        self.info("volume-created", &object, &message).await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn retry_restore(&mut self, restore: &Restore, expect: u64) -> ApplyResult {
        let volume = self.require_verified(restore.new.id).await?;
        let (id, object) = (volume.row.volume, volume.object());
        expect_revision(&object, Some(expect), volume.row.revision)?;
        let snapshot = self.require_snapshot(restore.snapshot).await?;
        let source = snapshot::source_of(self.conn, id).await?;
        if !volume.is_unused() || source != Some(snapshot.id.to_string()) {
            let state = format!("is not being restored from snapshot {}", snapshot.full_name());
            return Err(object.wrong_state(state));
        }
        let first: u32 = query(NEXT_REPLICA, id).value(self.conn).await?;
        let planned = self.plan_restore(restore, &snapshot, first).await?;
        let mut emptied = volume.row.clone();
        emptied.replicas.clear();
        self.store_row(&volume, emptied).await?;
        self.insert_restored(restore, &snapshot, planned).await?;
        let message = format!(
            "The restore of volume {} is being retried in other pools, because a pool could not create its \
             replica.",
            volume.name
        );
        self.info("restore-retried", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    /// Whether the snapshot is first transferred to the target pools.
    fn transfers(restore: &Restore) -> bool {
        restore.transfer && !restore.new.placements.is_empty()
    }

    /// Checks the placements of a restore, and numbers its replicas from `first`.
    async fn plan_restore<'r>(
        &mut self,
        restore: &'r Restore,
        snapshot: &Snapshot,
        first: u32,
    ) -> ApplyResult<Vec<PlannedReplica<'r>>> {
        let new = &restore.new;
        let transfer = Self::transfers(restore);
        if new.spec.size < snapshot.size || !transfer && restore.sources.iter().all(Option::is_none) {
            let reason =
                "the volume is smaller than the snapshot, or no replica can be restored from the snapshot";
            return Err(stale_placement(reason));
        }
        let mut planned = Vec::new();
        let replaces = restore.replaces.iter().copied().chain(std::iter::repeat(None));
        let sources = if transfer {
            // Transferred snapshot replicas take their numbers from the snapshot's volume, which must be
            // verified.
            // With a grant, the issuer cannot see that volume.
            let source = volume::volume(self.conn, snapshot.volume).await?;
            source
                .ok_or_else(|| snapshot.object().not_found())?
                .ensure_may(Intent::Rely)?;
            vec![None; new.placements.len()]
        } else {
            restore.sources.clone()
        };
        let each = new.placements.iter().zip(&sources).zip(replaces);
        for (number, ((placement, source), replaces)) in (first..).zip(each) {
            self.check_new_replica(new.spec.size, placement).await?;
            if let Some(source) = source {
                let is_in_pool = |snap_replica: &SnapshotReplica| {
                    is_ready_at(snap_replica, &placement.node, &placement.pool)
                };
                if !snapshot.replicas.get(source).is_some_and(is_in_pool) {
                    let reason = format!(
                        "node {} no longer has a replica of snapshot {}",
                        placement.node,
                        snapshot.full_name()
                    );
                    return Err(stale_placement(reason));
                }
            }
            planned.push(PlannedReplica {
                replica: ReplicaId(number),
                node: &placement.node,
                pool: &placement.pool,
                source: *source,
                replaces: replaces.map(|old| ReplicaId(first.saturating_add(old.0))),
            });
        }
        Ok(planned)
    }

    async fn insert_restored(
        &mut self,
        restore: &Restore,
        snapshot: &Snapshot,
        mut planned: Vec<PlannedReplica<'_>>,
    ) -> ApplyResult<()> {
        if Self::transfers(restore) {
            for plan in &mut planned {
                plan.source = Some(self.source_for_restore(snapshot, plan.node, plan.pool).await?);
            }
        }
        self.insert_planned(restore.new.id, snapshot, &planned, &restore.check)
            .await
    }

    /// The snapshot replica in a pool, which is requested if none exists. Like any snapshot replica in a pool
    /// without a replica of its volume, it is deleted once no restore needs it.
    async fn source_for_restore(
        &mut self,
        snapshot: &Snapshot,
        node: &str,
        pool: &str,
    ) -> ApplyResult<ReplicaId> {
        let usable = |snap_replica: &SnapshotReplica| {
            snap_replica.is_at(node, pool) && snap_replica.phase != SnapshotReplicaPhase::Deleting
        };
        if let Some((replica, _)) = snapshot
            .replicas
            .iter()
            .find(|(_, snap_replica)| usable(snap_replica))
        {
            return Ok(*replica);
        }
        let next: u32 = query(NEXT_REPLICA, snapshot.volume).value(self.conn).await?;
        let above_existing = snapshot
            .replicas
            .keys()
            .map(|replica| replica.0.saturating_add(1));
        let replica = ReplicaId(above_existing.fold(next, u32::max));
        self.reserve_replica_number(snapshot.volume, replica).await?;
        self.run(INSERT_SNAPSHOT_REPLICA, (snapshot.id, replica, node, pool))
            .await?;
        Ok(replica)
    }

    pub(super) async fn insert_planned(
        &mut self,
        volume: VolumeId,
        snapshot: &Snapshot,
        planned: &[PlannedReplica<'_>],
        check: &[ReplicaId],
    ) -> ApplyResult<()> {
        for plan in planned {
            let (key, place) = ((volume, plan.replica), (plan.node, plan.pool));
            if let Some(source) = plan.source {
                self.run(INSERT_REPLICA, (key, place)).await?;
                self.run(SET_SOURCE, (snapshot.id, snapshot.volume, source, key))
                    .await?;
                if check.contains(&source) {
                    self.begin_snapshot_check(snapshot, source, 0).await?;
                }
            } else {
                // A replica without a source starts empty and gets a full resync.
                self.run(INSERT_UNSYNCED_REPLICA, (key, place, plan.replaces))
                    .await?;
            }
            self.touch(plan.node).await?;
        }
        Ok(())
    }
}

pub(super) fn is_ready_at(snap_replica: &SnapshotReplica, node: &str, pool: &str) -> bool {
    snap_replica.node == node
        && snap_replica.pool == pool
        && snap_replica.phase == SnapshotReplicaPhase::Ready
}
