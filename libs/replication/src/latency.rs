//! Latency histograms with fixed buckets. Recording a sample neither allocates nor reads a clock.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Inclusive upper bounds of the buckets, in microseconds. They are part of the engine control protocol and
/// never change.
pub const BOUNDS_US: [u64; 10] = [
    100, 300, 1_000, 3_000, 10_000, 30_000, 100_000, 300_000, 1_000_000, 10_000_000,
];

/// The number of samples in each latency range, and their sum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Histogram {
    /// One count for each of [`BOUNDS_US`], and a last one for higher latencies. Not cumulative.
    pub buckets: [u64; BOUNDS_US.len() + 1],
    /// The sum of all samples, in microseconds.
    pub sum_us: u64,
}

impl Histogram {
    /// Adds a sample.
    pub fn record(&mut self, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let index = BOUNDS_US.partition_point(|bound| *bound < micros);
        if let Some(bucket) = self.buckets.get_mut(index) {
            *bucket += 1;
        }
        self.sum_us = self.sum_us.saturating_add(micros);
    }
}
