//! The reads of table pages.
//!
//! A reader that moves through the volume gets the next pages with the same request. Those only pass through the cache.

use std::ops::Range;

use super::{Table, is_stored, slots};
use crate::checksum::{PAGE_SPAN, decode_table_page, decode_table_page_into, span_of};
use crate::metadata_format::PAGE;
use crate::range::ByteRange;
use crate::replica::Command;
use crate::replica::maps::Maps;
use crate::time::Time;
use crate::wire::{Header, Kind, flags};

/// Requests start no read while this many are in flight.
const MAX_READS: usize = 64;
/// Maximum number of pages in a read.
const MAX_RUN: u64 = 32;
/// They cover 63 MiB of data.
const READ_AHEAD: u64 = 16;

/// A read in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Read {
    /// The index after that of its last page.
    end: u64,
    is_passing: bool,
}

impl Table {
    /// Starts to read the missing pages that a request needs. Returns whether all are ready for use.
    pub(in crate::replica) fn load<P>(
        &mut self,
        header: &Header,
        maps: &Maps,
        out: &mut Vec<Command<P>>,
    ) -> bool {
        let (range, is_write) = (header.range(), matches!(header.kind, Kind::Write | Kind::Zero));
        let mut complete = true;
        for (index, slots) in slots(range) {
            let is_present = self.cache.touch(index) || !is_stored(index, maps);
            if is_present && !self.is_loading(index) || is_write && self.defers(index, slots.len(), false) {
                continue;
            }
            complete = false;
            if self.reads.len() < MAX_READS && !self.is_loading(index) {
                let is_sequential = slots.start == 0 && index > 0 && self.cache.get(index - 1).is_some();
                let is_passing = is_sequential || header.flags & flags::BACKGROUND != 0;
                let ahead = if is_passing { index + READ_AHEAD } else { 0 };
                let end = range.units(PAGE_SPAN).end.max(ahead).min(index + MAX_RUN);
                let run = (index..end)
                    .take_while(|index| self.is_missing(*index, maps))
                    .count();
                self.read(index..index + run as u64, is_passing, out);
            }
        }
        complete
    }

    /// Starts to read the pages that start in `range`, even if they are cached. A snapshot and a restart get the stored
    /// ones, so a scrub must see those.
    //= docs/dev/replication.md#K1
    pub(in crate::replica) fn reread<P>(&mut self, range: ByteRange, maps: &Maps, out: &mut Vec<Command<P>>) {
        let Range { start, end } = range.offset.div_ceil(PAGE_SPAN)..range.end().div_ceil(PAGE_SPAN);
        if !self.scrubbed_ahead.contains(&start) {
            self.scrubbed_ahead = start..start;
        }
        let from = self.scrubbed_ahead.end;
        let to = if from < end {
            end.max(from + READ_AHEAD)
        } else {
            from
        };
        self.scrubbed_ahead = end..to;
        self.read_runs(from..to, out, |table, index| {
            let is_clean = !table.modified.contains(&index) && !table.storing.contains(&index);
            is_clean && is_stored(index, maps) && !table.is_loading(index)
        });
    }

    /// Starts to read the missing pages among `pages`, which only pass through the cache.
    pub(super) fn read_missing<P>(&mut self, pages: Range<u64>, maps: &Maps, out: &mut Vec<Command<P>>) {
        self.read_runs(pages, out, |table, index| table.is_missing(index, maps));
    }

    fn read_runs<P>(
        &mut self,
        pages: Range<u64>,
        out: &mut Vec<Command<P>>,
        is_wanted: impl Fn(&Self, u64) -> bool,
    ) {
        let mut first = pages.start;
        while first < pages.end {
            let run = (first..pages.end.min(first + MAX_RUN)).take_while(|index| is_wanted(self, *index));
            let end = first + run.count() as u64;
            if first < end {
                self.read(first..end, true, out);
            }
            first = end.max(first + 1);
        }
    }

    fn read<P>(&mut self, pages: Range<u64>, is_passing: bool, out: &mut Vec<Command<P>>) {
        let Range { start: index, end } = pages;
        self.reads.insert(index, Read { end, is_passing });
        let count = pages.count();
        out.push(Command::ReadTable { index, count });
    }

    pub(super) fn is_loading(&self, index: u64) -> bool {
        let before = self.reads.range(..=index).next_back();
        before.is_some_and(|(_, read)| index < read.end)
    }

    fn is_missing(&self, index: u64, maps: &Maps) -> bool {
        self.cache.get(index).is_none() && is_stored(index, maps) && !self.is_loading(index)
    }

    /// Returns whether the page is cached, or blank.
    pub(super) fn is_ready(&self, index: u64, maps: &Maps) -> bool {
        (self.cache.get(index).is_some() || !is_stored(index, maps)) && !self.is_loading(index)
    }

    /// Handles the end of the read that starts at page `first`. Returns the number of damaged pages.
    pub(in crate::replica) fn loaded<P>(
        &mut self,
        now: Time,
        (first, bytes): (u64, &[u8]),
        maps: &mut Maps,
        out: &mut Vec<Command<P>>,
    ) -> u64 {
        let Some(Read { end, is_passing }) = self.reads.remove(&first) else {
            return 0;
        };
        if bytes.is_empty() && end - first > 1 {
            // One bad sector must not cost the other pages.
            (first..end).for_each(|index| self.read(index..index + 1, is_passing, out));
            return 0;
        }
        let mut damaged = 0;
        for (index, page) in (first..end).zip(bytes.chunks(PAGE).chain(std::iter::repeat(&[][..]))) {
            damaged += u64::from(!self.page_loaded(now, index, page, is_passing, maps));
            if self.sweep.page_loaded(index) {
                self.modify(index);
            }
        }
        damaged
    }

    /// Adds a page that was read, or has it replaced by the cached one. Returns false if it is damaged.
    fn page_loaded(
        &mut self,
        now: Time,
        index: u64,
        bytes: &[u8],
        is_passing: bool,
        maps: &mut Maps,
    ) -> bool {
        if let Some(cached) = self.cache.get(index) {
            let entries = decode_table_page(index, bytes);
            if entries != Some(**cached) {
                self.modify(index);
                self.write_back_at = Some(now);
            }
            return entries.is_some();
        }
        let is_intact = decode_table_page_into(index, bytes, self.cache.get_mut(index));
        if is_passing {
            self.cache.let_pass(index);
        }
        if !is_intact && !mutation!(DamagedTableTrusted) {
            self.unconfirm(span_of(index), maps);
        }
        is_intact
    }
}
