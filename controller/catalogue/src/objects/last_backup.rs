//! The last good backup of each volume: of those that this cluster has made and has neither deleted nor found
//! damaged, the one with the newest data. No query contacts a remote, so a deletion by anyone else goes unnoticed.

use std::collections::BTreeMap;

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, SqliteConnection};
use stor_backup::Description;
use stor_backup::job::Task;
use stor_replication::ids::VolumeId;

use crate::Time;
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, Loading, from_columns, query, statements, uuid};
use crate::objects::backup::{Job, JobResult};

/// Number of backups that are recorded for each volume and remote. The older ones stand in when the newest is
/// deleted or damaged.
const MAX_RECENT_BACKUPS: u32 = 4;

statements! {
    INSERT_RECENT_BACKUP = "INSERT OR REPLACE INTO recent_backups (volume, remote, snapshot, backup, created, taken, sequence) \
        SELECT id, ?2, ?3, ?4, ?5, COALESCE(unixepoch(?5, 'subsec'), 0), ?6 FROM volumes WHERE id = ?1";
    TRIM_RECENT_BACKUPS = "DELETE FROM recent_backups WHERE volume = ?1 AND remote = ?2 AND snapshot NOT IN (\
        SELECT snapshot FROM recent_backups WHERE volume = ?1 AND remote = ?2 \
        ORDER BY sequence DESC, taken DESC, snapshot DESC LIMIT ?3)";
    FORGET_BACKUP = "DELETE FROM recent_backups WHERE remote = ?1 AND backup = ?2 AND (?3 IS NULL OR snapshot = ?3)";
    /// An earlier remote of the same name may have had another location.
    FINISHED_JOBS = "SELECT j.id, remote, task, volume_name, names, tenant, node, j.created, result FROM backup_jobs j \
        JOIN remotes r ON r.name = remote WHERE ended IS NOT NULL \
        AND unixepoch(j.created, 'subsec') >= unixepoch(r.created, 'subsec') ORDER BY ended, j.id";
    IS_BACKED_UP = "SELECT EXISTS (SELECT 1 FROM recent_backups WHERE volume = ? AND remote = ?)";
    LAST_BACKUPS = "SELECT volume, remote, backup ->> 'name' AS name, created FROM (SELECT *, \
        ROW_NUMBER() OVER (PARTITION BY volume ORDER BY sequence DESC, taken DESC) AS place FROM recent_backups \
        WHERE volume IN (SELECT value FROM json_each(?1) UNION ALL SELECT id FROM volumes WHERE ?1 IS NULL) \
        AND snapshot || remote NOT IN (SELECT snapshot || remote FROM damaged_backups)) WHERE place = 1";
}

/// The last good backup of a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LastBackup {
    /// Remote name.
    pub remote: String,
    /// Backup name.
    pub name: String,
    /// When its snapshot was taken.
    pub created: Time,
}

from_columns! { LastBackup: remote, name, created }

/// Loads the last good backups of the given volumes, or of all.
pub fn of_volumes<'a>(
    conn: &'a mut SqliteConnection,
    volumes: Option<&[VolumeId]>,
) -> Loading<'a, BTreeMap<VolumeId, LastBackup>> {
    let backups = query(LAST_BACKUPS, volumes.map(Json));
    Box::pin(async move {
        let entry = |row: &SqliteRow| Ok((VolumeId(uuid(row, "volume")?), LastBackup::from_row(row)?));
        backups.rows(conn).await?.iter().map(entry).collect()
    })
}

/// Whether this cluster has made a backup of the volume that is still in the remote.
pub fn is_backed_up<'a>(conn: &'a mut SqliteConnection, volume: VolumeId, remote: &str) -> Loading<'a, bool> {
    query(IS_BACKED_UP, (volume, remote)).value(conn)
}

impl Apply<'_> {
    pub(crate) async fn record_recent_backup(&mut self, remote: &str, new: &Description) -> ApplyResult<()> {
        let series = (new.volume_id, remote);
        let row = (
            series,
            new.snapshot_id,
            Json(&new.backup),
            &new.created,
            new.sequence,
        );
        self.run(INSERT_RECENT_BACKUP, row).await?;
        self.run(TRIM_RECENT_BACKUPS, (series, MAX_RECENT_BACKUPS)).await
    }

    /// Records the backup that a job has made, or forgets those that it was to delete.
    pub(crate) async fn update_recent_backups(&mut self, job: &Job, result: &JobResult) -> ApplyResult<()> {
        match &job.task {
            Task::Backup(new) if result.error.is_none() => {
                self.record_recent_backup(&job.remote, new).await?;
            }
            // A deletion removes the record first, so even one that failed may have removed the backup.
            Task::Delete(deletion) if !deletion.only_unfinished => {
                for (backup, snapshot) in &deletion.backups {
                    // An unreadable record has no snapshot ID.
                    let snapshot = (!snapshot.is_nil()).then_some(snapshot);
                    self.run(FORGET_BACKUP, (&job.remote, Json(backup), snapshot))
                        .await?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Replays the jobs that ended before the upgrade. The oldest jobs are dropped first, so a backup's job is
    /// never listed without that of its deletion.
    pub(crate) async fn seed_recent_backups(&mut self) -> ApplyResult<()> {
        let jobs: Vec<Job> = query(FINISHED_JOBS, ()).all(self.conn).await?;
        for job in &jobs {
            if let Some(result) = &job.result {
                self.update_recent_backups(job, result).await?;
            }
        }
        Ok(())
    }
}
