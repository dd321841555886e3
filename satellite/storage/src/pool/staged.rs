//! Staged data: a replica or snapshot replica that is filled under a temporary name, by an import or a snapshot
//! rebuild.
//!
//! Staged data is never served, found or adopted. It survives a restart, and the next attempt resumes with it. A
//! snapshot replica gets its final name from [`ReplicaStore::publish_snapshot`]. A replica gets it from
//! [`ReplicaStore::open`], which adds the metadata. The caller must flush and [seal](ReplicaData::seal) the data
//! before either.

use std::path::PathBuf;

use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::range::ByteRange;

use super::backing::Key;
use super::checked::Table;
use super::data::ReplicaData;
use super::disk_queue::Background;
use super::snapshots::SnapshotReplicaKey;
use super::store::{Location, ReplicaStore};
use super::table::place::Place;
use super::table::writer::TableWriter;
use super::{file, lvm};

/// A rebuild does not start if less than `1 / RESERVE_DIVISOR` of the pool is free. That space is reserved
/// for the pool's volumes.
const RESERVE_DIVISOR: u64 = 20;

/// Local data that probably has many blocks in common with other data of its pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Base {
    /// Another snapshot replica in the same pool.
    Snapshot(SnapshotReplicaKey),
    /// The current data of a replica in the same pool.
    Replica(VolumeId, ReplicaId),
}

/// Data under a temporary name, open for writing.
#[derive(Debug)]
pub struct Staged {
    /// The data.
    pub data: ReplicaData,
    /// The temporary path, for messages.
    pub path: PathBuf,
    /// The base that the data is a new clone of, if the ranges that it shares with the snapshot need no comparison. A
    /// snapshot has passed on its table. The clone of a replica has an empty one, and must be read.
    pub base: Option<Base>,
}

impl Staged {
    pub(super) fn open(path: PathBuf, size: u64) -> Result<Self, String> {
        let failed = |action, error| format!("cannot {action} {}: {error}", path.display());
        let mut data = ReplicaData::open_to_write(&path).map_err(|error| failed("open", error))?;
        data.resize(size).map_err(|error| failed("resize", error))?;
        Ok(Self {
            data,
            path,
            base: None,
        })
    }

    fn in_background(self, background: Background) -> Self {
        let data = self.data.in_background(background);
        Self { data, ..self }
    }

    /// Keeps the base only if it can stand for the snapshot of `size` bytes, and takes over its table.
    fn inherit(mut self, store: &ReplicaStore, size: u64) -> Result<Self, String> {
        let table = match &self.data.table {
            Table::Building(table) => Some(table),
            Table::None | Table::Sealed(_) => None,
        };
        let is_usable = match self.base {
            None => false,
            Some(Base::Replica(..)) => table.is_some(),
            Some(Base::Snapshot(key)) => {
                let is_intact = store.findings(key, |found| found.damaged.is_clear());
                let base = store
                    .open_snapshot(key)
                    .ok()
                    .filter(|base| is_intact && base.size >= size);
                match (table, base.as_ref().and_then(ReplicaData::sealed_table)) {
                    (Some(table), Some(of_base)) => table.inherit(of_base).map_err(|error| {
                        format!("cannot copy the checksums for {}: {error}", self.path.display())
                    })?,
                    (table, _) => table.is_none() && base.is_some(),
                }
            }
        };
        self.base.take_if(|_| !is_usable);
        Ok(self)
    }

    /// Replaces the table of an earlier attempt with an empty one, or with none.
    fn with_table(mut self, place: Place, size: u64, checksums: bool) -> Result<Self, String> {
        let failed = |error| {
            format!(
                "cannot prepare the checksum table of {}: {error}",
                self.path.display()
            )
        };
        place.unseal().or_else(|_| place.remove()).map_err(failed)?;
        if checksums {
            self.data.table = Table::Building(Box::new(TableWriter::create(place, size).map_err(failed)?));
        } else {
            place.remove().map_err(failed)?;
        }
        Ok(self)
    }
}

impl ReplicaStore {
    /// Creates or resumes the data of a new replica. Returns `None` if the replica is complete: it may hold newer
    /// data than the caller has.
    pub fn stage_replica(&self, key: Key, size: u64, checksums: bool) -> Result<Option<Staged>, String> {
        let prepared = match &self.0 {
            Location::Directory(pool) => file::stage::replica(pool, key)?,
            Location::Thin(store) => {
                lvm::stage::replica(store, key, size).map_err(|error| error.to_string())?
            }
        };
        prepared
            .map(|path| {
                Staged::open(path, size)?
                    .in_background(self.background(key.0))
                    .with_table(Place::of_staged_replica(self, key), size, checksums)
            })
            .transpose()
    }

    /// Returns a function that lists the parts of a range in which a staged replica may hold data. The replica must
    /// not be written any more. In a thin pool, this scans the metadata, which may take minutes.
    pub fn staged_extents<'a>(
        &self,
        key: Key,
        data: &'a ReplicaData,
    ) -> impl Fn(ByteRange) -> Vec<ByteRange> + 'a {
        let mapped = self
            .mapped_chunks(key, data.size)
            .and_then(|chunks| chunks.scanned());
        move |range| match &mapped {
            Some(mapped) => mapped.ranges(range),
            None => data.data_extents(range),
        }
    }

    /// Creates or resumes a snapshot replica. A new one starts as a clone of the first usable base. With
    /// `discard`, the data of an earlier attempt is removed first.
    ///
    /// A snapshot replica that already has the final name is staged again. It may come from an attempt whose
    /// completion was never reported, or from an unknown origin, so it must be compared like any other data.
    pub fn stage_snapshot(
        &self,
        key: SnapshotReplicaKey,
        size: u64,
        bases: &[Base],
        discard: bool,
        checksums: bool,
    ) -> Result<Staged, String> {
        self.forget_findings(key);
        let staged = match &self.0 {
            Location::Directory(pool) => {
                let path = file::stage::unpublish(&self.snapshot_path(key), discard)?;
                let bases = bases.iter().map(|base| (*base, self.path_of(*base)));
                let base = file::stage::snapshot(pool, (key.0, key.2), &path, bases)?;
                Staged::open(path, size).map(|staged| Staged { base, ..staged })
            }
            Location::Thin(store) => {
                lvm::stage::unpublish(store, key, discard).map_err(|error| error.to_string())?;
                lvm::stage::snapshot(store, key, size, bases)
            }
        };
        staged?
            .in_background(self.background(key.0))
            .with_table(Place::of_snapshot(self, key), size, checksums)?
            .inherit(self, size)
    }

    /// The path of a base's data.
    pub fn path_of(&self, base: Base) -> PathBuf {
        match base {
            Base::Snapshot(key) => self.snapshot_path(key),
            Base::Replica(volume, replica) => self.replica_paths((volume, replica)).0,
        }
    }

    /// Durably gives a staged snapshot replica its final name.
    pub fn publish_snapshot(&self, key: SnapshotReplicaKey, staged: Staged) -> Result<(), String> {
        // An open thin volume can be renamed, but later operations may require it to be closed.
        drop(staged);
        match &self.0 {
            Location::Directory(_) => file::stage::publish(&self.snapshot_path(key)),
            Location::Thin(store) => lvm::stage::publish(store, key).map_err(|error| error.to_string()),
        }
    }
}

/// Checks that a pool has enough free space to start a snapshot rebuild.
pub(super) fn check_reserve(free: u64, total: u64) -> Result<(), String> {
    if free < total / RESERVE_DIVISOR {
        return Err(format!("less than 1/{RESERVE_DIVISOR} of the pool is free"));
    }
    Ok(())
}
