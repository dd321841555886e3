//! The load of a pool, for health checks and metrics. The queue makes no decision based on it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use super::{Class, Request};
use crate::ids::VolumeId;
use crate::time::Time;

/// The time over which the load is averaged.
const PERIOD: Duration = Duration::from_secs(5);
/// The number of volumes in [`Load::busiest`].
const MAX_BUSIEST: usize = 3;

/// The load of a pool during one period.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Load {
    /// The mean number of requests that were waiting or in the disk.
    pub queue: f64,
    /// The mean time from the arrival of a request to its completion.
    pub latency: Duration,
    /// The bytes per second that were read and written.
    pub rate: u64,
    /// The length of the periods in a row, up to this one, in which requests of clients were waiting for their turns
    /// nine tenths of the time.
    pub saturated_for: Duration,
    /// The volumes whose clients took the most of the disk's time, the busiest first.
    pub busiest: Vec<VolumeId>,
}

/// The sums of the current period, and the result of the last one.
#[derive(Debug)]
pub(super) struct Meter {
    since: Time,
    advanced: Time,
    requests: u32,
    bytes: u64,
    latency: Duration,
    saturated: Duration,
    costs: BTreeMap<VolumeId, u64>,
    load: Load,
}

impl Meter {
    pub(super) fn new(now: Time) -> Self {
        Self {
            since: now,
            advanced: now,
            requests: 0,
            bytes: 0,
            latency: Duration::ZERO,
            saturated: Duration::ZERO,
            costs: BTreeMap::new(),
            load: Load::default(),
        }
    }

    pub(super) fn load(&self) -> &Load {
        &self.load
    }

    pub(super) fn record(&mut self, request: &Request, latency: Duration, cost: u64) {
        self.requests = self.requests.saturating_add(1);
        self.bytes += request.bytes;
        self.latency += latency;
        if request.class == Class::Client {
            *self.costs.entry(request.volume).or_default() += cost;
        }
    }

    /// Accounts for the time since the last call. Returns whether a period has ended.
    pub(super) fn advance(&mut self, now: Time, clients_waited: bool) -> bool {
        if clients_waited {
            self.saturated += now.since(self.advanced);
        }
        self.advanced = self.advanced.max(now);
        let elapsed = self.advanced.since(self.since);
        if elapsed < PERIOD {
            return false;
        }
        let ended = std::mem::replace(self, Self::new(self.advanced));
        let mut costs: Vec<(VolumeId, u64)> = ended.costs.into_iter().collect();
        costs.sort_by_key(|(_, cost)| Reverse(*cost));
        self.load = Load {
            // By Little's law.
            queue: ended.latency.div_duration_f64(elapsed),
            latency: ended.latency.checked_div(ended.requests).unwrap_or_default(),
            rate: ended.bytes / elapsed.as_secs(),
            saturated_for: if ended.saturated * 10 >= elapsed * 9 {
                ended.load.saturated_for + elapsed
            } else {
                Duration::ZERO
            },
            busiest: costs
                .iter()
                .take(MAX_BUSIEST)
                .map(|(volume, _)| *volume)
                .collect(),
        };
        true
    }
}
