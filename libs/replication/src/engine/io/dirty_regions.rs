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

#[derive(Clone, Copy, Debug, Default)]
struct Region {
    writes_in_flight: u32,
    /// Sequence number of the latest start or end of a write.
    touched: u64,
}

/// A logical timestamp within one engine. It increases whenever a write starts or ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(in crate::engine) struct WriteSeq(u64);

/// Tracks the dirty regions and decides when they may be declared clean.
#[derive(Debug, Default)]
pub(in crate::engine) struct DirtyTracker {
    regions: BTreeMap<u64, Region>,
    /// The time of the last write of each region without a write in flight, by its `touched` and its index.
    /// The least recently written regions come first, so finding the idle ones does not visit the others.
    quiet: BTreeMap<(u64, u64), Time>,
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
            self.quiet.remove(&(region.touched, index));
            region.writes_in_flight = region.writes_in_flight.saturating_add_signed(delta);
            region.touched = self.seq;
            if region.writes_in_flight == 0 || mutation!(CleanWhileWriting) {
                self.quiet.insert((self.seq, index), now);
            }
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
    /// cover them. The flag is true if other idle regions still need a flush. That happens at most once per
    /// [`MIN_IDLE_TIME`], because a flush covers all earlier writes.
    pub(in crate::engine) fn idle(&self, now: Time) -> (Vec<u64>, bool) {
        let is_idle =
            |last_write: Time| now.since(last_write) >= MIN_IDLE_TIME || mutation!(CleanWhileWriting);
        let covered = if mutation!(CleanWithoutFlush) {
            self.seq()
        } else if mutation!(CleanBeforeMilestone) {
            self.flushed
        } else {
            self.detectable
        };
        let clean = self
            .quiet
            .range(..(covered.0 + 1, 0))
            .take_while(|(_, last_write)| is_idle(**last_write))
            .map(|((_, index), _)| *index);
        let mut unflushed = self.quiet.range((self.flushed.max(covered).0 + 1, 0)..);
        let needs_flush = unflushed
            .next()
            .is_some_and(|(_, last_write)| is_idle(*last_write));
        (clean.collect(), needs_flush)
    }

    /// Removes a region that was declared clean to the whole in-sync set.
    pub(in crate::engine) fn remove(&mut self, index: u64) {
        if let Some(region) = self.regions.remove(&index) {
            self.quiet.remove(&(region.touched, index));
        }
    }
}
