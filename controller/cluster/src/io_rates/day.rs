//! The last 24 hours of the cluster's I/O and pool usage, and the forecast of when a pool is full.
//!
//! It takes 16 KiB for the I/O, 9 KiB for each pool name, and under 1 KiB for each pool on a node.

use std::collections::{BTreeMap, VecDeque};

use jiff::Timestamp;
use stor_api::objects::{ClusterHistory, IoSample, Pool, PoolHistory, UsageSample};
use stor_decisions::status::sum_pools;

use super::rates::Rates;

/// Number of short samples in one point: five minutes.
const SAMPLES_PER_POINT: u16 = 100;
/// The first point is taken early, but after the nodes have connected to a new leader.
const SAMPLES_IN_FIRST_POINT: u16 = 3;
const MAX_POINTS: usize = 288;
/// Maximum number of pool names with a history.
const MAX_POOLS: usize = 64;
/// Seconds between the readings for a forecast. A shorter span would extrapolate a single copy.
const READING_INTERVAL: i64 = 3600;
const MAX_READINGS: usize = 24;
const MAX_FORECAST_SECONDS: u64 = 365 * 86_400;

/// All series are oldest first.
#[derive(Debug, Default)]
pub(crate) struct Day {
    /// The sum and the number of the samples since the last point.
    sum: Rates,
    samples: u16,
    io: VecDeque<(Timestamp, Rates)>,
    /// The used bytes and the capacity, by pool name.
    usage: BTreeMap<String, VecDeque<(Timestamp, u64, u64)>>,
    /// The Unix time and the used bytes, by pool and node.
    readings: BTreeMap<(String, String), VecDeque<(i64, u64)>>,
}

fn push<T>(series: &mut VecDeque<T>, limit: usize, value: T) {
    if series.len() >= limit {
        series.pop_front();
    }
    series.reserve_exact(limit - series.len());
    series.push_back(value);
}

fn used(pool: &Pool) -> u64 {
    pool.capacity_bytes.saturating_sub(pool.free_bytes)
}

impl Day {
    /// Adds one sample of all attachments.
    pub(super) fn add(&mut self, attachments: impl Iterator<Item = Rates>) {
        for rates in attachments {
            self.sum += rates;
        }
        self.samples = self.samples.saturating_add(1);
    }

    /// Whether there are enough samples for [`Self::record`].
    pub(crate) fn is_due(&self) -> bool {
        self.samples >= SAMPLES_PER_POINT || self.io.is_empty() && self.samples >= SAMPLES_IN_FIRST_POINT
    }

    /// Takes a point, and forgets the pools that are not listed.
    pub(crate) fn record(&mut self, now: Timestamp, pools: &[Pool]) {
        push(
            &mut self.io,
            MAX_POINTS,
            (now, self.sum.divided_by(self.samples.max(1).into())),
        );
        (self.sum, self.samples) = (Rates::default(), 0);
        let mut usage = std::mem::take(&mut self.usage);
        for pool in sum_pools(pools).into_iter().take(MAX_POOLS) {
            let mut series = usage.remove(&pool.name).unwrap_or_default();
            if pool.capacity_bytes > 0 {
                let used = pool.capacity_bytes.saturating_sub(pool.free_bytes);
                push(&mut series, MAX_POINTS, (now, used, pool.capacity_bytes));
            }
            self.usage.insert(pool.name, series);
        }
        let (mut readings, now) = (std::mem::take(&mut self.readings), now.as_second());
        for pool in pools.iter().filter(|pool| pool.capacity_bytes > 0) {
            let key = (pool.name.clone(), pool.node.clone());
            let mut series = readings.remove(&key).unwrap_or_default();
            if series
                .back()
                .is_none_or(|(time, _)| now - time >= READING_INTERVAL)
            {
                push(&mut series, MAX_READINGS, (now, used(pool)));
            }
            self.readings.insert(key, series);
        }
    }

    /// Seconds until the pool is full if it keeps growing as it has since its oldest reading.
    pub(crate) fn full_in_seconds(&self, pool: &Pool, now: Timestamp) -> Option<u64> {
        let (time, before) = self
            .readings
            .get(&(pool.name.clone(), pool.node.clone()))?
            .front()?;
        let span = now.as_second() - time;
        let growth = used(pool)
            .checked_sub(*before)
            .filter(|_| span >= READING_INTERVAL)?;
        let seconds = (i128::from(pool.free_bytes) * i128::from(span)).checked_div(growth.into())?;
        u64::try_from(seconds)
            .ok()
            .filter(|seconds| *seconds <= MAX_FORECAST_SECONDS)
    }

    pub(crate) fn report(&self) -> ClusterHistory {
        let mut report = ClusterHistory::default();
        for (time, rates) in &self.io {
            let sample = IoSample {
                time: format!("{time:.0}"),
                rates: rates.to_api(),
            };
            report.io.push(sample);
        }
        for (name, series) in &self.usage {
            let mut pool = PoolHistory {
                name: name.clone(),
                ..PoolHistory::default()
            };
            for (time, used, capacity) in series {
                let sample = UsageSample {
                    time: format!("{time:.0}"),
                    used_bytes: *used,
                    capacity_bytes: *capacity,
                };
                pool.usage.push(sample);
            }
            report.pools.push(pool);
        }
        report
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
mod tests {
    use super::*;

    fn pool(used: u64) -> Pool {
        let pool = serde_json::json!({
            "name": "sp01", "node": "s1", "kind": "file", "dir": "", "tags": [], "state": "ready", "error": "",
            "capacity_bytes": 1_000_000, "free_bytes": 1_000_000 - used, "promised_bytes": 0,
            "overprovision": 1, "snapshots": "", "replicas": 0, "revision": 1,
        });
        serde_json::from_value(pool).unwrap()
    }

    fn at(second: u64) -> Timestamp {
        Timestamp::from_second(second.try_into().unwrap()).unwrap()
    }

    #[test]
    fn three_days_leave_one_day_of_means() {
        let (mut day, mut rates) = (Day::default(), Rates::default());
        rates.read.requests = 50.0;
        for second in (0..3 * 86_400).step_by(3) {
            day.add([rates, rates].into_iter().filter(|_| second % 2 == 0));
            if day.is_due() {
                // The pool grows by a byte per second, but only after the first day.
                day.record(at(second), &[pool(second.max(86_400))]);
            }
        }
        let report = day.report();
        assert_eq!((report.io.len(), report.pools[0].usage.len()), (288, 288));
        assert_eq!(report.io[0].time, "1970-01-03T00:00:06Z");
        assert_eq!(report.io[0].rates, rates.to_api());
        assert_eq!(day.full_in_seconds(&pool(260_000), at(260_000)), Some(740_000));
        day.record(at(260_000), &[]);
        assert!(day.usage.is_empty() && day.readings.is_empty());
    }

    #[test]
    fn forecast_needs_an_hour_and_growth() {
        let mut day = Day::default();
        day.record(at(0), &[pool(100_000)]);
        assert_eq!(day.full_in_seconds(&pool(200_000), at(3600)), Some(8 * 3600));
        for (used, second) in [(200_000, 3599), (100_000, 3600), (5, 3600), (100_001, 3600)] {
            assert_eq!(day.full_in_seconds(&pool(used), at(second)), None, "{used}");
        }
    }
}
