//! Storage pools, which hold the replicas of volumes. [`backing`] is the common interface, [`mod@file`]
//! implements the kind `file`, and [`lvm`] implements the kind `lvm-thin`.
//!
//! Only this module knows a pool's kind or holds a descriptor of replica data. Other code goes through
//! [`store::ReplicaStore`] and [`data::ReplicaData`], so a change to what is stored needs no change there.
//!
//! Apart from [`registered`], the code blocks on the disk. Callers use dedicated threads, so that a failing disk
//! stalls only its own pool.

pub mod backing;
pub mod changes;
pub mod checked;
mod checks;
pub mod data;
pub mod disk;
pub mod disk_queue;
mod extents;
pub mod file;
pub mod live;
pub mod lvm;
pub mod marker;
pub mod mounts;
pub mod opened_files;
pub mod orphans;
pub mod probe;
pub mod registered;
pub mod replica;
mod serial_executor;
pub mod sharing;
pub mod snapshots;
pub mod staged;
pub mod store;
pub mod subprocess;
pub mod table;
pub mod usage;
pub mod write_cache_id;

use std::io;
use std::path::PathBuf;

use thiserror::Error;
use uuid::Uuid;

use self::file::replica_files::FilesError;
use self::lvm::{ThinError, ThinSpec};
use self::marker::{MARKER, MarkerError};
use self::write_cache_id::WriteCache;

pub use stor_proto::MIN_POOL_FREE_BYTES;

/// The reason why a pool cannot be opened or cannot be used at the moment.
#[derive(Debug, Error)]
pub enum PoolError {
    /// The path does not exist.
    #[error("{} does not exist; create the directory, or mount the disk that contains it", path.display())]
    Missing {
        /// The directory.
        path: PathBuf,
    },
    /// The path is not a directory, for example a file or a device.
    #[error("{} is not a directory", path.display())]
    NotADirectory {
        /// The path.
        path: PathBuf,
    },
    /// The path is relative, so it would depend on the satellite's working directory.
    #[error("{} is not an absolute path", path.display())]
    Relative {
        /// The path.
        path: PathBuf,
    },
    /// The file system is read-only.
    #[error("{} is read-only; mount its file system read-write, and check the kernel log for disk errors", path.display())]
    ReadOnly {
        /// The directory.
        path: PathBuf,
    },
    /// `O_DIRECT` is not supported, so acknowledged writes would be only in the page cache.
    #[error("the file system of {} does not support direct I/O (O_DIRECT), which a pool requires; use ext4, \
         XFS or btrfs", path.display())]
    NoDirectIo {
        /// The directory.
        path: PathBuf,
    },
    /// The marker names another pool or node.
    #[error("{} is already used as pool {pool} of node {node}; use another directory, or delete {}/{MARKER} if \
         that pool no longer exists", path.display(), path.display())]
    Used {
        /// The directory.
        path: PathBuf,
        /// The pool named in the marker.
        pool: String,
        /// The node named in the marker.
        node: String,
    },
    /// The directory is inside another pool. Each pool would count the other's replicas as its own usage and
    /// would search them for its own replicas.
    #[error("{} is inside {}, which is pool {pool} of node {node}; use a directory outside that pool", path.display(), outer.display())]
    Nested {
        /// The directory.
        path: PathBuf,
        /// The directory of the enclosing pool.
        outer: PathBuf,
        /// The name of the enclosing pool.
        pool: String,
        /// The node of the enclosing pool.
        node: String,
    },
    /// The directory holds system programs or configuration, or is cleaned periodically.
    #[error("{} is a system directory; create a dedicated directory for the pool, such as /srv/stor, or mount \
         a disk for it", path.display())]
    SystemDirectory {
        /// The directory.
        path: PathBuf,
    },
    /// Another process has locked the directory.
    #[error("{} is in use by another running satellite", path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// The node has used this pool before, but the marker is missing.
    #[error("{} has no {MARKER}, although this node has used it as pool {pool}; check that its file system is \
         mounted", path.display())]
    MarkerMissing {
        /// The directory.
        path: PathBuf,
        /// The pool.
        pool: String,
    },
    /// The marker's id differs from the recorded id.
    #[error("{} is not the directory that this node used as pool {pool} (its {MARKER} has id {found}, expected \
         {expected}); check that the correct file system is mounted", path.display())]
    IdMismatch {
        /// The directory.
        path: PathBuf,
        /// The pool.
        pool: String,
        /// The id in the marker.
        found: Uuid,
        /// The recorded id.
        expected: Uuid,
    },
    /// The file system is full.
    #[error("the file system of {} is full ({free} bytes free); free some space or extend the file system", path.display())]
    Full {
        /// The directory.
        path: PathBuf,
        /// Free space in bytes.
        free: u64,
    },
    /// See [`MarkerError`].
    #[error(transparent)]
    Marker(#[from] MarkerError),
    /// See [`FilesError`].
    #[error(transparent)]
    Files(#[from] FilesError),
    /// See [`ThinError`].
    #[error(transparent)]
    Thin(#[from] ThinError),
    /// Any other failed system call.
    #[error("cannot {operation} {}: {source}", path.display())]
    System {
        /// The operation that failed.
        operation: &'static str,
        /// The directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl PoolError {
    /// Whether this error means that the pool has lost its storage. The other errors only prevent new
    /// replicas.
    pub fn is_storage_failure(&self) -> bool {
        !matches!(
            self,
            Self::Full { .. }
                | Self::Thin(
                    ThinError::Full { .. }
                        | ThinError::MetadataFull { .. }
                        | ThinError::UnrelatedDisksMissing { .. }
                        | ThinError::Command(_)
                )
        )
    }
}

/// A pool as defined in the catalogue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolSpec {
    /// The pool's name, which is the same on every node.
    pub name: String,
    /// The directory of a file pool, or `/dev/VG/POOL` for a thin pool.
    pub path: PathBuf,
    /// The kind of pool.
    pub kind: Kind,
}

impl PoolSpec {
    /// The spec for opening a pool in order to remove it. With it, nothing is created, wiped or adopted.
    #[must_use]
    pub fn for_removal(&self) -> Self {
        let mut spec = self.clone();
        if let Kind::Thin(thin) = &mut spec.kind {
            (thin.create, thin.adopt) = (false, false);
        }
        spec
    }
}

/// The kinds of pools.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Kind {
    /// A directory.
    #[default]
    File,
    /// An LVM thin pool.
    Thin(ThinSpec),
}

/// The identity of the node that opens a pool, and its recorded state for that pool.
#[derive(Clone, Debug, Default)]
pub struct OpenContext {
    /// This node's name.
    pub node: String,
    /// The cluster id; empty if it is not known yet.
    pub cluster: String,
    /// The pool id, if this node or the catalogue has recorded one.
    pub known_id: Option<Uuid>,
    /// The pool has been ready before, so it must be found and never created.
    pub is_established: bool,
    /// Thin pools only: the write cache record from the last scan.
    pub cache: Option<WriteCache>,
    /// Names of all pools of this node.
    pub pools: Vec<String>,
}

/// The space usage of a pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// Total capacity in bytes.
    pub capacity: u64,
    /// Free bytes that are available to Stor.
    pub free: u64,
    /// The device number of the file system or thin pool.
    pub device: u64,
    /// Thin pools only: metadata size in bytes.
    pub metadata_capacity: u64,
    /// Thin pools only: used metadata in bytes.
    pub metadata_used: u64,
}
