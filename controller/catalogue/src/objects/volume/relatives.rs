//! The data in a pool with which a new replica of a clone can share blocks.

use sqlx::SqliteConnection;
use stor_replication::ids::ReplicaId;

use super::Volume;
use crate::db::{Result, query, statements};

statements! {
    /// The replica, on node `?2` in pool `?3`, of the snapshot that volume `?1` was made from.
    IMAGE_IN_POOL = "SELECT s.volume, c.snapshot, c.replica FROM volumes v CROSS JOIN snapshots s ON s.id = v.source \
        CROSS JOIN snapshot_copies c ON c.snapshot = s.id WHERE v.id = ?1 AND +c.node = ?2 AND +c.pool = ?3 AND c.phase = 'ready'";
    /// A replica there of another volume of the family `?4`. Of those that arrive together, all share with the first.
    RELATIVE_IN_POOL = "SELECT r.volume, '', r.replica FROM replicas r WHERE r.volume IN (SELECT ?4 \
        UNION ALL SELECT id FROM volumes WHERE clone_of = ?4 UNION ALL SELECT id FROM volumes WHERE source = ?4 \
        UNION ALL SELECT v.id FROM snapshots s CROSS JOIN volumes v ON v.source = s.id WHERE s.volume = ?4) \
        AND r.volume <> ?1 AND +r.node = ?2 AND +r.pool = ?3 AND r.phase <> 'deleting' AND (r.in_sync OR r.volume < ?1) \
        ORDER BY r.in_sync DESC, r.volume LIMIT 1";
}

/// A replica or a snapshot replica with much of another volume's data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Relative {
    /// The ID of its volume.
    pub volume: String,
    /// The ID of its snapshot; empty for a replica.
    pub snapshot: String,
    /// Its number.
    pub replica: ReplicaId,
}

/// Finds the best relative of a volume in a pool.
pub async fn relative(
    conn: &mut SqliteConnection,
    volume: &Volume,
    node: &str,
    pool: &str,
) -> Result<Option<Relative>> {
    let place = (volume.row.volume, node, pool);
    let mut found: Vec<(String, String, u32)> = query(IMAGE_IN_POOL, place).all(conn).await?;
    if found.is_empty() {
        found = query(RELATIVE_IN_POOL, (place, volume.family.to_string()))
            .all(conn)
            .await?;
    }
    Ok(found.pop().map(|(volume, snapshot, replica)| Relative {
        volume,
        snapshot,
        replica: ReplicaId(replica),
    }))
}
