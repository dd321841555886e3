//! Cancelling a pending resize.
//!
//! Only the target changes. Nothing is written beyond the volume's size before the volume itself has grown, so a
//! replica that has already grown just keeps an unused tail of zeroes (rule G3).

use stor_api::size;

use super::{Apply, Done, Weight, expect_revision};
use crate::feature_version::FAULT_RECOVERY;
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::sql;

impl Apply<'_> {
    pub(super) async fn cancel_resize(&mut self, name: &str, expect: Option<u64>) -> Done {
        let object = Object::new(Kind::Volume, name);
        let Some(volume) = self.volume_named(name).await? else {
            return Err(Refused::NoSuch { object }.into());
        };
        self.need_level(FAULT_RECOVERY, &object)?;
        let volume = self.need_known(volume.row.volume).await?;
        if volume.grow_to.is_none() {
            return Ok(Outcome::Unchanged);
        }
        expect_revision(&object, expect, volume.row.revision)?;
        if self.dry {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::NOTE_CANCELLED_SIZE)
            .bind(volume.row.volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        self.set_grow_to(volume.row.volume, None).await?;
        self.touch_replica_nodes(&volume).await?;
        let size = size::format(volume.row.size);
        let message = format!("The resize of volume {name} was cancelled; it keeps {size}.");
        self.event(Weight::Info, "resize-cancelled", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }
}
