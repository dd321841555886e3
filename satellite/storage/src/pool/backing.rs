//! The interface between the agent and the storage behind a pool, common to all pool kinds.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::Path;

use stor_replication::ids::{CacheId, ReplicaId, VolumeId};
use stor_replication::metadata_format::Superblock;
use uuid::Uuid;

use super::disk::footprint::Footprint;
use super::file::Pool;
use super::lvm::command::Lvm;
use super::lvm::growth::Extension;
use super::lvm::{self, ThinPool};
use super::marker;
use super::probe::SnapshotMethod;
use super::store::ReplicaStore;
use super::write_cache_id::WriteCache;
use super::{Kind, OpenContext, PoolError, PoolSpec, Usage};

/// Identifies a replica by volume id and replica id.
pub type Key = (VolumeId, ReplicaId);

/// The keys that a volume's replicas can have.
pub fn replica_keys(volume: VolumeId) -> RangeInclusive<Key> {
    (volume, ReplicaId(0))..=(volume, ReplicaId(u32::MAX))
}

/// An open, validated pool. Methods block on the disk, so call them from dedicated threads. Every method is
/// idempotent.
pub trait Backing: fmt::Debug + Send {
    /// The pool's path as recorded in the catalogue.
    fn path(&self) -> &Path;
    /// The pool's unique id.
    fn id(&self) -> Uuid;
    /// The location of the pool's replicas.
    fn store(&self) -> ReplicaStore;
    /// The snapshot method that the pool supports.
    fn snapshots(&self) -> SnapshotMethod;
    /// The pool's write cache id. It stays the same until the node reboots or a drive is disconnected.
    ///
    /// `before` is the record returned by the previous call. The caller must persist the new record before it
    /// reports the id.
    fn write_cache(&self, boot: &str, before: Option<&WriteCache>) -> (CacheId, Option<WriteCache>);
    /// Whether the path still refers to the storage that was opened.
    fn is_in_place(&self) -> bool;
    /// Refreshes and returns the space usage. The other methods report the state as of the last call to this
    /// method.
    fn usage(&mut self) -> Result<Usage, PoolError>;
    /// The condition, if any, that currently prevents new replicas in the pool.
    fn obstacle(&self, usage: Usage) -> Option<PoolError>;
    /// Examines the disks under the pool.
    fn footprint(&self) -> Footprint;
    /// Describes the changes by hand that would keep the pool from opening as it did, each with its remedy.
    fn drift(&self) -> Vec<String>;
    /// Gives the pool more space. It must be opened again afterwards, because its disks may have changed.
    fn extend(&mut self, extension: &Extension) -> Result<(), PoolError>;
    /// A foreign logical volume, if any, that prevents releasing the pool's disks.
    fn foreign_volume(&self) -> Option<String> {
        None
    }
    /// Releases the lock that keeps a file system from being unmounted, or takes it again.
    fn set_locked(&mut self, _locked: bool) -> Result<(), PoolError> {
        Ok(())
    }
    /// Completes deletions that a crash interrupted, and returns their number.
    fn finish_deletions(&mut self) -> Result<usize, PoolError>;
    /// Activates existing replicas, in one batch where that is cheaper.
    fn activate(&mut self, wanted: &BTreeSet<Key>) -> Result<(), PoolError>;
    /// Whether the replica exists.
    fn has_replica(&self, key: Key) -> bool;
    /// Prepares the pool so that the replica server can create or open a replica. Returns the replica's
    /// allocated bytes.
    fn prepare(&mut self, key: Key) -> Result<u64, PoolError>;
    /// Deletes a replica. The replica must not be open.
    fn delete(&mut self, key: Key) -> Result<(), PoolError>;
    /// Lists all replicas in the pool.
    fn list(&self) -> Result<Vec<Key>, PoolError>;
    /// Reads the superblock of a replica that is not being served.
    fn superblock(&self, key: Key) -> Result<Superblock, String>;
    /// Releases an empty pool so that its storage can be reused. Returns `false` and changes nothing if a
    /// file pool is not empty.
    fn release(self: Box<Self>) -> Result<bool, PoolError>;
}

/// Validates and opens a pool.
pub fn open(spec: &PoolSpec, lvm: &Lvm, opener: &OpenContext) -> Result<Box<dyn Backing>, PoolError> {
    Ok(match &spec.kind {
        Kind::File => Box::new(Pool::open(spec, opener)?),
        Kind::Thin(thin) => Box::new(ThinPool::open(spec, thin, lvm, opener)?),
    })
}

/// Cleans up the remains of a pool that cannot be opened, because it was rejected or its removal was
/// interrupted. `error` is the error from opening it.
pub fn release_remains(
    spec: &PoolSpec,
    lvm: &Lvm,
    opener: &OpenContext,
    error: PoolError,
) -> Result<(), PoolError> {
    match (&spec.kind, error) {
        (Kind::Thin(thin), _) => Ok(lvm::release_remains(spec, thin, lvm, opener)?),
        // The directory does not exist, or belongs to another pool.
        (
            Kind::File,
            PoolError::Missing { .. } | PoolError::NotADirectory { .. } | PoolError::Used { .. },
        ) => Ok(()),
        // The marker is written first and removed last, so without a marker there is nothing to clean up.
        (Kind::File, error) => match marker::read(&spec.path) {
            Ok(None) => Ok(()),
            Ok(Some(_)) | Err(_) => Err(error),
        },
    }
}
