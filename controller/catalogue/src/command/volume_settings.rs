//! Command types for the size and the settings of an existing volume.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stor_replication::ids::{View, VolumeId};

use super::{Placement, RateLimits, ReplicaCount};

#[cfg(doc)]
use super::Action;

/// The arguments of [`Action::ProtectVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProtectVolume {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// `false` lifts the protection.
    pub protected: bool,
}

/// The arguments of [`Action::SetReplicaCount`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetReplicaCount {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// The new count.
    pub count: ReplicaCount,
}

/// The arguments of [`Action::ResizeVolume`].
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

/// The arguments of [`Action::CancelResize`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CancelResize {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// The arguments of [`Action::GrowVolume`].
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

/// The arguments of [`Action::SetMinInSync`].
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

/// The arguments of [`Action::SetVolumeProperties`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetVolumeProperties {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// The properties to set.
    pub properties: BTreeMap<String, String>,
}

/// The arguments of [`Action::ChangeVolumeClass`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeVolumeClass {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// Name of the new class.
    pub class: String,
}

/// The arguments of [`Action::SetRateLimits`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetRateLimits {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// The new limits.
    pub limits: RateLimits,
}

/// The arguments of [`Action::RekeyVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RekeyVolume {
    /// Volume name.
    pub name: String,
    /// The wrapped key that the client has read.
    pub old: String,
    /// The new wrapped key.
    pub new: String,
}

/// The arguments of [`Action::SetTenantCeiling`] and [`Action::SetClassCeiling`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetCeiling {
    /// Name of the tenant or class.
    pub name: String,
    /// The expected revision.
    pub expect: Option<u64>,
    /// The new ceiling.
    pub ceiling: RateLimits,
}
