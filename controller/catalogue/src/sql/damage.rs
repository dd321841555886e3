//! Statements for what is known about the damage of volumes, pools, snapshots and backups.

use crate::db::statements;

statements! {
    pub(crate) SET_DAMAGE = "UPDATE volumes SET damage = ? WHERE id = ?";
    pub(crate) SET_POOL_ERRORS = "UPDATE pools SET errors = ? WHERE name = ? AND node = ?";

    pub(crate) SET_SNAPSHOT_MISMATCHES = "UPDATE snapshots SET mismatches = ? WHERE id = ?";
    pub(crate) SUSPECT_SNAPSHOTS = "UPDATE snapshots SET mismatches = 0 WHERE volume = ? AND mismatches IS NULL";
    pub(crate) SET_INHERITED_LOSS = "UPDATE snapshots SET lost = ?1 WHERE id = ?2 AND lost <> ?1";
    pub(crate) MARK_REPEATED = "UPDATE snapshots SET repeated = 1 WHERE volume = ? AND phase = 'creating'";
    /// The parameters are the volume, the node and the pool.
    pub(crate) MARK_OUTDATED = "UPDATE snapshot_copies SET outdated = 1 \
        WHERE snapshot IN (SELECT id FROM snapshots WHERE volume = ? AND repeated AND phase <> 'creating') \
        AND +node = ? AND pool = ?";
    pub(crate) MARK_COPY = "UPDATE snapshot_copies SET is_copy = 1, outdated = 0 WHERE snapshot = ? AND replica = ?";
    /// The volumes that are being created from a snapshot, each with the JSON list of the replicas that it uses.
    pub(crate) DEPENDENTS = "SELECT volume, json_group_array(source_replica) FROM replicas \
        WHERE phase = 'creating' AND source_snapshot = ? GROUP BY volume ORDER BY volume";

    /// The parameters are the log index, the rate and the volume. A check with rate 0 is not started again, because a new
    /// replica waits for it.
    pub(crate) BEGIN_SNAPSHOT_CHECKS = "INSERT INTO snapshot_checks SELECT c.snapshot, c.replica, s.volume, ?1, ?2, 1, 0, '[]' \
        FROM snapshots s CROSS JOIN snapshot_copies c ON c.snapshot = s.id \
        WHERE s.volume = ?3 AND s.phase = 'ready' AND c.phase = 'ready' \
        ON CONFLICT DO UPDATE SET run = ?1, rate = ?2, pending = 1 WHERE NOT (pending AND rate = 0)";
    /// The same for the replica `?5` of the snapshot `?4`.
    pub(crate) BEGIN_SNAPSHOT_CHECK = "INSERT INTO snapshot_checks VALUES (?4, ?5, ?3, ?1, ?2, 1, 0, '[]') \
        ON CONFLICT DO UPDATE SET run = ?1, rate = ?2, pending = 1 WHERE NOT (pending AND rate = 0)";
    pub(crate) CANCEL_SNAPSHOT_CHECKS = "DELETE FROM snapshot_checks WHERE volume = ? AND damaged = 0 AND rate > 0";
    pub(crate) SET_SNAPSHOT_CHECK = "INSERT INTO snapshot_checks VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8) \
        ON CONFLICT DO UPDATE SET pending = ?6, damaged = ?7, offsets = ?8";
    pub(crate) DELETE_SNAPSHOT_CHECK = "DELETE FROM snapshot_checks WHERE snapshot = ? AND replica = ?";
    pub(crate) TOUCH_CHECKING_NODES = "UPDATE nodes SET desired = ? WHERE name IN (SELECT c.node FROM snapshot_checks k \
        CROSS JOIN snapshot_copies c ON c.snapshot = k.snapshot AND c.replica = k.replica WHERE k.volume = ?)";
    pub(crate) COUNT_UNVERIFIED_SNAPSHOT = "UPDATE scrubs SET unverified_snapshots = unverified_snapshots + 1 WHERE volume = ?";
    pub(crate) COUNT_SNAPSHOT_REPAIR = "UPDATE scrubs SET repaired_snapshots = repaired_snapshots + 1 WHERE volume = ?";

    pub(crate) DAMAGED_BACKUPS = "SELECT remote, backup, volume, snapshot, reason FROM damaged_backups \
        WHERE ?1 IS NULL OR remote = ?1 ORDER BY remote, backup";
    pub(crate) SET_BACKUP_DAMAGE = "INSERT OR REPLACE INTO damaged_backups (remote, backup, volume, snapshot, reason) \
        VALUES (?, ?, ?, ?, ?)";
    /// Forgets the damage of the backup `?2` in remote `?1`, or of all its backups.
    pub(crate) CLEAR_BACKUP_DAMAGE = "DELETE FROM damaged_backups WHERE remote = ?1 AND (?2 IS NULL OR backup = ?2)";
}
