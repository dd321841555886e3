//! Creation of volumes.

use stor_replication::ids::VolumeId;

use super::{Intent, NewVolume, StoredVolumeSpec, VolumePhase};
use crate::context::{Apply, ApplyResult, stale_placement};
use crate::db::{Json, statements};
use crate::objects::checksums::ChecksumPhase;
use crate::objects::replica::INSERT_REPLICA;
use crate::objects::volume;
use crate::outcome::{Kind, Object, Outcome};

statements! {
    INSERT_VOLUME = "INSERT INTO volumes (id, name, phase, size, epoch, config, owner, clean, clean_before, \
        lineage, min_in_sync, class, wish, created, revision, tenant, blank) \
        VALUES (?, ?, 'creating', ?, 0, 0, NULL, 1, 1, ?, ?, ?, ?, ?, ?, ?, ?)";
    /// Sets the phase. Any phase other than `creating` discards the state that was saved to undo a rollback.
    UPDATE_VOLUME_PHASE = "UPDATE volumes SET phase = ?1, revision = ?2, \
        former = CASE ?1 WHEN 'creating' THEN former END WHERE id = ?3";
}

impl Apply<'_> {
    pub(crate) async fn create_volume(&mut self, new: &NewVolume) -> ApplyResult {
        let object = Object::new(Kind::Volume, &new.name);
        if let Some(volume) = volume::volume_named(self.conn, &new.name).await? {
            self.reject_foreign_volume(&volume)?;
            if volume.phase == VolumePhase::Deleting {
                let state = "is being deleted; its name can be reused once its replicas are removed, or \
                     immediately after a forced deletion";
                return Err(object.wrong_state(state));
            }
            volume.ensure_may(Intent::CreateAgain)?;
            if let Some(difference) = volume::difference(&volume, &new.format) {
                return Err(object.exists(difference));
            }
            if volume.has_checksums() != new.checksums {
                let difference = format!("its checksums are {}", if new.checksums { "off" } else { "on" });
                return Err(object.exists(difference));
            }
            // After a resize, both the original request and one with the present size match.
            let mut present = volume.spec.clone();
            if present.size != new.spec.size {
                present.size = volume
                    .grow_to
                    .filter(|size| *size == new.spec.size)
                    .unwrap_or(volume.row.size);
            }
            if present == new.spec {
                return Ok(Outcome::Unchanged);
            }
            return Err(object.exists(difference(&present, &new.spec)));
        }
        // Placement was skipped because a volume of this name still existed and was being deleted.
        if new.placements.is_empty() {
            return Err(stale_placement(format!(
                "another volume named {} was just deleted",
                new.name
            )));
        }
        self.reject_foreign_annotation(&new.name).await?;
        self.require_class(new.spec.class.as_deref()).await?;
        self.check_quota(new.spec.tenant.as_deref(), (1, new.spec.size), &new.placements)
            .await?;
        for placement in &new.placements {
            self.check_new_replica(new.spec.size, placement).await?;
        }
        self.insert_volume(new, true).await?;
        self.set_format(new.id, &new.format).await?;
        if new.checksums {
            self.store_checksums(new.id, Some(ChecksumPhase::On)).await?;
        }
        for (replica, placement) in (0_u32..).zip(&new.placements) {
            let values = (new.id, replica, &placement.node, &placement.pool);
            self.run(INSERT_REPLICA, values).await?;
            self.touch(&placement.node).await?;
        }
        let nodes: Vec<&str> = new.placements.iter().map(|p| p.node.as_str()).collect();
        let message = format!(
            "Volume {} was created with replicas on {}.",
            new.name,
            nodes.join(", ")
        );
        self.info("volume-created", &object, &message).await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn insert_volume(&mut self, new: &NewVolume, unformatted: bool) -> ApplyResult<()> {
        self.drop_foreign_annotation(&new.name, new.spec.tenant.as_deref())
            .await?;
        let values = (
            new.id,
            &new.name,
            new.spec.size,
            new.lineage,
            new.min_in_sync,
            &new.spec.class,
            Json(&new.spec),
            self.at,
            self.index,
            &new.spec.tenant,
            unformatted,
        );
        self.run(INSERT_VOLUME, values).await?;
        if new.properties.is_empty() {
            return Ok(());
        }
        self.store_properties(new.id, &new.properties).await
    }

    pub(crate) async fn set_phase(&mut self, volume: VolumeId, phase: VolumePhase) -> ApplyResult<()> {
        match phase {
            VolumePhase::Creating => {}
            VolumePhase::Available => self.keep_overwritten(volume).await?,
            VolumePhase::Deleting => self.release_overwritten(volume, None).await?,
        }
        self.run(UPDATE_VOLUME_PHASE, (phase.word(), self.index, volume))
            .await?;
        match phase {
            VolumePhase::Creating => Ok(()),
            VolumePhase::Available | VolumePhase::Deleting => {
                self.end_restore(volume, phase == VolumePhase::Available).await?;
                self.release_previous_state(volume).await
            }
        }
    }
}

fn difference(current: &StoredVolumeSpec, spec: &StoredVolumeSpec) -> String {
    if current.size != spec.size {
        let formatted = stor_api::size::format(current.size);
        return format!("its size is {formatted} ({} bytes)", current.size);
    }
    if current.class != spec.class {
        return match &current.class {
            Some(class) => format!("it was created with class {class}"),
            None => "it was created without a class".into(),
        };
    }
    if current.replicas != spec.replicas {
        return "it was created with a different number of replicas".into();
    }
    "it was created with different placement rules".into()
}
