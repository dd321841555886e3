//! API objects for pools and volume classes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Checksums, ExtensionStatus, Limits, Locality};

/// Request to create a pool on one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolSpec {
    /// Pool name. For placement, pools with the same name on several nodes form one pool.
    pub name: String,
    /// Node name.
    pub node: String,
    /// Directory of a file pool. Empty for other kinds.
    #[serde(default)]
    pub dir: String,
    /// `VG/POOL` of an LVM thin pool. With `devices`, the names of the volume group and thin pool to create.
    #[serde(default)]
    pub lvm_thin: String,
    /// Unused disks from which a volume group and a thin pool are created.
    #[serde(default)]
    pub devices: Vec<String>,
    /// Allow the use of a volume group that Stor did not create.
    #[serde(default)]
    pub adopt: bool,
    /// Allow the current data on the devices to be overwritten. A device that is in use, or that is written
    /// to after this confirmation, is never overwritten.
    #[serde(default)]
    pub wipe: bool,
    /// With `wipe`: the `version` of each disk that may be overwritten, as displayed to the user. If empty,
    /// all disks may be overwritten in the state that their node last reported.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shown: Vec<String>,
    /// Tags such as `nvme`.
    #[serde(default)]
    pub tags: Vec<String>,
    /// Maximum ratio of provisioned bytes to capacity. 0 selects the default (20).
    #[serde(default)]
    pub overprovision: f64,
}

/// Request to change a pool on one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolChange {
    /// Replaces the tags.
    #[serde(default)]
    pub tags: Option<Vec<String>>,
    /// Replaces the overprovisioning limit.
    #[serde(default)]
    pub overprovision: Option<f64>,
}

/// Whether a pool can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PoolState {
    /// The pool can be used.
    Ready,
    /// Not yet reported by its node.
    Pending,
    /// Its node reports a fault.
    Failed,
    /// Its node is not connected.
    Offline,
}

/// Storage for replicas on one node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Pool {
    /// Pool name. Several nodes can have a pool with the same name.
    pub name: String,
    /// Node name.
    pub node: String,
    /// Properties of the node, such as its zone.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_properties: BTreeMap<String, String>,
    /// Pool kind: `file` or `lvm-thin`.
    pub kind: String,
    /// Directory of a file pool, or `VG/POOL` of an LVM thin pool.
    pub dir: String,
    /// Disks from which the pool was created.
    #[serde(default)]
    pub devices: Vec<String>,
    /// Tags used for placement.
    pub tags: Vec<String>,
    /// Observed state.
    pub state: PoolState,
    /// Description of the fault. Empty if the pool has no fault.
    pub error: String,
    /// ID of the underlying file system. Pools with the same value share their space. Empty while unknown.
    #[serde(default)]
    pub filesystem: String,
    /// Capacity of the file system in bytes, as last reported.
    pub capacity_bytes: u64,
    /// Free space of the file system in bytes.
    pub free_bytes: u64,
    /// LVM thin pools only: metadata capacity in bytes, as last reported.
    #[serde(default)]
    pub metadata_capacity_bytes: u64,
    /// LVM thin pools only: used metadata in bytes. The pool becomes read-only when its metadata is full.
    #[serde(default)]
    pub metadata_used_bytes: u64,
    /// Bytes provisioned to the replicas in this pool.
    pub promised_bytes: u64,
    /// Maximum ratio of provisioned bytes to capacity.
    pub overprovision: f64,
    /// Bytes that can still be provisioned to new replicas. 0 if the node is cordoned or being evacuated.
    #[serde(default)]
    pub room_bytes: u64,
    /// Snapshot method of the pool: `reflink`, `thin` or `copy`. Empty while unknown.
    pub snapshots: String,
    /// Number of replicas in the pool.
    pub replicas: u64,
    /// Whether the node has scanned the pool for orphaned data.
    #[serde(default)]
    pub checked: bool,
    /// Catalogue revision of its last change.
    pub revision: u64,
    /// Sectors for which the pool has returned wrong data, since its errors were cleared or its disk was replaced.
    #[serde(default)]
    pub checksum_errors: u64,
    /// Number of those sectors that were rewritten.
    #[serde(default)]
    pub checksum_repairs: u64,
    /// When the latest error was recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_checksum_error: Option<String>,
    /// Seconds until the pool is full at its growth rate of the last 24 hours. Absent if that takes more than a
    /// year, or if the leader has watched the pool for less than an hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_in_seconds: Option<u64>,
    /// The ID of its storage. Absent until its satellite has opened the pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The current paths of the devices that hold it. Absent while the pool is not open.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<String>,
    /// Its running or last extension.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extension: Option<ExtensionStatus>,
}

/// Orphaned data: an item in a pool that belongs to no replica or snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Orphan {
    /// Node name.
    pub node: String,
    /// Pool name.
    pub pool: String,
    /// Name within the pool.
    pub name: String,
    /// Description of the item.
    pub what: String,
    /// Size in bytes.
    pub bytes: u64,
    /// Number of failed attempts to remove the item since the node's satellite started.
    #[serde(default)]
    pub refusals: u32,
    /// The error of the last failed removal.
    #[serde(default)]
    pub error: String,
}

/// Request to remove orphaned data from a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OrphanRemoval {
    /// Names of the orphaned items within the pool.
    pub names: Vec<String>,
}

/// Request to create a class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClassSpec {
    /// Class name.
    pub name: String,
    /// Number of replicas. 0 selects the default (2).
    #[serde(default)]
    pub replicas: u8,
    /// Pool in which replicas are placed. Default: any pool.
    #[serde(default)]
    pub pool: Option<String>,
    /// Tags that a pool must have. All are required.
    #[serde(default)]
    pub tags: Vec<String>,
    /// Transport for attachments. Default: chosen by probing the node.
    #[serde(default)]
    pub transport: Option<String>,
    /// Anti-affinity: a node property whose value must differ for every replica.
    #[serde(default)]
    pub spread: Option<String>,
    /// Affinity: a node property whose value must be the same for all replicas.
    #[serde(default)]
    pub together: Option<String>,
    /// Days between scheduled scrubs of the class's volumes. 0 disables scheduled scrubs. Default: the
    /// cluster's setting.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub scrub_days: Option<u16>,
    /// Logical sector size of new volumes in bytes, 512 or 4096. Default: 4096.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<u32>,
    /// Milliseconds after which a replica that responds to nothing is ejected, 500 to 30000. Default: 1500.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silence_timeout_ms: Option<u32>,
    /// Milliseconds after which a replica that has not completed a request is ejected, 6000 to 120000 and at
    /// least twice the silence timeout. Default: 10000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_timeout_ms: Option<u32>,
    /// Whether a replica moves to the node that uses the volume. Default: off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locality: Option<Locality>,
    /// Checksums of new volumes. Default: on if the whole cluster supports them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<Checksums>,
    /// Seconds for which a deleted volume and its snapshots stay in the trash. Default: 7 days. 0 deletes them at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_deleted_seconds: Option<u64>,
}

/// A volume class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Class {
    /// The specification of the class.
    #[serde(flatten)]
    pub spec: ClassSpec,
    /// The I/O ceiling for each of its volumes.
    #[serde(default, skip_serializing_if = "Limits::is_unlimited")]
    pub ceiling: Limits,
    /// Number of volumes created from the class.
    pub volumes: u64,
    /// Catalogue revision of its last change.
    pub revision: u64,
}

impl Pool {
    /// Whether this is what a tenant gets: without the location, the provisioned size, the replica count and the errors.
    pub fn is_redacted(&self) -> bool {
        self.dir.is_empty()
    }
}
