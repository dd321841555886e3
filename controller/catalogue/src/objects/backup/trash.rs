//! The backups that users have deleted, while that can be undone.
//!
//! Such a backup is unchanged in its remote, and only this cluster hides it. Its row goes when a job has removed it.

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_backup::job::{Deletion, Task};
use stor_backup::{BackupName, Description};
use uuid::Uuid;

use super::{Job, JobResult, NewJob};
use crate::Time;
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, Loading, Result, json, query, statements, uuid};
use crate::objects::backup;
use crate::outcome::{Kind, Object, Outcome};

/// Seconds after which the purge of a backup is repeated, if its job has not removed it.
const PURGE_RETRY: u64 = 3600;

statements! {
    DELETED_BACKUPS = "SELECT remote, snapshot, backup, volume, time, keep_seconds, purging FROM deleted_backups \
        WHERE remote = ?";
    /// The parameters are both clocks of the trash, and the limit.
    EXPIRED_BACKUPS = "SELECT remote, snapshot, backup, volume, time, keep_seconds, purging FROM deleted_backups \
        WHERE unixepoch(time, 'subsec') + keep_seconds <= unixepoch(?, 'subsec') AND clock + keep_seconds <= ? LIMIT ?";
    IS_PURGING = "SELECT purging FROM deleted_backups WHERE remote = ? AND snapshot = ? AND backup = ?";
    TRASH_BACKUP = "INSERT INTO deleted_backups (remote, snapshot, backup, volume, time, clock, keep_seconds, purging) \
        VALUES (?, ?, ?, ?, ?, ?, ?, 0)";
    BEGIN_PURGE = "UPDATE deleted_backups SET purging = 1, time = ?4, clock = ?5, keep_seconds = ?6 \
        WHERE remote = ?1 AND snapshot = ?2 AND backup = ?3";
    FORGET_DELETED_BACKUP = "DELETE FROM deleted_backups WHERE remote = ? AND snapshot = ? AND backup = ?";
    pub(super) EXPIRE_DELETED_BACKUPS = "UPDATE deleted_backups SET keep_seconds = 0 WHERE remote = ? AND NOT purging";
    /// Makes the deleted backups of remote `?1`, or of all remotes, ordinary ones again.
    pub(crate) FORGET_DELETED_BACKUPS = "DELETE FROM deleted_backups WHERE ?1 IS NULL OR remote = ?1";
}

/// A backup in the trash.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeletedBackup {
    /// Remote name.
    pub remote: String,
    /// The backup.
    pub backup: BackupName,
    /// ID of its volume.
    pub volume_id: Uuid,
    /// ID of its snapshot. Another cluster may have replaced the backup since.
    pub snapshot_id: Uuid,
    /// When it was deleted.
    pub time: Time,
    /// How long it is kept.
    pub keep_seconds: u64,
    /// Its removal has begun, so it cannot be undeleted.
    pub is_purging: bool,
}

impl DeletedBackup {
    /// Whether it is the backup with this description.
    pub fn is(&self, description: &Description) -> bool {
        self.snapshot_id == description.snapshot_id && self.backup == description.backup
    }
}

impl FromRow<'_, SqliteRow> for DeletedBackup {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            remote: row.try_get("remote")?,
            backup: json(row, "backup")?,
            volume_id: uuid(row, "volume")?,
            snapshot_id: uuid(row, "snapshot")?,
            time: row.try_get("time")?,
            keep_seconds: row.try_get("keep_seconds")?,
            is_purging: row.try_get("purging")?,
        })
    }
}

/// The arguments of [`crate::Action::TrashBackup`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TrashBackup {
    /// The job that clients wait for.
    #[serde(flatten)]
    pub job: NewJob<Deletion>,
    /// How long its backups are kept.
    pub keep_seconds: u64,
}

/// The arguments of [`crate::Action::UndeleteBackup`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UndeleteBackup {
    /// Remote name.
    pub remote: String,
    /// The backup.
    pub description: Description,
}

/// Loads the deleted backups of a remote.
pub fn deleted<'a>(conn: &'a mut SqliteConnection, remote: &str) -> Loading<'a, Vec<DeletedBackup>> {
    query(DELETED_BACKUPS, remote).all(conn)
}

