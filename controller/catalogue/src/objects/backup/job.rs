//! The assignment and the end of backup jobs, and what an end means for a volume, its snapshots and its schedule.

use stor_api::objects::{SCHEDULE_PROPERTY, Severity};
use stor_backup::job::{Deletion, Task};
use stor_backup::{BackupName, Description};
use stor_replication::ids::{SnapshotId, VolumeId};
use uuid::Uuid;

use super::{EXPIRE_DELETED_BACKUPS, Job, JobEnd, JobResult, subjects};
use crate::context::{Apply, ApplyError, ApplyResult};
use crate::db::{Json, query, statements};
use crate::feature_version::DEFAULT_TRASH;
use crate::objects::schedule::{self, Content, OwnedSnapshot};
use crate::objects::volume::{self, Volume};
use crate::objects::{backup, recovery};
use crate::outcome::{Kind, Object, Outcome};

/// Number of finished jobs that are kept.
const MAX_FINISHED_JOBS: u64 = 1_000;

statements! {
    /// Like `CLEAR_SCHEDULE_FAILURES`, for a backup of volume `?1` to remote `?2` by run `?4` of schedule `?3`.
    CLEAR_BACKUP_FAILURES = "DELETE FROM schedule_failures WHERE volume_name = ?1 \
        AND schedule IN (SELECT id FROM schedules WHERE spec ->> 'remote' = ?2) \
        AND (?3 IS NULL OR schedule = ?3 AND planned <= ?4)";
    /// The snapshots of volume `?1` that belong to a schedule with a remote, or to the schedule named `?2`.
    DISPOSABLE_SNAPSHOTS = "SELECT s.id FROM snapshots s JOIN schedules o ON o.id = s.schedule WHERE s.volume = ?1 \
        AND (o.name = ?2 OR o.spec ->> 'remote' IS NOT NULL) ORDER BY s.queued";
    pub(super) ASSIGN_BACKUP_JOB = "UPDATE backup_jobs SET node = ?, task = ? WHERE id = ?";
    END_BACKUP_JOB = "UPDATE backup_jobs SET result = ?, ended = ? WHERE id = ?";
    /// A restore stays as long as its volume, so that a repeated request is recognised.
    TRIM_BACKUP_JOBS = "DELETE FROM backup_jobs AS j WHERE NOT EXISTS (SELECT 1 FROM volumes WHERE id = j.target) \
        AND ended <= (SELECT ended FROM backup_jobs \
        WHERE ended IS NOT NULL ORDER BY ended DESC LIMIT 1 OFFSET ?)";
    SET_BACKUP_DAMAGE = "INSERT OR REPLACE INTO damaged_backups (remote, backup, volume, snapshot, reason) \
        VALUES (?, ?, ?, ?, ?)";
    /// Forgets the damage of the backup `?2` in remote `?1`, or of all its backups.
    CLEAR_BACKUP_DAMAGE = "DELETE FROM damaged_backups WHERE remote = ?1 AND (?2 IS NULL OR backup = ?2)";
}

