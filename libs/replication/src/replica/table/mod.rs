//! The checksum table of a replica: its pages in memory, and the entries that are pending for them (K1, K9).
//!
//! The current entry of a sector is its pending one, or else that of its page. A *modified* page has no pending entries.

mod cache;
mod frozen;
mod load;
mod log;
mod merge;
mod pending;
mod write_back;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::maps::Maps;
use crate::bitmap::split;
use crate::checksum::{ENTRIES, Entries, PAGE_SPAN, span_of};
use crate::log_bounds::LogBounds;
use crate::range::{ByteRange, REGION, SECTOR};
use crate::time::Time;
use cache::Cache;
pub use cache::CacheBudget;
use frozen::Freeze;
pub use frozen::FrozenTable;
use load::Read;
use log::Log;
use merge::Sweep;
pub(super) use pending::Pending;
use write_back::Round;

/// New entries are stored after this time, even if their regions stay dirty. After a crash, only the sectors
/// written since then have stale entries.
const WRITE_BACK_DELAY: Duration = Duration::from_secs(30);
/// Confirmed regions are collected for this long, so that they share their page writes.
const CONFIRM_DELAY: Duration = Duration::from_millis(200);
/// A page that needs no read takes over its pending entries when they exceed this number.
const MAX_PENDING_IF_READY: usize = 64;
/// Any other page is read for that when they need more memory than it does.
const MAX_PENDING: usize = 512;

static BLANK: Entries = [0; ENTRIES];

/// What the metadata of a replica had in its log.
#[derive(Debug, Default)]
pub(super) struct Replayed {
    pub(super) bounds: LogBounds,
    pub(super) pending: Pending,
    pub(super) is_damaged: bool,
}

#[derive(Debug)]
pub(super) struct Table {
    cache: Cache,
    /// The reads in flight, by their first page.
    reads: BTreeMap<u64, Read>,
    /// The pages that a scrub has read, and not reached yet.
    scrubbed_ahead: Range<u64>,
    modified: BTreeSet<u64>,
    /// The modified pages that have taken over pending entries.
    merged: BTreeSet<u64>,
    /// The pages of the batch in flight.
    storing: BTreeSet<u64>,
    pending: Pending,
    log: Log,
    sweep: Sweep,
    round: Option<Round>,
    write_back_at: Option<Time>,
    /// The bytes that the latest consecutive `Confirm` requests have covered.
    confirmed_run: Range<u64>,
    /// Regions that are confirmed once their pages are durable.
    confirmed: BTreeSet<u64>,
    confirm_at: Option<Time>,
    freezes: Vec<Freeze>,
}

impl Table {
    pub(super) fn new(budget: Arc<CacheBudget>, replayed: Replayed) -> Self {
        Self {
            cache: Cache::new(budget),
            reads: BTreeMap::new(),
            scrubbed_ahead: 0..0,
            modified: BTreeSet::new(),
            merged: BTreeSet::new(),
            storing: BTreeSet::new(),
            pending: replayed.pending,
            log: Log::new(replayed.bounds, replayed.is_damaged),
            sweep: Sweep::default(),
            round: None,
            write_back_at: None,
            confirmed_run: 0..0,
            confirmed: BTreeSet::new(),
            confirm_at: None,
            freezes: Vec::new(),
        }
    }

    /// Moves a table that has not been used yet to another budget.
    pub(super) fn set_budget(&mut self, budget: Arc<CacheBudget>) {
        self.cache = Cache::new(budget);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.reads.is_empty() && self.storing.is_empty() && !self.log.is_storing()
    }

    /// Returns whether every entry is durable, in its page or in the log.
    pub(super) fn is_stored(&self) -> bool {
        let is_logged = self.pending.unlogged() == 0 && !self.log.is_blocked();
        self.is_idle() && self.round.is_none() && self.modified.is_empty() && is_logged
    }

