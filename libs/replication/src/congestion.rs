//! The congestion window: how much work may be in flight to a replica (L2) or to a disk (L3).
//!
//! It settles at what is completed within a target latency, plus one request. A slow disk or link thus gets a short
//! queue and a fast one a deep queue, without a setting. Windows that share a disk or link see the same latency, and
//! the additional request makes them converge to the same size.

use std::time::Duration;

/// What a request weighs in addition to its data. With it, 512 small requests weigh as much as 32 MiB.
const REQUEST_WEIGHT: u64 = 64 << 10;
/// The first window: 60 small requests, or four of 1 MiB.
const INITIAL_WEIGHT: u64 = 4 << 20;
/// The smallest window. A second small request keeps the disk busy while the first is answered.
const MIN_WEIGHT: u64 = 2 * REQUEST_WEIGHT;
/// The bytes per second that can saturate a sound hard disk or link.
pub const BUSY_RATE: u64 = 32 << 20;

/// Returns the share of a window that a request with `bytes` of data takes.
#[inline]
pub fn weight(bytes: u64) -> u64 {
    REQUEST_WEIGHT + bytes
}

/// A limit on the total [`weight`] of the requests in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Window {
    limit: u64,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            limit: INITIAL_WEIGHT,
        }
    }
}

impl Window {
    /// Returns the limit.
    pub fn limit(self) -> u64 {
        self.limit
    }

    /// Returns whether another request may start. It may cross the limit, so no request is too large.
    #[inline]
    pub fn has_room(self, in_flight: u64) -> bool {
        in_flight < self.limit
    }

    /// Makes room for one more request.
    pub fn widen(&mut self, in_flight: u64) {
        self.limit = self.limit.max(in_flight + 1);
    }

    /// Adjusts the limit to a request that has completed. `in_flight` still includes its `weight`.
    pub fn on_completion(&mut self, weight: u64, in_flight: u64, latency: Duration, target: Duration) {
        // The request's weight is replaced by the weight that would have completed in time, at most twice its own.
        let earned = if latency * 2 <= target {
            2 * weight
        } else {
            let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
            let in_time = weight.saturating_mul(micros(target)) / micros(latency).max(1);
            (in_time + weight * weight / in_flight.max(weight).max(1)).min(2 * weight)
        };
        // A window that is not used has not been tested. If it grew, the next burst would flood a slow link.
        if earned < weight || in_flight * 2 >= self.limit {
            self.limit = (self.limit + earned).saturating_sub(weight).max(MIN_WEIGHT);
        }
    }
}
