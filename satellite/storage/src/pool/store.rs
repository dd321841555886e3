//! The operations on a pool's replicas that differ between the kinds of pools.
//!
//! This module only dispatches. The implementations are in [`super::file`] and [`super::lvm`].

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use stor_replication::ids::{SnapshotId, VolumeId};
use stor_replication::replica::SnapshotError;
use uuid::Uuid;

use super::backing::Key;
use super::changes::{ChangeMap, Purpose};
use super::checked::Table;
use super::data::ReplicaData;
use super::disk_queue::{Background, DiskQueue};
use super::file::replica_files::{self, ReplicaFiles};
use super::file::snapshot::{self, SnapshotOutcome};
use super::live::LivePool;
use super::lvm::crash_recovery::Repair;
use super::lvm::mapped_chunks::MappedChunks;
use super::lvm::thin_volumes::{Part, ThinStore};
use super::opened_files::OpenedFiles;
use super::snapshots::SnapshotReplicaKey;
use super::staged::Base;
use super::table::place::Place;
use super::table::reader::TableReader;
use super::{PoolError, checks, lvm, marker};

/// A handle to the replicas of one pool. Methods that do more than compute a path block on the disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaStore(pub(super) Location, pub(super) Arc<LivePool>);

/// Where a pool keeps its replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Location {
    /// Files in a directory.
    Directory(PathBuf),
    /// Thin volumes in an LVM thin pool.
    Thin(ThinStore),
}

/// A request for a snapshot of a served replica.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotRequest<'a> {
    /// The replica.
    pub key: Key,
    /// The snapshot to create.
    pub snapshot: SnapshotId,
    /// The files that are being served.
    pub files: &'a OpenedFiles,
    /// The replica's size in bytes.
    pub size: u64,
    /// The bytes that other snapshots in the pool may still allocate.
    pub reserved: u64,
    /// Whether the replica has checksums.
    pub has_checksums: bool,
}

impl SnapshotRequest<'_> {
    /// The path of the snapshot in a file pool.
    fn file_path(&self) -> Result<PathBuf, SnapshotError> {
        // A snapshot is taken from the data's path, which may lead to another file by now.
        self.files.check(self.size).map_err(|_| SnapshotError::Failed)?;
        Ok(replica_files::snapshot_path(
            &self.files.data.path,
            self.snapshot,
            self.key.1,
        ))
    }
}

impl Location {
    fn path(&self) -> PathBuf {
        match self {
            Self::Directory(path) => path.clone(),
            Self::Thin(store) => store.path(),
        }
    }
}

impl ReplicaStore {
    /// The store of the pool with this ID.
    pub(super) fn new(id: Uuid, location: Location) -> Self {
        let live = LivePool::of(id, location.path());
        Self(location, live)
    }

    /// The store of a directory that has no pool marker, for tests.
    pub fn directory(path: PathBuf) -> Self {
        Self::new(Uuid::nil(), Location::Directory(path))
    }

    /// The path of the pool. It is unique among the present pools of a node.
    pub fn location(&self) -> PathBuf {
        self.0.path()
    }

    /// The queue for the pool's disk.
    pub fn queue(&self) -> &DiskQueue {
        &self.1.queue
    }

    /// The paths of a replica's data and metadata.
    pub fn replica_paths(&self, (volume, replica): Key) -> (PathBuf, PathBuf) {
        match &self.0 {
            Location::Directory(path) => {
                let files = ReplicaFiles::of(path, volume, replica);
                (files.data, files.meta)
            }
            Location::Thin(store) => (
                store.device(volume, replica, Part::Data),
                store.device(volume, replica, Part::Meta),
            ),
        }
    }

    /// The place in the pool's queue for background work on `volume`.
    pub(super) fn background(&self, volume: VolumeId) -> Background {
        let queue = self.queue().clone();
        Background { queue, volume }
    }

    /// The path of a snapshot replica.
    pub fn snapshot_path(&self, (volume, snapshot, replica): SnapshotReplicaKey) -> PathBuf {
        match &self.0 {
            Location::Directory(path) => {
                let data = ReplicaFiles::of(path, volume, replica).data;
                replica_files::snapshot_path(&data, snapshot, replica)
            }
            Location::Thin(store) => store.snapshot_device(volume, snapshot, replica),
        }
    }

    /// Checks whether a snapshot can be created without delay. `in_progress` says that an earlier attempt is
    /// still being copied.
    pub fn check_snapshot(
        &self,
        request: SnapshotRequest<'_>,
        in_progress: bool,
    ) -> Result<(), SnapshotError> {
        let ((volume, replica), data) = (request.key, &request.files.data.path);
        match &self.0 {
            Location::Directory(_) => {
                snapshot::check(data, &request.file_path()?, in_progress, request.reserved)
            }
            Location::Thin(store) => {
                let (table, pool) = (
                    Place::of_snapshot(self, (volume, request.snapshot, replica)),
                    store.path(),
                );
                let size = request.has_checksums.then_some(request.size);
                // An LVM command after the snapshot would delay the other members of its group.
                lvm::replica::check_snapshot(store, volume, request.snapshot, replica, move || {
                    table
                        .unseal()
                        .and_then(|()| {
                            size.map_or_else(|| table.remove(), |size| table.create(size).map(drop))
                        })
                        .map_err(|error| {
                            snapshot::to_snapshot_error("prepare a checksum table in", &pool, &error)
                        })
                })
            }
        }
    }

