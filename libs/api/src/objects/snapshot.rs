//! API objects for snapshots, snapshot replicas and restores.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A snapshot to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotSpec {
    /// Volume name.
    pub volume: String,
    /// Snapshot name. Must be unique within the volume.
    pub name: String,
}

/// Request to create snapshots. All are taken at the same instant, and either all become ready or none does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotsSpec {
    /// 1 to 64 snapshots, each of a different volume.
    pub snapshots: Vec<SnapshotSpec>,
    /// Freeze the mounted file system of each volume. The snapshots fail if one cannot be frozen.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub freeze: bool,
}

/// Request to create a volume from a snapshot. The first replicas are created where the snapshot is stored,
/// and stay there if the placement rules allow it. Otherwise they are replaced as soon as new replicas
/// elsewhere are in sync. Repeating the request with the same values returns the same volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreSpec {
    /// Name of the new volume.
    pub name: String,
    /// Size in bytes, rounded up to a multiple of 4096. The default and minimum is the size of the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Class that provides defaults for absent fields. If absent, the volume inherits the class, the placement rules
    /// and the time in the trash of its source, and joins no schedule of that class. If empty, it inherits nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// Number of replicas. Default: the value of the class, or else the replica count of the source volume.
    #[serde(default)]
    pub replicas: Option<u8>,
    /// Pool in which replicas are placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Tags that the pool must have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Anti-affinity: a node property whose value must differ for every replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<String>,
    /// Affinity: a node property whose value must be the same for all replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub together: Option<String>,
    /// Minimum number of in-sync replicas. Default: 1, or 2 with 3 or more replicas.
    #[serde(default)]
    pub min_in_sync: Option<u8>,
    /// Places the final replicas only on these nodes, at most 4096. A name of no storage node has no effect.
    /// Applies only at creation and is not stored with the volume. A clone and the restore of a backup reject
    /// it. Default: any node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The first properties of the volume, other than those that begin with `stor/`. A repeated request does not
    /// change them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub properties: BTreeMap<String, String>,
    /// The tenant of the new volume. The snapshot must belong or be granted to it. A clone and the restore of a backup
    /// reject it. Default: the tenant of the caller's token, or else that of the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// A snapshot that is granted to tenants, so that they can create volumes from it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Image {
    /// Volume name.
    pub volume: String,
    /// Snapshot name.
    pub name: String,
    /// Size in bytes.
    pub size_bytes: u64,
    /// When the snapshot was requested.
    pub created: String,
    /// The file system that its volume's claim had, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_system: Option<String>,
    /// The tenants. A tenant sees only itself.
    pub tenants: Vec<String>,
}

/// Request to change the tenants that may create volumes from a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImageChange {
    /// Tenants that may use the snapshot from now on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub grant: Vec<String>,
    /// Tenants that may no longer use it. The volumes that they have created stay.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoke: Vec<String>,
}

/// One page of the allocated extents of a snapshot, or of the extents that differ from an earlier snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotBlocks {
    /// Size of the snapshot in bytes.
    pub size_bytes: u64,
    /// The extents in ascending order. They neither overlap nor touch.
    pub parts: Vec<SnapshotPart>,
    /// Pass as `?from=` to get the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub next: Option<u64>,
}

/// An extent of a snapshot. It consists of whole 64 KiB blocks; only the snapshot's last block can be
/// shorter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotPart {
    /// Start offset in bytes.
    pub offset: u64,
    /// Length in bytes.
    pub length: u64,
}

/// Lifecycle state of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SnapshotState {
    /// The snapshot is being created.
    Creating,
    /// The snapshot can be used.
    Ready,
    /// Creation failed; see `reason`.
    Failed,
    /// The snapshot's replicas are being removed.
    Deleting,
}

/// State of a snapshot replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SnapshotCopyState {
    /// The snapshot replica is being created.
    Creating,
    /// The snapshot replica exists.
    Present,
    /// The snapshot replica is being rebuilt from another one.
    Copying,
    /// The snapshot replica should exist but was not found.
    Missing,
    /// Its node reports that an operation on it failed.
    Failed,
    /// Its node is not connected.
    Offline,
    /// The snapshot replica is being removed.
    Deleting,
}

/// A snapshot replica: the instance of a snapshot that belongs to one replica of the volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotCopy {
    /// ID of the volume replica for which it was created.
    pub replica: u32,
    /// Node name.
    pub node: String,
    /// Pool name.
    pub pool: String,
    /// State of the snapshot replica.
    pub state: SnapshotCopyState,
    /// Description of the problem. Empty if it has no problem.
    pub reason: String,
    /// Referenced space in bytes. Absent until the node has reported it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub allocated_bytes: Option<u64>,
    /// Exclusive space in bytes: the referenced space that is not shared and is freed on deletion. Absent if
    /// the node has not reported it or cannot determine it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub own_bytes: Option<u64>,
    /// During a rebuild: bytes that are known to match the source.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub copied_bytes: Option<u64>,
}

/// A point-in-time image of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Snapshot {
    /// Volume name.
    pub volume: String,
    /// The Kubernetes claim of the volume, as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// Snapshot name.
    pub name: String,
    /// Unique ID of the snapshot.
    pub id: String,
    /// Size in bytes of the volume when the snapshot was taken.
    pub size_bytes: u64,
    /// Lifecycle state.
    pub state: SnapshotState,
    /// Why the snapshot failed, or its current problem. Otherwise empty.
    pub reason: String,
    /// When the snapshot was requested.
    pub created: String,
    /// ID of the snapshot group, shared by snapshots that were requested together.
    pub group: String,
    /// Whether other snapshots were requested with it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub grouped: bool,
    /// The snapshot replicas.
    pub copies: Vec<SnapshotCopy>,
    /// Desired number of snapshot replicas: one for each replica of the volume.
    pub wanted_copies: u64,
    /// Catalogue revision of its last change.
    pub revision: u64,
    /// Absent if no freeze was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freeze: Option<SnapshotFreeze>,
}

/// The result of the request to freeze a file system for a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SnapshotFreeze {
    /// The snapshot is not ready.
    Requested,
    /// The file system was frozen while the snapshot was taken.
    Frozen,
    /// No node with a writable attachment had mounted the volume. The snapshot is crash-consistent.
    Skipped,
}

impl SnapshotFreeze {
    /// The result as a phrase for users.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Requested => "freeze requested",
            Self::Frozen => "file system frozen",
            Self::Skipped => "not frozen: no writable file system was mounted",
        }
    }
}

impl Snapshot {
    /// Sums a size over the snapshot replicas that have reported it, if any has.
    pub fn sum(&self, size: impl Fn(&SnapshotCopy) -> Option<u64>) -> Option<u64> {
        self.copies.iter().filter_map(size).reduce(u64::saturating_add)
    }
}