/// Loads up to `limit` backups whose time in the trash has ended by both the wall clock `now` and the trash's `clock`.
pub fn expired<'a>(
    conn: &'a mut SqliteConnection,
    (now, clock): (&Time, u64),
    limit: u64,
) -> Loading<'a, Vec<DeletedBackup>> {
    query(EXPIRED_BACKUPS, (now, clock, limit)).all(conn)
}

impl Apply<'_> {
    /// Whether the removal of a backup in the trash has begun. `None` if it is not in the trash.
    async fn is_purging(
        &mut self,
        remote: &str,
        snapshot: Uuid,
        name: &BackupName,
    ) -> ApplyResult<Option<bool>> {
        Ok(query(IS_PURGING, (remote, snapshot, Json(name)))
            .optional_value(self.conn)
            .await?)
    }

    pub(crate) async fn trash_backup(&mut self, args: &TrashBackup) -> ApplyResult {
        let NewJob { id, remote, subject } = &args.job;
        for (name, snapshot) in &subject.backups {
            if self.is_purging(remote, *snapshot, name).await?.is_some() {
                return Err(Object::new(Kind::Backup, name.to_string()).not_found());
            }
        }
        let outcome = self
            .request_backup_job((*id, remote), Task::Delete(subject.clone()))
            .await?;
        if outcome == Outcome::Unchanged {
            return Ok(outcome);
        }
        let now = self.trash_time().await?;
        for (name, snapshot) in &subject.backups {
            let times = (&now.time, now.clock, args.keep_seconds);
            self.run(
                TRASH_BACKUP,
                (remote, snapshot, Json(name), subject.volume_id, times),
            )
            .await?;
            let time = stor_input::duration::exact(args.keep_seconds);
            let message = format!("Backup {name} in remote {remote} was moved to the trash for {time}.");
            self.info(
                "backup-trashed",
                &Object::new(Kind::Backup, name.to_string()),
                &message,
            )
            .await?;
        }
        let job = backup::job(self.conn, *id)
            .await?
            .ok_or(sqlx::Error::RowNotFound)?;
        self.store_job_end(&job, &JobResult::default()).await?;
        self.update_recent_backups(&job, &JobResult::default()).await?;
        Ok(outcome)
    }

    pub(crate) async fn undelete_backup(&mut self, args: &UndeleteBackup) -> ApplyResult {
        let (remote, name, snapshot) = (
            &args.remote,
            &args.description.backup,
            args.description.snapshot_id,
        );
        self.require_remote(remote).await?;
        self.require_own_backup(name)?;
        let object = Object::new(Kind::Backup, name.to_string());
        match self.is_purging(remote, snapshot, name).await? {
            None => return Ok(Outcome::Unchanged),
            Some(true) => return Err(object.wrong_state("is being purged")),
            Some(false) => {}
        }
        self.run(FORGET_DELETED_BACKUP, (remote, snapshot, Json(name)))
            .await?;
        self.record_recent_backup(remote, &args.description).await?;
        let message = format!("Backup {name} in remote {remote} was taken out of the trash.");
        self.info("backup-undeleted", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn delete_backup(&mut self, job: &NewJob<Deletion>) -> ApplyResult {
        let outcome = self
            .request_backup_job((job.id, &job.remote), Task::Delete(job.subject.clone()))
            .await?;
        let now = self.trash_time().await?;
        for (name, snapshot) in &job.subject.backups {
            let times = (&now.time, now.clock, PURGE_RETRY);
            self.run(BEGIN_PURGE, (&job.remote, snapshot, Json(name), times))
                .await?;
        }
        Ok(outcome)
    }

    /// Forgets the backups that a job has removed.
    pub(super) async fn finish_purge(&mut self, job: &Job, result: &JobResult) -> ApplyResult<()> {
        if let (Task::Delete(deletion), None) = (&job.task, &result.error)
            && !deletion.only_unfinished
        {
            for (name, snapshot) in &deletion.backups {
                self.run(FORGET_DELETED_BACKUP, (&job.remote, snapshot, Json(name)))
                    .await?;
            }
        }
        Ok(())
    }
}
