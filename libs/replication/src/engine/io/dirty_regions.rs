//! Dirty region tracking: the regions that may differ between in-sync replicas or may not be durable.
//!
//! A region is dirty from its first write until the whole in-sync set has completed a flush that started
//! after its last write (R7), and has stored a pair of milestones after that flush (R11).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::range::ByteRange;
use crate::time::Time;

/// Minimum time for which a region stays dirty after its last write. Setting the bit again costs a page write
/// on every replica, while keeping it only adds a little repair work after a crash.
pub(in crate::engine) const MIN_IDLE_TIME: Duration = Duration::from_secs(5);
/// Above this number of dirty regions, the idle time is not enforced. This bounds the repair work after a
/// crash.
pub(in crate::engine) const DIRTY_REGIONS_SOFT_LIMIT: usize = 4096;

#[derive(Clone, Copy, Debug, Default)]
struct Region {
    writes_in_flight: u32,
    /// Sequence number of the latest start or end of a write.
    touched: u64,
    last_write: Time,
}

/// A logical timestamp within one engine. It increases whenever a write starts or ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(in crate::engine) struct WriteSeq(u64);

/// Tracks the dirty regions and decides when they may be declared clean.
#[derive(Debug, Default)]
pub(in crate::engine) struct DirtyTracker {
    regions: BTreeMap<u64, Region>,
    seq: u64,
    /// All writes that ended up to this sequence number are durable on the whole in-sync set.
    flushed: WriteSeq,
    /// The value of `flushed` when the current pair of milestones started.
    milestones_begun: WriteSeq,
    /// A rolled-back replica that lacks a write up to this sequence number is detected by its milestone.
    detectable: WriteSeq,
}

impl DirtyTracker {
    /// Records the start of a write.
    pub(in crate::engine) fn begin(&mut self, now: Time, range: ByteRange) {
        self.touch(now, range.regions(), 1);
    }

    /// Records the end of a write.
    pub(in crate::engine) fn end(&mut self, now: Time, range: ByteRange) {
        self.touch(now, range.regions(), -1);
    }

    /// Marks a region dirty without a write, because it is already dirty on some replica.
    pub(in crate::engine) fn mark(&mut self, now: Time, region: u64) {
        self.touch(now, region..region + 1, 0);
    }

    fn touch(&mut self, now: Time, regions: std::ops::Range<u64>, delta: i32) {
        self.seq += 1;
        for index in regions {
            let region = self.regions.entry(index).or_default();
            region.writes_in_flight = region.writes_in_flight.saturating_add_signed(delta);
            region.touched = self.seq;
            region.last_write = now;
        }
    }

    /// Returns the current sequence number. A flush that starts now covers the writes up to it.
    pub(in crate::engine) fn seq(&self) -> WriteSeq {
        WriteSeq(self.seq)
    }

    /// Records that the whole in-sync set acknowledged a flush that started at `seq`.
    pub(in crate::engine) fn flushed(&mut self, seq: WriteSeq) {
        self.flushed = self.flushed.max(seq);
    }

    /// Discards all flush progress after the in-sync set grew. Earlier flushes do not cover the new replica.
    pub(in crate::engine) fn reset_flushes(&mut self) {
        (self.flushed, self.milestones_begun, self.detectable) = Default::default();
    }

    /// Returns the sequence numbers of the latest write and the latest flush.
    pub(in crate::engine) fn activity(&self) -> (WriteSeq, WriteSeq) {
        (self.seq(), self.flushed)
    }

    /// Records the start of a pair of milestones.
    pub(in crate::engine) fn begin_milestones(&mut self) {
        self.milestones_begun = self.flushed;
    }

    /// Records that every in-sync replica has stored the current pair of milestones.
    pub(in crate::engine) fn end_milestones(&mut self) {
        self.detectable = self.milestones_begun;
    }

    /// Iterates over all dirty regions.
    pub(in crate::engine) fn regions(&self) -> impl Iterator<Item = u64> + '_ {
        self.regions.keys().copied()
    }

    pub(in crate::engine) fn is_empty(&self) -> bool {
        self.regions.is_empty()
    }

    /// Returns the idle regions that may be declared clean, because a flush and a later pair of milestones
    /// cover them. The flag is true if other idle regions still need a flush.
    pub(in crate::engine) fn idle(&self, now: Time) -> (Vec<u64>, bool) {
        let min_idle = if self.regions.len() > DIRTY_REGIONS_SOFT_LIMIT {
            Duration::ZERO
        } else {
            MIN_IDLE_TIME
        };
        let min_idle = if mutation!(CleanWhileWriting) {
            Duration::ZERO
        } else {
            min_idle
        };
        let quiet = |region: &Region| region.writes_in_flight == 0 || mutation!(CleanWhileWriting);
        let idle = |region: &Region| quiet(region) && now.since(region.last_write) >= min_idle;
        let mut clean = Vec::new();
        let mut needs_flush = false;
        for (index, region) in self.regions.iter().filter(|(_, region)| idle(region)) {
            let flushed = region.touched <= self.flushed.0;
            let detectable =
                region.touched <= self.detectable.0 || (flushed && mutation!(CleanBeforeMilestone));
            if detectable || mutation!(CleanWithoutFlush) {
                clean.push(*index);
            } else if !flushed {
                needs_flush = true;
            }
        }
        (clean, needs_flush)
    }

    /// Removes a region that was declared clean to the whole in-sync set.
    pub(in crate::engine) fn remove(&mut self, region: u64) {
        self.regions.remove(&region);
    }
}
