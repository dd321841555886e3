//! The commands of volumes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stor_api::objects::Limits;
use stor_replication::ids::{Epoch, Lineage, ReplicaId, View, VolumeId};

/// The I/O rate limits that an engine enforces on a volume's clients. `None` means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RateLimits {
    /// Maximum number of reads, writes and other data requests per second.
    pub requests: Option<u64>,
    /// Maximum number of bytes read and written per second.
    pub bytes: Option<u64>,
}

impl RateLimits {
    /// Whether any rate is limited.
    pub fn is_limited(self) -> bool {
        self != Self::default()
    }

    pub(crate) fn is_none(&self) -> bool {
        !self.is_limited()
    }

    /// The lower limit for each rate.
    #[must_use]
    pub fn lowest(self, other: Self) -> Self {
        Self {
            requests: self.requests.into_iter().chain(other.requests).min(),
            bytes: self.bytes.into_iter().chain(other.bytes).min(),
        }
    }
}

impl From<Limits> for RateLimits {
    fn from(limits: Limits) -> Self {
        // SQLite's integers are signed.
        let stored = |limit: u64| (limit > 0).then_some(limit.min(i64::MAX.unsigned_abs()));
        Self {
            requests: limits.iops.and_then(stored),
            bytes: limits.bytes_per_second.and_then(stored),
        }
    }
}

impl From<RateLimits> for Limits {
    fn from(limits: RateLimits) -> Self {
        Self {
            iops: limits.requests,
            bytes_per_second: limits.bytes,
        }
    }
}

/// The settings that a user requested for a volume. They are stored to distinguish a repeated create request
/// from a conflicting one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StoredVolumeSpec {
    /// Size in bytes, rounded up.
    pub size: u64,
    /// Class name.
    pub class: Option<String>,
    /// Number of replicas.
    pub replicas: Option<u8>,
    /// Name of the pool to place replicas in.
    pub pool: Option<String>,
    /// Tags that a pool must have.
    pub tags: Vec<String>,
    /// The node property that must differ between replicas.
    #[serde(rename = "spread")]
    pub anti_affinity: Option<String>,
    /// The node property that must be equal for all replicas.
    #[serde(rename = "together")]
    pub affinity: Option<String>,
    /// Minimum number of in-sync replicas.
    pub min_in_sync: Option<u8>,
    /// The owning tenant. `None` if the volume belongs to the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

impl StoredVolumeSpec {
    /// Returns this spec with `class` in place of its own replica count and placement settings.
    #[must_use]
    pub fn with_class(&self, class: &str) -> Self {
        Self {
            size: self.size,
            class: Some(class.to_owned()),
            min_in_sync: self.min_in_sync,
            tenant: self.tenant.clone(),
            ..Self::default()
        }
    }
}

/// How clients see a volume's data. Only the key ever changes, and copies of the volume inherit all of it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeFormat {
    /// Logical sector size in bytes, unless it is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<u32>,
    /// The data key of an encrypted volume, wrapped by a client. The cluster does not interpret it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrapped_key: Option<String>,
    /// What that client calls the key that it wrapped with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_name: Option<String>,
    /// When the wrapped key was first stored. Releases before 0.6.0 did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_since: Option<crate::Time>,
}

impl VolumeFormat {
    /// Whether the volume has the default sector size and no encryption.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The logical sector size in bytes.
    pub fn sector_bytes(&self) -> u32 {
        self.sector_size.unwrap_or(stor_api::objects::DEFAULT_SECTOR_SIZE)
    }
}

/// A desired number of replicas; see [`crate::Action::SetReplicaCount`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaCount {
    /// Number of replicas.
    pub replicas: u8,
    /// Minimum number of in-sync replicas, at most `replicas`. A lower minimum takes effect immediately, and a
    /// higher one when `replicas` replicas are in sync.
    pub min_in_sync: u8,
    /// A user chose the minimum.
    pub explicit: bool,
}

/// The arguments of a forced [`crate::Action::DeleteVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ForcedDelete {
    /// The volume's epoch as read by the proposer, so that a node that attached the volume later is not
    /// fenced.
    pub expect: Epoch,
    /// Allocated bytes of each replica whose node has reported them.
    pub allocated: Vec<(ReplicaId, u64)>,
}

