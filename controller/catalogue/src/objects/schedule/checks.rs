//! Periodic full backups and verifications of a schedule, and the prunes that depend on them.
//!
//! Each volume counts its backups since the last successful check, so a check that fails stays due. A prune is
//! queued with the end of its backup, but waits for the verification and for the rest of a group. The transaction
//! that records a failure of these drops the prune.

use stor_backup::job::Task;
use stor_backup::{Description, Run};
use uuid::Uuid;

use super::Schedule;
use crate::context::{Apply, ApplyResult};
use crate::db::{query, statements};
use crate::objects::backup::{Job, JobEnd, JobResult};
use crate::objects::schedule;

statements! {
    INCREMENTAL_COUNT = "SELECT incremental FROM schedule_counts WHERE volume = ? AND schedule = ?";
    COUNT_BACKUP = "INSERT INTO schedule_counts (volume, schedule, unverified, incremental) VALUES (?1, ?2, 1, NOT ?3) \
        ON CONFLICT DO UPDATE SET unverified = unverified + 1, incremental = iif(?3, 0, incremental + 1) \
        RETURNING unverified";
    COUNT_VERIFICATION = "UPDATE schedule_counts SET unverified = 0 WHERE volume = ? AND schedule = ?";
    OWN_JOB = "UPDATE backup_jobs SET schedule = ? WHERE id = ?";
    pub(crate) IS_SCHEDULED_JOB = "SELECT EXISTS (SELECT 1 FROM backup_jobs WHERE id = ? AND schedule IS NOT NULL)";
    IS_VERIFYING = "SELECT EXISTS (SELECT 1 FROM backup_jobs WHERE volume = ? AND schedule = ? AND ended IS NULL \
        AND kind = 'verify')";
    HAS_FAILED_JOB = "SELECT EXISTS (SELECT 1 FROM backup_jobs WHERE schedule = ? AND names = ? AND kind <> 'delete' \
        AND result ->> 'error' IS NOT NULL)";
    DROP_QUEUED_PRUNES = "DELETE FROM backup_jobs WHERE schedule = ?1 AND ended IS NULL AND kind = 'delete' \
        AND node IS NULL AND (?2 IS NULL OR volume = ?2)";
}

impl Apply<'_> {
    /// Whether the schedule's next backup of a volume must be a full one.
    pub(super) async fn is_full_due(&mut self, schedule: &Schedule, volume: Uuid) -> ApplyResult<bool> {
        if schedule.spec.full_every == 0 {
            return Ok(false);
        }
        let incremental: Option<u64> = query(INCREMENTAL_COUNT, (volume, schedule.id))
            .optional_value(self.conn)
            .await?;
        Ok(incremental.unwrap_or(0) + 1 >= u64::from(schedule.spec.full_every))
    }

    /// Loads the schedule of a run, unless it was deleted.
    pub(crate) async fn schedule_of(&mut self, run: Option<&Run>) -> ApplyResult<Option<Schedule>> {
        let Some(run) = run else { return Ok(None) };
        let found = schedule::named(self.conn, &run.schedule).await?;
        Ok(found.filter(|schedule| schedule.id == run.schedule_id))
    }

    /// Counts a scheduled backup that has succeeded, and queues its verification if one is due. Returns whether
    /// its prune may be queued.
    pub(crate) async fn check_scheduled_backup(&mut self, job: &Job, end: &JobEnd) -> ApplyResult<bool> {
        let schedule = self.schedule_of(job.task.run()).await?;
        let (Some(schedule), Task::Backup(new), None) = (schedule, &job.task, &end.result.error) else {
            return Ok(false);
        };
        let unverified: u64 = query(COUNT_BACKUP, (new.volume_id, schedule.id, new.full))
            .value(self.conn)
            .await?;
        let is_due = (1..=unverified).contains(&u64::from(schedule.spec.verify_every));
        if is_due && !self.queue_verification(&job.remote, new, end).await? {
            return Ok(false);
        }
        if !schedule.spec.group {
            return Ok(true);
        }
        // The expired backup may belong to the last complete group.
        let has_failed: bool = query(HAS_FAILED_JOB, (schedule.id, &new.backup.name))
            .value(self.conn)
            .await?;
        Ok(!has_failed)
    }

    /// Returns whether the verification was queued.
    async fn queue_verification(
        &mut self,
        remote: &str,
        new: &Description,
        end: &JobEnd,
    ) -> ApplyResult<bool> {
        let Some(run) = &new.run else { return Ok(false) };
        let schedule = run.schedule_id;
        let is_verifying: bool = query(IS_VERIFYING, (new.volume_id, schedule))
            .value(self.conn)
            .await?;
        // Verifications that take longer than the interval must not pile up.
        if is_verifying {
            return Ok(false);
        }
        let Some(mut record) = end.record.clone() else {
            let reason = "its backup was not verified, because the node's satellite is too old; upgrade the satellites";
            self.record_schedule_failure((schedule, &run.schedule), run.planned, &new.backup.volume, reason)
                .await?;
            return Ok(false);
        };
        // The catalogue decides which backup and run the job belongs to, not the node.
        record.description.clone_from(new);
        // The last bits of an ID are random, so this one is unused.
        let id = Uuid::from_u128(end.id.as_u128() ^ 1 << 17);
        self.insert_backup_job((id, remote), &Task::Verify(record))
            .await?;
        self.run(OWN_JOB, (schedule, id)).await?;
        Ok(true)
    }

    /// Records the result of a schedule's verification, and drops the prunes that waited for a failed job.
    pub(crate) async fn update_schedule_checks(&mut self, job: &Job, result: &JobResult) -> ApplyResult<()> {
        let Some(backup @ Description { run: Some(run), .. }) = job.task.description() else {
            return Ok(());
        };
        // A user's verification or restore of a scheduled backup has the same description.
        let is_scheduled: bool = query(IS_SCHEDULED_JOB, job.id).value(self.conn).await?;
        let Some(schedule) = self.schedule_of(Some(run)).await?.filter(|_| is_scheduled) else {
            return Ok(());
        };
        let id = schedule.id;
        match (&job.task, &result.error) {
            (Task::Verify(_), None) => {
                self.run(COUNT_VERIFICATION, (backup.volume_id, id)).await?;
                Ok(())
            }
            (Task::Verify(_), Some(error)) => {
                let reason = format!("the verification of backup {} failed: {error}", job.backup);
                self.record_schedule_failure((id, &schedule.name), run.planned, &job.backup.volume, &reason)
                    .await?;
                let volume = (!schedule.spec.group).then_some(backup.volume_id);
                self.drop_queued_prunes(schedule.id, volume).await
            }
            (_, Some(_)) if schedule.spec.group => self.drop_queued_prunes(schedule.id, None).await,
            _ => Ok(()),
        }
    }

    /// Drops the prunes of a schedule that wait for a node, for one volume or for all. The next run prunes again.
    pub(super) async fn drop_queued_prunes(
        &mut self,
        schedule: Uuid,
        volume: Option<Uuid>,
    ) -> ApplyResult<()> {
        self.run(DROP_QUEUED_PRUNES, (schedule, volume)).await
    }
}
