//! Stored remotes and backup jobs, and their queries.
//!
//! ```text
//!   queued <----> running on a node ----> ended, with a result
//! ```
//!
//! A restore to a new volume has no node of its own: every node with a replica works on it. It ends in the
//! transaction in which that volume becomes available or is deleted, so an unfilled volume always has its job.

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_api::objects::BackupJobKind;
use stor_backup::BackupName;
use stor_backup::job::{Overwrite, Task};
use stor_replication::ids::VolumeId;
use uuid::Uuid;

use crate::command::{JobResult, StoredRemoteSpec};
use crate::db::{Loading, Result, json, malformed, query, uuid};
use crate::sql;

/// A remote.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Remote {
    /// Its settings.
    pub spec: StoredRemoteSpec,
    /// Creation time.
    pub created: String,
    /// Index of the last entry that changed it.
    pub revision: u64,
}

impl Remote {
    /// Whether a tenant, or a cluster-wide principal, may use the remote.
    pub fn is_granted_to(&self, tenant: Option<&str>) -> bool {
        tenant.is_none_or(|tenant| self.spec.tenants.contains(tenant))
    }
}

/// A backup job.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Job {
    /// Job ID.
    pub id: Uuid,
    /// Remote name.
    pub remote: String,
    /// What the job does.
    pub task: Task,
    /// The backup that it works on. The names of several backups are separated by commas.
    pub backup: BackupName,
    /// The node that runs or finished it.
    pub node: Option<String>,
    /// Time of the request.
    pub created: String,
    /// How it ended.
    pub result: Option<JobResult>,
}

impl Job {
    /// The task, if it is a restore into an existing volume.
    pub fn overwrite(&self) -> Option<&Overwrite> {
        match &self.task {
            Task::Overwrite(task) => Some(task),
            _ => None,
        }
    }
}

/// A backup in which a verification or a restore has found damage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damage {
    /// Remote name.
    pub remote: String,
    /// The backup.
    pub backup: BackupName,
    /// ID of its volume.
    pub volume_id: Uuid,
    /// ID of its snapshot. Another cluster may have replaced the backup since.
    pub snapshot_id: Uuid,
    /// The error of the job.
    pub reason: String,
}

/// The kind of a task. Its name is stored.
pub fn kind_of(task: &Task) -> BackupJobKind {
    match task {
        Task::Backup(_) => BackupJobKind::Backup,
        Task::Restore { .. } | Task::Overwrite(_) => BackupJobKind::Restore,
        Task::Verify(_) => BackupJobKind::Verify,
        Task::Delete(_) => BackupJobKind::Delete,
    }
}

impl FromRow<'_, SqliteRow> for Remote {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            // The usual error would quote the secrets.
            spec: json(row, "spec").map_err(|_| malformed("spec", "[redacted]"))?,
            created: row.try_get("created")?,
            revision: row.try_get("revision")?,
        })
    }
}

impl FromRow<'_, SqliteRow> for Job {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            id: uuid(row, "id")?,
            remote: row.try_get("remote")?,
            task: json(row, "task")?,
            backup: BackupName {
                volume: row.try_get("volume_name")?,
                name: row.try_get("names")?,
                tenant: row.try_get("tenant")?,
            },
            node: row.try_get("node")?,
            created: row.try_get("created")?,
            result: json(row, "result")?,
        })
    }
}

impl FromRow<'_, SqliteRow> for Damage {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            remote: row.try_get("remote")?,
            backup: json(row, "backup")?,
            volume_id: uuid(row, "volume")?,
            snapshot_id: uuid(row, "snapshot")?,
            reason: row.try_get("reason")?,
        })
    }
}

/// Loads the damaged backups of one remote or of all, ordered by remote.
pub fn damaged<'a>(conn: &'a mut SqliteConnection, remote: Option<&'a str>) -> Loading<'a, Vec<Damage>> {
    query(sql::damage::DAMAGED_BACKUPS, remote).all(conn)
}

/// Loads all remotes, ordered by name.
pub fn remotes(conn: &mut SqliteConnection) -> Loading<'_, Vec<Remote>> {
    query(sql::REMOTES, None::<&str>).all(conn)
}

/// Loads a remote by name.
pub fn remote<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Remote>> {
    query(sql::REMOTES, name).optional(conn)
}

/// Loads a job by ID.
pub fn job(conn: &mut SqliteConnection, id: Uuid) -> Loading<'_, Option<Job>> {
    query(sql::BACKUP_JOB, id).optional(conn)
}

/// Loads up to `limit` jobs whose IDs sort after `after`, optionally only those of a tenant or a volume name.
pub fn jobs<'a>(
    conn: &'a mut SqliteConnection,
    (tenant, volume): (Option<&'a str>, Option<&'a str>),
    after: &'a str,
    limit: u64,
) -> Loading<'a, Vec<Job>> {
    query(sql::BACKUP_JOBS, (after, tenant, volume, limit)).all(conn)
}

/// Loads the unfinished job of a kind for a backup, or else the newest one.
pub fn latest_job<'a>(
    conn: &'a mut SqliteConnection,
    remote: &'a str,
    kind: BackupJobKind,
    backup: &'a BackupName,
) -> Loading<'a, Option<Job>> {
    query(
        sql::LATEST_BACKUP_JOB,
        (remote, kind.word(), &backup.volume, &backup.name, &backup.tenant),
    )
    .optional(conn)
}

/// Loads the job that restores or restored a volume.
pub fn restore_of(conn: &mut SqliteConnection, volume: VolumeId) -> Loading<'_, Option<Job>> {
    query(sql::RESTORE_JOB, volume).optional(conn)
}

/// Loads the IDs of the volumes that are being restored.
pub fn restore_targets(conn: &mut SqliteConnection) -> Loading<'_, Vec<String>> {
    query(sql::RESTORE_TARGETS, ()).values(conn)
}

/// Loads the unfinished restores, and the other unfinished jobs that have a node.
pub fn running_jobs(conn: &mut SqliteConnection) -> Loading<'_, Vec<Job>> {
    query(sql::RUNNING_BACKUP_JOBS, ()).all(conn)
}

/// Loads the jobs that a node must run now, with the oldest `max_restores` of its restores.
pub fn jobs_on<'a>(
    conn: &'a mut SqliteConnection,
    node: &'a str,
    max_restores: u64,
) -> Loading<'a, Vec<Job>> {
    Box::pin(async move {
        let mut jobs: Vec<Job> = query(sql::BACKUP_JOBS_ON, node).all(conn).await?;
        jobs.extend::<Vec<Job>>(
            query(sql::RESTORE_JOBS_ON, (node, max_restores))
                .all(conn)
                .await?,
        );
        Ok(jobs)
    })
}

/// Loads up to `limit` queued jobs that wait for no other job and whose IDs sort after `after`.
pub fn ready_jobs<'a>(conn: &'a mut SqliteConnection, after: &'a str, limit: u64) -> Loading<'a, Vec<Job>> {
    query(sql::READY_BACKUP_JOBS, (after, limit)).all(conn)
}
