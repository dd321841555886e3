//! Cancelling a pending resize, or lowering its target.
//!
//! Only the target changes. Nothing is written beyond the volume's size before the volume itself has grown, so a
//! replica that has already grown just keeps an unused tail of zeroes (rule G3).

use stor_api::size;

use super::{Apply, Done, Weight, expect_revision};
use crate::feature_version::FAULT_RECOVERY;
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::row::Volume;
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
        self.lower_target(&volume, volume.row.size).await
    }

    /// Lowers the target of a pending resize. A target equal to the volume's size cancels it.
    pub(super) async fn lower_target(&mut self, volume: &Volume, target: u64) -> Done {
        if self.dry {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::NOTE_CANCELLED_SIZE)
            .bind(volume.row.volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        let pending = (target > volume.row.size).then_some(target);
        self.set_grow_to(volume.row.volume, pending).await?;
        self.touch_replica_nodes(volume).await?;
        let (name, size) = (&volume.name, size::format(target));
        let (kind, message) = match pending {
            Some(_) => ("volume-growing", format!("Volume {name} grows only to {size}.")),
            None => (
                "resize-cancelled",
                format!("The resize of volume {name} was cancelled; it keeps {size}."),
            ),
        };
        self.event(Weight::Info, kind, &Object::new(Kind::Volume, name), &message)
            .await?;
        Ok(Outcome::Changed)
    }
}
