//! Replicas, their queries and their commands.

mod accept_rollback;
mod count;
mod membership;
mod reports;
mod tombstone;
mod view_change;

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::volume_row::Change;

pub(crate) use self::membership::SET_REPLACES;
use crate::Time;
use crate::db::{Loading, Result, parsed, query, statements, uuid, words};
use crate::objects::volume::Placement;
pub use tombstone::*;
pub(crate) use view_change::*;

statements! {
    /// Replicas that are being created or deleted. Includes tombstones that are not held, which a node treats
    /// like any replica to delete.
    REPLICAS_PENDING = "SELECT volume, replica, node, phase FROM replicas INDEXED BY replicas_moving \
        WHERE phase <> 'ready' \
        UNION ALL SELECT volume, replica, node, 'deleting' FROM tombstones WHERE held = 0 ORDER BY volume, replica";
    pub(crate) DELETE_REPLICAS = "DELETE FROM replicas WHERE volume = ?";
    pub(crate) INSERT_ADOPTED_REPLICA = "INSERT INTO replicas (volume, replica, node, pool, phase, in_sync, joined, reason) \
        VALUES (?, ?, ?, ?, 'ready', ?, ?, ?)";
    pub(crate) INSERT_REPLICA = "INSERT INTO replicas (volume, replica, node, pool, phase, in_sync, joined) \
        VALUES (?, ?, ?, ?, 'creating', 1, 0)";
    pub(crate) INSERT_UNSYNCED_REPLICA = "INSERT INTO replicas (volume, replica, node, pool, phase, in_sync, joined, reason, \
        replaces) VALUES (?, ?, ?, ?, 'creating', 0, NULL, 'new', ?)";
    /// The next replica number, which is higher than any that the volume has ever used.
    pub(crate) NEXT_REPLICA = "SELECT MAX(v.numbers, COALESCE((SELECT MAX(replica) + 1 FROM replicas WHERE volume = v.id), 0), \
        COALESCE((SELECT MAX(replica) + 1 FROM tombstones WHERE volume = v.id), 0)) FROM volumes v WHERE v.id = ?";
    EJECTED_AT = "SELECT ejected_at FROM replicas WHERE volume = ? AND replica = ?";
    DELETE_REPLICA = "DELETE FROM replicas WHERE volume = ? AND replica = ?";
}

/// The pool and life cycle state of a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaLocation {
    /// Name of the pool on the replica's node.
    pub pool: String,
    /// Life cycle phase.
    pub phase: ReplicaPhase,
    /// The replica that this replica replaces once it is in sync.
    pub replaces: Option<ReplicaId>,
}

/// The life cycle phase of a replica's files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaPhase {
    /// The node must create the files.
    Creating,
    /// The files were created. If they are missing, the replica has failed.
    Ready,
    /// The node must delete the files.
    Deleting,
}

words!(ReplicaPhase { Creating = "creating", Ready = "ready", Deleting = "deleting" });

/// A replica whose files are being created or deleted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingReplica {
    /// Volume ID.
    pub volume: VolumeId,
    /// Replica number.
    pub replica: ReplicaId,
    /// Node name.
    pub node: String,
    /// Creating or deleting.
    pub phase: ReplicaPhase,
}

impl FromRow<'_, SqliteRow> for PendingReplica {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            volume: VolumeId(uuid(row, "volume")?),
            replica: ReplicaId(row.try_get("replica")?),
            node: row.try_get("node")?,
            phase: parsed(row, "phase", ReplicaPhase::from_word)?,
        })
    }
}

/// The arguments of [`crate::Action::ReplicasObserved`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicasObserved {
    /// The reporting node. Replicas of other nodes are ignored.
    pub node: String,
    /// Replicas that exist and are being served.
    pub ready: Vec<(VolumeId, ReplicaId)>,
    /// Replicas whose deletion is complete.
    #[serde(rename = "gone")]
    pub deleted: Vec<(VolumeId, ReplicaId)>,
}

/// The arguments of [`crate::Action::ReplicaRepaired`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaRepaired {
    /// The reporting node.
    pub node: String,
    /// Volume ID.
    pub volume: VolumeId,
    /// Replica number.
    pub replica: ReplicaId,
    /// Describes the corruption, its location and the repair.
    #[serde(rename = "what")]
    pub description: String,
    /// When the node found the corruption, RFC 3339.
    pub found: String,
}

/// The arguments of [`crate::Action::ReplicaSlow`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaSlow {
    /// Volume ID.
    pub volume: VolumeId,
    /// Replica number.
    pub replica: ReplicaId,
    /// The replica's average write latency.
    pub latency_ms: u32,
    /// The average write latency of the fastest replica.
    pub fastest_ms: u32,
}

/// The arguments of [`crate::Action::ChangeView`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeView {
    /// Volume ID.
    pub volume: VolumeId,
    /// The requested change. It cannot be an attach, which requires [`crate::Action::Attach`].
    pub change: Change,
    /// The requesting node, which must be the owner.
    pub caller: String,
}

/// The arguments of [`crate::Action::PlaceReplica`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlaceReplica {
    /// Volume ID.
    pub volume: VolumeId,
    /// The node and pool of the new replica.
    pub placement: Placement,
    /// The replica to replace. It is removed once the new replica is in sync.
    pub replaces: Option<ReplicaId>,
}

/// The arguments of [`crate::Action::RedirectMove`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RedirectMove {
    /// Volume ID.
    pub volume: VolumeId,
    /// Expected revision.
    pub expect: u64,
    /// The new replica of the move.
    pub replica: ReplicaId,
    /// The replica that it replaces from now on.
    pub replaces: ReplicaId,
}

/// The arguments of [`crate::Action::RemoveReplica`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RemoveReplica {
    /// Volume ID.
    pub volume: VolumeId,
    /// Replica number.
    pub replica: ReplicaId,
}

/// The arguments of [`crate::Action::AcceptRollback`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AcceptRollback {
    /// Volume ID.
    pub volume: VolumeId,
    /// Expected revision of the volume's row.
    pub expect: u64,
    /// The replica whose data is kept. All others are rebuilt from it.
    pub replica: ReplicaId,
}

/// Loads the replicas that are being created or deleted.
pub fn pending_replicas(conn: &mut SqliteConnection) -> Loading<'_, Vec<PendingReplica>> {
    query(REPLICAS_PENDING, ()).all(conn)
}

/// When a replica last left the in-sync set, if that was recorded.
pub async fn ejected_at(
    conn: &mut SqliteConnection,
    volume: VolumeId,
    replica: ReplicaId,
) -> sqlx::Result<Option<Time>> {
    Ok(query(EJECTED_AT, (volume, replica))
        .optional_value(conn)
        .await?
        .flatten())
}
