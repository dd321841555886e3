//! The content of one file: its current bytes, and the states that it may have after a power loss.
//!
//! Guarantees: synced data survives every power loss. Each unsynced 4 KiB block independently ends up with
//! its synced content or with any content written since. Structural changes (length and holes) survive in
//! order: if one is lost, all later ones are lost too, together with the data written over them.
//!
//! Non-goals: names and directories.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::rng::LossRng;

/// The unit in bytes that survives or is lost as a whole, unless it is torn.
pub const BLOCK: u64 = 4096;
const SIZE: usize = 4096;
/// Sector size in bytes. A block can be torn only at sector boundaries.
const SECTOR: usize = 512;
/// Maximum number of unsynced versions kept for one block. Beyond this an older version is dropped and cannot
/// reappear, which only makes the simulation less strict.
const MAX_VERSIONS: usize = 12;

type Block = Arc<Vec<u8>>;

/// An unsynced change to a block.
#[derive(Clone, Debug)]
struct Change {
    /// The block's content after the change. `None` is a hole.
    bytes: Option<Block>,
    /// The number of the structural change that caused this, starting at 1. `None` for an ordinary write.
    structure: Option<usize>,
}

/// The content of a file, with its synced state and the unsynced changes since.
#[derive(Clone, Debug, Default)]
pub struct Content {
    live: BTreeMap<u64, Block>,
    length: u64,
    synced: BTreeMap<u64, Block>,
    synced_length: u64,
    changes: BTreeMap<u64, Vec<Change>>,
    /// The file length after each structural change since the last sync.
    lengths: Vec<u64>,
    /// Blocks that are unreadable until they are rewritten, as on a disk that remaps bad sectors.
    unreadable: BTreeSet<u64>,
}

impl Content {
    /// Returns the file length in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns the number of allocated blocks.
    pub fn blocks(&self) -> u64 {
        self.live.len() as u64
    }

    /// Returns the number of blocks that a power loss may change.
    pub fn unsynced(&self) -> usize {
        self.changes.len()
    }

    /// Makes the block at `offset` unreadable until it is written again.
    pub fn mark_unreadable(&mut self, offset: u64) {
        self.unreadable.insert(offset / BLOCK);
    }

    /// Whether every block in the range is readable.
    pub fn is_readable(&self, offset: u64, length: u64) -> bool {
        let end = offset.saturating_add(length).div_ceil(BLOCK);
        self.unreadable.range(offset / BLOCK..end).next().is_none()
    }

    /// Reads a range. Returns fewer bytes at the end of the file.
    pub fn read(&self, offset: u64, length: u64) -> Vec<u8> {
        let end = self.length.min(offset.saturating_add(length));
        let mut bytes = Vec::new();
        for (index, part) in parts(offset, end) {
            match self.live.get(&index).and_then(|block| block.get(part.clone())) {
                Some(found) => bytes.extend_from_slice(found),
                None => bytes.resize(bytes.len() + part.len(), 0),
            }
        }
        bytes
    }

