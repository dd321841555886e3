//! The checksum table of a replica: loads its pages on demand, and updates them in memory (K1).

mod cache;
mod frozen;
mod write_back;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::Command;
use super::maps::Maps;
use crate::bitmap::split;
use crate::checksum::{ENTRIES, Entries, PAGE_SPAN, decode_table_page, decode_table_page_into, span_of};
use crate::range::{ByteRange, REGION, SECTOR};
use crate::time::Time;
use cache::Cache;
pub use cache::CacheBudget;
use frozen::Freeze;
pub use frozen::FrozenTable;
use write_back::Round;

/// Modified pages are written after this time, even if their regions stay dirty. After a crash, only the sectors
/// written since then have stale entries.
const WRITE_BACK_DELAY: Duration = Duration::from_secs(30);
/// Confirmed regions are collected for this long, so that they share their page writes.
const CONFIRM_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of page reads in flight.
const MAX_LOADS: usize = 64;

static BLANK: Entries = [0; ENTRIES];

#[derive(Debug)]
pub(super) struct Table {
    cache: Cache,
    loading: BTreeSet<u64>,
    modified: BTreeSet<u64>,
    /// The pages of the batch in flight.
    storing: BTreeSet<u64>,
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
    pub(super) fn new(budget: Arc<CacheBudget>) -> Self {
        Self {
            cache: Cache::new(budget),
            loading: BTreeSet::new(),
            modified: BTreeSet::new(),
            storing: BTreeSet::new(),
            round: None,
            write_back_at: None,
            confirmed_run: 0..0,
            confirmed: BTreeSet::new(),
            confirm_at: None,
            freezes: Vec::new(),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.loading.is_empty() && self.storing.is_empty()
    }

    /// Starts to read the missing pages for `range`. Returns whether all are ready for use.
    pub(super) fn load<P>(&mut self, range: ByteRange, maps: &Maps, out: &mut Vec<Command<P>>) -> bool {
        let mut complete = true;
        for index in range.units(PAGE_SPAN) {
            if self.loading.contains(&index) {
                complete = false;
            } else if !self.cache.touch(index) && is_stored(index, maps) {
                complete = false;
                if self.loading.len() < MAX_LOADS {
                    self.read(index, out);
                }
            }
        }
        complete
    }

    /// Starts to read the cached pages that start in `range` again. A snapshot and a restart get the stored ones, so a
    /// scrub must see those.
    //= docs/dev/replication.md#K1
    pub(super) fn reread<P>(&mut self, range: ByteRange, maps: &Maps, out: &mut Vec<Command<P>>) {
        for index in range.offset.div_ceil(PAGE_SPAN)..range.end().div_ceil(PAGE_SPAN) {
            let is_clean = !self.modified.contains(&index) && !self.storing.contains(&index);
            if is_clean && self.cache.get(index).is_some() && is_stored(index, maps) {
                self.read(index, out);
            }
        }
    }

    fn read<P>(&mut self, index: u64, out: &mut Vec<Command<P>>) {
        if self.loading.insert(index) {
            out.push(Command::ReadTable { index });
        }
    }

    /// Adds a page that was read, or has it replaced by the cached one. Returns false if it is damaged.
    pub(super) fn loaded(&mut self, now: Time, index: u64, bytes: &[u8], maps: &mut Maps) -> bool {
        self.loading.remove(&index);
        if let Some(cached) = self.cache.get(index) {
            let entries = decode_table_page(index, bytes);
            if entries != Some(**cached) {
                self.modified.insert(index);
                self.write_back_at = Some(now);
            }
            return entries.is_some();
        }
        let is_intact = decode_table_page_into(index, bytes, self.cache.get_mut(index));
        if !is_intact && !mutation!(DamagedTableTrusted) {
            self.unconfirm(span_of(index), maps);
        }
        is_intact
    }

    /// Returns the entries for `range`, whose pages are loaded.
    pub(super) fn entries(&self, range: ByteRange) -> impl Iterator<Item = u32> {
        slots(range).flat_map(|(index, slots)| {
            let page = self.cache.get(index).map_or(&BLANK, |page| page);
            page.get(slots).unwrap_or_default().iter().copied()
        })
    }

    /// Returns the offset of the first sector of `range` whose entry is not zero. Its pages are loaded.
    pub(super) fn first_data(&self, range: ByteRange) -> Option<u64> {
        slots(range).find_map(|(index, slots)| {
            let entries = self.cache.get(index)?.get(slots.clone())?;
            let slot = slots.start + entries.iter().position(|entry| *entry != 0)?;
            Some(index * PAGE_SPAN + slot as u64 * SECTOR)
        })
    }

    /// Replaces the entries for `range`, whose pages are loaded.
    //= docs/dev/replication.md#K1
    pub(super) fn update(&mut self, now: Time, range: ByteRange, mut entries: impl Iterator<Item = u32>) {
        for (index, slots) in slots(range) {
            // Zeroes need no page.
            let is_blank = self.cache.get(index).is_none();
            let mut new = slots
                .zip(&mut entries)
                .skip_while(|(_, entry)| is_blank && *entry == 0)
                .peekable();
            if new.peek().is_none() {
                continue;
            }
            let page = self.cache.get_mut(index);
            for (slot, entry) in new {
                if let Some(old) = page.get_mut(slot) {
                    *old = entry;
                }
            }
            self.modified.insert(index);
            self.write_back_at.get_or_insert(now + WRITE_BACK_DELAY);
        }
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
            let is_blank = |index| self.cache.get(index).is_none();
            if !entries.is_empty() || !part_range.units(PAGE_SPAN).all(is_blank) {
                let entries = entries.iter().skip(skipped).copied();
                self.update(now, part_range, entries.chain(std::iter::repeat(0)));
            }
            if self.confirmed_run.start <= region * REGION && part.end >= size.min((region + 1) * REGION) {
                self.confirmed.insert(region);
                self.confirm_at.get_or_insert(now + CONFIRM_DELAY);
            }
        }
    }

    /// Evicts the pages that exceed the budget, except those for the `waiting` requests.
    pub(super) fn trim(&mut self, waiting: &(impl Iterator<Item = ByteRange> + Clone)) {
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
