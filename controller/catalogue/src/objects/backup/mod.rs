//! Stored remotes and backup jobs, and their queries.
//!
//! ```text
//!   queued <----> running on a node ----> ended, with a result
//! ```
//!
//! A restore to a new volume has no node of its own: every node with a replica works on it. It ends in the
//! transaction in which the last replica is recorded as full or the volume is deleted, so an unfilled volume always has its job.

mod commands;
mod fill;
mod in_place;
mod job;
mod request;
mod trash;

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_api::objects::BackupJobKind;
use stor_backup::BackupName;
use stor_backup::job::{Overwrite, Task};
use stor_replication::ids::VolumeId;
use uuid::Uuid;

use crate::Time;
use crate::db::{Loading, Result, json, query, statements, uuid};
pub use commands::*;
pub use fill::*;
use job::ASSIGN_BACKUP_JOB;
use request::subjects;
pub use trash::*;

/// Maximum number of volumes that serve while they fill on one node. Further ones stay `creating`.
const MAX_FILLS_PER_NODE: u64 = 256;
/// Maximum number of restores on one node that were requested below [`crate::feature_version::FILLS`].
const MAX_DOWNLOADS_PER_NODE: u64 = 4;

statements! {
    BACKUP_JOB = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs WHERE id = ?";
    /// The parameters are the cursor, a tenant or NULL, a volume name or NULL, and the limit.
    BACKUP_JOBS = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs WHERE id > ?1 AND (?2 IS NULL OR tenant = ?2) AND (?3 IS NULL OR volume_name = ?3) \
        ORDER BY id LIMIT ?4";
    /// The newest job of remote `?1` and kind `?2` for the backup `?3@?4` of tenant `?5`.
    LATEST_BACKUP_JOB = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs WHERE remote = ?1 AND kind = ?2 AND volume_name = ?3 AND names = ?4 AND tenant IS ?5 \
        ORDER BY ended IS NULL DESC, id DESC LIMIT 1";
    RESTORE_JOB = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs WHERE target = ?";
    /// The unfinished restores, and the other unfinished jobs that have a node.
    RUNNING_BACKUP_JOBS = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs INDEXED BY backup_jobs_queue \
        WHERE ended IS NULL AND (node IS NOT NULL OR target IS NOT NULL) ORDER BY id";
    BACKUP_JOBS_ON = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs WHERE ended IS NULL AND node = ? ORDER BY id";
    /// The oldest `?2` restores for which node `?1` has a replica to fill, among those whose volumes serve meanwhile (`?3`) or not.
    RESTORE_JOBS_ON = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs j INDEXED BY backup_jobs_queue \
        WHERE ended IS NULL AND target IS NOT NULL AND EXISTS (SELECT 1 FROM replicas r JOIN volumes v ON v.id = r.volume \
        WHERE r.volume = j.target AND r.node = ?1 AND IIF(?3, r.replica IN (SELECT value FROM json_each(v.fill, '$.replicas')), \
        v.fill IS NULL AND r.phase = 'creating')) ORDER BY id LIMIT ?2";
    RESTORE_TARGETS = "SELECT target FROM backup_jobs INDEXED BY backup_jobs_queue \
        WHERE ended IS NULL AND target IS NOT NULL";
    /// Up to `?2` queued jobs after `?1` that wait for no other job. A volume's backups start in order. Only one
    /// job at a time changes its backups in a remote, and none deletes a backup that is being read. A backup
    /// waits for an earlier deletion of its name.
    READY_BACKUP_JOBS = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs j WHERE ended IS NULL AND node IS NULL AND target IS NULL AND id > ?1 \
        AND NOT EXISTS (SELECT 1 FROM backup_jobs o WHERE o.ended IS NULL AND o.volume = j.volume \
        AND o.remote = j.remote AND (j.kind IN ('backup', 'delete') AND o.kind IN ('backup', 'delete') AND o.node IS NOT NULL \
        OR j.kind = 'backup' AND o.kind = 'backup' AND o.id < j.id \
        OR j.kind = 'delete' AND o.kind IN ('restore', 'verify') AND instr(j.snapshots, o.snapshots))) \
        AND NOT (j.kind = 'backup' AND j.schedule IS NULL AND EXISTS (SELECT 1 FROM backup_jobs o INDEXED BY backup_jobs_queue \
        WHERE o.ended IS NULL AND o.id < j.id AND o.kind = 'delete' \
        AND (o.remote, o.volume_name, o.names) = (j.remote, j.volume_name, j.names))) \
        AND NOT (j.kind = 'delete' AND (EXISTS (SELECT 1 FROM backup_jobs o WHERE o.schedule = j.schedule \
        AND o.ended IS NULL AND o.volume = j.volume AND o.kind = 'verify') \
        OR EXISTS (SELECT 1 FROM schedules s CROSS JOIN backup_jobs o WHERE s.id = j.schedule AND s.spec ->> 'group' \
        AND o.schedule = s.id AND o.ended IS NULL AND o.kind <> 'delete' \
        AND o.task -> o.kind ->> '$.run.planned' = j.task ->> '$.delete.run.planned'))) \
        ORDER BY id LIMIT ?2";
    DAMAGED_BACKUPS = "SELECT remote, backup, volume, snapshot, reason FROM damaged_backups \
        WHERE ?1 IS NULL OR remote = ?1 ORDER BY remote, backup";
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
    pub created: Time,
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

/// The kind of a task. Its name is stored.
pub fn kind_of(task: &Task) -> BackupJobKind {
    match task {
        Task::Backup(_) => BackupJobKind::Backup,
        Task::Restore { .. } | Task::Overwrite(_) => BackupJobKind::Restore,
        Task::Import(_) => BackupJobKind::Import,
        Task::Verify(_) => BackupJobKind::Verify,
        Task::Delete(_) => BackupJobKind::Delete,
    }
}

/// Loads the damaged backups of one remote or of all, ordered by remote.
pub fn damaged<'a>(conn: &'a mut SqliteConnection, remote: Option<&'a str>) -> Loading<'a, Vec<Damage>> {
    query(DAMAGED_BACKUPS, remote).all(conn)
}

/// Loads a job by ID.
pub fn job(conn: &mut SqliteConnection, id: Uuid) -> Loading<'_, Option<Job>> {
    query(BACKUP_JOB, id).optional(conn)
}

