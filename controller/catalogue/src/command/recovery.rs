//! What a catalogue that came out of a backup takes from the nodes.

use serde::{Deserialize, Serialize};
use stor_replication::ids::{ConfigSeq, Lineage, ReplicaId, View, VolumeId};
use uuid::Uuid;

use super::Purpose;

/// See [`super::Action::BeginHistory`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewHistory {
    /// Identity, made by the proposer.
    pub id: Uuid,
    /// Last entry in the backup.
    pub backup_index: u64,
    /// When the backup was made.
    pub backup_at: String,
    /// Certificate of the authority that the new cluster has, PEM.
    #[serde(default)]
    pub authority: String,
}

/// See [`super::Action::AdoptVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Adoption {
    /// The volume.
    pub volume: VolumeId,
    /// Its name; a new one for a volume that the catalogue does not know.
    pub name: String,
    /// Revision of its row as the proposer saw it; `None`: there is none.
    pub expect: Option<u64>,
    /// Bytes.
    pub size: u64,
    /// History of its data.
    pub lineage: Lineage,
    /// Above every view seen.
    pub view: View,
    /// Least in-sync replicas.
    pub min_in_sync: u8,
    /// All its replicas from now on.
    pub replicas: Vec<AdoptedReplica>,
    /// Where its engine runs and goes on.
    pub owner: Option<AdoptedOwner>,
    /// Whose a volume is that the catalogue does not know; others stay whose they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// One replica of an [`Adoption`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdoptedReplica {
    /// Number.
    pub replica: ReplicaId,
    /// Node.
    pub node: String,
    /// Pool there.
    pub pool: String,
    /// For a member of the in-sync set, the config it vouches for. The others get everything anew.
    pub joined: Option<ConfigSeq>,
}

/// The engine of an [`Adoption`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdoptedOwner {
    /// Its node.
    pub node: String,
    /// How it serves the device.
    pub transport: String,
    /// Whether it refuses writes.
    pub read_only: bool,
    /// For whom it runs.
    pub purpose: Purpose,
}
