//! Continuous write and read-back workload. Every block identifies the write that produced it, and
//! acknowledged writes are recorded outside the volume, so lost, torn, misdirected and stale blocks are
//! detected.
//!
//! Requests have no timeout. The maximum latency is reported but never checked.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use stor_host::lock;

use crate::block::{self, BLOCK};
use crate::history::History;
use crate::medium::{Medium, VolumeHandle};
use crate::nbd::{Disconnector, Failure};
use crate::wait;

/// Number of concurrent requests. Each comes from a thread with its own connection.
const THREADS: usize = 4;
/// Default number of slots that a writer uses: 8 MiB.
pub const SLOTS: usize = 2048;
/// Every nth request reads a slot back.
const READ_EVERY: u64 = 4;
/// Every nth request is a flush.
const FLUSH_EVERY: u64 = 64;
/// Delay between the requests of a thread. It gives a steady load and leaves CPU time for the cluster.
const REQUEST_INTERVAL: Duration = Duration::from_millis(2);
/// Delay between attempts to connect to an unreachable server.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(20);

/// How the writer handles a lost connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnLoss {
    /// Fail the test.
    Fail,
    /// Reconnect to the same address and continue.
    Reconnect,
    /// Stop without failing, as a client of a fenced engine would. A request error also stops the thread.
    End,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    acknowledged: AtomicU64,
    reads: AtomicU64,
    reconnects: AtomicU64,
    ended: AtomicU64,
    /// Milliseconds that are added to [`REQUEST_INTERVAL`].
    delay: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    failures: Vec<String>,
    max_latency: Duration,
    since: [Option<Instant>; THREADS],
    cutters: [Option<Disconnector>; THREADS],
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

/// A running writer workload. Dropping it stops the writer.
#[derive(Debug)]
pub struct Writer {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<History>>,
}

impl Writer {
    /// Starts writing to a volume that has never been written.
    pub fn start(medium: &Medium, on_loss: OnLoss) -> anyhow::Result<Self> {
        Self::resume(medium, on_loss, History::new(0, SLOTS))
    }

    /// Starts writing to a volume whose current contents are described by `history`.
    pub fn resume(medium: &Medium, on_loss: OnLoss, history: History) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared::default());
        let mut threads = Vec::new();
        for (number, history) in history.split(THREADS).into_iter().enumerate() {
            let worker = Worker {
                shared: Arc::clone(&shared),
                number,
                medium: medium.clone(),
                on_loss,
                open: None,
                history,
                random: number as u64 * 7919 + 1,
            };
            threads.push(
                thread::Builder::new()
                    .name(format!("writer-{number}"))
                    .spawn(move || worker.run())?,
            );
        }
        Ok(Self { shared, threads })
    }

    /// Lets each thread wait `millis` longer between its requests.
    pub fn slow_down(&self, millis: u64) {
        self.shared.delay.store(millis, Ordering::SeqCst);
    }

    /// Number of acknowledged writes so far.
    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::SeqCst)
    }

    /// Number of reconnections so far.
    pub fn reconnects(&self) -> u64 {
        self.shared.reconnects.load(Ordering::SeqCst)
    }

    /// Fails if any thread has failed.
    pub fn healthy(&self) -> anyhow::Result<()> {
        let state = self.shared.state();
        if let Some(first) = state.failures.first() {
            bail!("the writer failed: {first}");
        }
        Ok(())
    }

    /// Waits until `more` further writes have been acknowledged.
    pub fn wait_for(&self, more: u64) -> anyhow::Result<()> {
        let goal = self.acknowledged() + more;
        wait::that(
            wait::LONG,
            &format!("{more} more writes are acknowledged"),
            || {
                self.healthy()?;
                let now = self.acknowledged();
                Ok(if now >= goal {
                    Ok(())
                } else {
                    Err(format!("{} remaining", goal - now))
                })
            },
        )
    }

    /// Checks that I/O is suspended for `duration`: no write is acknowledged, no request fails, and every
    /// thread has a request pending.
    pub fn check_suspended(&self, duration: Duration) -> anyhow::Result<()> {
        let before = self.acknowledged();
        thread::sleep(duration);
        self.healthy()?;
        let after = self.acknowledged();
        ensure!(
            before == after,
            "{} writes were acknowledged while I/O should be suspended",
            after - before
        );
        ensure!(
            self.shared.state().since.iter().all(Option::is_some),
            "not every thread has a request pending"
        );
        Ok(())
    }

    /// The maximum request latency since the last call, including requests in flight.
    pub fn max_latency(&self) -> Duration {
        let mut state = self.shared.state();
        let waiting = state.since.iter().flatten().map(Instant::elapsed).max();
        let max_latency = std::mem::take(&mut state.max_latency);
        max_latency.max(waiting.unwrap_or_default())
    }

    /// Stops the writer after the requests in flight, and returns the history that the volume must match.
    pub fn stop(mut self) -> anyhow::Result<History> {
        self.shared.stop.store(true, Ordering::SeqCst);
        let ended = wait::until(wait::LONG, "the writer's last requests have completed", || {
            self.healthy()?;
            Ok(self.threads.iter().all(JoinHandle::is_finished))
        });
        if ended.is_err() {
            self.abort();
        }
        ended.and_then(|()| self.join())
    }

    /// Waits until every thread has lost its connection or received an error ([`OnLoss::End`]). The outcome
    /// of requests that were in flight remains unknown.
    pub fn wait_disconnected(mut self) -> anyhow::Result<History> {
        let goal = self.threads.len() as u64;
        let ended = wait::until(wait::LONG, "the writer has lost its server", || {
            self.healthy()?;
            Ok(self.shared.ended.load(Ordering::SeqCst) == goal)
        });
        if ended.is_err() {
            self.abort();
        }
        ended.and_then(|()| self.join())
    }

    fn join(&mut self) -> anyhow::Result<History> {
        let mut parts = Vec::new();
        for thread in self.threads.drain(..) {
            parts.push(thread.join().ok().context("a thread of the writer panicked")?);
        }
        self.healthy()?;
        println!(
            "writer: {} writes acknowledged, {} reads checked, {} reconnects",
            self.acknowledged(),
            self.shared.reads.load(Ordering::SeqCst),
            self.reconnects()
        );
        Ok(History::join(parts))
    }

    fn abort(&self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        for cutter in self.shared.state().cutters.iter().flatten() {
            cutter.disconnect();
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.abort();
    }
}