impl Apply<'_> {
    async fn require_backup_job(&mut self, id: Uuid) -> ApplyResult<Job> {
        let found = backup::job(self.conn, id).await?;
        let object = Object::new(Kind::BackupJob, id.to_string());
        found
            .filter(|job| self.can_see(job.backup.tenant.as_deref()))
            .ok_or_else(|| object.not_found())
    }

    /// Loads a job that is unfinished and still on `node`, so that a late command changes nothing.
    async fn job_on(&mut self, id: Uuid, node: Option<&str>) -> ApplyResult<Job> {
        let job = self.require_backup_job(id).await?;
        if job.result.is_none() && job.node.as_deref() == node {
            return Ok(job);
        }
        let object = Object::new(Kind::BackupJob, id.to_string());
        Err(object.wrong_state("has ended or moved to another node"))
    }

    pub(crate) async fn assign_backup_job(
        &mut self,
        id: Uuid,
        from: Option<&str>,
        to: Option<&str>,
    ) -> ApplyResult {
        let mut job = self.job_on(id, from).await?;
        if let (Task::Overwrite(task), Some(node)) = (&mut job.task, to) {
            self.bind_overwrite(task, node).await?;
        }
        // This flag is known only once the snapshot has been taken.
        if let Task::Backup(description) = &mut job.task {
            description.unformatted = self
                .snapshot_is_unformatted(SnapshotId(description.snapshot_id))
                .await?;
        }
        self.run(ASSIGN_BACKUP_JOB, (to, Json(&job.task), id)).await?;
        for node in from.into_iter().chain(to) {
            self.touch(node).await?;
        }
        Ok(Outcome::Changed)
    }

    pub(crate) async fn finish_backup_job(&mut self, end: &JobEnd) -> ApplyResult {
        let job = self.job_on(end.id, end.node.as_deref()).await?;
        let volume = self.filled_by(&job).await?;
        match volume
            .as_ref()
            .and_then(|volume| Some((volume, volume.fill.as_deref()?)))
        {
            Some((volume, fill)) if end.found_damage && fill.damage.is_none() => {
                self.record_damage(
                    volume,
                    fill.clone(),
                    end.result.error.as_deref().unwrap_or_default(),
                )
                .await?;
            }
            Some((volume, _)) if !volume.is_unused() => {
                return Err(volume.object().wrong_state("may be in use"));
            }
            _ => self.conclude(&job, &end.result).await?,
        }
        self.update_backup_damage(&job, end).await?;
        if end.found_rival
            && let Some(volume) = volume::volume(self.conn, VolumeId(subjects(&job.task).0)).await?
        {
            self.record_rival(&volume, &job.remote).await?;
        }
        if let Some(seen) = end.higher_sequence {
            self.raise_sequence(seen).await?;
        }
        if end.is_remote_full {
            self.run(EXPIRE_DELETED_BACKUPS, &job.remote).await?;
        }
        if end.discard {
            self.discard_upload(&job).await?;
        }
        if self.check_scheduled_backup(&job, end).await?
            && let Some(prune) = &end.prune
        {
            let task = Task::Delete(prune.subject.clone());
            self.insert_backup_job((prune.id, &job.remote), &task).await?;
        }
        Ok(Outcome::Changed)
    }

    /// Records the damage that a job has found, or forgets that of a backup that is now intact or deleted.
    async fn update_backup_damage(&mut self, job: &Job, end: &JobEnd) -> ApplyResult<()> {
        for backup in &end.cleared {
            self.clear_backup_damage(&job.remote, Some(backup)).await?;
        }
        for (backup, snapshot) in &end.damaged {
            let reason = format!("backup {backup} needs data that is missing or corrupt");
            self.set_backup_damage(job, (backup, *snapshot), &reason).await?;
        }
        match (&job.task, &end.result.error) {
            (Task::Verify(_) | Task::Restore { .. } | Task::Overwrite(_), Some(reason))
                if end.found_damage =>
            {
                if let Some(source) = job.task.description() {
                    self.set_backup_damage(job, (&job.backup, source.snapshot_id), reason)
                        .await?;
                }
            }
            (
                Task::Verify(_)
                | Task::Delete(Deletion {
                    only_unfinished: false,
                    ..
                }),
                None,
            ) => {
                for (backup, _) in subjects(&job.task).1 {
                    self.clear_backup_damage(&job.remote, Some(&backup)).await?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Records the damage of a backup of the job's volume, which has the given snapshot ID.
    async fn set_backup_damage(
        &mut self,
        job: &Job,
        (backup, snapshot): (&BackupName, Uuid),
        reason: &str,
    ) -> ApplyResult<()> {
        let values = (&job.remote, Json(backup), subjects(&job.task).0, snapshot, reason);
        self.run(SET_BACKUP_DAMAGE, values).await
    }

    /// Forgets the damage of one backup, or of all backups in the remote.
    pub(crate) async fn clear_backup_damage(
        &mut self,
        remote: &str,
        backup: Option<&BackupName>,
    ) -> ApplyResult<()> {
        self.run(CLEAR_BACKUP_DAMAGE, (remote, backup.map(Json))).await
    }

    pub(crate) async fn cancel_backup_job(&mut self, id: Uuid) -> ApplyResult {
        let job = self.require_backup_job(id).await?;
        if job.result.is_some() {
            return Ok(Outcome::Unchanged);
        }
        if let Some(volume) = self
            .filled_by(&job)
            .await?
            .filter(|one| !one.only_shows_its_source())
            && let Some(fill) = volume.fill.as_deref()
        {
            return self.give_up_damage(&volume, fill.clone()).await;
        }
        self.conclude(&job, &JobResult::failed(stor_api::objects::BackupJob::CANCELLED))
            .await?;
        self.discard_upload(&job).await?;
        Ok(Outcome::Changed)
    }

    /// Queues the deletion of what a backup has uploaded. Nothing else would free that space in a full remote.
    async fn discard_upload(&mut self, job: &Job) -> ApplyResult<()> {
        match &job.task {
            // The catalogue's backups have no snapshot.
            Task::Backup(description) if !description.snapshot_id.is_nil() => {
                // The last bits of an ID are random, so this one is unused.
                let id = Uuid::from_u128(job.id.as_u128() ^ 1 << 16);
                self.insert_backup_job(
                    (id, &job.remote),
                    &Task::Delete(Deletion::of_unfinished(description)),
                )
                .await
            }
            _ => Ok(()),
        }
    }

    /// Ends a job. A restore can only fail in this way, and its volume is deleted with it.
    async fn conclude(&mut self, job: &Job, result: &JobResult) -> ApplyResult<()> {
        if let Some(volume) = self.filled_by(job).await? {
            self.delete_unrestored_volume(&volume.name, job, result).await
        } else {
            self.record_job_end(job, result).await?;
            self.update_recent_backups(job, result).await?;
            self.finish_purge(job, result).await?;
            self.update_schedule_checks(job, result).await?;
            if let Some(task) = job.overwrite() {
                self.end_overwrite(job, task, result.error.is_none()).await?;
            }
            Box::pin(self.update_mirror(job, result)).await?;
            self.update_schedule(job, result).await
        }
    }

    async fn delete_unrestored_volume(
        &mut self,
        name: &str,
        job: &Job,
        result: &JobResult,
    ) -> ApplyResult<()> {
        // Check first, because a rejection must not follow a write.
        self.begin_trial().await?;
        let checked = self.delete_volume(name, None, false).await;
        self.end_trial(false).await?;
        checked?;
        self.record_job_end(job, result).await?;
        self.delete_volume(name, None, false).await.map(drop)
    }

    /// Ends the restore of a volume, if it has one, because the volume is being deleted, or has become available and does
    /// not fill.
    pub(crate) async fn end_restore(&mut self, volume: VolumeId, is_available: bool) -> ApplyResult<()> {
        let Some(job) = backup::restore_of(self.conn, volume).await? else {
            return Ok(());
        };
        let filled = self.filled_by(&job).await?;
        let fills = filled.as_ref().is_some_and(|volume| volume.fill.is_some());
        // Deleting a view is its normal end.
        if !is_available
            && job.result.is_none()
            && filled.is_some_and(|one| one.view_ends.is_some() && !one.is_unused())
        {
            self.store_fill(volume, None).await?;
            return self.store_job_end(&job, &JobResult::default()).await;
        }
        if fills && !is_available {
            self.store_fill(volume, None).await?;
        }
        if job.result.is_some() || fills && is_available {
            return Ok(());
        }
        let result = if is_available {
            JobResult::default()
        } else {
            JobResult::failed("the new volume was deleted")
        };
        self.record_job_end(&job, &result).await
    }

    pub(super) async fn store_job_end(&mut self, job: &Job, result: &JobResult) -> ApplyResult<()> {
        let stored = JobResult {
            finished: self.at.clone(),
            ..result.clone()
        };
        self.run(END_BACKUP_JOB, (Json(&stored), self.index, job.id))
            .await?;
        self.run(TRIM_BACKUP_JOBS, MAX_FINISHED_JOBS).await
    }

    pub(super) async fn record_job_end(&mut self, job: &Job, result: &JobResult) -> ApplyResult<()> {
        self.store_job_end(job, result).await?;
        if let Some(node) = &job.node {
            self.touch(node).await?;
        }
        if result.error.is_none() && !result.unverified && self.is_routine_job(job).await? {
            return Ok(());
        }
        let (name, remote) = (&job.backup, &job.remote);
        // Every new backup uploads at least its manifest.
        let is_repeated = result.error.is_none() && result.uploaded_bytes == 0;
        let (kind, verb) = match &job.task {
            Task::Backup(_) if is_repeated => ("backup-created", "already complete, so nothing was copied"),
            Task::Backup(_) => ("backup-created", "created"),
            Task::Restore { .. } | Task::Overwrite(_) => ("backup-restored", "restored"),
            Task::Import(import) => return self.report_import(&import.target_name, result).await,
            Task::Verify(_) => ("backup-verified", "verified"),
            Task::Delete(deletion) if deletion.only_unfinished => return Ok(()),
            Task::Delete(_) => ("backup-deleted", "deleted"),
        };
        let (severity, kind, message) = match &result.error {
            None if result.unverified => (
                Severity::Warning,
                kind,
                format!(
                    "Backup {name} in remote {remote} was {verb}, with data that no checksum could verify."
                ),
            ),
            None => (
                Severity::Info,
                kind,
                format!("Backup {name} in remote {remote} was {verb}."),
            ),
            Some(error) => (
                Severity::Warning,
                "backup-job-failed",
                format!("Backup {name} in remote {remote} could not be {verb}: {error}."),
            ),
        };
        self.event(
            severity,
            kind,
            &Object::new(Kind::Backup, name.to_string()),
            &message,
        )
        .await
    }

    /// Records or clears the failure of a run, and deletes the snapshots that the schedule no longer needs.
    async fn update_schedule(&mut self, job: &Job, result: &JobResult) -> ApplyResult<()> {
        let run = job.task.run();
        if matches!((&job.task, &result.error), (Task::Backup(_), None)) {
            let values = (
                &job.backup.volume,
                &job.remote,
                run.map(|run| run.schedule_id),
                run.map(|run| run.planned),
            );
            self.run(CLEAR_BACKUP_FAILURES, values).await?;
        }
        let exists = self.schedule_of(run).await?.is_some();
        let Some(run) = run.filter(|_| exists) else {
            return Ok(());
        };
        if let Some(error) = &result.error {
            let reason = match job.task {
                Task::Delete(_) => format!("its expired backups were not deleted: {error}"),
                _ => error.clone(),
            };
            let schedule = (run.schedule_id, &*run.schedule);
            self.record_schedule_failure(schedule, run.planned, &job.backup.volume, &reason)
                .await?;
        }
        if matches!((&job.task, &result.error), (Task::Backup(new), None) if !new.snapshot_id.is_nil()) {
            let name = (&*job.backup.volume, job.backup.tenant.as_deref());
            self.record_backed_up_name(name, run.schedule_id).await?;
        }
        match &job.task {
            Task::Backup(description) => self.release_snapshots(description, result.error.is_none()).await,
            Task::Restore { .. }
            | Task::Verify(_)
            | Task::Delete(_)
            | Task::Overwrite(_)
            | Task::Import(_) => Ok(()),
        }
    }

    /// Keeps only the snapshot of the schedule's latest successful backup, against which the next one finds the
    /// changed blocks. A run on request leaves the scheduled one too. A deleted volume has no next backup.
    async fn release_snapshots(&mut self, backup: &Description, succeeded: bool) -> ApplyResult<()> {
        if recovery::must_retain(self.conn).await? {
            return Ok(());
        }
        let latest = SnapshotId(backup.snapshot_id);
        let volume = volume::volume(self.conn, VolumeId(backup.volume_id)).await?;
        let is_deleted = volume.is_some_and(|volume| volume.deletion_deferred && volume.trash.is_none());
        let series = schedule::series_of(self.conn, latest).await?;
        let is_requested = |one: &OwnedSnapshot| one.id == latest && one.is_requested;
        let spares_scheduled = self.feature_version >= DEFAULT_TRASH && series.iter().any(is_requested);
        for snapshot in series {
            let is_displaced =
                succeeded && snapshot.id != latest && (snapshot.is_requested || !spares_scheduled);
            // After a catalogue restore, a snapshot that is marked as failed may be complete.
            let is_useless = snapshot.id == latest && !succeeded && snapshot.content != Content::Uncertain;
            if is_deleted || is_useless || is_displaced {
                self.delete_snapshot_if_unused(snapshot.id).await?;
            }
        }
        Ok(())
    }

    /// The snapshots that would keep a deleted volume for ever: those kept for incremental backups, and those of the
    /// schedule that the volume joined through its property.
    pub(crate) async fn disposable_snapshots(&mut self, volume: &Volume) -> ApplyResult<Vec<SnapshotId>> {
        let values = (volume.row.volume, volume.properties.get(SCHEDULE_PROPERTY));
        let ids: Vec<String> = query(DISPOSABLE_SNAPSHOTS, values).values(self.conn).await?;
        Ok(ids
            .iter()
            .filter_map(|id| id.parse().ok().map(SnapshotId))
            .collect())
    }

    /// Deletes the [`Self::disposable_snapshots`].
    pub(crate) async fn release_scheduled_snapshots(&mut self, volume: &Volume) -> ApplyResult<()> {
        for id in self.disposable_snapshots(volume).await? {
            self.delete_snapshot_if_unused(id).await?;
        }
        Ok(())
    }

    /// Deletes a snapshot unless a restore or a backup still reads it.
    pub(crate) async fn delete_snapshot_if_unused(&mut self, id: SnapshotId) -> ApplyResult<()> {
        match self.delete_snapshot(id, None).await {
            Ok(_) | Err(ApplyError::Rejected(_)) => Ok(()),
            Err(error @ ApplyError::Database(_)) => Err(error),
        }
    }
}
