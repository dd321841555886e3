//! File pools: replicas stored as sparse files in a directory.
//!
//! [`Pool::open`] refuses a directory that cannot hold replicas safely, and says why and what to do.
//! [`Pool::usage`] tells the truth of the file system, not an estimate.

mod forbidden_paths;
pub mod replica_files;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use stor_replication::ids::CacheId;
use uuid::Uuid;

use super::disk::diskseq::Drive;
use super::marker::{self, Marker};
use super::probe::{self, Snapshots};
use super::{FULL_BELOW, Opener, PoolError, PoolSpec, Usage, write_cache_id};
use crate::failpoint;

/// A directory that was found good. Held until dropped: no other process can open it.
#[derive(Debug)]
pub struct Pool {
    spec: PoolSpec,
    marker: Marker,
    drive: Drive,
    snapshots: Snapshots,
    _lock: File,
}

impl Pool {
    /// Checks the directory and takes it. Writes the marker at the first use.
    pub fn open(spec: &PoolSpec, opener: &Opener) -> Result<Self, PoolError> {
        let path = spec.path.as_path();
        if !path.is_absolute() {
            return Err(PoolError::Relative {
                path: path.to_owned(),
            });
        }
        let metadata = fs::metadata(path).map_err(|source| look_error(path, source))?;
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
            forbidden_paths::may_be_pool(path)?;
        }
        let usage = usage(path)?;
        let abilities = probe::probe(path).map_err(|source| write_error(path, source, usage.free));
        let (marker, snapshots) = match (found, abilities) {
            (_, Ok(abilities)) if !abilities.direct => {
                return Err(PoolError::NoDirectIo {
                    path: path.to_owned(),
                });
            }
            (Some(marker), Ok(abilities)) => {
                if let Some(reason) = abilities.unsuitable {
                    tracing::warn!(pool = spec.name, path = %path.display(), %reason, "the pool should be moved");
                }
                (marker, abilities.snapshots)
            }
            // What is there is served as long as it can be read; `usage` goes on saying what is wrong.
            (Some(marker), Err(PoolError::Full { .. } | PoolError::ReadOnly { .. })) => {
                (marker, Snapshots::Copy)
            }
            (None, Ok(_)) if usage.free < FULL_BELOW => {
                return Err(PoolError::Full {
                    path: path.to_owned(),
                    free: usage.free,
                });
            }
            (None, Ok(abilities)) => {
                if let Some(reason) = abilities.unsuitable {
                    return Err(system("create a pool in", path, io::Error::other(reason)));
                }
                let marker = Marker::new(&opener.node, &spec.name);
                marker::write(path, &marker)?;
                failpoint::point("pool-marked");
                (marker, abilities.snapshots)
            }
            (_, Err(error)) => return Err(error),
        };
        Ok(Self {
            spec: spec.clone(),
            marker,
            drive: Drive::under(path, &metadata),
            snapshots,
            _lock: lock,
        })
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.spec.path
    }

    /// Id in the marker.
    pub fn id(&self) -> Uuid {
        self.marker.id
    }

    /// How snapshots are made.
    pub fn snapshots(&self) -> Snapshots {
        self.snapshots
    }

    /// Capacity and free space now.
    pub fn usage(&self) -> Result<Usage, PoolError> {
        usage(self.path())
    }

    /// Why nothing new can be put into the pool now, if so.
    pub fn obstacle(&self, usage: Usage) -> Option<PoolError> {
        let path = self.path().to_owned();
        let read_only = rustix::fs::statvfs(self.path())
            .is_ok_and(|info| info.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY));
        if read_only {
            return Some(PoolError::ReadOnly { path });
        }
        match marker::read(self.path()) {
            Ok(Some(marker)) if marker.id == self.marker.id => {}
            Ok(Some(marker)) => {
                return Some(PoolError::Exchanged {
                    path,
                    pool: self.spec.name.clone(),
                    found: marker.id,
                    expected: self.marker.id,
                });
            }
            Ok(None) => {
                let pool = self.spec.name.clone();
                return Some(PoolError::MarkerGone { path, pool });
            }
            Err(error) => return Some(error.into()),
        }
        (usage.free < FULL_BELOW).then_some(PoolError::Full {
            path,
            free: usage.free,
        })
    }

    /// Whether the path still leads to the file system that was opened. Another one may have been mounted
    /// there since, or the same one again.
    pub fn is_in_place(&self) -> bool {
        // What cannot be looked at is no other file system; the error shows when it is used.
        fs::metadata(self.path()).map_or(true, |metadata| {
            Drive::under(self.path(), &metadata) == self.drive
        })
    }

    /// Identity of the volatile state under the pool: the same as long as the kernel runs and the file
    /// system is on the same drive, which was not away in between.
    pub fn cache(&self, boot: &str) -> CacheId {
        write_cache_id::identity(&write_cache_id::kernel(boot), &[self.drive], self.marker.id)
    }

    /// Gives the directory back when no volume is left in it, so that it can become another pool.
    /// Returns whether it was.
    pub fn retire(self) -> Result<bool, PoolError> {
        if replica_files::has_volumes(self.path())? {
            return Ok(false);
        }
        failpoint::point("pool-to-go");
        marker::remove(self.path()).map_err(|source| system("remove the marker of", self.path(), source))?;
        failpoint::point("pool-given-up");
        Ok(true)
    }
}