/// Loads up to `limit` jobs whose IDs sort after `after`, optionally only those of a tenant or a volume name.
pub fn jobs<'a>(
    conn: &'a mut SqliteConnection,
    (tenant, volume): (Option<&'a str>, Option<&'a str>),
    after: &'a str,
    limit: u64,
) -> Loading<'a, Vec<Job>> {
    query(BACKUP_JOBS, (after, tenant, volume, limit)).all(conn)
}

/// Loads the unfinished job of a kind for a backup, or else the newest one.
pub fn latest_job<'a>(
    conn: &'a mut SqliteConnection,
    remote: &'a str,
    kind: BackupJobKind,
    backup: &'a BackupName,
) -> Loading<'a, Option<Job>> {
    let values = (remote, kind.word(), &backup.volume, &backup.name, &backup.tenant);
    query(LATEST_BACKUP_JOB, values).optional(conn)
}

/// Loads the job that restores or restored a volume.
pub fn restore_of(conn: &mut SqliteConnection, volume: VolumeId) -> Loading<'_, Option<Job>> {
    query(RESTORE_JOB, volume).optional(conn)
}

/// Loads the IDs of the volumes that are being restored.
pub fn restore_targets(conn: &mut SqliteConnection) -> Loading<'_, Vec<String>> {
    query(RESTORE_TARGETS, ()).values(conn)
}

/// Loads the unfinished restores, and the other unfinished jobs that have a node.
pub fn running_jobs(conn: &mut SqliteConnection) -> Loading<'_, Vec<Job>> {
    query(RUNNING_BACKUP_JOBS, ()).all(conn)
}

/// Loads the jobs that a node must run now, with the oldest of its restores.
pub fn jobs_on<'a>(conn: &'a mut SqliteConnection, node: &'a str) -> Loading<'a, Vec<Job>> {
    Box::pin(async move {
        let mut jobs: Vec<Job> = query(BACKUP_JOBS_ON, node).all(conn).await?;
        for (limit, serves) in [(MAX_FILLS_PER_NODE, true), (MAX_DOWNLOADS_PER_NODE, false)] {
            jobs.extend::<Vec<Job>>(query(RESTORE_JOBS_ON, (node, limit, serves)).all(conn).await?);
        }
        Ok(jobs)
    })
}

/// Loads up to `limit` queued jobs that wait for no other job and whose IDs sort after `after`.
pub fn ready_jobs<'a>(conn: &'a mut SqliteConnection, after: &'a str, limit: u64) -> Loading<'a, Vec<Job>> {
    query(READY_BACKUP_JOBS, (after, limit)).all(conn)
}
