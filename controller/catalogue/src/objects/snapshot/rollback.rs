//! Rollback of a volume to a snapshot. New replicas are created from the snapshot replicas in their pools.
//! They get new replica numbers, so that no state about the old replicas can be mistaken for state about the
//! new ones.
//!
//! ```text
//!              roll back                   all new in-sync replicas are ready
//!   available -----------> creating -------------------------------------------> available
//!       ^                  |      ^ |                                            old replicas are removed
//!       +--- undo ---------+      +-+ roll back again: partial replicas are removed, old ones are kept
//! ```
//!
//! Nodes keep the old replicas until the rollback completes. If a disk fails, a pool is full or a snapshot
//! replica is unreadable, they may hold the only usable data. Afterwards they go to the trash; see `overwritten`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stor_replication::ids::{ConfigSeq, Epoch, ReplicaId, View, VolumeId};
use stor_replication::volume_row::{ReplicaEntry, SyncState, VolumeRow};

use super::{
    PlannedReplica, RollBack, Snapshot, SnapshotFilter, SnapshotPhase, SnapshotReplica, SnapshotReplicaPhase,
    is_ready_at, is_zero,
};
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, query, statements};
use crate::objects::replica::{
    self, DELETE_REPLICAS, DELETE_TOMBSTONE, INSERT_ADOPTED_REPLICA, NEXT_REPLICA, SET_REPLACES, Tombstone,
};
use crate::objects::snapshot;
use crate::objects::volume::{ForcedDelete, Intent, Volume, VolumePhase};
use crate::outcome::Outcome;

statements! {
    SET_PREVIOUS_STATE = "UPDATE volumes SET former = ? WHERE id = ?";
    PREVIOUS_STATE = "SELECT former FROM volumes WHERE id = ? AND former IS NOT NULL";
    /// Holds the tombstones of the volume's current ready replicas.
    HOLD_TOMBSTONES = "UPDATE tombstones SET held = 1 WHERE volume = ?1 \
        AND replica IN (SELECT replica FROM replicas WHERE volume = ?1 AND phase = 'ready')";
    RELEASE_TOMBSTONES = "UPDATE tombstones SET held = 0 WHERE volume = ? AND held = 1 RETURNING node";
}

/// The state of a volume before a rollback. It is stored while the rollback is in progress, so a new field
/// needs `#[serde(default)]`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PreviousState {
    pub(super) row: VolumeRow,
    #[serde(rename = "blank")]
    unformatted: bool,
    /// Replica moves in progress: maps each new replica to the one that it replaces.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    replaces: BTreeMap<ReplicaId, ReplicaId>,
    /// See [`RollBack::keep_seconds`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) keep_seconds: u64,
}

impl PreviousState {
    pub(super) fn parse(text: &str) -> sqlx::Result<Self> {
        serde_json::from_str(text).map_err(|error| sqlx::Error::Decode(Box::new(error)))
    }
}

