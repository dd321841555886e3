//! I/O rates in a form that can be summed over attachments and volumes.

use std::ops::AddAssign;

use stor_api::objects::IoRates;

/// Amounts per second. Single precision halves the memory of the history.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Rates {
    pub(super) read: Direction,
    pub(super) write: Direction,
    pub(super) errors: f32,
}

/// The rates of reads or of writes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Direction {
    pub(super) requests: f32,
    pub(super) bytes: f32,
    /// The requests whose latency is known. A status that would be too large omits it.
    pub(super) timed_requests: f32,
    /// The sum of their latencies.
    pub(super) latency_us: f32,
}

impl Direction {
    fn mean_latency_seconds(self) -> Option<f64> {
        (self.timed_requests > 0.0).then(|| f64::from(self.latency_us / self.timed_requests) / 1e6)
    }
}

impl AddAssign for Direction {
    fn add_assign(&mut self, other: Self) {
        self.requests += other.requests;
        self.bytes += other.bytes;
        self.timed_requests += other.timed_requests;
        self.latency_us += other.latency_us;
    }
}

impl Rates {
    pub(super) fn iops(self) -> f32 {
        self.read.requests + self.write.requests
    }

    pub(super) fn divided_by(mut self, count: f32) -> Self {
        for direction in [&mut self.read, &mut self.write] {
            direction.requests /= count;
            direction.bytes /= count;
            direction.timed_requests /= count;
            direction.latency_us /= count;
        }
        self.errors /= count;
        self
    }

    pub(super) fn is_idle(self) -> bool {
        self == Self::default()
    }

    pub(super) fn to_api(self) -> IoRates {
        IoRates {
            read_iops: self.read.requests.into(),
            write_iops: self.write.requests.into(),
            read_bytes_per_second: self.read.bytes.into(),
            write_bytes_per_second: self.write.bytes.into(),
            read_latency_seconds: self.read.mean_latency_seconds(),
            write_latency_seconds: self.write.mean_latency_seconds(),
            errors_per_second: self.errors.into(),
        }
    }
}

impl AddAssign for Rates {
    fn add_assign(&mut self, other: Self) {
        self.read += other.read;
        self.write += other.write;
        self.errors += other.errors;
    }
}