    /// Returns the entries for `range`, whose pages are loaded.
    pub(super) fn entries(&self, range: ByteRange) -> impl Iterator<Item = u32> {
        slots(range).flat_map(|(index, slots)| self.entries_of(index, slots))
    }

    fn entries_of(&self, index: u64, slots: Range<usize>) -> impl Iterator<Item = u32> {
        let page = self.cache.get(index).map_or(&BLANK, |page| page);
        let mut pending = self.pending.get(index, slots.clone()).peekable();
        let stored = (slots.start..).zip(page.get(slots).unwrap_or_default());
        stored.map(move |(slot, stored)| {
            pending
                .next_if(|(at, _)| *at == slot)
                .map_or(*stored, |(_, entry)| entry)
        })
    }

    /// Returns the offset of the first sector of `range` whose entry is not zero. Its pages are loaded.
    pub(super) fn first_data(&self, range: ByteRange, maps: &Maps) -> Option<u64> {
        let mut pages = slots(range).filter(|(index, _)| !self.is_blank(*index, maps));
        pages.find_map(|(index, slots)| {
            let slot = slots.start + self.entries_of(index, slots).position(|entry| entry != 0)?;
            Some(index * PAGE_SPAN + slot as u64 * SECTOR)
        })
    }

    pub(super) fn is_blank(&self, index: u64, maps: &Maps) -> bool {
        self.cache.get(index).is_none() && !is_stored(index, maps) && self.pending.count(index) == 0
    }

    /// Returns whether `count` new entries for page `index` become pending. Otherwise they go into the page.
    //= docs/dev/replication.md#K9
    fn defers(&self, index: u64, count: usize, is_ready: bool) -> bool {
        let limit = if is_ready {
            MAX_PENDING_IF_READY
        } else {
            MAX_PENDING
        };
        !self.modified.contains(&index)
            && self.cache.takes_pending()
            && self.log.has_room(self.pending.unlogged() + count)
            && self.pending.count(index) + count <= limit
    }

    /// Replaces the entries for `range`, after [`Table::load`] has succeeded.
    //= docs/dev/replication.md#K1
    pub(super) fn update(
        &mut self,
        now: Time,
        range: ByteRange,
        entries: impl Iterator<Item = u32>,
        maps: &Maps,
    ) {
        let mut entries = entries.peekable();
        for (index, mut slots) in slots(range) {
            // A busy page is usually modified, which spares the other lookups.
            let is_modified = self.modified.contains(&index) && !self.is_loading(index);
            // Zeroes need no page.
            let is_blank = !is_modified && self.is_blank(index, maps);
            while is_blank && !slots.is_empty() && entries.next_if_eq(&0).is_some() {
                slots.start += 1;
            }
            if slots.is_empty() {
                continue;
            }
            // Another replica may have changed what `defers` said to `load`.
            if !is_modified && (!self.is_ready(index, maps) || self.defers(index, slots.len(), true)) {
                self.pending.set(index, slots, &mut entries);
                self.sweep.note_write();
            } else {
                let page = self.modify(index).get_mut(slots).unwrap_or_default();
                page.iter_mut()
                    .zip(&mut entries)
                    .for_each(|(old, new)| *old = new);
            }
            self.write_back_at.get_or_insert(now + WRITE_BACK_DELAY);
        }
    }

    /// Returns a page that is ready, with its pending entries in it. The write-back stores it.
    fn modify(&mut self, index: u64) -> &mut Entries {
        let page = self.cache.get_mut(index);
        if self.modified.insert(index) && self.pending.count(index) > 0 {
            self.pending.apply(index, page);
            self.pending.remove(index);
            self.merged.insert(index);
        }
        page
    }

