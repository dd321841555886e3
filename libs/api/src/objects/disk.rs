//! The details of a block device, and the extension of a pool.

use std::ops::Deref;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Disk;

/// A block device of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Disk)]
#[non_exhaustive]
pub struct DiskDetails {
    /// The fields that every release reports.
    #[serde(flatten)]
    #[schema(inline)]
    pub disk: Disk,
    /// The type, as `lsblk` names it: `disk`, `part`, `mpath`, `crypt`, or a RAID level such as `raid1`. Empty if the
    /// node's satellite is older than 0.5.0.
    #[serde(default)]
    pub kind: String,
    /// Other names under which a request can select it, such as those in `/dev/disk/by-id`.
    #[serde(default)]
    pub links: Vec<String>,
    /// The pool that has data on it, whether or not that pool is active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<DiskPool>,
}

impl From<Disk> for DiskDetails {
    fn from(disk: Disk) -> Self {
        Self {
            disk,
            kind: String::new(),
            links: Vec::new(),
            pool: None,
        }
    }
}

impl Deref for DiskDetails {
    type Target = Disk;

    fn deref(&self) -> &Disk {
        &self.disk
    }
}

/// The pool that has data on a disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DiskPool {
    /// Pool name.
    pub name: String,
    /// The node of the pool. It differs from that of the disk if the disk was moved or is shared.
    pub node: String,
    /// Whether this cluster still has the pool on this disk. The disk cannot be wiped then.
    pub in_catalogue: bool,
    /// The ID of the pool's cluster, if that is not this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_cluster: Option<String>,
}

/// The running or last extension of a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ExtensionStatus {
    /// Catalogue revision of its request.
    pub revision: u64,
    /// Whether the node is still working on it.
    pub running: bool,
    /// Why it failed. Absent while it runs, and if it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
