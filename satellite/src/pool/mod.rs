//! Pools: where the replicas of volumes are. [`backing`] is what all kinds have in common, [`mod@file`] the kind
//! `file` and [`lvm`] the kind `lvm-thin`.
//!
//! Everything here blocks on the disk; the agent calls it from threads made for that, so that one sick
//! disk holds up its own pool only.

pub mod backing;
pub mod checks;
pub mod disk;
pub(crate) mod extents;
pub mod file;
pub mod lvm;
pub mod marker;
pub mod mounts;
pub mod orphans;
pub mod probe;
mod serial_executor;
pub mod subprocess;
pub mod write_cache_id;

use std::io;
use std::path::PathBuf;

use thiserror::Error;
use uuid::Uuid;

use self::file::replica_files::FilesError;
use self::lvm::{Thin, ThinError};
use self::marker::{MARKER, MarkerError};
use self::write_cache_id::Cache;

pub use stor_proto::FULL_BELOW;

/// Why a directory is no pool, or cannot be used as one now.
#[derive(Debug, Error)]
pub enum PoolError {
    /// Nothing is at the path.
    #[error("{} does not exist; make the directory, or mount the disk that holds it", path.display())]
    Missing {
        /// The directory.
        path: PathBuf,
    },
    /// A file, a device.
    #[error("{} is not a directory", path.display())]
    NotADirectory {
        /// What it is.
        path: PathBuf,
    },
    /// The path depends on where the satellite was started.
    #[error("{} is not an absolute path", path.display())]
    Relative {
        /// The path.
        path: PathBuf,
    },
    /// Nothing can be written.
    #[error("{} is read-only; mount its file system writable, and check the kernel's log for disk errors", path.display())]
    ReadOnly {
        /// The directory.
        path: PathBuf,
    },
    /// No `O_DIRECT`: acknowledged writes would be in the page cache only.
    #[error("the file system of {} has no direct I/O (O_DIRECT), which a pool needs; use ext4, XFS or btrfs", path.display())]
    NoDirectIo {
        /// The directory.
        path: PathBuf,
    },
    /// The marker names another pool or node.
    #[error("{} is already pool {pool} of node {node}; use another directory, or, when that pool is no \
             more, delete {}/{MARKER}", path.display(), path.display())]
    Used {
        /// The directory.
        path: PathBuf,
        /// The pool.
        pool: String,
        /// Its node.
        node: String,
    },
    /// A pool around it: each would count the other's replicas as its own space, and look for its own in them.
    #[error("{} is inside {}, which is pool {pool} of node {node}; use a directory beside it", path.display(), outer.display())]
    Nested {
        /// The directory.
        path: PathBuf,
        /// The pool's directory around it.
        outer: PathBuf,
        /// The pool.
        pool: String,
        /// Its node.
        node: String,
    },
    /// Programs and settings live there, or it is cleared now and then.
    #[error("{} is a directory of the system; make one for the pool, such as /srv/stor, or mount a disk for it", path.display())]
    OfTheSystem {
        /// The directory.
        path: PathBuf,
    },
    /// Another process holds it.
    #[error("{} is in use by another running satellite", path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// The node has used this pool before, and now its marker is gone.
    #[error("{} has no {MARKER} although this node has used it as pool {pool}: is its file system mounted?", path.display())]
    MarkerGone {
        /// The directory.
        path: PathBuf,
        /// The pool.
        pool: String,
    },
    /// The marker is that of another directory.
    #[error("{} is another directory than the one this node has used as pool {pool} (its {MARKER} has id \
             {found}, expected {expected}): is the right file system mounted?", path.display())]
    Exchanged {
        /// The directory.
        path: PathBuf,
        /// The pool.
        pool: String,
        /// What the marker says.
        found: Uuid,
        /// What was recorded.
        expected: Uuid,
    },
    /// No room.
    #[error("the file system of {} is full ({free} bytes free); free some space or grow it", path.display())]
    Full {
        /// The directory.
        path: PathBuf,
        /// What is left.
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
    /// The system refused something else.
    #[error("cannot {doing} {}: {source}", path.display())]
    System {
        /// What was tried.
        doing: &'static str,
        /// The directory.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
}

impl PoolError {
    /// Whether a pool with this obstacle has lost its storage. The other obstacles only stop new replicas.
    pub fn is_storage_failure(&self) -> bool {
        !matches!(
            self,
            Self::Full { .. }
                | Self::Thin(
                    ThinError::Full { .. }
                        | ThinError::MetadataFull { .. }
                        | ThinError::OthersMissing { .. }
                        | ThinError::Command(_)
                )
        )
    }
}

/// What the catalogue says of a pool.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolSpec {
    /// Its name, the same on every node.
    pub name: String,
    /// The directory; of a thin pool, `/dev/VG/POOL`.
    pub path: PathBuf,
    /// What kind it is of.
    pub kind: Kind,
}

impl PoolSpec {
    /// As a pool is opened to be given up: for that nothing is made, wiped, or taken that was not Stor's.
    #[must_use]
    pub fn leaving(&self) -> Self {
        let mut spec = self.clone();
        if let Kind::Thin(thin) = &mut spec.kind {
            (thin.make, thin.adopt) = (false, false);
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
    Thin(Thin),
}

/// Who opens a pool, and what it knows about it.
#[derive(Clone, Debug, Default)]
pub struct Opener {
    /// This node.
    pub node: String,
    /// The cluster it is in; empty while that is not known.
    pub cluster: String,
    /// Id of the marker, when this node has used the pool at this path before.
    pub known: Option<Uuid>,
    /// Of a thin pool: its volatile state at the last look.
    pub cache: Option<Cache>,
    /// Names of all pools of this node.
    pub pools: Vec<String>,
}

/// Space in a pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// Of the file system.
    pub capacity: u64,
    /// Of the file system, for us.
    pub free: u64,
    /// The kernel's number of the file system, or of the thin pool.
    pub device: u64,
    /// Of a thin pool: bytes of its metadata.
    pub metadata_capacity: u64,
    /// Of a thin pool: bytes of it in use.
    pub metadata_used: u64,
}
