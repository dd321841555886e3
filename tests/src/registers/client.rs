//! One client of the register workload. It sends one request at a time over its own connection and records
//! the start and end time of each.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use stor_host::lock;

use super::check::ZEROED;
use super::record::{Kind, Operation, Record, Stamp};
use crate::block::{self, BLOCK};
use crate::medium::{Medium, VolumeHandle};
use crate::nbd::{Disconnector, Failure};

/// Number of clients per attachment.
pub(super) const CLIENTS: usize = 6;
/// Number of those clients that only read. They avoid blocks with a request in flight, because a read would
/// wait for a write to the same block. They therefore keep reading from an engine that can no longer write,
/// which exposes stale data.
const READERS: usize = 2;
/// Maximum number of attempts a reader makes to find a block with no request in flight.
const MAX_IDLE_BLOCK_ATTEMPTS: usize = 20;
/// Number of blocks in the window for which clients contend.
const WINDOW: u64 = 24;
/// Interval at which the window advances by half its size.
const WINDOW_ADVANCE_INTERVAL: Duration = Duration::from_millis(700);
/// Maximum number of blocks in one request.
const MAX_REQUEST_BLOCKS: u64 = 6;
/// Delay between the requests of a client, so that a two-core machine has CPU time left for the cluster.
const REQUEST_INTERVAL: Duration = Duration::from_millis(3);
/// Delay between attempts to connect to an unreachable server.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(30);

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) started: Instant,
    pub(super) volume: u16,
    pub(super) blocks: u64,
    pub(super) stop: AtomicBool,
    pub(super) completed: AtomicU64,
    pub(super) reconnects: AtomicU64,
    pub(super) state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// Blocks that have been zeroed or are about to be. The checker requires that each is zeroed at most
    /// once.
    pub(super) zeroed: BTreeSet<u64>,
    pub(super) failures: Vec<String>,
    pub(super) max_latency: Duration,
}

impl Shared {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos())
            .unwrap_or(u64::MAX)
            .max(1)
    }
}

/// For each client of an attachment, the start time and block range of its request in flight.
pub(super) type Waiting = Arc<Mutex<Vec<Option<(Instant, Range<u64>)>>>>;

/// Decodes the value in a block. Fails if no write of this volume's workload can have produced it.
pub(super) fn value(volume: u16, block: u64, bytes: &[u8]) -> anyhow::Result<u64> {
    let value = block::number(block, bytes)?;
    ensure!(
        value == 0 || Stamp(value).volume() == u64::from(volume),
        "block {block} of volume {volume} contains {}",
        Stamp(value)
    );
    Ok(value)
}

/// A workload client with at most one request in flight.
pub(super) struct Client {
    pub(super) shared: Arc<Shared>,
    pub(super) superseded: Arc<AtomicBool>,
    pub(super) first_response: Arc<AtomicU64>,
    pub(super) waiting: Waiting,
    pub(super) cutters: Arc<Mutex<Vec<Option<Disconnector>>>>,
    pub(super) index: usize,
    pub(super) number: u16,
    pub(super) medium: Medium,
    pub(super) open: Option<VolumeHandle>,
    pub(super) sequence: u32,
    pub(super) random: u64,
    pub(super) record: Record,
}

impl Client {
    pub(super) fn run(mut self) -> Record {
        while !self.shared.stop.load(Ordering::SeqCst) {
            match self.step() {
                Ok(true) => thread::sleep(REQUEST_INTERVAL),
                Ok(false) => break,
                Err(error) => {
                    let text = format!("client {}: {error:#}", self.number);
                    self.shared.state().failures.push(text);
                    break;
                }
            }
        }
        self.record
    }

    /// Connects if necessary and sends one request. Returns `false` if the client should exit, because its
    /// attachment was superseded or the workload is stopping.
    fn step(&mut self) -> anyhow::Result<bool> {
        let Some(mut open) = self.connection() else {
            return Ok(!self.superseded.load(Ordering::SeqCst));
        };
        match self.request(&mut open)? {
            Ok(()) => {
                self.first_response.fetch_min(self.shared.now(), Ordering::SeqCst);
                self.shared.completed.fetch_add(1, Ordering::SeqCst);
                self.open = Some(open);
                Ok(true)
            }
            Err(_) if self.superseded.load(Ordering::SeqCst) || self.shared.stop.load(Ordering::SeqCst) => {
                Ok(false)
            }
            Err(Failure::Lost(_)) => {
                self.shared.reconnects.fetch_add(1, Ordering::SeqCst);
                Ok(true)
            }
            Err(failure) => bail!("a request failed: {failure}"),
        }
    }

    /// Returns the current connection or opens a new one. A superseded client never reconnects: a newer
    /// engine may be listening on the same socket, and requests to that engine must not be attributed to this
    /// attachment.
    fn connection(&mut self) -> Option<VolumeHandle> {
        if let Some(open) = self.open.take() {
            return Some(open);
        }
        let Ok(open) = self.medium.open() else {
            // The engine has not started yet.
            thread::sleep(RECONNECT_INTERVAL);
            return None;
        };
        // Checked after connecting: if the client is not superseded yet, it cannot have reached a newer
        // engine.
        if self.superseded.load(Ordering::SeqCst) {
            return None;
        }
        let mut cutters = lock(&self.cutters);
        if let Some(slot) = cutters.get_mut(self.index) {
            *slot = open.disconnector();
        }
        Some(open)
    }

