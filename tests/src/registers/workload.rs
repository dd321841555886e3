//! Concurrent register workload. Many clients read and write the same blocks of one volume, each over its own
//! connection, and record every operation with its times.
//!
//! The clients work in a window that moves across the volume, so that blocks are contended and first writes
//! keep occurring. When another node takes over the volume, new clients start there. The clients of the old
//! attachment continue until their requests fail, and any responses that they still receive are checked like
//! all others.
//!
//! Requests have no timeout. The maximum latency is reported but never checked.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use stor_host::lock;

use super::client::{CLIENTS, Client, Shared, Waiting, value};
use super::record::{Kind, Operation, Record};
use crate::block::BLOCK;
use crate::medium::Medium;
use crate::nbd::Disconnector;
use crate::wait;

/// The result of a finished workload.
#[derive(Debug, Default)]
pub struct WorkloadResult {
    /// All recorded operations.
    pub record: Record,
    /// Number of completed requests.
    pub completed: u64,
    /// Number of reconnections.
    pub reconnects: u64,
    /// The maximum request latency among clients that were not superseded.
    pub max_latency: Duration,
}

/// The clients of one attachment.
#[derive(Debug)]
struct Group {
    /// Whether another attachment has replaced the group's attachment or is about to. If so, its requests are
    /// allowed to fail.
    superseded: Arc<AtomicBool>,
    /// Whether this attachment shares the volume with the previous one instead of replacing it.
    shares_volume: bool,
    /// Time of the first response to any of its clients; `u64::MAX` if there has been none.
    first_response: Arc<AtomicU64>,
    waiting: Waiting,
    cutters: Arc<Mutex<Vec<Option<Disconnector>>>>,
    threads: Vec<JoinHandle<Record>>,
}

/// A set of concurrent clients on one volume. Dropping it stops the clients.
#[derive(Debug)]
pub struct RegisterWorkload {
    shared: Arc<Shared>,
    clients: AtomicU32,
    groups: Mutex<Vec<Group>>,
}

impl RegisterWorkload {
    /// Creates a workload for a volume that has never been written. `volume` distinguishes its blocks from
    /// those of other volumes.
    pub fn new(volume: u16, bytes: u64) -> Self {
        Self {
            shared: Arc::new(Shared {
                started: Instant::now(),
                volume,
                blocks: bytes / BLOCK as u64,
                stop: AtomicBool::new(false),
                completed: AtomicU64::new(0),
                reconnects: AtomicU64::new(0),
                state: Mutex::default(),
            }),
            clients: AtomicU32::new(1),
            groups: Mutex::default(),
        }
    }

