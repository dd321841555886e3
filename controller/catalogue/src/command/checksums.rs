//! Command types for checksums and the damage that they reveal.

use serde::{Deserialize, Serialize};
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};

use crate::checksums::{CheckState, PoolCounters};

#[cfg(doc)]
use super::Action;

/// The arguments of [`Action::SetChecksums`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetChecksums {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// Whether the volume should have checksums.
    pub enabled: bool,
}

/// The arguments of [`Action::ChecksumsObserved`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChecksumsObserved {
    /// Volume ID.
    pub volume: VolumeId,
    /// Expected revision.
    pub expect: u64,
    /// Whether checksums cover all data of every replica.
    pub complete: bool,
}

/// The arguments of [`Action::LostSectorsObserved`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LostSectorsObserved {
    /// Volume ID.
    pub volume: VolumeId,
    /// The epoch of the engine.
    pub epoch: u64,
    /// The offsets that it lists.
    pub offsets: Vec<u64>,
}

/// The arguments of [`Action::SnapshotChecked`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotChecked {
    /// Snapshot ID.
    pub snapshot: SnapshotId,
    /// The number of the snapshot replica.
    pub replica: ReplicaId,
    /// The verification that the proposer has read. `None` starts one.
    pub expect: Option<u64>,
    /// The rate of a new verification in bytes per second.
    pub rate: u64,
    /// The new state.
    pub state: CheckState,
    /// The snapshot replica has data that no checksum covers.
    #[serde(default)]
    pub unverified: bool,
}

/// The arguments of [`Action::PoolErrorsObserved`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PoolErrorsObserved {
    /// Pool name.
    pub name: String,
    /// Node name.
    pub node: String,
    /// The counters that the node reports.
    pub counters: PoolCounters,
}

/// The arguments of [`Action::ClearPoolErrors`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClearPoolErrors {
    /// Pool name.
    pub name: String,
    /// Node name.
    pub node: String,
}