    /// Writes `bytes` at `offset` and extends the file if necessary.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) {
        let end = offset.saturating_add(bytes.len() as u64);
        if end > self.length {
            self.length = end;
            self.lengths.push(end);
        }
        let mut rest = bytes;
        for (index, part) in parts(offset, end) {
            let (now, later) = rest.split_at(part.len());
            rest = later;
            let mut block = self.block(index);
            block.splice(part, now.iter().copied());
            self.put(index, Some(block), None);
        }
    }

    /// Changes the length.
    pub fn set_length(&mut self, length: u64) {
        if length == self.length {
            return;
        }
        let before = std::mem::replace(&mut self.length, length);
        self.lengths.push(length);
        if length < before {
            self.clear(length..before.next_multiple_of(BLOCK), false);
        }
    }

    /// Zeroes a range without changing the file length. Punches a hole unless `keep_allocated` is set.
    pub fn zero(&mut self, range: Range<u64>, keep_allocated: bool) {
        self.lengths.push(self.length);
        self.clear(range, keep_allocated);
    }

    fn clear(&mut self, range: Range<u64>, keep_allocated: bool) {
        let structure = Some(self.lengths.len());
        for (index, part) in parts(range.start, range.end) {
            if part.len() == SIZE {
                if keep_allocated {
                    self.put(index, Some(vec![0; SIZE]), structure);
                } else if self.live.contains_key(&index) {
                    self.put(index, None, structure);
                }
            } else if self.live.contains_key(&index) {
                let mut block = self.block(index);
                let zeroes = vec![0; part.len()];
                block.splice(part, zeroes);
                self.put(index, Some(block), structure);
            }
        }
    }

    fn block(&self, index: u64) -> Vec<u8> {
        self.live
            .get(&index)
            .map_or_else(|| vec![0; SIZE], |block| block.as_ref().clone())
    }

    fn put(&mut self, index: u64, bytes: Option<Vec<u8>>, structure: Option<usize>) {
        self.unreadable.remove(&index);
        let bytes = bytes.map(Arc::new);
        match &bytes {
            Some(block) => self.live.insert(index, Arc::clone(block)),
            None => self.live.remove(&index),
        };
        let changes = self.changes.entry(index).or_default();
        changes.push(Change { bytes, structure });
        if changes.len() > MAX_VERSIONS {
            let oldest = changes.iter().position(|change| change.structure.is_none());
            // Never drop the last change, which is the block's current content.
            if let Some(oldest) = oldest.filter(|at| at + 1 < changes.len()) {
                changes.remove(oldest);
            }
        }
    }

    /// Returns the start of the next data or hole at or after `offset`, like `lseek`. Returns `None` if the
    /// file has none.
    pub fn seek(&self, offset: u64, hole: bool) -> Option<u64> {
        if offset >= self.length {
            return None;
        }
        let last = (self.length - 1) / BLOCK;
        let found = (offset / BLOCK..=last).find(|index| self.live.contains_key(index) != hole);
        match found {
            Some(index) => Some((index * BLOCK).max(offset)),
            // Every file ends with a hole.
            None if hole => Some(self.length),
            None => None,
        }
    }

    /// Makes everything durable.
    pub fn sync(&mut self) {
        for index in std::mem::take(&mut self.changes).into_keys() {
            match self.live.get(&index) {
                Some(block) => self.synced.insert(index, Arc::clone(block)),
                None => self.synced.remove(&index),
            };
        }
        self.synced_length = self.length;
        self.lengths.clear();
    }

    /// Makes one range durable, as O_DSYNC does. This includes the file's structure, which is needed to find
    /// the range. Writes to other ranges stay unsynced.
    pub fn sync_range(&mut self, range: Range<u64>) {
        let within = range.start / BLOCK..range.end.div_ceil(BLOCK);
        for (index, changes) in std::mem::take(&mut self.changes) {
            if within.contains(&index) {
                match self.live.get(&index) {
                    Some(block) => self.synced.insert(index, Arc::clone(block)),
                    None => self.synced.remove(&index),
                };
                continue;
            }
            let structural = changes.iter().rposition(|change| change.structure.is_some());
            let mut later = changes.into_iter();
            if let Some(change) = structural.and_then(|at| later.nth(at)) {
                match change.bytes {
                    Some(block) => self.synced.insert(index, block),
                    None => self.synced.remove(&index),
                };
            }
            let later: Vec<Change> = later.collect();
            if !later.is_empty() {
                self.changes.insert(index, later);
            }
        }
        self.synced_length = self.length;
        self.lengths.clear();
    }

    /// Simulates a power loss. Returns the number of blocks whose content changed.
    pub fn lose_power(&mut self, rng: &mut LossRng, tear: bool) -> usize {
        let kept = rng.prefix(self.lengths.len());
        let length = match kept.checked_sub(1).and_then(|last| self.lengths.get(last)) {
            Some(length) => *length,
            None => self.synced_length,
        };
        let mut lost = 0;
        for (index, changes) in std::mem::take(&mut self.changes) {
            let mut found = self.synced.get(&index).cloned();
            for change in changes {
                match change.structure {
                    Some(number) if number > kept => break,
                    Some(_) => found = change.bytes,
                    None if rng.survives() => {
                        found = match (change.bytes, tear && rng.torn()) {
                            (Some(new), true) => Some(Arc::new(torn(found.as_deref(), &new, rng))),
                            (new, _) => new,
                        };
                    }
                    None => {}
                }
            }
            let now = self.live.get(&index);
            lost += usize::from(now.map(Arc::as_ref) != found.as_deref());
            match found {
                Some(block) => self.synced.insert(index, block),
                None => self.synced.remove(&index),
            };
        }
        // Drop the data beyond the end of the file, so that it does not reappear if the file grows again.
        let end = length.div_ceil(BLOCK);
        self.synced.retain(|index, _| *index < end);
        let tail = usize::try_from(length % BLOCK).unwrap_or(0);
        if tail > 0
            && let Some(block) = self.synced.get_mut(&(end - 1))
        {
            Arc::make_mut(block)
                .iter_mut()
                .skip(tail)
                .for_each(|byte| *byte = 0);
        }
        self.live.clone_from(&self.synced);
        self.lengths.clear();
        self.length = length;
        self.synced_length = length;
        lost
    }
}

/// Returns a block with a random mix of old and new sectors.
fn torn(old: Option<&Vec<u8>>, new: &[u8], rng: &mut LossRng) -> Vec<u8> {
    let mut block = old.cloned().unwrap_or_else(|| vec![0; SIZE]);
    for (to, from) in block.chunks_mut(SECTOR).zip(new.chunks(SECTOR)) {
        if rng.coin() {
            to.copy_from_slice(from);
        }
    }
    block
}

/// Splits a byte range into block indices, each with the part of the block that the range covers.
fn parts(start: u64, end: u64) -> impl Iterator<Item = (u64, Range<usize>)> {
    let blocks = if start < end {
        start / BLOCK..end.div_ceil(BLOCK)
    } else {
        0..0
    };
    blocks.map(move |index| {
        let from = start.saturating_sub(index * BLOCK);
        let to = (end - index * BLOCK).min(BLOCK);
        let fit = |at: u64| usize::try_from(at).unwrap_or(SIZE).min(SIZE);
        (index, fit(from)..fit(to))
    })
}

#[cfg(test)]
#[path = "content_tests.rs"]
mod tests;
