//! The writing end of the checksum log (K9).
//!
//! A log that is full, or whose write has failed, is *blocked*. It takes no records, and the superblock keeps its last
//! bounds, until all entries are merged and it is empty.

use std::collections::{BTreeSet, VecDeque};

use crate::checksum::log::{RECORDS, Record};
use crate::log_bounds::{LOG_SLOTS, LogBounds};
use crate::replica::StoredPage;

const MIN_CAPACITY: u32 = 16;
/// The ring has a page for this many table pages. Half of it then holds 28 entries for each.
const TABLE_PAGES_PER_SLOT: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Log {
    bounds: LogBounds,
    queued: VecDeque<Record>,
    /// The table pages that were written with pending entries since the last records were queued.
    merged: BTreeSet<u64>,
    is_blocked: bool,
    is_storing: bool,
}

impl Log {
    pub(super) fn new(bounds: LogBounds, is_blocked: bool) -> Self {
        Self {
            bounds,
            is_blocked,
            ..Self::default()
        }
    }

    /// Gives an empty log the capacity for a table of `table_pages`.
    pub(super) fn fit(&mut self, table_pages: u64) {
        if self.is_empty() {
            let slots = u32::try_from(table_pages / TABLE_PAGES_PER_SLOT).unwrap_or(u32::MAX);
            self.bounds.capacity = slots.clamp(MIN_CAPACITY, LOG_SLOTS);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bounds.len == 0 && self.queued.is_empty() && !self.is_blocked
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    pub(super) fn is_storing(&self) -> bool {
        self.is_storing
    }

    pub(super) fn end(&self) -> u64 {
        self.bounds.end()
    }

    /// Returns whether more than `eighths` of the ring would be in use with these further `records`.
    fn exceeds(&self, eighths: u64, records: usize) -> bool {
        let pages = (self.queued.len() + self.merged.len() + records).div_ceil(RECORDS) as u64;
        self.is_blocked
            || (u64::from(self.bounds.len) + pages) * 8 > u64::from(self.bounds.capacity) * eighths
    }

    /// Returns whether entries may become pending beside the `unlogged` ones. The rest is for the records of merges.
    pub(super) fn has_room(&self, unlogged: usize) -> bool {
        !self.exceeds(6, unlogged)
    }

    pub(super) fn needs_merge(&self) -> bool {
        self.exceeds(4, 0)
    }

    /// Records that a table page with formerly pending entries is being written.
    pub(super) fn note_merged(&mut self, index: u64) {
        if !self.is_empty() && !mutation!(MergeNotLogged) {
            self.merged.insert(index);
        }
    }

    /// Queues the records of the merged pages, which must be durable before the next batch, and then `entries`.
    //= docs/dev/replication.md#K9
    pub(super) fn append(&mut self, entries: Vec<Record>) {
        self.is_blocked = self.exceeds(8, entries.len());
        let merged = std::mem::take(&mut self.merged).into_iter().map(Record::Merged);
        if !self.is_blocked {
            self.queued.extend(merged.chain(entries));
        }
    }

    /// Returns up to `limit` pages with queued records.
    pub(super) fn next_batch(&mut self, limit: usize) -> Option<Vec<StoredPage>> {
        let mut batch = Vec::new();
        while !self.queued.is_empty() && batch.len() < limit {
            let records: Vec<_> = self.queued.drain(..self.queued.len().min(RECORDS)).collect();
            batch.extend(self.bounds.push(&records));
        }
        if self.queued.is_empty() {
            self.queued.shrink_to_fit();
        }
        self.is_storing = !batch.is_empty();
        self.is_storing.then_some(batch)
    }

    pub(super) fn batch_done(&mut self, succeeded: bool) {
        if std::mem::take(&mut self.is_storing) && !succeeded && !mutation!(FailedLogWriteIgnored) {
            self.is_blocked = true;
            self.queued.clear();
        }
    }

    /// Drops the pages before `position`, whose entries are all in stored table pages.
    pub(super) fn drop_before(&mut self, position: u64) {
        let count = u32::try_from(position.saturating_sub(self.bounds.first)).unwrap_or(u32::MAX);
        self.bounds.first += u64::from(count);
        self.bounds.len -= count;
    }

    /// Drops all pages, because no entry is pending.
    pub(super) fn clear(&mut self) {
        self.drop_before(self.end());
        self.merged.clear();
        self.is_blocked = false;
    }

    /// Returns the bounds that the superblock must get in place of `stored`, if any.
    pub(super) fn bounds_to_store(&self, stored: LogBounds) -> Option<LogBounds> {
        let is_same = self.bounds == stored || self.bounds.len == 0 && stored.len == 0;
        (!self.is_blocked && !is_same).then_some(self.bounds)
    }
}
