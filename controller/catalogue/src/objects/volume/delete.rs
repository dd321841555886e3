//! Deletion of a volume: alone, with its snapshots, deferred or by force.
//!
//! A deferred deletion keeps the snapshots. The replicas remain, so that the snapshot replicas stored with them
//! survive node failures and drains. The leader deletes the volume after its last snapshot.
//!
//! A forced deletion removes the volume from the catalogue at once, and records each replica as a tombstone.

use stor_replication::ids::Milestone;
use stor_replication::volume_row::{Change, decide};

use super::{DELETION_DEFERRED, DeleteVolume, ForcedDelete, Intent, Volume, VolumePhase};
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::statements;
use crate::objects::attachment::DELETE_ATTACHMENT;
use crate::objects::replica::{DELETE_REPLICAS, ReplicaPhase, view_rejected};
use crate::objects::scrub::DELETE_SCRUB;
use crate::objects::snapshot::{self, Snapshot, SnapshotFilter};
use crate::outcome::Outcome;

statements! {
    DEFER_VOLUME_DELETION = "UPDATE volumes SET retired = 1, revision = ? WHERE id = ?";
    pub(crate) DELETE_VOLUME = "DELETE FROM volumes WHERE id = ?";
    UPDATE_REPLICA_PHASES = "UPDATE replicas SET phase = ? WHERE volume = ?";
}

