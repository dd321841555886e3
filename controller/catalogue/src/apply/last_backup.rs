//! The record of each volume's newest backups; see [`crate::last_backup`].

use stor_backup::job::Task;

use super::{Apply, ApplyResult, json};
use crate::backup::Job;
use crate::command::JobResult;
use crate::sql::schedules as sql;

/// Number of backups that are recorded for each volume and remote. The older ones stand in when the newest is
/// deleted or damaged.
const MAX_RECENT_BACKUPS: u32 = 4;

impl Apply<'_> {
    /// Records the backup that a job has made, or forgets those that it was to delete.
    pub(super) async fn update_recent_backups(&mut self, job: &Job, result: &JobResult) -> ApplyResult<()> {
        match &job.task {
            Task::Backup(new) if result.error.is_none() => {
                let query = |statement| {
                    sqlx::query(statement)
                        .bind(new.volume_id.to_string())
                        .bind(&job.remote)
                };
                query(sql::INSERT_RECENT_BACKUP)
                    .bind(new.snapshot_id.to_string())
                    .bind(json(&new.backup)?)
                    .bind(&new.created)
                    .execute(&mut *self.conn)
                    .await?;
                query(sql::TRIM_RECENT_BACKUPS)
                    .bind(MAX_RECENT_BACKUPS)
                    .execute(&mut *self.conn)
                    .await?;
            }
            // A deletion removes the record first, so even one that failed may have removed the backup.
            Task::Delete(deletion) if !deletion.only_unfinished => {
                for (backup, snapshot) in &deletion.backups {
                    sqlx::query(sql::FORGET_BACKUP)
                        .bind(&job.remote)
                        .bind(json(backup)?)
                        // An unreadable record has no snapshot ID.
                        .bind((!snapshot.is_nil()).then(|| snapshot.to_string()))
                        .execute(&mut *self.conn)
                        .await?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Replays the jobs that ended before the upgrade. The oldest jobs are dropped first, so a backup's job is
    /// never listed without that of its deletion.
    pub(super) async fn seed_recent_backups(&mut self) -> ApplyResult<()> {
        let jobs: Vec<Job> = sqlx::query_as(sql::FINISHED_JOBS)
            .fetch_all(&mut *self.conn)
            .await?;
        for job in &jobs {
            if let Some(result) = &job.result {
                self.update_recent_backups(job, result).await?;
            }
        }
        Ok(())
    }
}
