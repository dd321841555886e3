//! The objects of pool maintenance, as JSON shows them.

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
    /// Overwrite what is on the devices.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wipe: bool,
    /// With `wipe`: the `version` of each disk that may be overwritten; empty: all, as last reported.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shown: Vec<String>,
}
