//! What a copy for a snapshot still lacks, where a pool can't share blocks between files: units of the replica's data that
//! are as they were, and that nobody has copied yet.
//!
//! ```text
//!            claimed: a write is to come over it, or its turn has come
//!   old ---------------------------------------------------------------> moving ---> copied
//!    |                                                                                 ^
//!    +-- is a hole ---------------------------------------------------------------------+
//! ```
//!
//! No write may begin over a unit that is not copied: what is read of it would be the new content, or half of it.

use stor_replication::bitmap::Bitmap;
use stor_replication::range::{BLOCK, ByteRange};

/// Copied in one: a write of 4 KiB pays for no more than that, and a whole volume has few of them.
pub(super) const UNIT: u64 = BLOCK;
/// Units copied at once.
const RUN: u64 = 16;

/// See the module.
#[derive(Debug)]
pub(crate) struct Lacking {
    size: u64,
    old: Bitmap,
    moving: Bitmap,
    /// Nothing before it is old.
    at: u64,
}

impl Lacking {
    /// All of a replica of `size` bytes.
    pub(crate) fn new(size: u64) -> Self {
        let units = size.div_ceil(UNIT);
        Self {
            size,
            old: Bitmap::full(units),
            moving: Bitmap::new(units),
            at: 0,
        }
    }

    /// What has to be copied now, because something is to be written there: what nobody copies yet, and no more than about
    /// `most` bytes of it. The rest is claimed when some of that is copied.
    pub(super) fn claim(&mut self, range: ByteRange, most: u64) -> Vec<ByteRange> {
        let units = range.units(UNIT);
        let mut runs = Vec::new();
        let (mut from, mut claimed) = (units.start, 0);
        // Not by `next_set`, which looks through all the rest of a volume where little is old.
        while claimed < most
            && let Some(first) = (from..units.end).find(|unit| self.old.get(*unit))
        {
            let run = self.take(first, units.end);
            from = first + run.len.div_ceil(UNIT);
            claimed += run.len;
            runs.push(run);
        }
        runs
    }

    /// What to copy next when nobody waits, of what lies before `end`.
    pub(super) fn next(&mut self, end: u64) -> Option<ByteRange> {
        let end = end.min(self.size).div_ceil(UNIT);
        self.at = self.old.next_set(self.at).unwrap_or(self.old.len());
        (self.at < end).then(|| self.take(self.at, end))
    }

    fn take(&mut self, first: u64, end: u64) -> ByteRange {
        let end = end.min(first + RUN);
        let end = (first..end).find(|unit| !self.old.get(*unit)).unwrap_or(end);
        self.old.clear_range(first..end);
        self.moving.set_range(first..end);
        let offset = first * UNIT;
        ByteRange::new(offset, (end * UNIT).min(self.size) - offset)
    }

    /// A run that was claimed is copied.
    pub(super) fn copied(&mut self, run: ByteRange) {
        self.moving.clear_range(run.units(UNIT));
    }

    /// Nothing was written in this range when it was looked at. What is old there has been a hole all the time.
    pub(super) fn hole(&mut self, range: ByteRange) {
        let end = if range.end() >= self.size {
            self.old.len()
        } else {
            range.end() / UNIT
        };
        self.old.clear_range(range.offset.div_ceil(UNIT)..end);
    }

    /// Something of the range is not copied: nothing may be written there.
    pub(super) fn holds(&self, range: ByteRange) -> bool {
        let units = range.units(UNIT);
        self.old.any(units.clone()) || self.moving.any(units)
    }

    /// Bytes that are on their way.
    pub(super) fn moving(&self) -> u64 {
        self.moving.count() * UNIT
    }

    /// Nothing is lacking.
    pub(super) fn is_whole(&self) -> bool {
        self.old.is_clear() && self.moving.is_clear()
    }

    /// Bytes that are lacking, at most.
    pub(super) fn left(&self) -> u64 {
        ((self.old.count() + self.moving.count()) * UNIT).min(self.size)
    }

