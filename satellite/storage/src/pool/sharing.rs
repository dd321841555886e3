//! Sharing of blocks between the files of a pool (reflink), in short steps.
//!
//! A file system shares one extent at a time, which takes 10 to 25 µs, and blocks all writes to the file until it has
//! done the last. Each scattered write makes an extent, so one call for an old volume would stall it for minutes.

use std::fs::File;
use std::io;
use std::path::Path;
use std::thread;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate, fstatfs};
use stor_device::{extent_map, file};
use stor_replication::metadata_format::PAGE;
use stor_replication::range::{BLOCK, ByteRange};

use super::changes::merge;
use super::data::ReplicaData;

/// The magic numbers of the file systems with reflink.
pub(super) const XFS: u32 = 0x5846_5342;
pub(super) const BTRFS: u32 = 0x9123_683e;

/// A step has at most this many extents, which take XFS 3 ms.
const MAX_STEP_EXTENTS: u32 = 128;
/// It also has at most this much shared data on XFS, where other files may have split the reference counts of an extent.
const MAX_STEP_SHARED_BYTES: u64 = 128 << 20;
/// On btrfs, this limit applies to all data, because btrfs reports adjacent extents as one.
const MAX_STEP_BTRFS_BYTES: u64 = 8 << 20;
/// The time between two steps, while clients use the file. They get about half of its time.
pub const STEP_INTERVAL: Duration = Duration::from_millis(3);

/// The end of the step that starts `range`. Without a list of extents, the step is the whole range.
pub(super) fn step_end(file: &File, range: ByteRange) -> u64 {
    let Ok((listed, mut end)) = extent_map::first(file, range.offset..range.end(), MAX_STEP_EXTENTS) else {
        return range.end();
    };
    let is_btrfs = fstatfs(file).is_ok_and(|found| u32::try_from(found.f_type) == Ok(BTRFS));
    let mut budget = if is_btrfs {
        MAX_STEP_BTRFS_BYTES
    } else {
        MAX_STEP_SHARED_BYTES
    };
    for extent in listed.iter().filter(|extent| extent.is_shared || is_btrfs) {
        if extent.bytes() > budget {
            end = extent.range.start + budget;
            break;
        }
        budget -= extent.bytes();
    }
    end.next_multiple_of(BLOCK).min(range.end())
}

/// Makes the empty file `to` a clone of `from`. If that is in use, the clone is no picture of one instant.
pub(super) fn clone_in_steps(to: &File, from: &File, is_in_use: bool) -> io::Result<()> {
    let (size, mut at) = (from.metadata()?.len(), 0);
    while at < size {
        if is_in_use && at > 0 {
            thread::sleep(STEP_INTERVAL);
        }
        let end = step_end(from, ByteRange::new(at, size - at));
        file::clone_range(to, from, at..end)?;
        at = end;
    }
    Ok(())
}

impl ReplicaData {
    /// The end of the first part of `range` that can be shared without a noticeable wait.
    pub fn step_end(&self, range: ByteRange) -> u64 {
        step_end(&self.file, range)
    }

    /// Makes `ranges` share the blocks that `from` has there.
    pub fn share(&self, from: &Self, ranges: Vec<ByteRange>) -> io::Result<()> {
        merge(ranges)
            .iter()
            .try_for_each(|range| file::clone_range(&self.file, &from.file, range.offset..range.end()))
    }

    /// Writes a range that may be shared, and whose neighbours will not be written soon. For an ordinary write, XFS would
    /// reserve 128 KiB around it for some minutes.
    pub fn replace(&self, range: ByteRange, data: &[u8]) -> io::Result<()> {
        if self.chunk.is_none() {
            // Without the hole, the write only needs more space.
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(&self.file, flags, range.offset, range.len).ok();
        }
        self.write(range, data)
    }

    /// Writes `data`, but shares the sectors that the file `relative` has too. That file may change at any time, so the
    /// comparison follows the sharing. A thin volume began as a snapshot of its relative, and needs only the comparison.
    /// After an error, the range must be written again.
    pub fn write_sharing(&self, relative: &Path, range: ByteRange, data: &[u8]) -> io::Result<()> {
        if self.chunk.is_none() {
            self.share(&Self::open(relative)?, vec![range])?;
        }
        let shared = self.read(range)?;
        let differs = shared
            .chunks(PAGE)
            .zip(data.chunks(PAGE))
            .map(|(old, new)| old != new);
        let mut at = 0;
        for run in differs.collect::<Vec<_>>().chunk_by(PartialEq::eq) {
            let part = data
                .get(at..at + run.len() * PAGE)
                .ok_or(io::ErrorKind::InvalidInput)?;
            if run.contains(&true) {
                self.replace(ByteRange::new(range.offset + at as u64, part.len() as u64), part)?;
            }
            at += part.len();
        }
        Ok(())
    }
}
