//! File pools: replicas stored as sparse files in a directory.
//!
//! [`Pool::open`] rejects a directory that cannot hold replicas safely, with an error that gives the reason
//! and the fix. [`Backing::usage`] returns the file system's own figures, not an estimate.

pub(super) mod create;
mod forbidden_paths;
pub mod pre_resync_clone;
pub mod replica_files;
pub mod rescue;
pub mod snapshot;
pub(super) mod snapshot_scan;
pub(super) mod stage;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use stor_replication::ids::CacheId;
use stor_replication::metadata_format::Superblock;
use stor_satellite_control::failpoint;
use uuid::Uuid;

use self::replica_files::{ReplicaFiles, finish_deletions};
use super::backing::{Backing, Key};
use super::disk::diskseq::{self, Drive};
use super::disk::footprint::Footprint;
use super::lvm::growth::Extension;
use super::marker::{self, Marker};
use super::probe::{self, SnapshotMethod};
use super::store::{Location, ReplicaStore};
use super::write_cache_id::WriteCache;
use super::{MIN_POOL_FREE_BYTES, OpenContext, PoolError, PoolSpec, Usage, write_cache_id};

/// An open, validated file pool. The directory stays locked against other processes until this value is
/// dropped.
#[derive(Debug)]
pub struct Pool {
    spec: PoolSpec,
    marker: Marker,
    drive: Drive,
    snapshots: SnapshotMethod,
    lock: Option<File>,
}

impl Pool {
    /// Validates and locks the directory. Writes the marker on first use.
    pub fn open(spec: &PoolSpec, opener: &OpenContext) -> Result<Self, PoolError> {
        let path = spec.path.as_path();
        if !path.is_absolute() {
            return Err(PoolError::Relative {
                path: path.to_owned(),
            });
        }
        let metadata = fs::metadata(path).map_err(|source| stat_error(path, source))?;
        if !metadata.is_dir() {
            return Err(PoolError::NotADirectory {
                path: path.to_owned(),
            });
        }
        let lock = replica_files::lock(path).map_err(|source| system("lock", path, source))?;
        let Some(lock) = lock else {
            return Err(locked(spec, opener));
        };
        let found = check_marker(spec, opener, marker::read(path)?)?;
        if found.is_none() {
            forbidden_paths::check_allowed(path)?;
        }
        let usage = usage(path)?;
        let capabilities = probe::probe(path).map_err(|source| write_error(path, source, usage.free));
        let (marker, snapshots) = match (found, capabilities) {
            (_, Ok(capabilities)) if !capabilities.direct => {
                return Err(PoolError::NoDirectIo {
                    path: path.to_owned(),
                });
            }
            (Some(marker), Ok(capabilities)) => {
                if let Some(reason) = capabilities.unsuitable {
                    tracing::warn!(pool = spec.name, path = %path.display(), %reason, "the pool is on an unsuitable file system and should be moved");
                }
                (marker, capabilities.snapshots)
            }
            // Existing replicas are served as long as they can be read. `usage` continues to report the
            // problem.
            (Some(marker), Err(PoolError::Full { .. } | PoolError::ReadOnly { .. })) => {
                (marker, SnapshotMethod::Copy)
            }
            (None, Ok(_)) if usage.free < MIN_POOL_FREE_BYTES => {
                return Err(PoolError::Full {
                    path: path.to_owned(),
                    free: usage.free,
                });
            }
            (None, Ok(capabilities)) => {
                if let Some(reason) = capabilities.unsuitable {
                    return Err(system("create a pool in", path, io::Error::other(reason)));
                }
                let marker = Marker::new(&opener.node, &spec.name);
                marker::write(path, &marker)?;
                failpoint::point("pool-marked");
                (marker, capabilities.snapshots)
            }
            (_, Err(error)) => return Err(error),
        };
        Ok(Self {
            spec: spec.clone(),
            marker,
            drive: Drive::under(path, &metadata),
            snapshots,
            lock: Some(lock),
        })
    }
}