    /// Bytes of it all.
    pub(super) fn size(&self) -> u64 {
        self.size
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECTOR: u64 = 4096;
    const ALL: u64 = u64::MAX;

    fn units(from: u64, to: u64) -> ByteRange {
        ByteRange::new(from * UNIT, (to - from) * UNIT)
    }

    #[test]
    fn a_write_waits_for_what_it_touches_and_each_unit_is_copied_once() {
        let mut lacking = Lacking::new(100 * UNIT);
        let write = ByteRange::new(3 * UNIT - SECTOR, 2 * SECTOR);
        assert!(lacking.holds(write));
        assert_eq!(lacking.claim(write, ALL), [units(2, 4)]);
        assert_eq!(lacking.claim(write, ALL), [], "it is on its way");
        assert!(lacking.holds(write), "and not there yet");
        let other = ByteRange::new(3 * UNIT, 2 * UNIT);
        assert_eq!(lacking.claim(other, ALL), [units(4, 5)]);
        lacking.copied(units(2, 4));
        assert!(!lacking.holds(write) && lacking.holds(other));
        lacking.copied(units(4, 5));
        assert!(!lacking.holds(other));
        assert_eq!(lacking.left(), 97 * UNIT);
    }

    #[test]
    fn of_a_large_range_no_more_is_claimed_than_may_move() {
        let mut lacking = Lacking::new(1000 * UNIT);
        let discard = units(0, 512);
        assert_eq!(lacking.claim(discard, 0), []);
        assert_eq!(lacking.claim(discard, 20 * UNIT), [units(0, 16), units(16, 32)]);
        assert_eq!(lacking.moving(), 32 * UNIT);
        lacking.copied(units(0, 16));
        assert_eq!(lacking.claim(discard, UNIT), [units(32, 48)], "it goes on there");
        assert!(lacking.holds(discard));
    }

    #[test]
    fn what_nobody_waits_for_is_copied_in_order_as_far_as_it_was_looked_at() {
        let mut lacking = Lacking::new(40 * UNIT + SECTOR);
        assert_eq!(lacking.claim(units(5, 6), ALL), [units(5, 6)]);
        assert_eq!(lacking.next(8 * UNIT), Some(units(0, 5)));
        assert_eq!(lacking.next(8 * UNIT), Some(units(6, 8)));
        assert_eq!(lacking.next(8 * UNIT), None);
        lacking.hole(ByteRange::new(9 * UNIT - SECTOR, 31 * UNIT + SECTOR));
        assert_eq!(lacking.next(u64::MAX), Some(units(8, 9)), "it has data in a part");
        let last = ByteRange::new(40 * UNIT, SECTOR);
        assert_eq!(lacking.next(u64::MAX), Some(last));
        assert_eq!(lacking.next(u64::MAX), None);
        for run in [units(0, 5), units(5, 6), units(6, 8), units(8, 9)] {
            assert!(!lacking.is_whole());
            lacking.copied(run);
        }
        lacking.copied(last);
        assert!(lacking.is_whole() && lacking.left() == 0);
    }

    #[test]
    fn a_hole_is_not_copied_unless_something_is_written_there_first() {
        let mut lacking = Lacking::new(4 * UNIT + SECTOR);
        let [run] = lacking.claim(units(1, 2), ALL)[..] else {
            panic!("not claimed");
        };
        // What is looked at now may have been written meanwhile, where it is copied.
        lacking.hole(ByteRange::new(0, 4 * UNIT + SECTOR));
        assert!(lacking.holds(run) && !lacking.is_whole());
        lacking.copied(run);
        assert!(lacking.is_whole());
    }

    #[test]
    fn what_lies_behind_it_is_none_of_it() {
        let mut lacking = Lacking::new(UNIT);
        let grown = units(1, 3);
        assert!(!lacking.holds(grown));
        assert_eq!(lacking.claim(grown, ALL), []);
    }

    /// Writes anywhere and a copier, in any order: the copy holds what there was.
    #[test]
    fn whatever_is_written_meanwhile_the_copy_is_of_one_moment() {
        for seed in 1..200_u64 {
            let mut state = seed;
            let mut random = |below: u64| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (state >> 33) % below
            };
            let count = 64_usize;
            let mut data: Vec<u64> = (0..count as u64)
                .map(|unit| if unit % 3 == 0 { 0 } else { unit })
                .collect();
            let before = data.clone();
            let mut copy = vec![0; count];
            let mut lacking = Lacking::new(count as u64 * UNIT);
            let (mut moving, mut waiting) = (Vec::new(), Vec::new());
            let mut value = 1000;
            for step in 0.. {
                if lacking.is_whole() && waiting.is_empty() {
                    break;
                }
                match random(4) {
                    0 if step < 500 => {
                        let from = random(60);
                        let write = units(from, from + 1 + random(4));
                        moving.extend(lacking.claim(write, 2 * UNIT));
                        waiting.push(write);
                    }
                    1 => moving.extend(lacking.next(u64::MAX)),
                    2 if random(8) == 0 => {
                        let unit = random(count as u64);
                        if data[usize::try_from(unit).unwrap()] == 0 {
                            lacking.hole(units(unit, unit + 1));
                        }
                    }
                    _ if !moving.is_empty() => {
                        let run = moving.swap_remove(usize::try_from(random(moving.len() as u64)).unwrap());
                        for unit in run.units(UNIT) {
                            let unit = usize::try_from(unit).unwrap();
                            copy[unit] = data[unit];
                        }
                        lacking.copied(run);
                    }
                    _ => {}
                }
                waiting.retain(|write| {
                    moving.extend(lacking.claim(*write, 2 * UNIT));
                    if lacking.holds(*write) {
                        return true;
                    }
                    value += 1;
                    for unit in write.units(UNIT) {
                        data[usize::try_from(unit).unwrap()] = value;
                    }
                    false
                });
            }
            assert_eq!(copy, before, "seed {seed}");
        }
    }
}
