//! Cancelling a pending resize.
//!
//! Only the target changes. Nothing is written beyond the volume's size before the volume itself has grown, so a
//! replica that has already grown just keeps an unused tail of zeroes (rule G3).

use stor_api::size;

use super::{Apply, ApplyResult, Severity, expect_revision};
use crate::feature_version::FAULT_RECOVERY;
use crate::outcome::{Kind, Object, Outcome, Rejected};
use crate::sql;

impl Apply<'_> {
    pub(super) async fn cancel_resize(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = Object::new(Kind::Volume, name);
        let Some(volume) = self.volume_named(name).await? else {
            return Err(Rejected::NotFound { object }.into());
        };
        self.require_feature_version(FAULT_RECOVERY, &object)?;
        let volume = self.require_verified(volume.row.volume).await?;
        if volume.grow_to.is_none() {
            return Ok(Outcome::Unchanged);
        }
        expect_revision(&object, expect, volume.row.revision)?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::NOTE_CANCELLED_SIZE)
            .bind(volume.row.volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        self.set_grow_to(volume.row.volume, None).await?;
        self.touch_replica_nodes(&volume).await?;
        let size = size::format(volume.row.size);
        let message = format!("The resize of volume {name} was cancelled; its size remains {size}.");
        self.event(Severity::Info, "resize-cancelled", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }
}
