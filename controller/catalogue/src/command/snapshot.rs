//! Snapshots, and volumes made of them.

use serde::{Deserialize, Serialize};
use stor_replication::ids::{Epoch, Lineage, ReplicaId, SnapshotId, VolumeId};

use super::NewVolume;

/// See [`super::Action::CreateSnapshots`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewSnapshot {
    /// Identity, made by the proposer.
    pub id: SnapshotId,
    /// Volume, by name.
    pub volume: String,
    /// Name.
    pub name: String,
}

/// See [`super::Action::CloneVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CloneWish {
    /// Identity of the volume, made by the proposer.
    pub id: VolumeId,
    /// Its name.
    pub name: String,
    /// History of its data, made by the proposer.
    pub lineage: Lineage,
    /// Number of replicas; absent: its class's, or as many as the other volume has.
    pub replicas: Option<u8>,
    /// Least in-sync replicas.
    pub min_in_sync: Option<u8>,
    /// Bytes; absent: as many as the snapshot has.
    #[serde(default)]
    pub size: Option<u64>,
    /// Class.
    #[serde(default)]
    pub class: Option<String>,
    /// Pool.
    #[serde(default)]
    pub pool: Option<String>,
    /// Tags, in order.
    #[serde(default)]
    pub tags: Vec<String>,
    /// Property that must differ.
    #[serde(default)]
    pub spread: Option<String>,
    /// Property that must be the same.
    #[serde(default)]
    pub together: Option<String>,
}

impl CloneWish {
    /// The same is asked for, whoever made the ids.
    pub fn is_like(&self, other: &Self) -> bool {
        let (id, lineage) = (other.id, other.lineage);
        *other
            == Self {
                id,
                lineage,
                ..self.clone()
            }
    }
}

/// See [`super::Action::RestoreSnapshot`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Restore {
    /// The volume to be made, as large as the snapshot or larger.
    pub new: NewVolume,
    /// What of.
    pub snapshot: SnapshotId,
    /// For each placement, whose copy in that pool it begins as; `None`: it gets everything by a resync.
    pub copies: Vec<Option<ReplicaId>>,
    /// For each placement, which other one's place it takes when it is in sync. Entries of before there was this have none.
    #[serde(default)]
    pub replaces: Vec<Option<ReplicaId>>,
    /// The snapshot is first copied to the pool of every placement, and each replica is restored from that copy.
    /// `copies` is ignored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub transfer: bool,
}

/// See [`super::Action::RollBack`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RollBack {
    /// The volume.
    pub volume: VolumeId,
    /// To what.
    pub snapshot: SnapshotId,
    /// Epoch the proposer saw: nobody attached it since.
    pub expect: Epoch,
    /// New history of its data.
    pub lineage: Lineage,
    /// Copies on nodes that are there, by the replicas that made them.
    pub copies: Vec<ReplicaId>,
    /// What the volume holds stays until enough of the new replicas are there. Entries of before there was this
    /// removed it at once.
    #[serde(default)]
    pub keeps: bool,
}
