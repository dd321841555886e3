//! API objects for the trash, and for the names of volumes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The volume property that overrides how long the volume's class keeps it after a deletion, such as `7d` or `0`.
pub const KEEP_DELETED_PROPERTY: &str = "stor/keep-deleted";

/// The deletion of a volume that can still be undone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeletedVolume {
    /// The name that the volume had.
    pub name: String,
    /// When it was deleted, RFC 3339.
    pub time: String,
    /// The time at which the cluster purges it, RFC 3339. Absent while it is kept for its snapshots, and
    /// after a restore of the catalogue. Without a `keep-deleted` setting, it goes earlier if a pool needs the space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
}

/// The content that a volume had before a rollback, while the trash keeps it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OverwrittenContent {
    /// A rollback to this name, as if it were a snapshot of the volume, brings the content back.
    pub name: String,
    /// When the cluster purges it, unless a pool needs the space earlier. RFC 3339.
    pub expires: String,
}

/// Request to give a volume a name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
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