impl Apply<'_> {
    pub(crate) async fn request_deletion(&mut self, args: &DeleteVolume) -> ApplyResult {
        match &args.force {
            None => self.delete_volume(&args.name, args.expect, args.absent).await,
            Some(force) => self.force_delete_volume(&args.name, args.expect, force).await,
        }
    }

    async fn force_delete_volume(
        &mut self,
        name: &str,
        expect: Option<u64>,
        force: &ForcedDelete,
    ) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, None).await?;
        ensure_deletable(&volume, expect, false, Some(force))?;
        let snapshots = self.ensure_no_live_snapshots(&volume).await?;
        self.remove_failed_snapshots(&snapshots).await?;
        self.drop_secondaries(&volume).await?;
        self.replace_with_tombstones(&volume, force).await?;
        let mut nodes: Vec<&str> = volume.row.replicas.values().map(|m| m.node.as_str()).collect();
        nodes.sort_unstable();
        let message = format!(
            "Volume {name} was forcibly deleted; its replicas on {} will be removed as soon as the nodes \
             are able to.",
            nodes.join(", ")
        );
        self.warn("volume-deleted", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    /// Deletes a volume of the default trash and its snapshots at once, as a forced deletion does.
    pub(crate) async fn purge_expendable(&mut self, volume: &Volume) -> ApplyResult<()> {
        let force = ForcedDelete {
            expect: volume.row.view.epoch,
            allocated: Vec::new(),
        };
        ensure_deletable(volume, None, false, Some(&force))?;
        let snapshots = snapshot::snapshots(self.conn, SnapshotFilter::Volume(volume.row.volume)).await?;
        for snapshot in snapshots.iter().filter(|one| one.is_live()) {
            self.ensure_snapshot_unused(snapshot).await?;
        }
        self.set_restore_state(volume.row.volume, None).await?;
        for snapshot in &snapshots {
            self.delete_snapshot_if_unused(snapshot.id).await?;
        }
        self.drop_secondaries(volume).await?;
        self.replace_with_tombstones(volume, &force).await
    }

    /// Deletes a volume's rows and creates tombstones for its replicas.
    async fn replace_with_tombstones(&mut self, volume: &Volume, force: &ForcedDelete) -> ApplyResult<()> {
        self.end_restore(volume.row.volume, false).await?;
        self.create_tombstones(volume, force).await?;
        for statement in [DELETE_REPLICAS, DELETE_ATTACHMENT, DELETE_SCRUB, DELETE_VOLUME] {
            self.run(statement, volume.row.volume).await?;
        }
        self.release_previous_state(volume.row.volume).await?;
        self.release_overwritten(volume.row.volume, None).await?;
        self.touch_replica_nodes(volume).await?;
        if let Some(owner) = &volume.row.owner {
            self.touch(owner).await?;
        }
        Ok(())
    }

    pub(crate) async fn delete_volume(
        &mut self,
        name: &str,
        expect: Option<u64>,
        absent: bool,
    ) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, None).await?;
        if volume.phase == VolumePhase::Deleting {
            return Ok(Outcome::Unchanged);
        }
        ensure_deletable(&volume, expect, absent, None)?;
        let snapshots = self.ensure_no_live_snapshots(&volume).await?;
        self.remove_failed_snapshots(&snapshots).await?;
        self.drop_secondaries(&volume).await?;
        if volume.row.owner.is_some() {
            let change = Change::Detach {
                expect: volume.row.view.epoch,
                clean: false,
                milestone: Milestone(0),
            };
            let row = decide(&volume.row, &change).map_err(|rejection| view_rejected(&volume, rejection))?;
            self.store_row(&volume, row).await?;
        }
        self.set_phase(volume.row.volume, VolumePhase::Deleting).await?;
        let values = (ReplicaPhase::Deleting.word(), volume.row.volume);
        self.run(UPDATE_REPLICA_PHASES, values).await?;
        self.touch_replica_nodes(&volume).await?;
        let message = format!("Volume {name} is being deleted.");
        self.info("volume-deleting", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn delete_volume_and_snapshots(
        &mut self,
        name: &str,
        expect: Option<u64>,
        absent: bool,
        force: Option<&ForcedDelete>,
    ) -> ApplyResult {
        let (volume, _) = self.volume_to_change(name, None).await?;
        ensure_deletable(&volume, expect, absent, force)?;
        let mut snapshots = snapshot::snapshots(self.conn, SnapshotFilter::Volume(volume.row.volume)).await?;
        snapshots.retain(Snapshot::is_live);
        for snapshot in &snapshots {
            self.ensure_snapshot_unused(snapshot).await?;
        }
        self.set_restore_state(volume.row.volume, None).await?;
        for snapshot in &snapshots {
            self.delete_snapshot(snapshot.id, None).await?;
        }
        match force {
            Some(force) => self.force_delete_volume(name, None, force).await,
            None => self.delete_volume(name, None, absent).await,
        }
    }

    pub(crate) async fn defer_volume_deletion(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, None).await?;
        if volume.deletion_deferred || volume.phase == VolumePhase::Deleting {
            return Ok(Outcome::Unchanged);
        }
        let all = snapshot::snapshots(self.conn, SnapshotFilter::Volume(volume.row.volume)).await?;
        if !all.iter().any(Snapshot::is_live) {
            return self.delete_volume(name, expect, false).await;
        }
        ensure_deletable(&volume, expect, false, None)?;
        self.run(DEFER_VOLUME_DELETION, (self.index, volume.row.volume))
            .await?;
        self.release_scheduled_snapshots(&volume).await?;
        let message = format!("Volume {name} {DELETION_DEFERRED}.");
        self.info("volume-retired", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}

/// Rejects a deletion for every reason but the volume's snapshots.
fn ensure_deletable(
    volume: &Volume,
    expect: Option<u64>,
    absent: bool,
    force: Option<&ForcedDelete>,
) -> ApplyResult<()> {
    if volume.phase != VolumePhase::Deleting {
        expect_revision(&volume.object(), expect, volume.row.revision)?;
    }
    let Some(force) = force else {
        return volume.ensure_may(if absent {
            Intent::DeleteAbsent
        } else {
            Intent::Delete
        });
    };
    volume.ensure_may(Intent::ForceDelete)?;
    // The owner is fenced as in a forced detach. If a node attached the volume after the proposal, the
    // command is rejected instead.
    let change = Change::Detach {
        expect: force.expect,
        clean: false,
        milestone: Milestone(0),
    };
    if volume.row.owner.is_some() {
        decide(&volume.row, &change).map_err(|rejection| view_rejected(volume, rejection))?;
    }
    Ok(())
}