    /// Creates a snapshot replica, replacing the result of an earlier attempt. Writes must be quiesced.
    pub fn snapshot(&self, request: SnapshotRequest<'_>) -> Result<SnapshotOutcome, SnapshotError> {
        let ((volume, replica), data) = (request.key, &request.files.data.path);
        let key = (volume, request.snapshot, replica);
        Place::of_snapshot(self, key)
            .unseal()
            .map_err(|error| snapshot::to_snapshot_error("invalidate a checksum table of", data, &error))?;
        self.forget_findings(key);
        match &self.0 {
            Location::Directory(_) => {
                snapshot::take(data, &request.file_path()?, request.size, request.reserved)
            }
            Location::Thin(store) => lvm::replica::create_snapshot(store, volume, request.snapshot, replica)
                .map(|()| SnapshotOutcome::Complete),
        }
    }

    /// Opens a snapshot replica for reading. If it has a checksum table, every read is checked.
    pub fn open_snapshot(&self, key: SnapshotReplicaKey) -> io::Result<ReplicaData> {
        let mut data = ReplicaData::open(&self.snapshot_path(key))?.in_background(self.background(key.0));
        data.table =
            TableReader::open(self, key)?.map_or(Table::None, |table| Table::Sealed(Box::new(table)));
        Ok(match &self.0 {
            Location::Directory(_) => data,
            Location::Thin(store) => {
                data.of_thin_volume(store, ThinStore::snapshot_name(key.0, key.1, key.2))
            }
        })
    }

    /// The ranges in which a snapshot replica may differ from `base`. In a thin pool this may take minutes.
    pub fn changed_ranges(
        &self,
        snapshot: SnapshotReplicaKey,
        base: Option<SnapshotReplicaKey>,
    ) -> io::Result<ChangeMap> {
        ChangeMap::open(self, snapshot, base.map(Base::Snapshot), Purpose::Copy)
    }

    /// The allocation map of a replica of `size` bytes, if its holes can be found only in the pool's metadata.
    /// Does not block.
    pub fn mapped_chunks(&self, (volume, replica): Key, size: u64) -> Option<MappedChunks> {
        match &self.0 {
            Location::Directory(_) => None,
            Location::Thin(store) => {
                MappedChunks::new(store, ThinStore::name(volume, replica, Part::Data), size)
            }
        }
    }

    /// The pool's free bytes, as reported by the kernel.
    pub fn free_bytes(&self) -> io::Result<u64> {
        match &self.0 {
            Location::Directory(path) => Ok(stor_device::file::space(path)?.available),
            Location::Thin(store) => {
                let (_, status) = store.mapped().map_err(io::Error::other)?;
                Ok(status.free_bytes())
            }
        }
    }

    /// Checks without writing whether a pool accepts writes. A file pool always passes, and the following write
    /// tests it.
    pub fn check_writable(&self) -> Result<(), String> {
        match &self.0 {
            Location::Directory(_) => Ok(()),
            Location::Thin(store) => store.check_writable().map_err(|error| error.to_string()),
        }
    }

    /// Tests a file pool's disk with a write, and a thin pool's with reads. The kernel reports whether that can write.
    pub fn io_test(&self) -> Result<(), PoolError> {
        match &self.0 {
            Location::Directory(path) => checks::write_test(path),
            Location::Thin(store) => Ok(store.read_test()?),
        }
    }

    /// The largest volume that the pool's file system can hold, if it has one and the limit is known.
    pub fn max_volume(&self) -> Option<u64> {
        match &self.0 {
            Location::Directory(path) => checks::max_volume(path),
            Location::Thin(_) => None,
        }
    }

    /// Whether the location still holds the pool `id`. Only a directory can be replaced by a mount.
    pub fn holds_pool(&self, id: Uuid) -> bool {
        match &self.0 {
            Location::Directory(path) => matches!(marker::read(path), Ok(Some(found)) if found.id == id),
            Location::Thin(_) => true,
        }
    }

    /// Cleans up after a scan of the pool's metadata whose process was killed.
    pub fn release_stale_scan(&self) -> Result<(), PoolError> {
        match &self.0 {
            Location::Directory(_) => Ok(()),
            Location::Thin(store) => Ok(store.release_stale_metadata_snapshot()?),
        }
    }

    /// The last repair of the pool since this process started.
    pub fn last_repair(&self) -> Option<Repair> {
        match &self.0 {
            Location::Directory(_) => None,
            Location::Thin(store) => store.lvm.last_repair(&store.group),
        }
    }
}
