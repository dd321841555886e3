//! Deferred deletion: a volume is deleted while its snapshots are kept. Such a volume can no longer be
//! attached. Its replicas remain, so that the snapshot replicas stored with them survive node failures and
//! drains. The leader deletes the volume after its last snapshot.

use super::volume_delete::ensure_deletable;
use super::{Apply, ApplyResult, Severity};
use crate::outcome::{Kind, Object, Outcome, Rejected};
use crate::query::integer;
use crate::row::{Volume, VolumePhase};
use crate::snapshot::{self, Snapshot, SnapshotFilter};
use crate::sql;

/// Describes the state of such a volume in rejections and events.
const DELETION_DEFERRED: &str = "is marked for deletion and will be deleted with its last snapshot";

/// Rejects an operation on a volume that is kept only for its snapshots.
pub(super) fn ensure_not_deleted(volume: &Volume) -> ApplyResult<()> {
    if !volume.deletion_deferred {
        return Ok(());
    }
    let object = Object::new(Kind::Volume, &volume.name);
    let state = DELETION_DEFERRED.to_owned();
    Err(Rejected::State { object, state }.into())
}

impl Apply<'_> {
    pub(super) async fn defer_volume_deletion(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = Object::new(Kind::Volume, name);
        let Some(volume) = self.volume_named(name).await? else {
            return Err(Rejected::NotFound { object }.into());
        };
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
        sqlx::query(sql::DEFER_VOLUME_DELETION)
            .bind(integer(self.index))
            .bind(volume.row.volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        self.release_scheduled_snapshots(&volume).await?;
        let message = format!("Volume {name} {DELETION_DEFERRED}.");
        self.event(Severity::Info, "volume-retired", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }
}