impl Apply<'_> {
    pub(crate) async fn roll_back(&mut self, rollback: &RollBack) -> ApplyResult {
        let volume = self.require_verified(rollback.volume).await?;
        let snapshot = self.require_snapshot(rollback.snapshot).await?;
        if volume.row.lineage == rollback.lineage {
            return Ok(Outcome::Unchanged);
        }
        check_rollback(&volume, rollback, &snapshot)?;
        self.ensure_no_pending_snapshot(&volume).await?;
        self.roll_back_to(&volume, rollback, &snapshot).await
    }

    /// A snapshot that is still being created may be meant to preserve the data that a rollback discards.
    pub(super) async fn ensure_no_pending_snapshot(&mut self, volume: &Volume) -> ApplyResult<()> {
        let all = snapshot::snapshots(self.conn, SnapshotFilter::Volume(volume.row.volume)).await?;
        let is_being_created =
            |other: &&Snapshot| matches!(other.phase, SnapshotPhase::Creating | SnapshotPhase::Taken);
        if let Some(other) = all.iter().find(is_being_created) {
            let state = format!(
                "has snapshot {} in progress; wait until it is ready",
                other.full_name()
            );
            return Err(volume.object().wrong_state(state));
        }
        Ok(())
    }

    /// Rolls a volume back whose present content the caller may discard.
    pub(crate) async fn roll_back_to(
        &mut self,
        volume: &Volume,
        rollback: &RollBack,
        snapshot: &Snapshot,
    ) -> ApplyResult {
        let (name, volume_object) = (&volume.name, volume.object());
        let sources: BTreeMap<ReplicaId, &SnapshotReplica> = snapshot
            .replicas
            .iter()
            .filter(|(replica, snap_replica)| {
                rollback.sources.contains(replica) && snap_replica.phase == SnapshotReplicaPhase::Ready
            })
            .map(|(replica, snap_replica)| (*replica, snap_replica))
            .collect();
        let next: u32 = query(NEXT_REPLICA, volume.row.volume).value(self.conn).await?;
        let above_sources = snapshot
            .replicas
            .keys()
            .map(|replica| replica.0.saturating_add(1));
        let first = above_sources.max().unwrap_or(0).max(next);
        let renumbered = |old: ReplicaId| {
            let mut numbers = (first..).zip(volume.row.replicas.keys());
            numbers.find_map(|(number, id)| (*id == old).then_some(ReplicaId(number)))
        };
        let mut planned = Vec::new();
        for (number, (replica, member)) in (first..).zip(&volume.row.replicas) {
            let pool = volume
                .locations
                .get(replica)
                .map_or("", |location| location.pool.as_str());
            let source = sources
                .iter()
                .find(|(_, snap_replica)| is_ready_at(snap_replica, &member.node, pool));
            planned.push(PlannedReplica {
                replica: ReplicaId(number),
                node: &member.node,
                pool,
                source: source.map(|(replica, _)| *replica),
                replaces: volume
                    .locations
                    .get(replica)
                    .and_then(|location| location.replaces.and_then(renumbered)),
            });
        }
        if planned.iter().all(|plan| plan.source.is_none()) {
            let state = "has no replica on an online node in a pool that also holds a replica of the volume";
            return Err(snapshot.object().wrong_state(state));
        }
        self.replace_all(volume, rollback, snapshot, &planned).await?;
        self.pass_damage_to_volume(snapshot, rollback.volume, snapshot.loss())
            .await?;
        let message = format!(
            "Volume {name} is being rolled back to snapshot {}.",
            snapshot.full_name()
        );
        self.warn("volume-rolled-back", &volume_object, &message).await?;
        Ok(Outcome::Changed)
    }

    /// Replaces all replicas with new ones, under a new lineage and epoch. The old replicas become
    /// tombstones, which are held while the rollback can be undone. Partial replicas of an earlier rollback
    /// are discarded.
    async fn replace_all(
        &mut self,
        volume: &Volume,
        rollback: &RollBack,
        snapshot: &Snapshot,
        planned: &[PlannedReplica<'_>],
    ) -> ApplyResult<()> {
        let delete = ForcedDelete {
            expect: rollback.expect,
            allocated: Vec::new(),
        };
        self.create_tombstones(volume, &delete).await?;
        let id = volume.row.volume;
        if rollback.keep_previous && volume.phase == VolumePhase::Available {
            self.hold_previous_state(volume, rollback.keep_seconds).await?;
        }
        self.run(DELETE_REPLICAS, id).await?;
        self.insert_planned(id, snapshot, planned, &rollback.check)
            .await?;
        for plan in planned {
            if let Some(old) = plan.replaces {
                self.set_replaces(id, plan.replica, old).await?;
            }
        }
        let row = VolumeRow {
            view: next_view(volume),
            lineage: rollback.lineage,
            owner: None,
            clean: true,
            clean_before: true,
            replicas: BTreeMap::new(),
            ..volume.row.clone()
        };
        let unformatted = self.snapshot_is_unformatted(snapshot.id).await?;
        self.set_unformatted(id, unformatted).await?;
        let mut emptied = volume.clone();
        emptied.row.replicas.clear();
        self.store_row(&emptied, row).await?;
        self.set_phase(id, VolumePhase::Creating).await?;
        self.touch_replica_nodes(volume).await
    }

    /// Saves the volume's state and holds its tombstones, so that the rollback can be undone. Must be called
    /// after the tombstones are created and before the replica rows are deleted.
    async fn hold_previous_state(&mut self, volume: &Volume, keep_seconds: u64) -> ApplyResult<()> {
        let locations = volume.locations.iter();
        let previous = PreviousState {
            row: volume.row.clone(),
            unformatted: volume.unformatted,
            replaces: locations
                .filter_map(|(new, location)| Some((*new, location.replaces?)))
                .collect(),
            keep_seconds,
        };
        let id = volume.row.volume;
        self.run(HOLD_TOMBSTONES, id).await?;
        self.run(SET_PREVIOUS_STATE, (Json(&previous), id)).await
    }

    /// Releases the held tombstones once the rollback can no longer be undone, so that nodes delete the old
    /// replicas.
    pub(crate) async fn release_previous_state(&mut self, id: VolumeId) -> ApplyResult<()> {
        let nodes: Vec<String> = query(RELEASE_TOMBSTONES, id).values(self.conn).await?;
        for node in nodes {
            self.touch(&node).await?;
        }
        Ok(())
    }

    /// The state before the rollback that is in progress.
    pub(super) async fn previous_state(&mut self, id: VolumeId) -> ApplyResult<Option<PreviousState>> {
        let text: Option<String> = query(PREVIOUS_STATE, id).optional_value(self.conn).await?;
        Ok(text.as_deref().map(PreviousState::parse).transpose()?)
    }

    pub(crate) async fn undo_roll_back(&mut self, id: VolumeId, expect: Epoch) -> ApplyResult {
        let volume = self.require_verified(id).await?;
        let Some(previous) = self.previous_state(id).await? else {
            let remedy = volume.overwritten.last().map_or_else(
                || "there is nothing to undo".to_owned(),
                |last| {
                    format!(
                        "to undo the last rollback: storctl snapshot rollback {}@{}",
                        volume.name, last.name
                    )
                },
            );
            return Err(volume
                .object()
                .wrong_state(format!("is not being rolled back; {remedy}")));
        };
        self.return_to(&volume, previous, expect, 0).await
    }

    /// Gives a volume the held replicas of its `previous` state. Its present ones go to the trash for `keep_seconds`.
    pub(super) async fn return_to(
        &mut self,
        volume: &Volume,
        previous: PreviousState,
        expect: Epoch,
        keep_seconds: u64,
    ) -> ApplyResult {
        let (id, object) = (volume.row.volume, volume.object());
        if volume.row.view.epoch != expect {
            return Err(object.wrong_state("was changed by another request"));
        }
        // Replicas on a node or pool that was forcibly deleted no longer have a tombstone.
        let mut held = replica::tombstones(self.conn, None).await?;
        held.retain(|tombstone| tombstone.held && tombstone.volume == id);
        let mut replicas = previous.row.replicas.clone();
        replicas.retain(|replica, _| held.iter().any(|tombstone| tombstone.replica == *replica));
        if !replicas.values().any(|member| member.state == SyncState::InSync) {
            return Err(object.wrong_state("no longer has an in-sync replica from before the rollback"));
        }
        let delete = ForcedDelete {
            expect,
            allocated: Vec::new(),
        };
        self.create_tombstones(volume, &delete).await?;
        if keep_seconds > 0 {
            self.hold_previous_state(volume, keep_seconds).await?;
        }
        self.restore_previous_state(volume, previous, replicas, &held)
            .await?;
        let message = format!(
            "The rollback of volume {} was undone; the volume has its previous data.",
            volume.name
        );
        self.warn("volume-kept", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    async fn set_replaces(&mut self, volume: VolumeId, new: ReplicaId, old: ReplicaId) -> ApplyResult<()> {
        self.run(SET_REPLACES, (old, volume, new)).await
    }

    /// Reinstates the old replicas under the next epoch. The present ones must have their tombstones.
    async fn restore_previous_state(
        &mut self,
        volume: &Volume,
        previous: PreviousState,
        replicas: BTreeMap<ReplicaId, ReplicaEntry>,
        held: &[Tombstone],
    ) -> ApplyResult<()> {
        let id = volume.row.volume;
        if let Some(last) = volume.row.replicas.keys().max() {
            self.reserve_replica_number(id, *last).await?;
        }
        self.run(DELETE_REPLICAS, id).await?;
        for tombstone in held
            .iter()
            .filter(|tombstone| replicas.contains_key(&tombstone.replica))
        {
            self.run(DELETE_TOMBSTONE, (id, tombstone.replica)).await?;
            // The in-sync state is a placeholder here. It is stored with the row below.
            let values = (
                id,
                tombstone.replica,
                &tombstone.node,
                &tombstone.pool,
                true,
                None::<ConfigSeq>,
                None::<&str>,
            );
            self.run(INSERT_ADOPTED_REPLICA, values).await?;
            self.touch(&tombstone.node).await?;
        }
        for (new, old) in &previous.replaces {
            if replicas.contains_key(new) && replicas.contains_key(old) {
                self.set_replaces(id, *new, *old).await?;
            }
        }
        // If the volume was resized during the rollback, repeat the resize, starting with the replicas.
        let target = volume.grow_to.unwrap_or(0).max(volume.row.size);
        if target > previous.row.size {
            self.set_grow_to(id, Some(target)).await?;
        }
        let row = VolumeRow {
            view: next_view(volume),
            owner: None,
            replicas,
            ..previous.row
        };
        let mut emptied = volume.clone();
        emptied.row.replicas.clear();
        self.store_row(&emptied, row).await?;
        self.set_unformatted(id, previous.unformatted).await?;
        self.set_phase(id, VolumePhase::Available).await?;
        self.touch_replica_nodes(volume).await
    }
}

/// The view that follows the volume's current view when its replicas are replaced.
fn next_view(volume: &Volume) -> View {
    View {
        epoch: volume.row.view.epoch.next(),
        config: volume.row.view.config.next(),
    }
}

fn check_rollback(volume: &Volume, rollback: &RollBack, snapshot: &Snapshot) -> ApplyResult<()> {
    volume.ensure_may(Intent::RollBack)?;
    let state = if volume.phase == VolumePhase::Creating && !rollback.keep_previous {
        "is still being created"
    } else if snapshot.volume != volume.row.volume {
        &format!("is not the source of snapshot {}", snapshot.full_name())
    } else if snapshot.size > volume.row.size {
        // A volume that has grown since the snapshot keeps its size, and the added range reads as zeroes.
        "is smaller than the snapshot; restore the snapshot to a new volume instead"
    } else if rollback.expect != volume.row.view.epoch {
        "was attached or rolled back by another request"
    } else {
        return Ok(());
    };
    Err(volume.object().wrong_state(state))
}

#[cfg(test)]
mod compatibility_tests;
