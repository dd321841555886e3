//! The nodes' reports about their replicas.

use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::volume_row::SyncState;

use super::{DELETE_REPLICA, ReplicaPhase, ReplicaSlow};
use crate::context::{Apply, ApplyResult};
use crate::db::statements;
use crate::objects::volume::{self, DELETE_VOLUME, Volume, VolumePhase};
use crate::outcome::Outcome;

statements! {
    UPDATE_REPLICA_PHASE = "UPDATE replicas SET phase = ? WHERE volume = ? AND replica = ?";
}

impl Apply<'_> {
    pub(crate) async fn replicas_observed(
        &mut self,
        node: &str,
        ready: &[(VolumeId, ReplicaId)],
        deleted: &[(VolumeId, ReplicaId)],
    ) -> ApplyResult {
        let mut changed = false;
        for (volume, replica) in ready {
            changed |= self.replica_ready(node, *volume, *replica).await?;
        }
        for (volume, replica) in deleted {
            changed |= self.replica_deleted(node, *volume, *replica).await?;
        }
        Ok(if changed {
            Outcome::Changed
        } else {
            Outcome::Unchanged
        })
    }

    /// Loads the volume if the replica is on `node` and in `phase`, so that late reports and reports from
    /// other nodes change nothing.
    async fn volume_with_replica(
        &mut self,
        node: &str,
        volume: VolumeId,
        replica: ReplicaId,
        phase: ReplicaPhase,
    ) -> ApplyResult<Option<Volume>> {
        Ok(volume::volume(self.conn, volume).await?.filter(|volume| {
            volume
                .row
                .replicas
                .get(&replica)
                .is_some_and(|member| member.node == node)
                && volume
                    .locations
                    .get(&replica)
                    .is_some_and(|location| location.phase == phase)
        }))
    }

    async fn replica_ready(&mut self, node: &str, id: VolumeId, replica: ReplicaId) -> ApplyResult<bool> {
        let Some(volume) = self
            .volume_with_replica(node, id, replica, ReplicaPhase::Creating)
            .await?
        else {
            return Ok(false);
        };
        self.run(UPDATE_REPLICA_PHASE, (ReplicaPhase::Ready.word(), id, replica))
            .await?;
        self.touch(node).await?;
        self.join_pending_snapshots(&volume, replica).await?;
        // The volume does not wait for replicas that start out of sync and get a full resync.
        let starts_in_sync = |id: &ReplicaId| {
            let member = volume.row.replicas.get(id);
            member.is_some_and(|member| member.state == SyncState::InSync)
        };
        let is_waiting = volume.locations.iter().any(|(other, location)| {
            *other != replica && location.phase == ReplicaPhase::Creating && starts_in_sync(other)
        });
        if volume.phase == VolumePhase::Creating && !is_waiting {
            self.set_phase(id, VolumePhase::Available).await?;
            // A completed rollback ends an incomplete restore.
            self.set_restore_state(id, None).await?;
            let object = volume.object();
            let message = format!("All replicas of volume {} are ready.", volume.name);
            self.info("volume-ready", &object, &message).await?;
        }
        Ok(true)
    }

    /// Records an event for a corrupt page of a replica's metadata. The node reports the same repair to every
    /// new leader.
    pub(crate) async fn replica_repaired(
        &mut self,
        node: &str,
        id: VolumeId,
        replica: ReplicaId,
        description: &str,
        found: &str,
    ) -> ApplyResult {
        let volume = self.require_volume(id).await?;
        let member = volume.row.replicas.get(&replica);
        if member.is_none_or(|member| member.node != node) {
            return Ok(Outcome::Unchanged);
        }
        let object = volume.object();
        let message = format!(
            "Metadata of the replica of volume {} on node {node}: {description} (found {found}).",
            volume.name
        );
        self.warn_once("replica-mended", &object, &message).await
    }

    pub(crate) async fn replica_slow(&mut self, slow: &ReplicaSlow) -> ApplyResult {
        let volume = self.require_volume(slow.volume).await?;
        let Some(member) = volume.row.replicas.get(&slow.replica) else {
            return Ok(Outcome::Unchanged);
        };
        let message = format!(
            "The replica of volume {} on node {} is slow: writes take {} ms, and {} ms on the fastest replica.",
            volume.name, member.node, slow.latency_ms, slow.fastest_ms
        );
        self.warn_once("replica-slow", &volume.object(), &message).await
    }

    async fn replica_deleted(&mut self, node: &str, id: VolumeId, replica: ReplicaId) -> ApplyResult<bool> {
        let Some(volume) = self
            .volume_with_replica(node, id, replica, ReplicaPhase::Deleting)
            .await?
        else {
            return self.tombstone_cleaned_up(node, id, replica).await;
        };
        self.run(DELETE_REPLICA, (id, replica)).await?;
        self.touch(node).await?;
        if volume.locations.len() == 1 {
            self.run(DELETE_VOLUME, id).await?;
            self.delete_scrub(id).await?;
            let object = volume.object();
            let message = format!("Volume {} and all its replicas were deleted.", volume.name);
            self.info("volume-deleted", &object, &message).await?;
        }
        Ok(true)
    }
}
