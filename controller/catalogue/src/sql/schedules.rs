//! Statements for changes of schedules, their checks of backups, the last backups of volumes, and routine work.

use crate::db::statements;

statements! {
    pub(crate) CHANGE_SCHEDULE = "UPDATE schedules SET spec = ?, revision = ?, replanned = COALESCE(?, replanned) WHERE id = ?";
    pub(crate) HAS_UNFINISHED_WORK = "SELECT EXISTS (SELECT 1 FROM snapshots INDEXED BY snapshots_prune_pending \
        WHERE prune_pending = 1 AND schedule = ?1 AND phase IN ('creating', 'taken')) \
        OR EXISTS (SELECT 1 FROM backup_jobs WHERE schedule = ?1 AND ended IS NULL AND kind <> 'delete')";

    pub(crate) INCREMENTAL_COUNT = "SELECT incremental FROM schedule_counts WHERE volume = ? AND schedule = ?";
    pub(crate) COUNT_BACKUP = "INSERT INTO schedule_counts (volume, schedule, unverified, incremental) VALUES (?1, ?2, 1, NOT ?3) \
        ON CONFLICT DO UPDATE SET unverified = unverified + 1, incremental = iif(?3, 0, incremental + 1) \
        RETURNING unverified";
    pub(crate) COUNT_VERIFICATION = "UPDATE schedule_counts SET unverified = 0 WHERE volume = ? AND schedule = ?";
    pub(crate) DELETE_COUNTS = "DELETE FROM schedule_counts WHERE schedule = ?";
    pub(crate) OWN_JOB = "UPDATE backup_jobs SET schedule = ? WHERE id = ?";
    pub(crate) IS_SCHEDULED_JOB = "SELECT EXISTS (SELECT 1 FROM backup_jobs WHERE id = ? AND schedule IS NOT NULL)";
    pub(crate) IS_VERIFYING = "SELECT EXISTS (SELECT 1 FROM backup_jobs WHERE volume = ? AND schedule = ? AND ended IS NULL \
        AND kind = 'verify')";
    pub(crate) HAS_FAILED_JOB = "SELECT EXISTS (SELECT 1 FROM backup_jobs WHERE schedule = ? AND names = ? AND kind <> 'delete' \
        AND result ->> 'error' IS NOT NULL)";
    pub(crate) DROP_QUEUED_PRUNES = "DELETE FROM backup_jobs WHERE schedule = ?1 AND ended IS NULL AND kind = 'delete' \
        AND node IS NULL AND (?2 IS NULL OR volume = ?2)";

    pub(crate) INSERT_RECENT_BACKUP = "INSERT OR REPLACE INTO recent_backups (volume, remote, snapshot, backup, created, taken) \
        SELECT id, ?2, ?3, ?4, ?5, COALESCE(unixepoch(?5, 'subsec'), 0) FROM volumes WHERE id = ?1";
    pub(crate) TRIM_RECENT_BACKUPS = "DELETE FROM recent_backups WHERE volume = ?1 AND remote = ?2 AND snapshot NOT IN (\
        SELECT snapshot FROM recent_backups WHERE volume = ?1 AND remote = ?2 ORDER BY taken DESC, snapshot DESC LIMIT ?3)";
    pub(crate) FORGET_BACKUP = "DELETE FROM recent_backups WHERE remote = ?1 AND backup = ?2 AND (?3 IS NULL OR snapshot = ?3)";
    pub(crate) FORGET_REMOTE = "DELETE FROM recent_backups WHERE remote = ?";
    /// An earlier remote of the same name may have had another location.
    pub(crate) FINISHED_JOBS = "SELECT j.id, remote, task, volume_name, names, tenant, node, j.created, result FROM backup_jobs j \
        JOIN remotes r ON r.name = remote WHERE ended IS NOT NULL \
        AND unixepoch(j.created, 'subsec') >= unixepoch(r.created, 'subsec') ORDER BY ended, j.id";
    /// SQLite takes the other columns from the row that has the maximum.
    pub(crate) LAST_BACKUPS = "SELECT volume, remote, backup ->> 'name' AS name, created, MAX(taken) FROM recent_backups \
        WHERE volume IN (SELECT value FROM json_each(?1) UNION ALL SELECT id FROM volumes WHERE ?1 IS NULL) \
        AND snapshot || remote NOT IN (SELECT snapshot || remote FROM damaged_backups) GROUP BY volume";

    pub(crate) MARK_ROUTINE = "UPDATE snapshots SET routine = 1 WHERE id = ?";
    pub(crate) IS_ROUTINE_SNAPSHOT = "SELECT EXISTS (SELECT 1 FROM snapshots WHERE id = ? AND (routine OR schedule IS NOT NULL))";
    pub(crate) CLASSIFY_ENGINE = "UPDATE volumes SET routine_engine = \
        EXISTS (SELECT 1 FROM snapshots WHERE volume = ?1 AND (routine OR phase = 'creating')) \
        OR restore IS NOT NULL WHERE id = ?1 RETURNING routine_engine";
    pub(crate) IS_ROUTINE_ENGINE = "SELECT EXISTS (SELECT 1 FROM volumes WHERE id = ? AND routine_engine)";
}