fn check_marker(
    spec: &PoolSpec,
    opener: &Opener,
    found: Option<Marker>,
) -> Result<Option<Marker>, PoolError> {
    let path = spec.path.clone();
    let pool = spec.name.clone();
    match (found, opener.known) {
        (None, None) => Ok(None),
        (None, Some(_)) => Err(PoolError::MarkerGone { path, pool }),
        (Some(marker), _) if marker.node != opener.node => Err(PoolError::Used {
            path,
            pool: marker.pool,
            node: marker.node,
        }),
        (Some(marker), _) if marker.pool != spec.name => {
            // A pool of ours that was deleted; when nothing is left of it, its marker is a leftover.
            if opener.pools.contains(&marker.pool) || replica_files::has_volumes(&path)? {
                return Err(PoolError::Used {
                    path,
                    pool: marker.pool,
                    node: marker.node,
                });
            }
            marker::remove(&path).map_err(|source| system("remove the marker of", &path, source))?;
            Ok(None)
        }
        (Some(marker), Some(expected)) if marker.id != expected => Err(PoolError::Exchanged {
            path,
            pool,
            found: marker.id,
            expected,
        }),
        (Some(marker), _) => Ok(Some(marker)),
    }
}

/// Whose the directory is that somebody else holds, as far as its marker says it.
fn locked(spec: &PoolSpec, opener: &Opener) -> PoolError {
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
    let info = rustix::fs::statvfs(path).map_err(|error| system("look at", path, error.into()))?;
    let metadata = fs::metadata(path).map_err(|source| look_error(path, source))?;
    Ok(Usage {
        device: metadata.dev(),
        capacity: info.f_frsize.saturating_mul(info.f_blocks),
        // Blocks kept for root are not counted: a pool must not use up what the system lives on.
        free: info.f_frsize.saturating_mul(info.f_bavail),
        ..Usage::default()
    })
}

fn system(doing: &'static str, path: &Path, source: io::Error) -> PoolError {
    PoolError::System {
        doing,
        path: path.to_owned(),
        source,
    }
}

fn look_error(path: &Path, source: io::Error) -> PoolError {
    match source.kind() {
        io::ErrorKind::NotFound => PoolError::Missing {
            path: path.to_owned(),
        },
        io::ErrorKind::NotADirectory => PoolError::NotADirectory {
            path: path.to_owned(),
        },
        _ => system("look at", path, source),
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
