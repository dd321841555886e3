//! Deferred deletion: a volume is deleted while its snapshots are kept. Such a volume can no longer be
//! attached. Its replicas remain, so that the snapshot replicas stored with them survive node failures and
//! drains. The leader deletes the volume after its last snapshot.

use super::guards::DELETION_DEFERRED;
use super::volume_delete::ensure_deletable;
use super::{Apply, ApplyResult};
use crate::outcome::Outcome;
use crate::row::VolumePhase;
use crate::snapshot::{self, Snapshot, SnapshotFilter};
use crate::sql;

impl Apply<'_> {
    pub(super) async fn defer_volume_deletion(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, None).await?;
        if volume.deletion_deferred || volume.phase == VolumePhase::Deleting {
            return Ok(Outcome::Unchanged);
        }
        let all = snapshot::snapshots(self.conn, SnapshotFilter::Volume(volume.row.volume)).await?;
        if !all.iter().any(Snapshot::is_live) {
            return self.delete_volume(name, expect, false).await;
        }
        ensure_deletable(&volume, expect, false, None)?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::DEFER_VOLUME_DELETION, (self.index, volume.row.volume))
            .await?;
        self.release_scheduled_snapshots(&volume).await?;
        let message = format!("Volume {name} {DELETION_DEFERRED}.");
        self.info("volume-retired", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}
