//! Change maps in file pools.
//!
//! On XFS and btrfs, a range is unchanged if both files have a hole there or share the same blocks. On other
//! file systems only common holes are known to be unchanged.

use std::io;

use rustix::fs::{fstat, fstatfs};
use stor_device::extent_map::{self, Mapping};
use stor_replication::range::ByteRange;

use super::split;
use crate::pool::data::ReplicaData;
use crate::pool::sharing::{BTRFS, XFS};

/// A snapshot replica and its base. Both stay open, so that deleting one cannot free its blocks for reuse.
#[derive(Debug)]
pub(super) struct FilePair {
    snapshot: ReplicaData,
    base: Option<ReplicaData>,
    pub(super) has_comparable_extents: bool,
}

impl FilePair {
    pub(super) fn new(snapshot: ReplicaData, base: Option<ReplicaData>) -> io::Result<Self> {
        let kind = u32::try_from(fstatfs(&snapshot.file)?.f_type);
        let is_same_file_system = match &base {
            Some(base) => fstat(&base.file)?.st_dev == fstat(&snapshot.file)?.st_dev,
            None => true,
        };
        Ok(Self {
            snapshot,
            base,
            // Their physical addresses are unique within a file system.
            has_comparable_extents: is_same_file_system && matches!(kind, Ok(XFS | BTRFS)),
        })
    }

    /// The parts of `range` that may differ, in any order. They may overlap.
    pub(super) fn ranges(&self, range: ByteRange) -> io::Result<Vec<ByteRange>> {
        let files = || std::iter::once(&self.snapshot).chain(&self.base);
        let found = if self.has_comparable_extents {
            self.compare_extents(range)?
        } else {
            files()
                .flat_map(|file| file.data_extents(split(range, file.size).0))
                .collect()
        };
        // The missing part of a truncated file looks like a hole.
        for file in files() {
            if u64::try_from(fstat(&file.file)?.st_size) != Ok(file.size) {
                return Err(io::Error::other(
                    "the size of a snapshot replica changed while it was open",
                ));
            }
        }
        Ok(found)
    }

    fn compare_extents(&self, range: ByteRange) -> io::Result<Vec<ByteRange>> {
        let list = |file: &ReplicaData| {
            extent_map::mappings(&file.file, range.offset..split(range, file.size).0.end())
        };
        let snapshot = list(&self.snapshot)?;
        let Some(base) = &self.base else {
            return Ok(differences(&snapshot, &[], range));
        };
        let mut found = differences(&snapshot, &list(base)?, range);
        // Defragmentation or a btrfs balance may have moved the snapshot's blocks after they were listed, and
        // the base's blocks to their old address. An address counts only if the snapshot still has it.
        found.extend(differences(&snapshot, &list(&self.snapshot)?, range));
        Ok(found)
    }
}

/// What a file holds at an offset.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Hole,
    /// Shared blocks at this physical address.
    Shared(u64),
    /// Data that cannot be identified without reading it.
    Opaque,
}

/// The parts of `range` in which two extent lists do not prove equal contents.
pub(super) fn differences(mut left: &[Mapping], mut right: &[Mapping], range: ByteRange) -> Vec<ByteRange> {
    let (mut found, mut at) = (Vec::new(), range.offset);
    while at < range.end() {
        let ((old, left_end), (new, right_end)) = (advance(&mut left, at), advance(&mut right, at));
        let end = left_end.min(right_end).min(range.end());
        if old != new || new == Content::Opaque {
            found.push(ByteRange::new(at, end - at));
        }
        at = end;
    }
    found
}

/// Skips the extents that end before `at`. Returns the content at `at` and the offset at which it ends.
fn advance(extents: &mut &[Mapping], at: u64) -> (Content, u64) {
    while extents.first().is_some_and(|first| first.range.end <= at) {
        extents.split_off_first();
    }
    match extents.first() {
        None => (Content::Hole, u64::MAX),
        Some(next) if at < next.range.start => (Content::Hole, next.range.start),
        Some(extent) => {
            let address = extent
                .shared_at
                .and_then(|start| start.checked_add(at - extent.range.start));
            (address.map_or(Content::Opaque, Content::Shared), extent.range.end)
        }
    }
}
