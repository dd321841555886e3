//! Block devices, and the extension of a pool.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A block device of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Disk {
    /// Node name.
    pub node: String,
    /// Device path, such as `/dev/sdb`.
    pub path: String,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Model, as reported by the kernel.
    pub model: String,
    /// Serial number.
    pub serial: String,
    /// Whether the device is a rotating disk.
    pub rotational: bool,
    /// Why the disk cannot be used for a pool. Empty if it can.
    pub in_use: String,
    /// The disk is not in use, so its existing data can be overwritten after a wipe confirmation.
    #[serde(default)]
    pub wipeable: bool,
    /// Fingerprint of the disk, used to confirm a wipe. It changes when the disk is replaced, or when an
    /// unused disk is written to.
    #[serde(default)]
    pub version: String,
    /// The type, as `lsblk` names it: `disk`, `part`, `mpath`, `crypt`, or a RAID level such as `raid1`.
    #[serde(default)]
    pub kind: String,
    /// Other names under which a request can select it, such as those in `/dev/disk/by-id`.
    #[serde(default)]
    pub links: Vec<String>,
    /// The pool that has data on it, whether or not that pool is active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<DiskPool>,
}

/// The pool that has data on a disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
pub struct ExtensionStatus {
    /// Catalogue revision of its request.
    pub revision: u64,
    /// Whether the node is still working on it.
    pub running: bool,
    /// Why it failed. Absent while it runs, and if it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
