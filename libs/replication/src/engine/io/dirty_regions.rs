//! Which regions may differ between members or from what is durable: those the engine has written, from
//! the first write until a flush of the whole in-sync set that began after the last one (R7), and until the members
//! have stored a pair of milestones after that flush (R11).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::range::ByteRange;
use crate::time::Time;

/// A region stays dirty this long after its last write: setting a bit again costs a page write on every
/// replica, keeping it costs a little more to repair after a crash.
pub(in crate::engine) const IDLE: Duration = Duration::from_secs(5);
/// With more dirty regions than this the idle time is given up: bounds what a crash leaves to repair.
pub(in crate::engine) const SOFT_CAP: usize = 4096;

#[derive(Clone, Copy, Debug, Default)]
struct Region {
    writing: u32,
    /// Moment of the last begin or end of a write.
    touched: u64,
    last: Time,
}

/// A moment in the engine's life: rises with every write that begins or ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(in crate::engine) struct Moment(u64);

/// See the module.
#[derive(Debug, Default)]
pub(in crate::engine) struct Tracker {
    regions: BTreeMap<u64, Region>,
    moment: u64,
    /// Everything that ended before this moment is durable on the whole in-sync set.
    flushed: Moment,
    /// `flushed` when the current pair of milestones began.
    milestones_begun: Moment,
    /// A copy of a member that lacks a write from before this moment is recognised by its milestone.
    detectable: Moment,
}

impl Tracker {
    /// A write begins.
    pub(in crate::engine) fn begin(&mut self, now: Time, range: ByteRange) {
        self.touch(now, range.regions(), 1);
    }

    /// A write ended.
    pub(in crate::engine) fn end(&mut self, now: Time, range: ByteRange) {
        self.touch(now, range.regions(), -1);
    }

    /// A region is dirty on some replica for a reason of its own.
    pub(in crate::engine) fn mark(&mut self, now: Time, region: u64) {
        self.touch(now, region..region + 1, 0);
    }

    fn touch(&mut self, now: Time, regions: std::ops::Range<u64>, writing: i32) {
        self.moment += 1;
        for index in regions {
            let region = self.regions.entry(index).or_default();
            region.writing = region.writing.saturating_add_signed(writing);
            region.touched = self.moment;
            region.last = now;
        }
    }

    /// Now, as a flush that begins would cover it.
    pub(in crate::engine) fn moment(&self) -> Moment {
        Moment(self.moment)
    }

    /// The whole in-sync set acknowledged a flush that began at `moment`.
    pub(in crate::engine) fn flushed(&mut self, moment: Moment) {
        self.flushed = self.flushed.max(moment);
    }

    /// The in-sync set grew: no earlier flush holds for the new member.
    pub(in crate::engine) fn forget_flushes(&mut self) {
        (self.flushed, self.milestones_begun, self.detectable) = Default::default();
    }

    /// The latest write and the latest flush.
    pub(in crate::engine) fn activity(&self) -> (Moment, Moment) {
        (self.moment(), self.flushed)
    }

    /// A pair of milestones begins.
    pub(in crate::engine) fn begin_milestones(&mut self) {
        self.milestones_begun = self.flushed;
    }

    /// Every member has stored that pair.
    pub(in crate::engine) fn end_milestones(&mut self) {
        self.detectable = self.milestones_begun;
    }

    /// All of them.
    pub(in crate::engine) fn regions(&self) -> impl Iterator<Item = u64> + '_ {
        self.regions.keys().copied()
    }

    pub(in crate::engine) fn is_empty(&self) -> bool {
        self.regions.is_empty()
    }

    /// Idle regions: those that a flush and a later pair of milestones cover may be cleaned; `bool`: others wait for a flush.
    pub(in crate::engine) fn idle(&self, now: Time) -> (Vec<u64>, bool) {
        let hold = if self.regions.len() > SOFT_CAP {
            Duration::ZERO
        } else {
            IDLE
        };
        let hold = if defect!(CleanWhileWriting) {
            Duration::ZERO
        } else {
            hold
        };
        let quiet = |region: &Region| region.writing == 0 || defect!(CleanWhileWriting);
        let idle = |region: &Region| quiet(region) && now.since(region.last) >= hold;
        let mut clean = Vec::new();
        let mut more = false;
        for (index, region) in self.regions.iter().filter(|(_, region)| idle(region)) {
            let flushed = region.touched <= self.flushed.0;
            let detectable =
                region.touched <= self.detectable.0 || (flushed && defect!(CleanBeforeMilestone));
            if detectable || defect!(CleanWithoutFlush) {
                clean.push(*index);
            } else if !flushed {
                more = true;
            }
        }
        (clean, more)
    }

    /// A region was declared clean to the whole in-sync set.
    pub(in crate::engine) fn forget(&mut self, region: u64) {
        self.regions.remove(&region);
    }
}
