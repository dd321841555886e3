//! Change maps: the ranges in which two snapshot replicas may differ, taken from the pool's metadata.
//!
//! A map reads no data. It may report ranges that are equal, but never omits one that differs, because a
//! backup would silently keep the old data. Whatever the metadata cannot prove equal is reported as changed.
//!
//! These functions block on disk I/O.

pub mod cache;
pub mod diff;
mod files;
mod tables;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use stor_replication::range::ByteRange;

use crate::pool::data::ReplicaData;
use crate::pool::lvm::change_bitmap::ChangeBitmap;
use crate::pool::lvm::thin_delta::ThinBase;
use crate::pool::lvm::thin_volumes::ThinStore;
use crate::pool::snapshots::SnapshotReplicaKey;
use crate::pool::staged::Base;
use crate::pool::store::{Location, ReplicaStore};
use files::FilePair;
use tables::TablePair;

/// Maximum length of the range in one query. It bounds the memory for extent lists.
const MAX_QUERY_BYTES: u64 = 1 << 30;

/// The ranges in which a snapshot replica may differ from a base, or may hold data if there is no base.
#[derive(Debug)]
pub struct ChangeMap {
    source: Source,
    tables: Option<TablePair>,
    /// The offset from which everything is reported as changed, because the snapshot or the base ends there.
    known_end: u64,
    snapshot_size: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    Copy,
    Verify,
}

#[derive(Debug)]
enum Source {
    Files(FilePair),
    Thin(ChangeBitmap),
    Unknown,
}

impl ChangeMap {
    /// Opens the map of a snapshot replica and other data in the pool `store`. In a thin pool this scans the metadata,
    /// which may take minutes. If that fails, the map reports everything as changed.
    ///
    /// A replica is written, so its map says only that a range was equal at some time.
    pub(super) fn open(
        store: &ReplicaStore,
        snapshot: SnapshotReplicaKey,
        base: Option<Base>,
        purpose: Purpose,
    ) -> io::Result<Self> {
        let snapshot_file = ReplicaData::open(&store.snapshot_path(snapshot))?;
        let base_file = base
            .map(|base| ReplicaData::open(&store.path_of(base)))
            .transpose()?;
        let snapshot_size = snapshot_file.size;
        let known_end = base_file
            .as_ref()
            .map_or(snapshot_size, |base| base.size.min(snapshot_size));
        let source = match &store.0 {
            Location::Directory(_) => Source::Files(FilePair::new(snapshot_file, base_file)?),
            Location::Thin(thin) => {
                // An open thin volume cannot be deleted.
                drop((snapshot_file, base_file));
                scan_thin_pool(
                    (thin, &store.1.is_scan_failing),
                    snapshot,
                    base,
                    purpose,
                    snapshot_size,
                )
            }
        };
        let tables = match base {
            None => TablePair::new(store, snapshot, None)?,
            Some(Base::Snapshot(base)) => TablePair::new(store, snapshot, Some(base))?,
            Some(Base::Replica(..)) => None,
        };
        Ok(Self {
            source,
            tables,
            known_end,
            snapshot_size,
        })
    }

    /// Opens the map of what a verification must read although `base` is good. Returns `None` unless the map [knows what
    /// they share](Self::knows_sharing).
    pub fn to_verify(store: &ReplicaStore, snapshot: SnapshotReplicaKey, base: Base) -> Option<Self> {
        Self::open(store, snapshot, Some(base), Purpose::Verify)
            .ok()
            .filter(Self::knows_sharing)
    }

    /// Whether the pool tells which blocks are shared. Otherwise all data counts as changed.
    pub fn knows_sharing(&self) -> bool {
        match &self.source {
            Source::Files(files) => files.has_comparable_extents,
            Source::Thin(_) => true,
            Source::Unknown => false,
        }
    }

    /// A map that reports everything as changed.
    pub fn unknown() -> Self {
        Self {
            source: Source::Unknown,
            tables: None,
            known_end: 0,
            snapshot_size: 0,
        }
    }

    /// Passes the size that the catalogue records for the base. A base of at least that size was not
    /// truncated, so it counts as zeroes beyond its end. Without this call, all the space by which the volume
    /// has grown is reported as changed.
    #[must_use]
    pub fn with_base_size(mut self, size: u64) -> Self {
        if self.known_end >= size {
            self.known_end = self.snapshot_size;
        }
        self
    }

    /// The sorted, merged ranges within `range` that may differ. `range` is at most 1 GiB long.
    pub fn ranges(&self, range: ByteRange) -> io::Result<Vec<ByteRange>> {
        if range.len > MAX_QUERY_BYTES {
            let message = format!("the range {range} is longer than {MAX_QUERY_BYTES} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let (known, rest) = split(range, self.known_end);
        let mut found = match &self.source {
            Source::Files(files) => files.ranges(known)?,
            Source::Thin(bitmap) => bitmap.ranges(known),
            Source::Unknown => vec![known],
        };
        if let Some(tables) = &self.tables {
            found.extend(tables.ranges(known)?);
        }
        found.push(rest);
        Ok(merge(found))
    }
}

/// The parts of the sorted `ranges` that lie in `range`.
pub fn within(ranges: &[ByteRange], range: ByteRange) -> Vec<ByteRange> {
    let first = ranges.partition_point(|one| one.end() <= range.offset);
    let overlapping = ranges
        .iter()
        .skip(first)
        .take_while(|one| one.offset < range.end());
    overlapping
        .map(|one| split(split(*one, range.offset).1, range.end()).0)
        .collect()
}

fn scan_thin_pool(
    (store, is_failing): (&ThinStore, &AtomicBool),
    snapshot: SnapshotReplicaKey,
    base: Option<Base>,
    purpose: Purpose,
    size: u64,
) -> Source {
    let base = base.map(|base| {
        let is_in_use = matches!(base, Base::Replica(..));
        ThinBase {
            name: ThinStore::base_name(base),
            is_in_use,
            // Without a table to compare, only reading a hole shows that it once held data.
            marks_holes: is_in_use && purpose == Purpose::Verify,
        }
    });
    let result = store.changed_chunks(
        &ThinStore::base_name(Base::Snapshot(snapshot)),
        base.as_ref(),
        size,
    );
    // Only the first failure in a row is logged.
    let was_failing = is_failing.swap(result.is_err(), Ordering::Relaxed);
    if let (Err(error), false) = (&result, was_failing) {
        tracing::warn!(pool = %store.path().display(), %error, "cannot get changed blocks from the pool's metadata; snapshots are read in full");
    }
    result.map_or(Source::Unknown, Source::Thin)
}

/// Splits a range at an offset. Either part may be empty.
fn split(range: ByteRange, at: u64) -> (ByteRange, ByteRange) {
    let at = at.clamp(range.offset, range.end());
    (
        ByteRange::new(range.offset, at - range.offset),
        ByteRange::new(at, range.end() - at),
    )
}

/// Sorts ranges, joins those that touch or overlap, and drops empty ones.
pub fn merge(mut ranges: Vec<ByteRange>) -> Vec<ByteRange> {
    ranges.retain(|range| range.len > 0);
    ranges.sort_by_key(|range| range.offset);
    ranges.dedup_by(|next, last| {
        let touches = next.offset <= last.end();
        if touches {
            last.len = last.len.max(next.end() - last.offset);
        }
        touches
    });
    ranges
}
