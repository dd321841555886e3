//! Progress counters and the bandwidth limit.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::MutexGuard;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use stor_host::lock;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use crate::error::{Error, Result};
use crate::format::names::PackId;

/// How often a throttled transfer reports activity and notices a new limit.
const THROTTLE_STEPS_PER_SECOND: u64 = 10;
/// Unused time that a transfer may catch up on.
const THROTTLE_BURST: Duration = Duration::from_millis(100);

/// The progress of one operation.
#[derive(Default, Debug)]
pub struct Progress {
    done: AtomicU64,
    total: AtomicU64,
    pub(crate) read: AtomicU64,
    pub(crate) uploaded: AtomicU64,
    pub(crate) downloaded: AtomicU64,
    activity: AtomicU64,
    cancelled: AtomicBool,
    damaged_packs: std::sync::Mutex<BTreeSet<PackId>>,
}

impl Progress {
    /// Returns the completed part of [`Self::total_bytes`].
    pub fn done_bytes(&self) -> u64 {
        self.done.load(Relaxed)
    }

    /// Returns the size of the volume for a backup, and of its data for a restore or a verification.
    pub fn total_bytes(&self) -> u64 {
        self.total.load(Relaxed)
    }

    /// Returns a counter that rises with every completed read, write or request, and while throttled.
    pub fn activity(&self) -> u64 {
        self.activity.load(Relaxed)
    }

    /// Counts bytes that have arrived from elsewhere than a repository.
    pub fn note_download(&self, bytes: u64) {
        self.downloaded.fetch_add(bytes, Relaxed);
        self.tick();
    }

    /// Makes the operation and its blocking work stop soon, with [`crate::ErrorKind::Unavailable`].
    pub fn cancel(&self) {
        self.cancelled.store(true, Relaxed);
    }

    /// The packs in which the operation has found damage.
    pub(crate) fn damaged_packs(&self) -> MutexGuard<'_, BTreeSet<PackId>> {
        lock(&self.damaged_packs)
    }

    pub(crate) fn start(&self, total: u64) {
        self.total.store(total, Relaxed);
        self.done.store(0, Relaxed);
    }

    pub(crate) fn add(&self, bytes: u64) {
        self.done.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn reach(&self, bytes: u64) {
        self.done.fetch_max(bytes, Relaxed);
    }

    pub(crate) fn tick(&self) {
        self.activity.fetch_add(1, Relaxed);
    }

    /// Records activity, and fails if the operation was cancelled.
    pub(crate) fn step(&self) -> Result<()> {
        self.tick();
        if self.cancelled.load(Relaxed) {
            return Err(Error::unavailable("the operation was cancelled"));
        }
        Ok(())
    }
}

/// A limit on the average rate of uploads and downloads, shared by the jobs of a node.
#[derive(Default, Debug)]
pub struct Throttle {
    /// Bytes per second. Zero means no limit.
    rate: AtomicU64,
    /// The end of the time that earlier transfers have used. The mutex serves transfers in order.
    used_until: Mutex<Option<Instant>>,
}

impl Throttle {
    /// Sets the limit, also for running transfers. `None` and zero remove it.
    pub fn set(&self, bytes_per_second: Option<u64>) {
        self.rate.store(bytes_per_second.unwrap_or(0), Relaxed);
    }

    /// Waits until `bytes` may be transferred.
    pub(crate) async fn admit(&self, mut bytes: u64, progress: &Progress) -> Result<()> {
        if self.rate.load(Relaxed) == 0 {
            return Ok(());
        }
        let mut turn = pin!(self.used_until.lock());
        let mut used_until = loop {
            match timeout(THROTTLE_BURST, &mut turn).await {
                Ok(guard) => break guard,
                Err(_) => progress.step()?,
            }
        };
        loop {
            let rate = self.rate.load(Relaxed);
            if rate == 0 || bytes == 0 {
                return Ok(());
            }
            let part = bytes.min(rate.div_ceil(THROTTLE_STEPS_PER_SECOND));
            let now = Instant::now();
            let earliest = now.checked_sub(THROTTLE_BURST).unwrap_or(now);
            let cost = Duration::from_nanos(part.saturating_mul(1_000_000_000) / rate);
            let end = used_until.map_or(earliest, |used| used.max(earliest)) + cost;
            *used_until = Some(end);
            if end > now {
                sleep_until(end).await;
            }
            progress.step()?;
            bytes -= part;
        }
    }
}
