//! Deletion of a volume, alone or together with its snapshots.

use stor_replication::ids::Milestone;
use stor_replication::volume_row::{Change, decide};

use super::guards::Intent;
use super::view_change::view_rejected;
use super::{Apply, ApplyResult, expect_revision};
use crate::command::ForcedDelete;
use crate::feature_version::DATA_GUARDS;
use crate::outcome::Outcome;
use crate::row::{ReplicaPhase, Volume, VolumePhase};
use crate::snapshot::{self, SnapshotFilter};
use crate::sql;

/// Rejects a deletion for every reason but the volume's snapshots.
pub(super) fn ensure_deletable(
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

impl Apply<'_> {
    pub(super) async fn delete_volume(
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
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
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
        self.run(
            sql::UPDATE_REPLICA_PHASES,
            (ReplicaPhase::Deleting.word(), volume.row.volume),
        )
        .await?;
        self.touch_replica_nodes(&volume).await?;
        self.info(
            "volume-deleting",
            &object,
            &format!("Volume {name} is being deleted."),
        )
        .await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn delete_volume_and_snapshots(
        &mut self,
        name: &str,
        expect: Option<u64>,
        absent: bool,
        force: Option<&ForcedDelete>,
    ) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, None).await?;
        self.require_feature_version(DATA_GUARDS, &object)?;
        ensure_deletable(&volume, expect, absent, force)?;
        let mut snapshots = snapshot::snapshots(self.conn, SnapshotFilter::Volume(volume.row.volume)).await?;
        snapshots.retain(snapshot::Snapshot::is_live);
        for snapshot in &snapshots {
            self.ensure_snapshot_unused(snapshot).await?;
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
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
}
