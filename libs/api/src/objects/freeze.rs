//! API objects for snapshots of frozen file systems.

use std::ops::Deref;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::snapshot::{Snapshot, SnapshotSpec};

/// Request to create snapshots. All are taken at the same instant, and either all become ready or none does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = SnapshotsSpec)]
#[non_exhaustive]
pub struct SnapshotsRequest {
    /// 1 to 64 snapshots, each of a different volume.
    pub snapshots: Vec<SnapshotSpec>,
    /// Freeze the mounted file system of each volume. The snapshots fail if one cannot be frozen.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub freeze: bool,
}

impl SnapshotsRequest {
    /// A request for these snapshots.
    pub fn new(snapshots: Vec<SnapshotSpec>, freeze: bool) -> Self {
        Self { snapshots, freeze }
    }
}

/// The result of the request to freeze a file system for a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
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

/// A point-in-time image of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Snapshot)]
#[non_exhaustive]
pub struct SnapshotDetails {
    /// The fields that every release reports.
    #[serde(flatten)]
    #[schema(inline)]
    pub snapshot: Snapshot,
    /// Absent if no freeze was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freeze: Option<SnapshotFreeze>,
}

impl SnapshotDetails {
    /// Adds the result of the freeze to a snapshot.
    pub fn new(snapshot: Snapshot, freeze: Option<SnapshotFreeze>) -> Self {
        Self { snapshot, freeze }
    }
}

impl Deref for SnapshotDetails {
    type Target = Snapshot;

    fn deref(&self) -> &Snapshot {
        &self.snapshot
    }
}
