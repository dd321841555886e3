//! Volume cloning. The clone's spec is stored with its temporary snapshot, so that any leader can continue
//! the operation: take the snapshot, restore a volume from it, delete the snapshot. A failed clone leaves
//! nothing behind.

use stor_replication::ids::{SnapshotId, VolumeId};
use uuid::Uuid;

use super::{
    CloneSpec, MAX_SNAPSHOTS_PER_VOLUME, NewSnapshot, Snapshot, SnapshotFilter, SnapshotPhase, object,
};
use crate::context::{Apply, ApplyResult, count};
use crate::db::{Json, statements};
use crate::objects::{snapshot, volume};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    SET_CLONE = "UPDATE snapshots SET clone = ? WHERE id = ?";
    SET_CLONE_CREATED = "UPDATE snapshots SET clone_made = 1 WHERE id = ?";
    SET_CLONE_OF = "UPDATE volumes SET clone_of = ? WHERE id = ?";
}

impl Apply<'_> {
    pub(crate) async fn clone_volume(
        &mut self,
        group: Uuid,
        new: &NewSnapshot,
        into: &CloneSpec,
    ) -> ApplyResult {
        let volume = self.source_volume(new).await?;
        let source = volume.row.volume;
        if let Some(existing) = volume::volume_named(self.conn, &into.name).await? {
            self.reject_foreign_volume(&existing)?;
            if snapshot::clone_of(self.conn, existing.row.volume).await? == Some(source.to_string()) {
                return Ok(Outcome::Unchanged);
            }
            let difference = format!("it is not a clone of volume {}", volume.name);
            return Err(Object::new(Kind::Volume, &into.name).exists(difference));
        }
        self.reject_foreign_annotation(&into.name).await?;
        let size = volume.row.size.max(into.size.unwrap_or(0));
        self.check_quota(volume.spec.tenant.as_deref(), (1, size), &[])
            .await?;
        let snapshots = snapshot::snapshots(self.conn, SnapshotFilter::Volume(source)).await?;
        if let Some(snapshot) = snapshots
            .iter()
            .find(|snapshot| snapshot.name == new.name && snapshot.is_live())
        {
            if snapshot
                .clone
                .as_ref()
                .is_some_and(|spec| spec.is_equivalent(into))
            {
                return Ok(Outcome::Unchanged);
            }
            let difference = format!(
                "it was not created for clone {}, or it was created with different settings",
                into.name
            );
            return Err(object(&volume.name, &new.name).exists(difference));
        }
        if snapshots.len() >= MAX_SNAPSHOTS_PER_VOLUME {
            let state = format!(
                "has reached the limit of {}",
                count(snapshots.len() as u64, "snapshot")
            );
            return Err(volume.object().wrong_state(state));
        }
        self.insert_snapshot(group, new, &volume).await?;
        self.run(SET_CLONE, (Json(into), new.id)).await?;
        let message = format!(
            "Volume {} is being cloned from volume {}.",
            into.name, volume.name
        );
        let object = Object::new(Kind::Volume, &into.name);
        self.info("volume-cloning", &object, &message).await?;
        Ok(Outcome::Created)
    }

    /// Records that the volume for which a clone snapshot was taken now exists. Its creation continues
    /// without the snapshot's spec.
    pub(super) async fn record_clone_created(
        &mut self,
        snapshot: &Snapshot,
        created: VolumeId,
    ) -> ApplyResult<()> {
        if snapshot.clone.as_ref().is_none_or(|spec| spec.id != created) {
            return Ok(());
        }
        self.run(SET_CLONE_CREATED, snapshot.id).await?;
        self.run(SET_CLONE_OF, (snapshot.volume, created)).await
    }

    pub(crate) async fn fail_clone(&mut self, id: SnapshotId, reason: &str) -> ApplyResult {
        let found = snapshot::snapshot(self.conn, id).await?;
        let is_pending =
            |snapshot: &Snapshot| snapshot.phase == SnapshotPhase::Ready && !snapshot.clone_created;
        let Some(snapshot) = found.filter(|snapshot| snapshot.clone.is_some() && is_pending(snapshot)) else {
            return Ok(Outcome::Unchanged);
        };
        self.set_snapshot(&snapshot, SnapshotPhase::Failed, reason)
            .await?;
        self.remove_snapshot_replicas(&snapshot).await?;
        let name = snapshot.clone.as_ref().map_or("", |spec| spec.name.as_str());
        let message = format!(
            "Volume {name} could not be cloned from volume {}: {reason}.",
            snapshot.volume_name
        );
        let object = snapshot.object();
        self.warn("volume-not-cloned", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}
