//! The resync window: the number of concurrent copy jobs (G4).
//!
//! It works like a congestion window. Each job that finishes quickly while the clients are idle adds one, so
//! the window doubles with each round trip. A job that was slow, or that ran beside a client request, halves
//! it. The latency also reveals the load of other volumes on the same disks and links.

use std::time::Duration;

use crate::engine::Counters;
use crate::time::Time;

/// The window while clients send requests (512 KiB).
const MIN_JOBS: usize = 2;
/// The first window. A moderate latency does not reduce it further, because a link may be long without any load.
const INITIAL_JOBS: usize = 4;
/// The largest window (8 MiB). It sustains 2 GB/s if a read and a write together take 4 ms.
const MAX_JOBS: usize = 32;
/// A job that takes longer shows that queues are building up. This is far below the request deadlines.
const TARGET_LATENCY: Duration = Duration::from_millis(100);
/// A job that takes longer shows a full link, or a very slow one. It runs alone, which also lets the renewal of a lease
/// pass the copies on its connection.
const MAX_LATENCY: Duration = Duration::from_millis(400);
/// The pause after such a job if it already ran alone. TCP gives each busy connection an equal share of a link, so only
/// pauses keep many resyncs from taking most of it. With this, twenty leave six readers 0.6 of 100 Mbit/s.
const PAUSE: Duration = Duration::from_secs(1);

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
    paused_until: Time,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            jobs: INITIAL_JOBS,
            stale: 0,
            paused_until: Time::default(),
        }
    }
}

impl Window {
    /// Returns the maximum number of concurrent jobs.
    pub(super) fn jobs(&self, now: Time) -> usize {
        if now < self.paused_until { 0 } else { self.jobs }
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
            if self.jobs == 1 {
                self.paused_until = end.at + PAUSE;
            }
            1
        } else if end.client_requests != start.client_requests && !mutation!(WindowIgnoresClients) {
            MIN_JOBS
        } else if latency > TARGET_LATENCY {
            INITIAL_JOBS
        } else {
            self.jobs = (self.jobs + 1).min(MAX_JOBS);
            return;
        };
        // A window below the floor returns in steps, or it would fill the link again at once.
        (self.jobs, self.stale) = ((self.jobs / 2).max(floor.min(self.jobs + 1)), in_flight);
    }
}
