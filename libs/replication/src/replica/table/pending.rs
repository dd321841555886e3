//! The entries that are not merged into their table pages yet (K9). Each takes eight bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use crate::checksum::log::Record;
use crate::checksum::{ENTRIES, Entries};

/// The number of adjacent table pages whose pending entries are kept, and merged, together.
pub(super) const SEGMENT_PAGES: u64 = 32;

const PAGE_SECTORS: u64 = ENTRIES as u64;
const SEGMENT_SECTORS: u64 = SEGMENT_PAGES * PAGE_SECTORS;
/// The memory of a segment without its entries.
const SEGMENT_BYTES: usize = 96;

#[derive(Clone, Copy, Debug)]
struct Change {
    /// The sector, counted from the start of the segment.
    slot: u16,
    is_logged: bool,
    entry: u32,
}

impl Change {
    fn new(index: u64, slot: usize, entry: u32, is_logged: bool) -> Self {
        Self {
            slot: slot_in_segment(index, slot),
            is_logged,
            entry,
        }
    }
}

/// The pending entries of a table. A clone shares their memory until either changes.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct Pending {
    /// Each is sorted and not empty.
    segments: BTreeMap<u64, Arc<Vec<Change>>>,
    /// The segments that may have entries that are not in the log, and the number of those entries.
    unlogged_segments: BTreeSet<u64>,
    unlogged: usize,
    bytes: usize,
}

impl Pending {
    pub(super) fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn unlogged(&self) -> usize {
        self.unlogged
    }

    /// Returns the entries of page `index` at `slots`, each with its slot.
    pub(super) fn get(&self, index: u64, slots: Range<usize>) -> impl ExactSizeIterator<Item = (usize, u32)> {
        let segment = self.segments.get(&(index / SEGMENT_PAGES));
        let changes = segment.and_then(|changes| changes.get(find(changes, index, &slots)));
        changes
            .unwrap_or_default()
            .iter()
            .map(|change| (usize::from(change.slot) % ENTRIES, change.entry))
    }

    pub(super) fn count(&self, index: u64) -> usize {
        self.get(index, 0..ENTRIES).len()
    }

    /// Puts the pending entries of page `index` into `page`.
    pub(super) fn apply(&self, index: u64, page: &mut Entries) {
        for (slot, entry) in self.get(index, 0..ENTRIES) {
            if let Some(old) = page.get_mut(slot) {
                *old = entry;
            }
        }
    }

    /// Returns the pages of the first segment from page `from` on that has entries: from its first such page to its last.
    pub(super) fn next_span(&self, from: u64) -> Option<Range<u64>> {
        let (segment, changes) = self.segments.range(from.div_ceil(SEGMENT_PAGES)..).next()?;
        let page = |change: &Change| segment * SEGMENT_PAGES + u64::from(change.slot) / PAGE_SECTORS;
        Some(page(changes.first()?)..page(changes.last()?) + 1)
    }

    /// Sets the entries of page `index` at `slots`.
    pub(super) fn set(&mut self, index: u64, slots: Range<usize>, entries: impl Iterator<Item = u32>) {
        let count = slots.len();
        let new = slots
            .clone()
            .zip(entries)
            .map(|(slot, entry)| Change::new(index, slot, entry, false));
        self.unlogged += self.replace(index, &slots, new, count);
        self.unlogged_segments.insert(index / SEGMENT_PAGES);
    }

    pub(super) fn remove(&mut self, index: u64) {
        self.replace(index, &(0..ENTRIES), std::iter::empty(), 0);
    }

    /// Applies a record of the stored log.
    pub(in crate::replica) fn replay(&mut self, record: Record) {
        match record {
            Record::Entry(sector, entry) => {
                let (index, slot) = (
                    sector / PAGE_SECTORS,
                    usize::try_from(sector % PAGE_SECTORS).unwrap_or(0),
                );
                let new = std::iter::once(Change::new(index, slot, entry, true));
                self.replace(index, &(slot..slot + 1), new, 1);
            }
            Record::Merged(index) => self.remove(index),
        }
    }

    /// Replaces the changes at `slots` with up to `count` new ones. Returns how many those were.
    fn replace(
        &mut self,
        index: u64,
        slots: &Range<usize>,
        new: impl Iterator<Item = Change>,
        count: usize,
    ) -> usize {
        let (added, replaced) = self.edit(index / SEGMENT_PAGES, |changes| {
            let old = find(changes, index, slots);
            let kept = changes.len() - old.len();
            if kept + count > changes.capacity() {
                // Doubling would waste a quarter of the memory.
                changes.reserve_exact(count + changes.len() / 8);
            }
            let replaced = changes.splice(old, new).filter(|old| !old.is_logged).count();
            (changes.len() - kept, replaced)
        });
        self.unlogged -= replaced;
        added
    }

    /// Returns the entries that are not in the log. They count as logged from now on.
    pub(super) fn take_unlogged(&mut self) -> Vec<Record> {
        let mut records = Vec::with_capacity(std::mem::take(&mut self.unlogged));
        for segment in std::mem::take(&mut self.unlogged_segments) {
            self.edit(segment, |changes| {
                for change in changes.iter_mut().filter(|change| !change.is_logged) {
                    change.is_logged = true;
                    let sector = segment * SEGMENT_SECTORS + u64::from(change.slot);
                    records.push(Record::Entry(sector, change.entry));
                }
            });
        }
        records
    }

    /// Changes a segment, and accounts for its memory.
    fn edit<T>(&mut self, segment: u64, edit: impl FnOnce(&mut Vec<Change>) -> T) -> T {
        let shared = self.segments.entry(segment).or_default();
        self.bytes -= bytes_of(shared);
        let changes = Arc::make_mut(shared);
        let result = edit(changes);
        if changes.len() * 2 < changes.capacity() {
            changes.shrink_to_fit();
        }
        self.bytes += bytes_of(changes);
        if changes.is_empty() {
            self.segments.remove(&segment);
        }
        result
    }
}

fn bytes_of(changes: &Vec<Change>) -> usize {
    usize::from(!changes.is_empty()) * (SEGMENT_BYTES + changes.capacity() * size_of::<Change>())
}

fn slot_in_segment(index: u64, slot: usize) -> u16 {
    u16::try_from(index % SEGMENT_PAGES * PAGE_SECTORS + slot as u64).unwrap_or(u16::MAX)
}

/// Returns the positions of the changes to page `index` at `slots`.
fn find(changes: &[Change], index: u64, slots: &Range<usize>) -> Range<usize> {
    let position = |slot| changes.partition_point(|change| change.slot < slot_in_segment(index, slot));
    position(slots.start)..position(slots.end)
}
