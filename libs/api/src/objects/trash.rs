//! API objects for the trash, and for the names of volumes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The volume property that overrides how long the volume's class keeps it after a deletion, such as `7d` or `0`.
pub const KEEP_DELETED_PROPERTY: &str = "stor/keep-deleted";

/// The deletion of a volume that can still be undone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DeletedVolume {
    /// The name that the volume had.
    pub name: String,
    /// When it was deleted, RFC 3339.
    pub time: String,
    /// The earliest time at which the cluster purges it, RFC 3339. Absent while it is kept for its snapshots, and
    /// after a restore of the catalogue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
}

/// Request to give a volume a name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VolumeName {
    /// The new name. Without it, an undeleted volume gets the name that it had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

impl VolumeName {
    pub(crate) fn new(name: Option<&str>) -> Self {
        Self {
            name: name.map(str::to_owned),
        }
    }
}
