//! JSON objects for pool maintenance: extension, storage replacement and rebalancing.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// New storage for a failed pool. With no field set, a file pool is created again in its directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolReplacement {
    /// Directory of a file pool.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub dir: String,
    /// `VG/POOL` of an LVM thin pool; with `devices`, the names to create.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub lvm_thin: String,
    /// Unused disks from which a volume group and a thin pool are created.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
    /// Use a volume group that Stor did not create.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub adopt: bool,
    /// Overwrite existing data on the devices.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wipe: bool,
    /// With `wipe`: the `version` of each disk that may be overwritten. If empty, all disks may be
    /// overwritten in the state last reported.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shown: Vec<String>,
}

/// More space for an LVM thin pool. With no field set, it takes the new space of its disks that have grown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolExtension {
    /// Unused disks to add. A disk that the pool already has is accepted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
    /// Add only this many bytes, from any free space of the volume group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by_bytes: Option<u64>,
    /// Overwrite existing data on the devices.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wipe: bool,
    /// With `wipe`: the `version` of each disk that may be overwritten. If empty, all disks may be
    /// overwritten in their current state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shown: Vec<String>,
}

/// Options for a rebalance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RebalanceSpec {
    /// Maximum number of concurrent replica moves, 1 to 16. Default: 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_moves: Option<u32>,
}

/// The moves that would balance the pools, and whether a rebalance is running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Rebalance {
    /// Whether a rebalance is running.
    pub running: bool,
    /// Moves that have started, including those of a drain, a rebuild or a user.
    pub moving: Vec<ReplicaMove>,
    /// Moves that have not started, in order; at most 1,000. Empty in a balanced cluster.
    pub planned: Vec<ReplicaMove>,
}

/// A replica that moves to another pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaMove {
    /// Volume name.
    pub volume: String,
    /// The Kubernetes claim of the volume, as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// Source node.
    pub from_node: String,
    /// Source pool.
    pub from_pool: String,
    /// Destination node.
    pub to_node: String,
    /// Destination pool.
    pub to_pool: String,
    /// Bytes to copy, including snapshots.
    pub bytes: u64,
}
