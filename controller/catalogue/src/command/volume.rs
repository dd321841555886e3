//! Volumes, and the classes they are made by.

use serde::{Deserialize, Serialize};
use stor_replication::ids::{Epoch, Lineage, ReplicaId, VolumeId};

/// The most that an engine does for clients in a second; `None`: as much as it can.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Limits {
    /// Reads, writes and what else has data.
    pub requests: Option<u64>,
    /// Bytes read and written.
    pub bytes: Option<u64>,
}

/// See [`super::Action::CreateClass`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClassWish {
    /// Name.
    pub name: String,
    /// Number of replicas.
    pub replicas: u8,
    /// Pool to carve from.
    pub pool: Option<String>,
    /// Tags a pool must carry.
    pub tags: Vec<String>,
    /// Transport for attaches.
    pub transport: Option<String>,
    /// Property that must differ.
    pub spread: Option<String>,
    /// Property that must be the same.
    pub together: Option<String>,
    /// Days between scrubs; `None`: as the cluster does, 0: never.
    #[serde(default)]
    pub scrub_days: Option<u16>,
}

/// What a user asked for; kept to tell a repeated create from another.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeWish {
    /// Bytes, rounded up.
    pub size: u64,
    /// Class.
    pub class: Option<String>,
    /// Number of replicas.
    pub replicas: Option<u8>,
    /// Pool.
    pub pool: Option<String>,
    /// Tags.
    pub tags: Vec<String>,
    /// Property that must differ.
    pub spread: Option<String>,
    /// Property that must be the same.
    pub together: Option<String>,
    /// Least in-sync replicas.
    pub min_in_sync: Option<u8>,
    /// Whose; `None`: the cluster's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

impl VolumeWish {
    /// The same, by the rules of a class alone.
    #[must_use]
    pub fn of_class(&self, class: &str) -> Self {
        Self {
            size: self.size,
            class: Some(class.to_owned()),
            min_in_sync: self.min_in_sync,
            tenant: self.tenant.clone(),
            ..Self::default()
        }
    }
}

/// See [`super::Action::DeleteVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ForcedDelete {
    /// Epoch the proposer saw: nobody who attached the volume since is cut off.
    pub expect: Epoch,
    /// Bytes each replica takes on its node, where that was heard.
    pub allocated: Vec<(ReplicaId, u64)>,
}

/// See [`super::Action::CreateVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewVolume {
    /// Identity, made by the proposer.
    pub id: VolumeId,
    /// Name.
    pub name: String,
    /// First history of the data.
    pub lineage: Lineage,
    /// What was asked for.
    pub wish: VolumeWish,
    /// Least in-sync replicas, decided.
    pub min_in_sync: u8,
    /// Where its replicas go; replica n is the n-th.
    pub placements: Vec<Placement>,
}

/// One replica as the planner placed it, with what it presumed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Placement {
    /// Node.
    pub node: String,
    /// Pool.
    pub pool: String,
    /// Revision of the pool the planner looked at.
    pub pool_revision: u64,
    /// The most that may be promised in it, this replica included. Keeps concurrent creates from
    /// promising the same space twice without making them refuse each other.
    pub promise_limit: u64,
}
