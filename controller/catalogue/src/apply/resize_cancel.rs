//! Cancelling a pending resize.
//!
//! Only the target changes. Nothing is written beyond the volume's size before the volume itself has grown, so a
//! replica that has already grown just keeps an unused tail of zeroes (rule G3).

use stor_api::size;

use super::guards::Intent;
use super::{Apply, ApplyResult, expect_revision};
use crate::feature_version::FAULT_RECOVERY;
use crate::outcome::Outcome;
use crate::sql;

impl Apply<'_> {
    pub(super) async fn cancel_resize(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, None).await?;
        self.require_feature_version(FAULT_RECOVERY, &object)?;
        volume.ensure_may(Intent::Rely)?;
        if volume.grow_to.is_none() {
            return Ok(Outcome::Unchanged);
        }
        expect_revision(&object, expect, volume.row.revision)?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::NOTE_CANCELLED_SIZE, volume.row.volume).await?;
        self.set_grow_to(volume.row.volume, None).await?;
        self.touch_replica_nodes(&volume).await?;
        let size = size::format(volume.row.size);
        let message = format!("The resize of volume {name} was cancelled; its size remains {size}.");
        self.info("resize-cancelled", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}
