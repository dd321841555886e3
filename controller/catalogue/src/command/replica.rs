//! Command types for replicas, their views and their scrubs.

use serde::{Deserialize, Serialize};
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::volume_row::Change;

use super::Placement;

#[cfg(doc)]
use super::Action;

/// The arguments of [`Action::ReplicasObserved`].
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

/// The arguments of [`Action::ReplicaRepaired`].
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

/// The arguments of [`Action::ReplicaSlow`].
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

/// The arguments of [`Action::ChangeView`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeView {
    /// Volume ID.
    pub volume: VolumeId,
    /// The requested change. It cannot be an attach, which requires [`Action::Attach`].
    pub change: Change,
    /// The requesting node, which must be the owner.
    pub caller: String,
}

/// The arguments of [`Action::PlaceReplica`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlaceReplica {
    /// Volume ID.
    pub volume: VolumeId,
    /// The node and pool of the new replica.
    pub placement: Placement,
    /// The replica to replace. It is removed once the new replica is in sync.
    pub replaces: Option<ReplicaId>,
}

/// The arguments of [`Action::RemoveReplica`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RemoveReplica {
    /// Volume ID.
    pub volume: VolumeId,
    /// Replica number.
    pub replica: ReplicaId,
}

/// The arguments of [`Action::AcceptRollback`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AcceptRollback {
    /// Volume ID.
    pub volume: VolumeId,
    /// Expected revision of the volume's row.
    pub expect: u64,
    /// The replica whose data is kept. All others are rebuilt from it.
    pub replica: ReplicaId,
}

/// The arguments of [`Action::StartScrub`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StartScrub {
    /// Volume name.
    pub volume: String,
    /// Whether the scrub was started by the schedule and not by a user.
    pub scheduled: bool,
    /// Repair mismatches where the correct data is known.
    #[serde(rename = "mend")]
    pub repair: bool,
    /// The node whose replica is authoritative where the correct data is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefer: Option<String>,
    /// Read rate limit of each replica, in bytes per second.
    pub rate: u64,
}

impl StartScrub {
    /// A repairing scrub that no user has asked for.
    pub fn automatic(volume: &str, rate: u64) -> Self {
        Self {
            volume: volume.to_owned(),
            scheduled: true,
            repair: true,
            prefer: None,
            rate,
        }
    }
}

/// The arguments of [`Action::EndScrub`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EndScrub {
    /// Volume name.
    pub volume: String,
    /// The scrub run to end. `None` ends any running scrub.
    pub run: Option<u64>,
    /// `true` if the scrub timed out, `false` if a user cancelled it.
    pub overdue: bool,
}