    fn random(&mut self, below: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 9) % below.max(1)
    }

    fn only_reads(&self) -> bool {
        self.index >= CLIENTS - READERS
    }

    /// Picks a block for a reader, up to the end of the window, preferring one with no request in flight.
    fn idle_block(&mut self) -> Range<u64> {
        let mut block = 0;
        for _ in 0..MAX_IDLE_BLOCK_ATTEMPTS {
            let end = self.window() + WINDOW;
            block = self.random(end);
            let waiting = lock(&self.waiting);
            if !waiting
                .iter()
                .flatten()
                .any(|(_, blocks)| blocks.contains(&block))
            {
                break;
            }
        }
        block..block + 1
    }

    /// The first block of the window.
    fn window(&self) -> u64 {
        let moves =
            u64::try_from(self.shared.started.elapsed().as_millis() / WINDOW_ADVANCE_INTERVAL.as_millis())
                .unwrap_or(0);
        let all = self
            .shared
            .blocks
            .saturating_sub(WINDOW + MAX_REQUEST_BLOCKS)
            .max(1);
        moves * (WINDOW / 2) % all
    }

    /// Picks the blocks of the next request: usually in the window, sometimes anywhere before it.
    fn blocks(&mut self) -> Range<u64> {
        let window = self.window();
        let first = match self.random(5) {
            0 => self.random(window + 1),
            _ => window + self.random(WINDOW),
        };
        let count = match self.random(4) {
            0 => 1 + self.random(MAX_REQUEST_BLOCKS),
            _ => 1,
        };
        first..first + count
    }

    /// Sends one random request. The inner error means that the request failed or its outcome is unknown. The
    /// outer error means that it succeeded but returned corrupt data.
    fn request(&mut self, open: &mut VolumeHandle) -> anyhow::Result<Result<(), Failure>> {
        let (blocks, choice) = if self.only_reads() {
            (self.idle_block(), 2)
        } else {
            (self.blocks(), self.random(20))
        };
        let since = Instant::now();
        self.set_in_flight(Some((since, blocks.clone())));
        let done = match choice {
            0 => Ok(open.flush()),
            1 => Ok(self.zero(open, blocks)),
            2..10 => self.read(open, blocks),
            _ => Ok(self.write(open, blocks)),
        };
        self.set_in_flight(None);
        if !self.superseded.load(Ordering::SeqCst) {
            let mut state = self.shared.state();
            state.max_latency = state.max_latency.max(since.elapsed());
        }
        done
    }

    fn set_in_flight(&self, since: Option<(Instant, Range<u64>)>) {
        let mut waiting = lock(&self.waiting);
        if let Some(slot) = waiting.get_mut(self.index) {
            *slot = since;
        }
    }

    fn read(&mut self, open: &mut VolumeHandle, blocks: Range<u64>) -> anyhow::Result<Result<(), Failure>> {
        let mut bytes = vec![0; usize::try_from(blocks.end - blocks.start)? * BLOCK];
        let begun = self.shared.now();
        if let Err(failure) = open.read(blocks.start * BLOCK as u64, &mut bytes) {
            return Ok(Err(failure));
        }
        let ended = Some(self.shared.now());
        for (block, bytes) in blocks.zip(bytes.chunks(BLOCK)) {
            let value = value(self.shared.volume, block, bytes)?;
            let client = self.number;
            self.record.add(
                block,
                Operation {
                    kind: Kind::Read,
                    value,
                    begun,
                    ended,
                    fenced_at: None,
                    client,
                },
            );
        }
        Ok(Ok(()))
    }

    /// Zeroes the leading blocks of the range that have not been zeroed before, or flushes if the first one
    /// has been.
    fn zero(&mut self, open: &mut VolumeHandle, blocks: Range<u64>) -> Result<(), Failure> {
        let mut state = self.shared.state();
        let fresh = blocks
            .clone()
            .take_while(|block| state.zeroed.insert(*block))
            .count();
        drop(state);
        if fresh == 0 {
            return open.flush();
        }
        let trim = self.random(2) == 0;
        let begun = self.shared.now();
        let done = open.zero(blocks.start * BLOCK as u64, fresh * BLOCK, trim);
        let ended = done.is_ok().then(|| self.shared.now());
        for block in blocks.take(fresh) {
            let (kind, value, client) = (Kind::Write, ZEROED, self.number);
            self.record.add(
                block,
                Operation {
                    kind,
                    value,
                    begun,
                    ended,
                    fenced_at: None,
                    client,
                },
            );
        }
        done
    }

    fn write(&mut self, open: &mut VolumeHandle, blocks: Range<u64>) -> Result<(), Failure> {
        let mut bytes = Vec::new();
        let mut values = Vec::new();
        for block in blocks.clone() {
            self.sequence += 1;
            let value = Stamp::new(self.shared.volume, self.number, self.sequence).0;
            bytes.extend(block::fill(block, value));
            values.push(value);
        }
        let begun = self.shared.now();
        let done = open.write(blocks.start * BLOCK as u64, &bytes);
        // After an error or a lost connection, the write may have been applied in part or may still be
        // applied.
        let ended = done.is_ok().then(|| self.shared.now());
        for (block, value) in blocks.zip(values) {
            self.record.add(
                block,
                Operation {
                    kind: Kind::Write,
                    value,
                    begun,
                    ended,
                    fenced_at: None,
                    client: self.number,
                },
            );
        }
        done
    }
}
