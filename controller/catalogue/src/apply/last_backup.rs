//! The record of each volume's newest backups; see [`crate::last_backup`].

use stor_backup::job::Task;

use super::{Apply, ApplyResult};
use crate::backup::Job;
use crate::command::JobResult;
use crate::db::{Json, query};
use crate::sql::schedules as sql;

/// Number of backups that are recorded for each volume and remote. The older ones stand in when the newest is
/// deleted or damaged.
const MAX_RECENT_BACKUPS: u32 = 4;

impl Apply<'_> {
    /// Records the backup that a job has made, or forgets those that it was to delete.
    pub(super) async fn update_recent_backups(&mut self, job: &Job, result: &JobResult) -> ApplyResult<()> {
        match &job.task {
            Task::Backup(new) if result.error.is_none() => {
                let series = (new.volume_id, &job.remote);
                let row = (series, new.snapshot_id, Json(&new.backup), &new.created);
                self.run(sql::INSERT_RECENT_BACKUP, row).await?;
                self.run(sql::TRIM_RECENT_BACKUPS, (series, MAX_RECENT_BACKUPS))
                    .await?;
            }
            // A deletion removes the record first, so even one that failed may have removed the backup.
            Task::Delete(deletion) if !deletion.only_unfinished => {
                for (backup, snapshot) in &deletion.backups {
                    // An unreadable record has no snapshot ID.
                    let snapshot = (!snapshot.is_nil()).then_some(snapshot);
                    self.run(sql::FORGET_BACKUP, (&job.remote, Json(backup), snapshot))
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
        let jobs: Vec<Job> = query(sql::FINISHED_JOBS, ()).all(self.conn).await?;
        for job in &jobs {
            if let Some(result) = &job.result {
                self.update_recent_backups(job, result).await?;
            }
        }
        Ok(())
    }
}
