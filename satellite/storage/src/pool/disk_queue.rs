//! A pool's [`PoolQueue`], shared by all threads that use the pool: the data threads, and the threads of backups,
//! rebuilds and imports.
//!
//! Its lock is never held during I/O. A data thread takes it once for a whole batch of requests.

use std::fmt;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex};

use stor_device::clock;
use stor_host::lock;
use stor_replication::ids::VolumeId;
use stor_replication::pool_queue::{Class, Lane, Load, PoolQueue, Request, STALL_INTERVAL, Turn};
use stor_replication::time::Time;

/// Receives the turn of a request that had to wait. It runs on any thread, under the queue's lock.
pub type Waiter = Box<dyn FnOnce(Turn) + Send>;

/// Gives their turns to the waiting requests for which there is room.
pub fn grant_turns(queue: &mut PoolQueue<Waiter>, now: Time) {
    while let Some((waiter, turn)) = queue.start(now) {
        waiter(turn);
    }
}

/// A handle on the queue of one pool.
#[derive(Clone)]
pub struct DiskQueue(Arc<Mutex<PoolQueue<Waiter>>>);

impl fmt::Debug for DiskQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DiskQueue")
    }
}

impl Default for DiskQueue {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(PoolQueue::new(Time(clock::boottime())))))
    }
}

impl DiskQueue {
    /// Whether both handles are on one queue.
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Runs `change` on the queue, and then [`grant_turns`].
    pub fn with<T>(&self, change: impl FnOnce(&mut PoolQueue<Waiter>, Time) -> T) -> T {
        let mut queue = lock(&self.0);
        let now = Time(clock::boottime());
        let result = change(&mut queue, now);
        grant_turns(&mut queue, now);
        result
    }

    /// Returns the pool's load during the last few seconds.
    pub fn load(&self) -> Load {
        self.with(|queue, now| queue.load(now).clone())
    }

    /// Returns whether requests queue up for a disk that completes them.
    pub fn is_busy(&self) -> bool {
        self.with(|queue, now| queue.is_busy(now))
    }

    /// Blocks until it is the turn of `request`, and then runs `work`. The wait needs no deadline, because the queue
    /// moves even if the disk hangs.
    pub fn run<T>(&self, request: Request, work: impl FnOnce() -> T) -> T {
        let (sender, receiver) = sync_channel(1);
        let waiter = || -> Waiter { Box::new(move |turn| drop(sender.send(turn))) };
        let mut granted = self.with(|queue, now| queue.submit(now, request, waiter));
        let turn = loop {
            match granted
                .take()
                .or_else(|| receiver.recv_timeout(STALL_INTERVAL).ok())
            {
                Some(turn) => break turn,
                None => self.with(|_, _| ()),
            }
        };
        let result = work();
        self.with(|queue, now| queue.finish(now, turn));
        result
    }
}

/// The place in a pool's queue for one volume's blocking transfers, which no client waits for.
#[derive(Clone, Debug)]
pub struct Background {
    pub(super) queue: DiskQueue,
    pub(super) volume: VolumeId,
}

impl Background {
    /// Runs a transfer of `bytes` when it has its turn.
    pub(super) fn run<T>(&self, bytes: usize, transfer: impl FnOnce() -> T) -> T {
        let request = Request {
            volume: self.volume,
            class: Class::Spare,
            lane: Lane::Data,
            bytes: bytes as u64,
            is_timed: true,
            is_client_write: false,
            transfer: None,
        };
        self.queue.run(request, transfer)
    }
}