impl Backing for Pool {
    /// Releases the lock on the directory, or takes it again.
    fn set_locked(&mut self, locked: bool) -> Result<(), PoolError> {
        if !locked {
            self.lock = None;
        } else if self.lock.is_none() {
            let path = self.path().to_owned();
            let lock = replica_files::lock(&path).map_err(|source| system("lock", &path, source))?;
            self.lock = Some(lock.ok_or(PoolError::Locked { path })?);
        }
        Ok(())
    }

    /// The pool's directory.
    fn path(&self) -> &Path {
        &self.spec.path
    }

    /// The pool id from the marker.
    fn id(&self) -> Uuid {
        self.marker.id
    }

    /// The snapshot method that the pool supports.
    fn snapshots(&self) -> SnapshotMethod {
        self.snapshots
    }

    /// The current capacity and free space.
    fn usage(&mut self) -> Result<Usage, PoolError> {
        usage(self.path())
    }

    /// The condition, if any, that currently prevents new replicas in the pool.
    fn obstacle(&self, usage: Usage) -> Option<PoolError> {
        let path = self.path().to_owned();
        let read_only = rustix::fs::statvfs(self.path())
            .is_ok_and(|info| info.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY));
        if read_only {
            return Some(PoolError::ReadOnly { path });
        }
        match marker::read(self.path()) {
            Ok(Some(marker)) if marker.id == self.marker.id => {}
            Ok(Some(marker)) => {
                return Some(PoolError::IdMismatch {
                    path,
                    pool: self.spec.name.clone(),
                    found: marker.id,
                    expected: self.marker.id,
                });
            }
            Ok(None) => {
                let pool = self.spec.name.clone();
                return Some(PoolError::MarkerMissing { path, pool });
            }
            Err(error) => return Some(error.into()),
        }
        (usage.free < MIN_POOL_FREE_BYTES).then_some(PoolError::Full {
            path,
            free: usage.free,
        })
    }

    /// Examines the disks under the pool.
    fn footprint(&self) -> Footprint {
        let found = Footprint::below(self.drive.device);
        if found.disks.is_empty() {
            // btrfs has its own device number.
            return diskseq::source(self.path()).map_or(found, Footprint::below);
        }
        found
    }

    /// Describes a change to the marker that would keep the pool from opening again.
    fn drift(&self) -> Vec<String> {
        let found = marker::read(self.path()).ok().flatten();
        let Marker { id, node, pool, .. } = &self.marker;
        let changed = found.filter(|found| found.id == *id && (&found.node, &found.pool) != (node, pool));
        Vec::from_iter(changed.map(|_| {
            let path = self.path().join(marker::MARKER);
            format!(
                "{} was changed, so the pool will not open again; set its node to {node} and its pool to {pool}",
                path.display()
            )
        }))
    }

    /// Whether the path still refers to the file system that was opened. A different file system may have
    /// been mounted there, or the same one may have been remounted.
    fn is_in_place(&self) -> bool {
        // A failed `stat` does not prove that the file system changed. The error surfaces when the pool is
        // used.
        fs::metadata(self.path()).map_or(true, |metadata| {
            Drive::under(self.path(), &metadata) == self.drive
        })
    }

    /// The pool's write cache id. It stays the same until the node reboots, or the file system's drive
    /// changes or is disconnected.
    fn write_cache(&self, boot: &str, _: Option<&WriteCache>) -> (CacheId, Option<WriteCache>) {
        // The only drive of a file pool is the file system's own device.
        let boot = write_cache_id::effective_boot_id(boot);
        (
            write_cache_id::identity(&boot, &[self.drive], self.marker.id),
            None,
        )
    }

    /// Releases the directory for reuse by another pool if it holds no volumes. Returns whether it was
    /// released.
    fn release(self: Box<Self>) -> Result<bool, PoolError> {
        if replica_files::has_volumes(self.path())? {
            return Ok(false);
        }
        failpoint::point("pool-to-go");
        marker::remove(self.path()).map_err(|source| system("remove the marker of", self.path(), source))?;
        failpoint::point("pool-given-up");
        Ok(true)
    }

    fn store(&self) -> ReplicaStore {
        ReplicaStore::new(self.id(), Location::Directory(self.path().to_owned()))
    }

    fn extend(&mut self, _: &Extension) -> Result<(), PoolError> {
        // It has all the space of its file system.
        Ok(())
    }

    fn finish_deletions(&mut self) -> Result<usize, PoolError> {
        Ok(finish_deletions(self.path())?)
    }

    fn activate(&mut self, _: &BTreeSet<Key>) -> Result<(), PoolError> {
        Ok(())
    }

    fn has_replica(&self, (volume, replica): Key) -> bool {
        ReplicaFiles::of(self.path(), volume, replica).meta.exists()
    }

    fn prepare(&mut self, (volume, replica): Key) -> Result<u64, PoolError> {
        let files = ReplicaFiles::of(self.path(), volume, replica);
        files.prepare()?;
        Ok(files.allocated()?)
    }

    fn delete(&mut self, (volume, replica): Key) -> Result<(), PoolError> {
        Ok(ReplicaFiles::of(self.path(), volume, replica).delete()?)
    }

    fn list(&self) -> Result<Vec<Key>, PoolError> {
        Ok(replica_files::list(self.path())?)
    }

    fn superblock(&self, (volume, replica): Key) -> Result<Superblock, String> {
        replica_files::superblock(self.path(), volume, replica)
    }
}