/// One thread of the writer. It sends one request at a time, to slots that no other thread uses.
struct Worker {
    shared: Arc<Shared>,
    number: usize,
    medium: Medium,
    on_loss: OnLoss,
    open: Option<VolumeHandle>,
    history: History,
    random: u64,
}

enum Step {
    Continue,
    End,
}

impl Worker {
    fn run(mut self) -> History {
        let mut count = 0;
        while !self.shared.stop.load(Ordering::SeqCst) {
            count += 1;
            match self.step(count) {
                Ok(Step::Continue) => {
                    let delay = Duration::from_millis(self.shared.delay.load(Ordering::SeqCst));
                    thread::sleep(REQUEST_INTERVAL + delay);
                }
                Ok(Step::End) => break,
                Err(error) => {
                    self.shared.state().failures.push(format!("{error:#}"));
                    break;
                }
            }
        }
        self.shared.ended.fetch_add(1, Ordering::SeqCst);
        self.history
    }

    fn step(&mut self, count: u64) -> anyhow::Result<Step> {
        if self.open.is_none() && !self.connect()? {
            return Ok(Step::Continue);
        }
        let Some(mut open) = self.open.take() else {
            bail!("not connected");
        };
        let done = self.request(count, &mut open);
        match done {
            Ok(()) => {
                self.open = Some(open);
                Ok(Step::Continue)
            }
            Err(RequestError::Verification(error)) => Err(error),
            Err(RequestError::Medium(failure)) => match (self.on_loss, failure) {
                (OnLoss::End, _) => Ok(Step::End),
                (OnLoss::Reconnect, Failure::Lost(_)) => {
                    self.shared.reconnects.fetch_add(1, Ordering::SeqCst);
                    Ok(Step::Continue)
                }
                // The writer closed the connection itself while stopping.
                (_, Failure::Lost(_)) if self.shared.stop.load(Ordering::SeqCst) => Ok(Step::End),
                (_, failure) => bail!("a request failed: {failure}"),
            },
        }
    }

    /// Opens a connection. Returns `false` if the server is not reachable yet and the caller should retry.
    fn connect(&mut self) -> anyhow::Result<bool> {
        match self.medium.open() {
            Ok(open) => {
                let mut state = self.shared.state();
                if let Some(slot) = state.cutters.get_mut(self.number) {
                    *slot = open.disconnector();
                }
                drop(state);
                self.open = Some(open);
                Ok(true)
            }
            Err(_) if self.on_loss == OnLoss::Reconnect => {
                thread::sleep(RECONNECT_INTERVAL);
                Ok(false)
            }
            Err(error) => Err(error).with_context(|| format!("opening {:?}", self.medium)),
        }
    }

    fn request(&mut self, count: u64, open: &mut VolumeHandle) -> Result<(), RequestError> {
        self.begin();
        let done = if count.is_multiple_of(FLUSH_EVERY) {
            open.flush().map_err(RequestError::Medium)
        } else if count.is_multiple_of(READ_EVERY) {
            self.read(open)
        } else {
            self.write(open)
        };
        self.end();
        done
    }

    fn write(&mut self, open: &mut VolumeHandle) -> Result<(), RequestError> {
        let slot = self.slot();
        let number = self.history.send(slot)?;
        open.write(slot * BLOCK as u64, &block::fill(slot, number))
            .map_err(RequestError::Medium)?;
        self.history.acknowledged(slot, number)?;
        self.shared.acknowledged.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    fn read(&mut self, open: &mut VolumeHandle) -> Result<(), RequestError> {
        let slot = self.slot();
        let mut bytes = [0; BLOCK];
        open.read(slot * BLOCK as u64, &mut bytes)
            .map_err(RequestError::Medium)?;
        self.history.check_read(slot, &bytes)?;
        self.shared.reads.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    fn slot(&mut self) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        let range = self.history.slots();
        range.start + self.random % (range.end - range.start).max(1)
    }

    fn begin(&self) {
        if let Some(since) = self.shared.state().since.get_mut(self.number) {
            *since = Some(Instant::now());
        }
    }

    fn end(&self) {
        let mut state = self.shared.state();
        let latency = state
            .since
            .get_mut(self.number)
            .and_then(Option::take)
            .map(|since| since.elapsed());
        state.max_latency = state.max_latency.max(latency.unwrap_or_default());
    }
}

enum RequestError {
    /// The request failed.
    Medium(Failure),
    /// The request succeeded, but verification of the data failed.
    Verification(anyhow::Error),
}

impl From<anyhow::Error> for RequestError {
    fn from(error: anyhow::Error) -> Self {
        Self::Verification(error)
    }
}
