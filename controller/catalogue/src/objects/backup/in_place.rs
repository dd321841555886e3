//! Restores into an existing volume, for a user or for a standby.
//!
//! A job writes through the volume's maintenance engine. From the request until the job succeeds, the volume has a
//! [`RestoreState`], which keeps users from its content. After a failure that state remains if the job may have
//! written, until another restore or a rollback completes.

use stor_backup::Description;
use stor_backup::job::{Overwrite, Task};
use stor_replication::ids::{SnapshotId, VolumeId};
use uuid::Uuid;

use super::{ASSIGN_BACKUP_JOB, InPlace, Job};
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, statements};
use crate::objects::attachment::Purpose;
use crate::objects::backup;
use crate::objects::snapshot::NewSnapshot;
use crate::objects::volume::{self, Intent, RestoreState, Volume};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    SET_RESTORE_STATE = "UPDATE volumes SET restore = ? WHERE id = ?";
}

impl Apply<'_> {
    pub(crate) async fn restore_in_place(&mut self, request: &InPlace) -> ApplyResult {
        let source = &request.record.description;
        self.require_remote(&request.remote).await?;
        self.require_own_backup(&source.backup)?;
        let volume = self.require_verified(request.volume).await?;
        if let Some(id) = volume.restore_job().filter(|_| !volume.standby)
            && backup::job(self.conn, id)
                .await?
                .is_some_and(|job| job.task.description() == Some(source))
        {
            return Ok(Outcome::Unchanged);
        }
        volume.ensure_may(Intent::RestoreInPlace)?;
        self.check_overwrite(&volume, request).await?;
        let mut state = volume.restore.clone().unwrap_or_default();
        // After an incomplete restore, the earlier snapshot still has the previous content.
        if !state.has_written {
            let new = self.stamped_snapshot(&volume, "before-restore", request.id);
            self.create_snapshots(request.id, std::slice::from_ref(&new))
                .await?;
            state.previous = Some((new.id, new.name));
        }
        self.start_overwrite(&volume, request, *state).await?;
        let (name, remote) = (&volume.name, &request.remote);
        let message = format!(
            "Volume {name} is being overwritten with backup {} in remote {remote}.",
            source.backup
        );
        self.warn("backup-restoring", &Object::new(Kind::Volume, name), &message)
            .await?;
        Ok(Outcome::Created)
    }

    /// A snapshot named `PREFIX-YYYYMMDD-HHMMSS-abcd`. The random end keeps the names of two clusters apart.
    pub(crate) fn stamped_snapshot(&self, volume: &Volume, prefix: &str, id: Uuid) -> NewSnapshot {
        let time = self
            .at
            .as_str()
            .get(..19)
            .unwrap_or_default()
            .replace(['-', ':'], "")
            .replace('T', "-");
        NewSnapshot {
            id: SnapshotId(id),
            volume: volume.name.clone(),
            name: format!("{prefix}-{time}-{:04x}", id.as_u128() & 0xffff),
        }
    }

    /// Makes every rejection of [`Self::start_overwrite`], and writes nothing. The caller checks the volume's guards.
    pub(crate) async fn check_overwrite(&mut self, volume: &Volume, request: &InPlace) -> ApplyResult<()> {
        ensure_same_format(volume, &request.record.description)?;
        self.require_job_slot(&request.remote).await?;
        self.begin_trial().await?;
        let checked = self.grow_for(volume, request).await;
        self.end_trial(false).await?;
        checked
    }

    async fn grow_for(&mut self, volume: &Volume, request: &InPlace) -> ApplyResult<()> {
        let size = request.record.description.size_bytes;
        if size > volume.grow_to.unwrap_or(volume.row.size) {
            self.resize_volume(&volume.name, None, size, &request.pools)
                .await?;
        }
        Ok(())
    }

    pub(crate) async fn start_overwrite(
        &mut self,
        volume: &Volume,
        request: &InPlace,
        mut state: RestoreState,
    ) -> ApplyResult<()> {
        self.grow_for(volume, request).await?;
        let task = Task::Overwrite(Box::new(Overwrite {
            record: request.record.clone(),
            target: request.volume.0,
            target_name: volume.name.clone(),
            base: request.base.clone(),
            previous: state.previous.clone().map(|(_, name)| name),
            ..Overwrite::default()
        }));
        state.job = Some(request.id);
        self.set_restore_state(request.volume, Some(&state)).await?;
        self.insert_backup_job((request.id, &request.remote), &task).await
    }

    /// Binds a job to the maintenance engine on its node. From now on the volume may be written.
    pub(super) async fn bind_overwrite(&mut self, task: &mut Overwrite, node: &str) -> ApplyResult<()> {
        let volume = self.require_verified(VolumeId(task.target)).await?;
        let is_maintained = volume
            .attachment
            .as_ref()
            .is_some_and(|one| one.purpose == Purpose::Maintenance);
        if !is_maintained || volume.row.owner.as_deref() != Some(node) {
            return Err(volume
                .object()
                .wrong_state(format!("has no engine on node {node}")));
        }
        (task.epoch, task.size_bytes) = (volume.row.view.epoch.0, volume.row.size);
        self.mark_written(&volume).await
    }

    /// Records that the volume's content is no longer known.
    pub(crate) async fn mark_written(&mut self, volume: &Volume) -> ApplyResult<()> {
        let mut state = volume.restore.clone().unwrap_or_default();
        state.has_written = true;
        self.set_restore_state(volume.row.volume, Some(&state)).await
    }

    pub(super) async fn end_overwrite(
        &mut self,
        job: &Job,
        task: &Overwrite,
        succeeded: bool,
    ) -> ApplyResult<()> {
        let id = VolumeId(task.target);
        let state = volume::volume(self.conn, id)
            .await?
            .and_then(|volume| volume.restore);
        if succeeded {
            self.set_unformatted(id, task.record.description.unformatted)
                .await?;
        }
        let remaining = state
            .filter(|state| !succeeded && state.has_written)
            .map(|state| RestoreState { job: None, ..*state });
        if !succeeded && remaining.is_none() {
            // The volume is unchanged and the snapshot may have failed, so the job must not point to it.
            let task = Task::Overwrite(Box::new(Overwrite {
                previous: None,
                ..task.clone()
            }));
            self.run(ASSIGN_BACKUP_JOB, (&job.node, Json(&task), job.id))
                .await?;
        }
        self.set_restore_state(id, remaining.as_ref()).await
    }

    pub(crate) async fn set_restore_state(
        &mut self,
        volume: VolumeId,
        state: Option<&RestoreState>,
    ) -> ApplyResult<()> {
        self.run(SET_RESTORE_STATE, (state.map(Json), volume)).await
    }
}

/// Rejects a backup that the volume would serve as noise.
fn ensure_same_format(volume: &Volume, source: &Description) -> ApplyResult<()> {
    // A rekey changes only the wrapping, so all backups of one volume have its data key.
    let is_own = source.volume_id == volume.row.volume.0;
    let difference = match (&volume.format.wrapped_key, &source.wrapped_key) {
        (Some(_), None) => "is encrypted, unlike",
        (None, Some(_)) => "is not encrypted, unlike",
        (own, other) if own != other && !is_own => "has another key than",
        _ if volume.format.sector_size != source.sector_size => "has another sector size than",
        _ => return Ok(()),
    };
    Err(volume.object().wrong_state(format!(
        "{difference} backup {}; restore it to a new volume with --as",
        source.backup
    )))
}