fn check_marker(
    spec: &PoolSpec,
    opener: &OpenContext,
    found: Option<Marker>,
) -> Result<Option<Marker>, PoolError> {
    let path = spec.path.clone();
    let pool = spec.name.clone();
    let is_new = opener.known_id.is_none() && !opener.is_established;
    match (found, opener.known_id) {
        (None, _) if is_new => Ok(None),
        (None, _) => Err(PoolError::MarkerMissing { path, pool }),
        (Some(marker), _) if marker.node != opener.node => Err(PoolError::Used {
            path,
            pool: marker.pool,
            node: marker.node,
        }),
        (Some(marker), _) if marker.pool != spec.name => {
            // The marker names another pool of this node. It is stale if that pool was deleted and no volumes
            // remain.
            if !is_new || opener.pools.contains(&marker.pool) || replica_files::has_volumes(&path)? {
                return Err(PoolError::Used {
                    path,
                    pool: marker.pool,
                    node: marker.node,
                });
            }
            marker::remove(&path).map_err(|source| system("remove the marker of", &path, source))?;
            Ok(None)
        }
        (Some(marker), Some(expected)) if marker.id != expected => Err(PoolError::IdMismatch {
            path,
            pool,
            found: marker.id,
            expected,
        }),
        (Some(marker), _) => Ok(Some(marker)),
    }
}

/// The error for a directory that another process has locked. Names the owner if the marker shows a different
/// one.
fn locked(spec: &PoolSpec, opener: &OpenContext) -> PoolError {
    let path = spec.path.clone();
    match marker::read(&path) {
        Ok(Some(marker)) if marker.node != opener.node || marker.pool != spec.name => PoolError::Used {
            path,
            pool: marker.pool,
            node: marker.node,
        },
        _ => PoolError::Locked { path },
    }
}

fn usage(path: &Path) -> Result<Usage, PoolError> {
    let space = stor_device::file::space(path).map_err(|error| system("stat", path, error))?;
    let metadata = fs::metadata(path).map_err(|source| stat_error(path, source))?;
    Ok(Usage {
        device: metadata.dev(),
        capacity: space.total,
        // Exclude the blocks reserved for root, so that a pool cannot use up the space that the system needs.
        free: space.available,
        ..Usage::default()
    })
}

fn system(operation: &'static str, path: &Path, source: io::Error) -> PoolError {
    PoolError::System {
        operation,
        path: path.to_owned(),
        source,
    }
}

fn stat_error(path: &Path, source: io::Error) -> PoolError {
    match source.kind() {
        io::ErrorKind::NotFound => PoolError::Missing {
            path: path.to_owned(),
        },
        io::ErrorKind::NotADirectory => PoolError::NotADirectory {
            path: path.to_owned(),
        },
        _ => system("stat", path, source),
    }
}

fn write_error(path: &Path, source: io::Error, free: u64) -> PoolError {
    match source.kind() {
        io::ErrorKind::StorageFull => PoolError::Full {
            path: path.to_owned(),
            free,
        },
        io::ErrorKind::ReadOnlyFilesystem => PoolError::ReadOnly {
            path: path.to_owned(),
        },
        _ => system("write a file in", path, source),
    }
}
