//! Failed pools, and the replicas that were lost with replaced storage.

use sqlx::{Row as _, SqliteConnection};
use stor_replication::ids::{ReplicaId, VolumeId};

use crate::db::{Loading, from_columns, query, uuid};
use crate::sql;

/// Whether a pool works, as last recorded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolCondition {
    /// Pool name.
    pub name: String,
    /// Node name.
    pub node: String,
    /// Its current storage has been usable at least once.
    pub ready: bool,
    /// When it failed, RFC 3339; `None` while it works.
    pub failed_since: Option<String>,
}

from_columns! { PoolCondition: name, node, ready, failed_since }

/// A replica on storage that has been replaced.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LostReplica {
    /// Volume ID.
    pub volume: VolumeId,
    /// Replica number.
    pub replica: ReplicaId,
    /// Node name.
    pub node: String,
}

/// The condition of every pool.
pub fn conditions(conn: &mut SqliteConnection) -> Loading<'_, Vec<PoolCondition>> {
    query(sql::POOL_CONDITIONS, ()).all(conn)
}

/// Lost replicas that still belong to their volumes.
pub fn lost_replicas(conn: &mut SqliteConnection) -> Loading<'_, Vec<LostReplica>> {
    Box::pin(async move {
        let rows = query(sql::LOST_REPLICAS, ()).rows(conn).await?;
        rows.iter()
            .map(|row| {
                Ok(LostReplica {
                    volume: VolumeId(uuid(row, "volume")?),
                    replica: ReplicaId(row.try_get("replica")?),
                    node: row.try_get("node")?,
                })
            })
            .collect()
    })
}
