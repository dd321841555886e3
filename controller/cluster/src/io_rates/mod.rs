//! Live I/O rates, computed from the counters that engines report. The leader keeps a few minutes of them in
//! memory for `storctl top` and the web console, and a day of the totals. The rest is left to Prometheus.

mod day;
mod history;
mod meter;
mod rates;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub(crate) use history::IoHistory;
pub(crate) use meter::Meter;

/// Time between two samples. Engines report once per second, so a shorter interval would often see no change.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(3);