    fn groups(&self) -> MutexGuard<'_, Vec<Group>> {
        lock(&self.groups)
    }

    /// Allows the requests of all existing clients to fail. Call this before another node takes over the
    /// volume.
    pub fn supersede(&self) {
        for group in self.groups().iter() {
            group.superseded.store(true, Ordering::SeqCst);
        }
    }

    /// Allows the requests of the first attachment's clients to fail. Call this before its node is detached.
    pub fn supersede_first(&self) {
        if let Some(group) = self.groups().first() {
            group.superseded.store(true, Ordering::SeqCst);
        }
    }

    /// Starts clients on an attachment.
    pub fn start_clients(&self, medium: &Medium) -> anyhow::Result<()> {
        self.start_group(medium, false)
    }

    /// Starts clients on an additional attachment of a shared volume.
    pub fn start_shared_clients(&self, medium: &Medium) -> anyhow::Result<()> {
        self.start_group(medium, true)
    }

    fn start_group(&self, medium: &Medium, shares_volume: bool) -> anyhow::Result<()> {
        let mut group = Group {
            shares_volume,
            superseded: Arc::default(),
            first_response: Arc::new(AtomicU64::new(u64::MAX)),
            waiting: Arc::new(Mutex::new(vec![None; CLIENTS])),
            cutters: Arc::new(Mutex::new((0..CLIENTS).map(|_| None).collect())),
            threads: Vec::new(),
        };
        for index in 0..CLIENTS {
            let number = self.clients.fetch_add(1, Ordering::SeqCst);
            let client = Client {
                shared: Arc::clone(&self.shared),
                superseded: Arc::clone(&group.superseded),
                first_response: Arc::clone(&group.first_response),
                waiting: Arc::clone(&group.waiting),
                cutters: Arc::clone(&group.cutters),
                index,
                number: u16::try_from(number)?,
                medium: medium.clone(),
                open: None,
                sequence: 0,
                random: u64::from(number) * 0x9E37_79B9 + u64::from(self.shared.volume),
                record: Record::default(),
            };
            let thread = thread::Builder::new().name(format!("client-{number}"));
            group.threads.push(thread.spawn(move || client.run())?);
        }
        self.groups().push(group);
        Ok(())
    }

    /// Number of requests completed so far.
    pub fn completed(&self) -> u64 {
        self.shared.completed.load(Ordering::SeqCst)
    }

    /// Fails if any client has failed.
    pub fn healthy(&self) -> anyhow::Result<()> {
        let state = self.shared.state();
        if let Some(first) = state.failures.first() {
            bail!("a client failed: {first}");
        }
        Ok(())
    }

    /// Waits until `more` further requests have completed and no client of a current attachment is still
    /// waiting for a request that it sent before this call.
    pub fn wait_for(&self, more: u64) -> anyhow::Result<()> {
        let (start, goal) = (Instant::now(), self.completed() + more);
        wait::that(
            wait::LONG,
            &format!("{more} more requests have completed"),
            || {
                self.healthy()?;
                if let Some(since) = self.oldest()
                    && since < start
                {
                    return Ok(Err(format!(
                        "a request has been pending for {:?}",
                        since.elapsed()
                    )));
                }
                let now = self.completed();
                Ok(if now >= goal {
                    Ok(())
                } else {
                    Err(format!("{} remaining", goal - now))
                })
            },
        )
    }

    /// Start time of the oldest request in flight among clients that are not superseded.
    fn oldest(&self) -> Option<Instant> {
        let groups = self.groups();
        let current = groups.iter().filter(|g| !g.superseded.load(Ordering::SeqCst));
        let waiting = current.flat_map(|g| lock(&g.waiting).clone());
        waiting.flatten().map(|(since, _)| since).min()
    }

    /// Stops the workload after the requests in flight. Every request on a current attachment must complete.
    /// Requests on superseded attachments must complete or fail.
    pub fn stop(&self) -> anyhow::Result<WorkloadResult> {
        self.shared.stop.store(true, Ordering::SeqCst);
        let ended = wait::that(wait::LONG, "the last requests have completed", || {
            self.healthy()?;
            let groups = self.groups();
            let alive = groups.iter().enumerate().filter_map(|(number, group)| {
                let alive = group
                    .threads
                    .iter()
                    .filter(|thread| !thread.is_finished())
                    .count();
                (alive > 0).then(|| {
                    format!(
                        "{alive} clients still running on attachment {number} of {}",
                        groups.len()
                    )
                })
            });
            let alive: Vec<String> = alive.collect();
            Ok(if alive.is_empty() {
                Ok(())
            } else {
                Err(format!("{alive:?}"))
            })
        });
        if ended.is_err() {
            self.abort();
        }
        ended?;
        let mut record = Record::default();
        // Process the newest group first: its first response is the deadline for the writes of all earlier
        // groups.
        let mut fenced_at = u64::MAX;
        for group in self.groups().iter_mut().rev() {
            for thread in group.threads.drain(..) {
                let mut recorded = thread.join().ok().context("a client panicked")?;
                if fenced_at != u64::MAX {
                    recorded.fence(fenced_at);
                }
                record.join(recorded);
            }
            if !group.shares_volume {
                fenced_at = fenced_at.min(group.first_response.load(Ordering::SeqCst));
            }
        }
        self.healthy()?;
        Ok(WorkloadResult {
            record,
            completed: self.completed(),
            reconnects: self.shared.reconnects.load(Ordering::SeqCst),
            max_latency: self.shared.state().max_latency,
        })
    }

    /// Reads every block in `record` again and adds these reads to it.
    pub fn read_all(
        &self,
        record: &mut Record,
        client: u16,
        mut read: impl FnMut(u64, &mut [u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        const BLOCKS_PER_READ: usize = 64;
        let blocks: Vec<u64> = record.blocks().collect();
        for run in blocks.chunk_by(|one, next| next - one == 1) {
            for blocks in run.chunks(BLOCKS_PER_READ) {
                let first = *blocks.first().context("empty run of blocks")?;
                let begun = self.shared.now();
                let mut bytes = vec![0; blocks.len() * BLOCK];
                read(first * BLOCK as u64, &mut bytes).with_context(|| format!("reading block {first}"))?;
                let ended = Some(self.shared.now());
                for (block, bytes) in blocks.iter().zip(bytes.chunks(BLOCK)) {
                    let operation = Operation {
                        kind: Kind::Read,
                        value: value(self.shared.volume, *block, bytes)?,
                        begun,
                        ended,
                        fenced_at: None,
                        client,
                    };
                    record.add(*block, operation);
                }
            }
        }
        Ok(())
    }

    fn abort(&self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        for group in self.groups().iter() {
            let cutters = lock(&group.cutters);
            cutters.iter().flatten().for_each(Disconnector::disconnect);
        }
    }
}

impl Drop for RegisterWorkload {
    fn drop(&mut self) {
        self.abort();
    }
}
