//! Resizing of volumes.
//!
//! A cancellation changes only the target. Nothing is written beyond the volume's size before the volume itself has
//! grown, so a replica that has already grown just keeps an unused tail of zeroes (rule G3).

use std::collections::BTreeMap;

use sqlx::SqliteConnection;
use stor_api::size;
use stor_replication::ids::{View, VolumeId};
use stor_replication::volume_row::{Change, Rejection, decide};

use super::{Intent, Placement};
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Loading, query, statements};
use crate::objects::replica::view_rejected;
use crate::outcome::Outcome;

statements! {
    SET_GROW_TO = "UPDATE volumes SET grow_to = ?, revision = ? WHERE id = ?";
    NOTE_CANCELLED_SIZE = "UPDATE volumes SET cancelled_size = MAX(COALESCE(cancelled_size, 0), grow_to) WHERE id = ?";
    CANCELLED_SIZES = "SELECT name, cancelled_size FROM volumes WHERE cancelled_size > size";
}

/// By volume name, the size that replicas may have reached during a resize that was cancelled.
pub fn cancelled_sizes(conn: &mut SqliteConnection) -> Loading<'_, BTreeMap<String, u64>> {
    Box::pin(async move {
        let sizes: Vec<(String, u64)> = query(CANCELLED_SIZES, ()).all(conn).await?;
        Ok(sizes.into_iter().collect())
    })
}

impl Apply<'_> {
    pub(crate) async fn resize_volume(
        &mut self,
        name: &str,
        expect: Option<u64>,
        size: u64,
        pools: &[Placement],
    ) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, None).await?;
        volume.ensure_may(Intent::Resize)?;
        let target = volume.row.size.max(volume.grow_to.unwrap_or(0));
        // A caller that adds to the size that it has read must learn that another one has done the same.
        expect_revision(&object, expect, volume.row.revision)?;
        if size == target {
            return Ok(Outcome::Unchanged);
        }
        if size < target {
            // A repeated older request must not undo a pending resize; that takes a cancellation.
            return Err(view_rejected(&volume, Rejection::CannotShrink { size: target }).into());
        }
        self.check_quota(volume.spec.tenant.as_deref(), (0, size - target), &[])
            .await?;
        for pool in pools {
            self.check_placement(size - target, pool).await?;
        }
        self.set_grow_to(volume.row.volume, Some(size)).await?;
        self.touch_replica_nodes(&volume).await?;
        let message = format!(
            "Volume {name} is being resized from {} to {}.",
            size::format(volume.row.size),
            size::format(size)
        );
        self.info("volume-growing", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    //= docs/dev/replication.md#G3
    pub(crate) async fn grow_volume(&mut self, id: VolumeId, size: u64, expect: Option<View>) -> ApplyResult {
        let volume = self.require_verified(id).await?;
        if volume.row.size >= size {
            return Ok(Outcome::Unchanged);
        }
        // The resize was cancelled after this was proposed.
        if volume.grow_to.is_none_or(|target| target < size) {
            return Ok(Outcome::Unchanged);
        }
        // A replica that joined the in-sync set after the proposal may not have grown yet.
        let current = volume.row.view;
        if let Some(expected) = expect.filter(|expected| *expected != current) {
            return Err(view_rejected(&volume, Rejection::ViewChanged { expected, current }).into());
        }
        let row = decide(&volume.row, &Change::Grow { size })
            .map_err(|rejection| view_rejected(&volume, rejection))?;
        let remaining_target = volume.grow_to.filter(|requested| *requested > size);
        self.set_grow_to(id, remaining_target).await?;
        self.fail_snapshots_after_resize(id).await?;
        let row = self.store_row(&volume, row).await?;
        self.touch_replica_nodes(&volume).await?;
        let object = volume.object();
        let message = format!("Volume {} was resized to {}.", volume.name, size::format(size));
        self.info("volume-grown", &object, &message).await?;
        Ok(Outcome::Row(Box::new(row)))
    }

    pub(crate) async fn set_grow_to(&mut self, volume: VolumeId, size: Option<u64>) -> ApplyResult<()> {
        self.run(SET_GROW_TO, (size, self.index, volume)).await
    }

    pub(crate) async fn cancel_resize(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, None).await?;
        volume.ensure_may(Intent::Rely)?;
        if volume.grow_to.is_none() {
            return Ok(Outcome::Unchanged);
        }
        expect_revision(&object, expect, volume.row.revision)?;
        self.run(NOTE_CANCELLED_SIZE, volume.row.volume).await?;
        self.set_grow_to(volume.row.volume, None).await?;
        self.touch_replica_nodes(&volume).await?;
        let size = size::format(volume.row.size);
        let message = format!("The resize of volume {name} was cancelled; its size remains {size}.");
        self.info("resize-cancelled", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}
