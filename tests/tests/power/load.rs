//! I/O load for the power tests. Each client writes, zeroes, reads and flushes its own range of blocks until
//! the power is cut.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, bail};
use stor_tests::block::BLOCK;
use stor_tests::lossy::rng::{LossRng, Survival};
use stor_tests::medium::Medium;
use stor_tests::nbd::{FUA, Failure, NO_HOLE, Nbd};
use stor_tests::wait;

use super::ledger::Ledger;

/// How often a client requests durability. On average, one in `flush` requests is a flush, and one in `fua`
/// writes has the FUA flag. 0 means never.
#[derive(Clone, Copy, Debug)]
struct FlushPolicy {
    flush: u64,
    fua: u64,
}

/// The flush policy of each client.
const FLUSH_POLICIES: [FlushPolicy; 4] = [
    FlushPolicy { flush: 6, fua: 0 },
    FlushPolicy { flush: 0, fua: 0 },
    FlushPolicy { flush: 40, fua: 3 },
    FlushPolicy { flush: 15, fua: 8 },
];

/// Number of blocks per client. It is small so that each block is overwritten often.
const BLOCKS_PER_CLIENT: usize = 192;
/// Distance in blocks between the ranges of two clients, so that they share no 1 MiB region.
const CLIENT_STRIDE_BLOCKS: u64 = 1024;
const MAX_BLOCKS_PER_REQUEST: u64 = 4;
const REQUEST_INTERVAL: Duration = Duration::from_millis(1);
/// Delay between connection attempts while the NBD server is not yet listening.
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns one ledger per client, for a volume that has never been written.
pub(crate) fn empty_ledgers() -> Vec<Ledger> {
    (0..)
        .zip(FLUSH_POLICIES)
        .map(|(client, _)| Ledger::new(client * CLIENT_STRIDE_BLOCKS, BLOCKS_PER_CLIENT))
        .collect()
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    completed: AtomicU64,
}

/// Handle of the running client threads.
#[derive(Debug)]
pub(crate) struct Load {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<anyhow::Result<Ledger>>>,
}

impl Load {
    /// Starts one client thread per ledger.
    pub(crate) fn start(medium: &Medium, ledgers: Vec<Ledger>, seed: u64) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared::default());
        let mut clients = Vec::new();
        for (number, (ledger, policy)) in (0..).zip(ledgers.into_iter().zip(FLUSH_POLICIES)) {
            let mut client = Client {
                shared: Arc::clone(&shared),
                nbd: connect(medium)?,
                ledger,
                policy,
                rng: LossRng::with_survival(seed * 16 + number, Survival::Nothing),
            };
            clients.push(thread::Builder::new().spawn(move || {
                client.run()?;
                Ok(client.ledger)
            })?);
        }
        Ok(Self { shared, clients })
    }

    /// Waits until the clients have completed `count` requests in total.
    pub(crate) fn wait_for(&self, count: u64) -> anyhow::Result<()> {
        wait::until(wait::LONG, &format!("{count} requests have completed"), || {
            if self.clients.iter().any(JoinHandle::is_finished) {
                bail!("a client exited unexpectedly");
            }
            Ok(self.shared.completed.load(Ordering::SeqCst) >= count)
        })
    }

    /// The total number of completed requests.
    pub(crate) fn completed(&self) -> u64 {
        self.shared.completed.load(Ordering::SeqCst)
    }

    /// Stops the clients after their current requests.
    pub(crate) fn stop(self) -> anyhow::Result<Vec<Ledger>> {
        self.shared.stop.store(true, Ordering::SeqCst);
        self.join()
    }

    /// Waits until all clients have exited, because they were stopped or lost their connection.
    pub(crate) fn join(self) -> anyhow::Result<Vec<Ledger>> {
        wait::until(wait::LONG, "the clients have exited", || {
            Ok(self.clients.iter().all(JoinHandle::is_finished))
        })?;
        let join =
            |client: JoinHandle<anyhow::Result<Ledger>>| client.join().ok().context("a client panicked")?;
        self.clients.into_iter().map(join).collect()
    }
}

/// Reads all blocks over a new connection and checks them against the ledgers.
pub(crate) fn check(medium: &Medium, ledgers: &mut [Ledger], after_cut: bool) -> anyhow::Result<()> {
    let mut nbd = connect(medium)?;
    for ledger in ledgers {
        ledger.check(after_cut, |offset, into| Ok(nbd.read(offset, into)?))?;
    }
    Ok(())
}

fn connect(medium: &Medium) -> anyhow::Result<Nbd> {
    let Medium::Socket { path, export } = medium else {
        bail!("the load clients support only socket attachments");
    };
    let mut last = None;
    let connected = wait::until(wait::LONG, "the volume's socket accepts connections", || {
        last = Some(try_connect(path, export));
        if matches!(last, Some(Err(_))) {
            thread::sleep(CONNECT_RETRY_INTERVAL);
        }
        Ok(matches!(last, Some(Ok(_))))
    });
    match last {
        Some(Ok(nbd)) => Ok(nbd),
        Some(Err(error)) => Err(error).context("cannot connect to the volume's socket"),
        None => connected.and_then(|()| bail!("no connection attempt was made")),
    }
}

fn try_connect(path: &Path, export: &str) -> std::io::Result<Nbd> {
    Nbd::connect(path, export)
}

struct Client {
    shared: Arc<Shared>,
    nbd: Nbd,
    ledger: Ledger,
    policy: FlushPolicy,
    rng: LossRng,
}

impl Client {
    fn run(&mut self) -> anyhow::Result<()> {
        while !self.shared.stop.load(Ordering::SeqCst) {
            match self.step() {
                Ok(()) => self.shared.completed.fetch_add(1, Ordering::SeqCst),
                Err(error) => {
                    return match error.downcast_ref::<Failure>() {
                        Some(Failure::Lost(_)) => Ok(()),
                        _ => Err(error),
                    };
                }
            };
            thread::sleep(REQUEST_INTERVAL);
        }
        Ok(())
    }

    fn one_in(&mut self, n: u64) -> bool {
        n > 0 && self.rng.below(n) == 0
    }

    fn step(&mut self) -> anyhow::Result<()> {
        if self.one_in(self.policy.flush) {
            self.nbd.flush()?;
            self.ledger.flushed();
            return Ok(());
        }
        let slots = self.ledger.slots();
        let count = 1 + self.rng.below(MAX_BLOCKS_PER_REQUEST);
        let first = slots.start + self.rng.below(slots.end - slots.start - count);
        let (offset, blocks) = (first * BLOCK as u64, usize::try_from(count)?);
        match self.rng.below(10) {
            0 | 1 => {
                let mut bytes = vec![0; blocks * BLOCK];
                self.nbd.read(offset, &mut bytes)?;
                self.ledger.observe(first, &bytes, false)
            }
            2 => {
                let durable = self.one_in(self.policy.fua);
                let mut flags = if durable { FUA } else { 0 };
                if self.rng.coin() {
                    flags |= NO_HOLE;
                }
                self.ledger.send_zeroes(first, blocks)?;
                self.nbd.zero_with(flags, offset, blocks * BLOCK)?;
                self.ledger.acknowledge(first, blocks, durable)
            }
            _ => {
                let durable = self.one_in(self.policy.fua);
                let bytes = self.ledger.send(first, blocks)?;
                self.nbd
                    .write_with(if durable { FUA } else { 0 }, offset, &bytes)?;
                self.ledger.acknowledge(first, blocks, durable)
            }
        }
    }
}