/// A volume to be created; see [`crate::Action::CreateVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewVolume {
    /// Volume ID, generated by the proposer.
    pub id: VolumeId,
    /// Volume name.
    pub name: String,
    /// The initial lineage of the volume's data.
    pub lineage: Lineage,
    /// The requested settings.
    #[serde(rename = "wish")]
    pub spec: StoredVolumeSpec,
    /// The effective minimum number of in-sync replicas.
    pub min_in_sync: u8,
    /// The locations of the replicas, indexed by replica number.
    pub placements: Vec<Placement>,
    /// The format of the volume. One that is restored from a snapshot gets that of its source instead.
    #[serde(default, skip_serializing_if = "VolumeFormat::is_default")]
    pub format: VolumeFormat,
    /// Whether it has checksums. One that is restored from a snapshot gets the setting of its source instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checksums: bool,
    /// Its first properties. They do not decide whether a repeated request matches.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub properties: BTreeMap<String, String>,
}

/// The location chosen for one replica, with the assumptions on which the choice is based.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Placement {
    /// Node name.
    pub node: String,
    /// Pool name.
    pub pool: String,
    /// The revision of the pool when it was chosen.
    pub pool_revision: u64,
    /// Maximum provisioned bytes of the pool, including this replica. Prevents concurrent create requests
    /// from provisioning the same capacity twice, without making them reject each other.
    #[serde(rename = "promise_limit")]
    pub provision_limit: u64,
}

/// The arguments of [`crate::Action::DeleteVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteVolume {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// Every node has reported, and none has data of the volume. Deleting it loses nothing, even if its
    /// row is possibly stale.
    #[serde(default)]
    #[serde(rename = "gone")]
    pub absent: bool,
    /// Delete the volume immediately, and record its replicas as tombstones.
    #[serde(default)]
    pub force: Option<ForcedDelete>,
}

/// The arguments of [`crate::Action::DeleteVolumeAndSnapshots`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteVolumeAndSnapshots {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// No node has data of the volume.
    pub absent: bool,
    /// Delete the volume immediately.
    pub force: Option<ForcedDelete>,
}

/// The arguments of [`crate::Action::DeferVolumeDeletion`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeferVolumeDeletion {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// The arguments of [`crate::Action::MarkInitialized`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MarkInitialized {
    /// Volume ID.
    pub volume: VolumeId,
    /// Epoch of the node's engine.
    pub expect: Epoch,
    /// The reporting node.
    pub caller: String,
}

/// The arguments of [`crate::Action::ProtectVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProtectVolume {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// `false` lifts the protection.
    pub protected: bool,
}

/// The arguments of [`crate::Action::SetReplicaCount`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetReplicaCount {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// The new count.
    pub count: ReplicaCount,
}

/// The arguments of [`crate::Action::ResizeVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResizeVolume {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// The new size, in bytes.
    pub size: u64,
    /// The proposer's assumptions about the pools of the volume's replicas.
    pub pools: Vec<Placement>,
}

/// The arguments of [`crate::Action::CancelResize`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CancelResize {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// The arguments of [`crate::Action::GrowVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GrowVolume {
    /// Volume ID.
    pub volume: VolumeId,
    /// The new size, in bytes.
    pub size: u64,
    /// The view in which those replicas were in sync. `None` skips the check.
    #[serde(default)]
    pub expect: Option<View>,
}

/// The arguments of [`crate::Action::SetMinInSync`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetMinInSync {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// The new minimum.
    #[serde(rename = "least")]
    pub min: u8,
    /// A user chose the minimum, so it does not follow the replica count.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub explicit: bool,
}

/// The arguments of [`crate::Action::SetVolumeProperties`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetVolumeProperties {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// The properties to set.
    pub properties: BTreeMap<String, String>,
}

/// The arguments of [`crate::Action::ChangeVolumeClass`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeVolumeClass {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// Name of the new class.
    pub class: String,
}

/// The arguments of [`crate::Action::SetRateLimits`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetRateLimits {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// The new limits.
    pub limits: RateLimits,
}

/// The arguments of [`crate::Action::RekeyVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RekeyVolume {
    /// Volume name.
    pub name: String,
    /// The wrapped key that the client has read.
    pub old: String,
    /// The new wrapped key.
    pub new: String,
    /// See [`VolumeFormat::key_name`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_name: Option<String>,
}
