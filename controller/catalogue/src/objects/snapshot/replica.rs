//! Maintenance of the replicas of ready snapshots. A snapshot replica is rebuilt where a volume replica lacks
//! one, removed where the volume has no replica, and recorded as lost when its node or pool is forcibly
//! deleted.

use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};

use super::{Snapshot, SnapshotFilter, SnapshotPhase, SnapshotReplica, SnapshotReplicaPhase};
use crate::context::{Apply, ApplyResult, count};
use crate::db::{query, statements};
use crate::objects::recovery::FoundSnapshotReplica;
use crate::objects::replica::{NEXT_REPLICA, ReplicaPhase};
use crate::objects::volume::{Volume, VolumePhase};
use crate::objects::{pool, snapshot};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    pub(super) INSERT_SNAPSHOT_REPLICA = "INSERT INTO snapshot_copies (snapshot, replica, node, pool, phase) \
        VALUES (?, ?, ?, ?, 'creating')";
    DELETE_SNAPSHOT_REPLICA = "DELETE FROM snapshot_copies WHERE snapshot = ? AND replica = ?";
    DELETE_SNAPSHOT_REPLICAS_ON = "DELETE FROM snapshot_copies WHERE node = ?1 AND (?2 IS NULL OR pool = ?2)";
    COUNT_SNAPSHOT_REPLICAS = "SELECT COUNT(*) FROM snapshot_copies c CROSS JOIN snapshots s ON s.id = c.snapshot \
        WHERE c.node = ?1 AND (?2 IS NULL OR c.pool = ?2) AND s.expendable = 0";
    MARK_COPY = "UPDATE snapshot_copies SET is_copy = 1, outdated = 0 WHERE snapshot = ? AND replica = ?";
}

/// Whether a snapshot follows the replicas of its volume.
fn is_maintained(snapshot: &Snapshot) -> bool {
    snapshot.phase == SnapshotPhase::Ready && snapshot.clone.is_none()
}

