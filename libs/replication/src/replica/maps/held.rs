//! Held extents: runs of dirty bits that stay set on disk, so that a busy writer does not wait for a page
//! write in every region (R7).
//!
//! The stored dirty map is the union of the dirty regions and the held extents. Only the replica knows of the
//! latter. The engine does not have to clean them, and an engine crash or the removal of another replica does
//! not copy them. A restarted replica cannot tell the two apart, so the budget limits the extra repair work.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use crate::bitmap::Bitmap;
use crate::time::Time;

/// Minimum time between two searches for idle extents.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of adjacent extents that scattered writes hold together.
const GROUP_EXTENTS: u64 = 8;

/// The parameters that decide which extents a replica holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HoldPolicy {
    /// Regions per extent. Must not be zero. A partial extent at the end of the volume is never held.
    pub extent_regions: u64,
    /// An extent is held once this many of its regions are dirty. Scattered writes stay below it.
    pub min_dirty_regions: u64,
    /// Maximum number of held extents. At the limit, no extent is added until one is idle. Evicting a busy
    /// extent would cost page writes without saving any.
    pub max_extents: usize,
    /// An extent is released after this time without a write.
    pub idle_time: Duration,
    /// A replica with this many dirty regions also holds a group of extents once half of them have one.
    pub min_busy_regions: u64,
    /// Those extents stay this much longer, unless their whole group is idle.
    pub scattered_grace: Duration,
}

impl Default for HoldPolicy {
    /// Extents of 64 MiB and a budget of 128 GiB. At 1,000 random writes per second over 64 GiB, an extent is
    /// written once per second, and so is practically never idle.
    fn default() -> Self {
        Self {
            extent_regions: 64,
            min_dirty_regions: 4,
            max_extents: 2048,
            idle_time: Duration::from_secs(10),
            min_busy_regions: 64,
            scattered_grace: Duration::from_secs(50),
        }
    }
}

/// The extents that a replica holds.
#[derive(Debug, Default)]
pub(super) struct HeldExtents {
    pub(super) policy: HoldPolicy,
    /// The time at which each held extent becomes idle, and how much longer it may stay.
    extents: BTreeMap<u64, (Time, Duration)>,
    /// The regions of the held extents.
    regions: Bitmap,
    release_at: Option<Time>,
}

impl HeldExtents {
    pub(super) fn regions(&self) -> &Bitmap {
        &self.regions
    }

    /// Returns the time at which [`HeldExtents::release_idle`] is due.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.release_at
    }

    /// Records a write to `region`, which keeps its extent held.
    pub(super) fn note_write(&mut self, now: Time, region: u64) {
        if let Some((idle_at, _)) = self.extents.get_mut(&(region / self.policy.extent_regions)) {
            *idle_at = now + self.policy.idle_time;
        }
    }

    /// Handles a region that has just become dirty. Holds its extent if that is busy, the next extent if a
    /// sequential writer is about to reach it, and its group if scattered writes keep returning to that. Returns the
    /// regions that were added.
    pub(super) fn note_dirty(&mut self, now: Time, region: u64, dirty: &Bitmap) -> Vec<Range<u64>> {
        let (len, min_dirty) = (self.policy.extent_regions, self.policy.min_dirty_regions);
        let extent = region / len;
        let busy = dirty.count_in(self.regions_of(extent)) >= min_dirty;
        let in_last_quarter = region % len >= len * 3 / 4;
        let sequential = in_last_quarter && dirty.all(region.saturating_sub(min_dirty)..region);
        let group = group_of(extent);
        let written = || group.clone().filter(|other| dirty.any(self.regions_of(*other)));
        let scattered = !self.extents.contains_key(&extent)
            && dirty.count() >= self.policy.min_busy_regions
            && written().count() as u64 * 2 >= GROUP_EXTENTS;
        let (wanted, grace) = if scattered {
            (group, self.policy.scattered_grace)
        } else {
            let count = u64::from(busy) + u64::from(busy && sequential);
            (extent..extent + count, Duration::ZERO)
        };
        wanted
            .filter_map(|extent| self.hold(now, extent, grace, dirty.len()))
            .collect()
    }

    fn hold(&mut self, now: Time, extent: u64, grace: Duration, total_regions: u64) -> Option<Range<u64>> {
        let regions = self.regions_of(extent);
        let exhausted = self.extents.len() >= self.policy.max_extents;
        if exhausted || regions.end > total_regions || self.extents.contains_key(&extent) {
            return None;
        }
        let idle_at = now + self.policy.idle_time;
        self.extents.insert(extent, (idle_at, grace));
        self.release_at.get_or_insert(idle_at);
        self.regions.grow(total_regions, false);
        self.regions.set_range(regions.clone());
        Some(regions)
    }

    /// Makes all extents idle at `at`, unless they are written again.
    pub(super) fn expire(&mut self, at: Time) {
        self.extents.values_mut().for_each(|(idle_at, _)| *idle_at = at);
        self.release_at = self.release_at.map(|_| at);
    }

    /// Releases the idle extents and returns their regions.
    pub(super) fn release_idle(&mut self, now: Time) -> Vec<Range<u64>> {
        if self.release_at.is_none_or(|at| now < at) {
            return Vec::new();
        }
        let ends: Vec<_> = self
            .extents
            .keys()
            .map(|extent| (*extent, self.end_of(*extent)))
            .collect();
        let mut released = Vec::new();
        for (extent, _) in ends.iter().filter(|(_, end)| *end <= now) {
            self.extents.remove(extent);
            self.regions.clear_range(self.regions_of(*extent));
            released.push(self.regions_of(*extent));
        }
        let next = ends.iter().map(|(_, end)| *end).filter(|end| now < *end).min();
        self.release_at = next.map(|at| at.max(now + RELEASE_INTERVAL));
        released
    }

    /// Returns the time at which a held extent is released, unless there is another write.
    fn end_of(&self, extent: u64) -> Time {
        let (idle_at, grace) = self.extents.get(&extent).copied().unwrap_or_default();
        let group_idle_at = self.extents.range(group_of(extent)).map(|(_, (at, _))| *at).max();
        group_idle_at.unwrap_or(idle_at).min(idle_at + grace)
    }

    fn regions_of(&self, extent: u64) -> Range<u64> {
        extent * self.policy.extent_regions..(extent + 1) * self.policy.extent_regions
    }
}

fn group_of(extent: u64) -> Range<u64> {
    let first = extent - extent % GROUP_EXTENTS;
    first..first + GROUP_EXTENTS
}