    /// Records that the entries for `range` may be stale.
    //= docs/dev/replication.md#K3
    pub(super) fn unconfirm(&mut self, range: ByteRange, maps: &mut Maps) {
        let regions = range.units(REGION);
        for confirmed in self
            .round
            .iter_mut()
            .map(|round| &mut round.confirmed)
            .chain([&mut self.confirmed])
        {
            confirmed.retain(|region| !regions.contains(region));
        }
        let Range { start, end } = self.confirmed_run;
        if range.offset < end {
            self.confirmed_run = start.max(range.end()).min(end)..end;
        }
        maps.set_unconfirmed(regions, true);
    }

    /// Stores the `entries` for the unconfirmed part of `range`, or zeroes if there are none. The replica has `size`
    /// bytes.
    //= docs/dev/replication.md#K7
    pub(super) fn confirm(
        &mut self,
        now: Time,
        (range, size): (ByteRange, u64),
        entries: &[u32],
        maps: &Maps,
    ) {
        if self.confirmed_run.end != range.offset {
            self.confirmed_run.start = range.offset;
        }
        self.confirmed_run.end = range.end();
        for (region, part) in split(range.offset..range.end(), REGION) {
            if !maps.table_maps().is_some_and(|maps| maps.unconfirmed.get(region)) {
                continue;
            }
            let skipped = usize::try_from((part.start - range.offset) / SECTOR).unwrap_or(usize::MAX);
            let part_range = ByteRange::new(part.start, part.end - part.start);
            let is_blank = |index| self.is_blank(index, maps);
            if !entries.is_empty() || !part_range.units(PAGE_SPAN).all(is_blank) {
                let entries = entries.iter().skip(skipped).copied();
                self.update(now, part_range, entries.chain(std::iter::repeat(0)), maps);
            }
            if self.confirmed_run.start <= region * REGION && part.end >= size.min((region + 1) * REGION) {
                self.confirmed.insert(region);
                self.confirm_at.get_or_insert(now + CONFIRM_DELAY);
            }
        }
    }

    /// Evicts the pages that exceed the budget, except those for the `waiting` requests.
    pub(super) fn trim(&mut self, waiting: &(impl Iterator<Item = ByteRange> + Clone)) {
        self.cache.set_pending_bytes(self.pending.bytes());
        // With few clean pages a search is slow. A write-back is due then.
        if self.is_mostly_modified() {
            return;
        }
        self.cache.trim(|index| {
            self.modified.contains(&index)
                || self.storing.contains(&index)
                || waiting.clone().any(|range| range.overlaps(span_of(index)))
        });
    }

    fn is_mostly_modified(&self) -> bool {
        (self.modified.len() + self.storing.len()) * 16 > self.cache.len() * 15
    }

    /// Frees the memory of a replica that no engine uses.
    pub(super) fn release_memory(&mut self, now: Time) {
        if self.modified.is_empty() && self.storing.is_empty() {
            self.cache.clear();
        }
        self.write_back_now(now);
    }

    pub(super) fn write_back_now(&mut self, now: Time) {
        self.write_back_at = self.write_back_at.map(|_| now);
    }

    /// Stores the new entries now, and leaves the pending ones in the log.
    pub(super) fn close(&mut self, now: Time) {
        self.write_back_now(now);
        self.sweep.stop();
    }

    /// Returns whether new writes must wait until the batch in flight has freed memory.
    pub(super) fn is_congested(&self) -> bool {
        !self.storing.is_empty() && self.cache.is_exhausted() && self.is_mostly_modified()
    }
}

fn is_stored(index: u64, maps: &Maps) -> bool {
    maps.table_maps().is_some_and(|maps| maps.occupied.get(index))
}

/// Yields the index of each page for `range`, and the positions of the range's entries in it.
fn slots(range: ByteRange) -> impl Iterator<Item = (u64, Range<usize>)> {
    split(range.units(SECTOR), ENTRIES as u64).map(|(index, sectors)| {
        let slot = |sector| usize::try_from(sector - index * ENTRIES as u64).unwrap_or(ENTRIES);
        (index, slot(sectors.start)..slot(sectors.end))
    })
}