impl Apply<'_> {
    pub(crate) async fn rebuild_snapshot_replica(
        &mut self,
        id: SnapshotId,
        replica: ReplicaId,
    ) -> ApplyResult {
        let (snapshot, volume) = self.require_snapshot_and_volume(id).await?;
        if snapshot.replicas.contains_key(&replica) {
            return Ok(Outcome::Unchanged);
        }
        if !volume.locations.contains_key(&replica) || !snapshot.needs_rebuild(&volume, replica) {
            let state = format!("cannot be rebuilt next to replica {replica} at this time");
            return Err(snapshot.object().wrong_state(state));
        }
        self.insert_snapshot_replica(id, &volume, replica).await?;
        Ok(Outcome::Changed)
    }

    /// Lets a new replica take the snapshots that were requested before it existed. It may join the in-sync set
    /// first, and the engine then waits for its snapshot replica too (S4).
    pub(crate) async fn join_pending_snapshots(
        &mut self,
        volume: &Volume,
        replica: ReplicaId,
    ) -> ApplyResult<()> {
        if volume.phase != VolumePhase::Available {
            return Ok(());
        }
        for snapshot in snapshot::snapshots(self.conn, SnapshotFilter::Volume(volume.row.volume)).await? {
            if snapshot.phase == SnapshotPhase::Creating && !snapshot.replicas.contains_key(&replica) {
                self.insert_snapshot_replica(snapshot.id, volume, replica).await?;
            }
        }
        Ok(())
    }

    /// Records the replicas that ready snapshots have got since the backup, as unfinished until the volume's unlock.
    /// Only their nodes know their numbers, because moves and rollbacks renumber the replicas of the volume.
    pub(crate) async fn adopt_snapshot_replicas(
        &mut self,
        stale: &Volume,
        found: &[FoundSnapshotReplica],
    ) -> ApplyResult<()> {
        let id = stale.row.volume;
        let next: u32 = query(NEXT_REPLICA, id).value(self.conn).await?;
        for one in found {
            // What an abandoned replica has left may come from an aborted attempt, and hold other data.
            let was_abandoned = one.replica.0 < next && !stale.row.replicas.contains_key(&one.replica);
            let snapshot = snapshot::snapshot(self.conn, one.snapshot).await?;
            let is_lacking = snapshot.is_some_and(|snapshot| {
                snapshot.volume == id
                    && is_maintained(&snapshot)
                    && !snapshot.replicas.contains_key(&one.replica)
            });
            if is_lacking && !was_abandoned && pool::pool(self.conn, &one.pool, &one.node).await?.is_some() {
                let values = (one.snapshot, one.replica, &one.node, &one.pool);
                self.run(INSERT_SNAPSHOT_REPLICA, values).await?;
                self.reserve_replica_number(id, one.replica).await?;
            }
        }
        Ok(())
    }

    /// Records each ready snapshot as complete beside every replica of a volume whose row was stale. Rebuilds may
    /// have ended since the backup, and their sources may be deleted. A node that lacks the snapshot replica reports
    /// it as missing, and then rebuilds it. No other one is deleted before the node reports it as present (S7).
    pub(crate) async fn presume_snapshot_replicas(&mut self, id: VolumeId) -> ApplyResult<()> {
        let mut all = snapshot::snapshots(self.conn, SnapshotFilter::Volume(id)).await?;
        all.retain(is_maintained);
        if all.is_empty() {
            return Ok(());
        }
        let volume = self.require_volume(id).await?;
        for snapshot in all {
            let mut presumed = Vec::new();
            for (replica, copy) in &snapshot.replicas {
                presumed.extend((copy.phase == SnapshotReplicaPhase::Creating).then_some(*replica));
            }
            for (replica, member) in &volume.row.replicas {
                let lacks_snapshot = volume.locations.get(replica).is_some_and(|location| {
                    let mut copies = snapshot.replicas.values();
                    location.phase == ReplicaPhase::Ready
                        && !copies.any(|copy| copy.is_at(&member.node, &location.pool))
                });
                if lacks_snapshot && !snapshot.replicas.contains_key(replica) {
                    self.insert_snapshot_replica(snapshot.id, &volume, *replica)
                        .await?;
                    presumed.push(*replica);
                }
            }
            for replica in presumed {
                self.set_snapshot_replica_phase(snapshot.id, replica, SnapshotReplicaPhase::Ready)
                    .await?;
                self.run(MARK_COPY, (snapshot.id, replica)).await?;
            }
        }
        Ok(())
    }

    /// Requests a snapshot replica beside a replica of the volume.
    pub(super) async fn insert_snapshot_replica(
        &mut self,
        id: SnapshotId,
        volume: &Volume,
        replica: ReplicaId,
    ) -> ApplyResult<()> {
        let Some((member, location)) = volume
            .row
            .replicas
            .get(&replica)
            .zip(volume.locations.get(&replica))
        else {
            return Ok(());
        };
        let values = (id, replica, &member.node, &location.pool);
        self.run(INSERT_SNAPSHOT_REPLICA, values).await?;
        self.touch(&member.node).await
    }

    /// Marks a surplus snapshot replica for deletion. The condition is checked again, because the volume's
    /// replicas may have changed since the proposal.
    pub(crate) async fn drop_snapshot_replica(&mut self, id: SnapshotId, replica: ReplicaId) -> ApplyResult {
        let (snapshot, volume) = self.require_snapshot_and_volume(id).await?;
        let Some(snap_replica) = snapshot
            .replicas
            .get(&replica)
            .filter(|snap_replica| snap_replica.phase != SnapshotReplicaPhase::Deleting)
        else {
            return Ok(Outcome::Unchanged);
        };
        if !snapshot.is_surplus(&volume, snap_replica) {
            let state = format!("still needs its replica on node {}", snap_replica.node);
            return Err(snapshot.object().wrong_state(state));
        }
        let users = snapshot::count_dependents(self.conn, id).await?;
        if users > 0 {
            let by = format!(
                "it is the source of {} still being created",
                count(users, "replica")
            );
            return Err(snapshot.object().in_use(by));
        }
        self.set_snapshot_replica_phase(id, replica, SnapshotReplicaPhase::Deleting)
            .await?;
        self.touch(&snap_replica.node).await?;
        Ok(Outcome::Changed)
    }

    async fn require_snapshot_and_volume(&mut self, id: SnapshotId) -> ApplyResult<(Snapshot, Volume)> {
        let found = snapshot::snapshot(self.conn, id).await?;
        let snapshot = found.ok_or_else(|| Object::new(Kind::Snapshot, id.to_string()).not_found())?;
        let volume = self.require_volume(snapshot.volume).await?;
        Ok((snapshot, volume))
    }

    pub(crate) async fn snapshot_replicas_observed(
        &mut self,
        node: &str,
        deleted: &[(SnapshotId, ReplicaId)],
        created: &[(SnapshotId, ReplicaId)],
        lost: &[(SnapshotId, ReplicaId)],
    ) -> ApplyResult {
        let mut changed = false;
        for (id, replica) in deleted {
            if self
                .snapshot_with_replica(node, *id, *replica, SnapshotReplicaPhase::Deleting)
                .await?
                .is_none()
            {
                continue;
            }
            changed = true;
            self.delete_snapshot_replica(*id, *replica, node).await?;
            self.end_removal(*id).await?;
        }
        for (id, replica) in created {
            let found = self
                .snapshot_with_replica(node, *id, *replica, SnapshotReplicaPhase::Creating)
                .await?;
            let created =
                |snapshot: &Snapshot| matches!(snapshot.phase, SnapshotPhase::Taken | SnapshotPhase::Ready);
            let Some(snapshot) = found.filter(created) else {
                continue;
            };
            changed = true;
            self.set_snapshot_replica_phase(*id, *replica, SnapshotReplicaPhase::Ready)
                .await?;
            self.touch(node).await?;
            if snapshot.phase == SnapshotPhase::Taken {
                self.complete_group(snapshot.group).await?;
                continue;
            }
            self.run(MARK_COPY, (id, replica)).await?;
            let message = format!(
                "The replica of snapshot {} on node {node} was rebuilt.",
                snapshot.full_name()
            );
            let object = snapshot.object();
            self.info("snapshot-copied", &object, &message).await?;
        }
        for (id, replica) in lost {
            changed |= self.snapshot_replica_lost(node, *id, *replica).await?;
        }
        Ok(if changed {
            Outcome::Changed
        } else {
            Outcome::Unchanged
        })
    }

    /// Handles a snapshot replica that its node reports as missing. It no longer counts, and is rebuilt from
    /// another one (S6).
    async fn snapshot_replica_lost(
        &mut self,
        node: &str,
        id: SnapshotId,
        replica: ReplicaId,
    ) -> ApplyResult<bool> {
        let found = self
            .snapshot_with_replica(node, id, replica, SnapshotReplicaPhase::Creating)
            .await?;
        if let Some(snapshot) = found.filter(|snapshot| snapshot.phase == SnapshotPhase::Taken) {
            // Partial data may remain. Once that is deleted, the snapshot replica is rebuilt like any
            // missing one.
            self.set_snapshot_replica_phase(id, replica, SnapshotReplicaPhase::Deleting)
                .await?;
            self.touch(node).await?;
            self.complete_group(snapshot.group).await?;
            return Ok(true);
        }
        let found = self
            .snapshot_with_replica(node, id, replica, SnapshotReplicaPhase::Ready)
            .await?;
        let Some(snapshot) = found.filter(|snapshot| snapshot.phase == SnapshotPhase::Ready) else {
            return Ok(false);
        };
        let mut others = snapshot.replicas.iter().filter(|(other, _)| **other != replica);
        if others.any(|(_, copy)| copy.phase == SnapshotReplicaPhase::Ready) {
            // A table or a truncated file may remain, and no rebuild replaces it if the volume leaves the node.
            self.set_snapshot_replica_phase(id, replica, SnapshotReplicaPhase::Deleting)
                .await?;
            self.touch(node).await?;
        } else {
            self.delete_snapshot_replica(id, replica, node).await?;
        }
        // A node that is rebuilding from this snapshot replica must choose another source.
        self.touch_snapshot(&snapshot).await?;
        let message = format!(
            "The replica of snapshot {} on node {node} is missing.",
            snapshot.full_name()
        );
        let object = snapshot.object();
        self.warn("snapshot-copy-lost", &object, &message).await?;
        let reason = format!("its last replica, on node {node}, is missing");
        self.fail_if_no_replica_left(id, &reason).await?;
        Ok(true)
    }

    async fn delete_snapshot_replica(
        &mut self,
        id: SnapshotId,
        replica: ReplicaId,
        node: &str,
    ) -> ApplyResult<()> {
        self.run(DELETE_SNAPSHOT_REPLICA, (id, replica)).await?;
        self.touch(node).await
    }

    /// Loads the snapshot if the given snapshot replica is on `node` and in `phase`.
    async fn snapshot_with_replica(
        &mut self,
        node: &str,
        id: SnapshotId,
        replica: ReplicaId,
        phase: SnapshotReplicaPhase,
    ) -> ApplyResult<Option<Snapshot>> {
        let found = snapshot::snapshot(self.conn, id).await?;
        let matches =
            |snap_replica: &SnapshotReplica| snap_replica.node == node && snap_replica.phase == phase;
        Ok(found.filter(|snapshot| snapshot.replicas.get(&replica).is_some_and(matches)))
    }

    /// Rejects the deletion of a node or a pool that holds snapshot replicas, other than those of the default trash.
    pub(crate) async fn ensure_no_snapshot_replicas(
        &mut self,
        object: &Object,
        place: (&str, Option<&str>),
    ) -> ApplyResult<()> {
        match query(COUNT_SNAPSHOT_REPLICAS, place).value(self.conn).await? {
            0 => Ok(()),
            stored => Err(object.in_use(format!("it holds {} of snapshot data", count(stored, "file")))),
        }
    }

    /// Deletes the records of the snapshot replicas on a node or in a pool that is being abandoned. A snapshot that has
    /// no other replica stays listed as failed.
    //= docs/dev/replication.md#S7
    pub(crate) async fn abandon_snapshot_replicas(
        &mut self,
        (node, pool): (&str, Option<&str>),
    ) -> ApplyResult<()> {
        let affected = snapshot::snapshots(self.conn, SnapshotFilter::StoredOn(node, pool)).await?;
        self.run(DELETE_SNAPSHOT_REPLICAS_ON, (node, pool)).await?;
        let reason =
            format!("its last replica was on node {node}, whose storage was removed from the cluster");
        for snapshot in affected {
            match snapshot.phase {
                SnapshotPhase::Ready => self.fail_if_no_replica_left(snapshot.id, &reason).await?,
                SnapshotPhase::Deleting => self.end_removal(snapshot.id).await?,
                SnapshotPhase::Taken => self.complete_group(snapshot.group).await?,
                SnapshotPhase::Creating | SnapshotPhase::Failed => {}
            }
        }
        Ok(())
    }

    async fn fail_if_no_replica_left(&mut self, id: SnapshotId, reason: &str) -> ApplyResult<()> {
        let Some(snapshot) = snapshot::snapshot(self.conn, id).await? else {
            return Ok(());
        };
        if snapshot
            .replicas
            .values()
            .any(|snap_replica| snap_replica.phase == SnapshotReplicaPhase::Ready)
        {
            return Ok(());
        }
        self.set_snapshot(&snapshot, SnapshotPhase::Failed, reason)
            .await?;
        self.remove_snapshot_replicas(&snapshot).await?;
        let message = format!("Snapshot {} is lost: {reason}.", snapshot.full_name());
        let object = snapshot.object();
        self.warn("snapshot-lost", &object, &message).await
    }
}
