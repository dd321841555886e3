//! The stored parts of a replica: their creation, opening and growth.

mod grow;
mod metadata_damage;
pub(super) mod new_metadata;
pub mod open;

use std::collections::BTreeSet;
use std::path::PathBuf;

use stor_replication::ids::{CacheId, Lineage, ReplicaId, SnapshotId, VolumeId};
use stor_replication::metadata_format::{DataFormat, Source};

use super::snapshots::SnapshotReplicaKey;
use super::store::ReplicaStore;

/// A replica to serve.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaSpec {
    /// Volume id.
    pub volume: VolumeId,
    /// Replica id.
    pub replica: ReplicaId,
    /// The storage of the replica's pool.
    pub store: ReplicaStore,
    /// File or device with the data.
    pub data: PathBuf,
    /// File or device with superblock and maps.
    pub meta: PathBuf,
    /// Volume size in bytes.
    pub size: u64,
    /// The lineage that the replica must belong to.
    pub lineage: Lineage,
    /// The format to record. With `None`, the replica keeps its record.
    pub format: Option<DataFormat>,
    /// Whether the replica should have checksums. With `None`, it keeps its mode, and a new one has none.
    pub checksums: Option<bool>,
    /// Whether to create the replica if its files do not exist. `Some(true)` creates an empty in-sync
    /// replica. `Some(false)` creates one that needs a full resync. With `None`, absent files are reported as
    /// [`open::OpenError::Missing`].
    pub create: Option<bool>,
    /// The snapshot replica in the same pool from which a new replica's data is initialized.
    pub source: Option<SnapshotReplicaKey>,
    /// A file or thin volume in the same pool with which the replica shares what it can, during its first resync.
    pub relative: Option<PathBuf>,
    /// With `create`: the unfinished data file or thin volume holds the initial data, and is flushed.
    pub downloaded: bool,
    /// With `create`: the replica fills from this source.
    pub fills_from: Option<Source>,
    /// The write cache id of the pool.
    pub cache: CacheId,
    /// The snapshots that may currently be created from this replica.
    pub snapshots: BTreeSet<SnapshotId>,
}
