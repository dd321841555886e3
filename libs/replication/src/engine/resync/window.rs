//! The resync window: the number of concurrent copy jobs (G4).
//!
//! It works like a congestion window. Each job that finishes quickly while the clients are idle adds one, so
//! the window doubles with each round trip. A job that was slow, or that ran beside a client request, halves
//! it. The latency also reveals the load of other volumes on the same disks and links.

use std::time::Duration;

use crate::engine::Counters;
use crate::time::{LEASE, Time};

/// The window while clients send requests (512 KiB).
const MIN_JOBS: usize = 2;
/// The first window. A moderate latency does not reduce it further, because a link may be long without any load.
const INITIAL_JOBS: usize = 4;
/// The largest window (8 MiB). It sustains 2 GB/s if a read and a write together take 4 ms.
const MAX_JOBS: usize = 32;
/// A job that takes longer shows that queues are building up. This is far below the request deadlines.
const TARGET_LATENCY: Duration = Duration::from_millis(100);

/// A job that takes longer runs alone. The renewal of a lease must be able to pass the copies on its connection.
const MAX_LATENCY: Duration = LEASE;

/// The time and the number of client requests at the start or the end of a job.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct Sample {
    at: Time,
    /// Counts submissions and not requests in flight, because those may be waiting for the resync.
    client_requests: u64,
}

impl Sample {
    pub(super) fn new(at: Time, counters: &Counters) -> Self {
        Self {
            at,
            client_requests: counters.reads + counters.writes + counters.flushes,
        }
    }
}

/// The window of one resync.
#[derive(Debug)]
pub(in crate::engine) struct Window {
    jobs: usize,
    /// The jobs that were in flight at the last reduction and have not finished. They report the same load
    /// again, so they are ignored.
    stale: usize,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            jobs: INITIAL_JOBS,
            stale: 0,
        }
    }
}

impl Window {
    /// Returns the maximum number of concurrent jobs.
    pub(super) fn jobs(&self) -> usize {
        self.jobs
    }

    /// Adjusts the window after a job has finished. `in_flight` is the number of other jobs.
    //= docs/dev/replication.md#G4
    pub(super) fn on_job_done(&mut self, start: Sample, end: Sample, in_flight: usize) {
        if self.stale > 0 {
            self.stale -= 1;
            return;
        }
        let latency = end.at.since(start.at);
        let floor = if latency > MAX_LATENCY {
            1
        } else if end.client_requests != start.client_requests && !mutation!(WindowIgnoresClients) {
            MIN_JOBS
        } else if latency > TARGET_LATENCY {
            INITIAL_JOBS
        } else {
            self.jobs = (self.jobs + 1).min(MAX_JOBS);
            return;
        };
        (self.jobs, self.stale) = ((self.jobs / 2).max(floor), in_flight);
    }
}
