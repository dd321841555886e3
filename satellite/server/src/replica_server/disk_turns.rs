//! A data thread's side of the pools' queues (L3). The reactor holds each transfer until it has its turn, and the
//! engines whose transfers wait long are told that the disk works (L1).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use stor_device::{Held, Waker};
use stor_host::lock;
use stor_replication::body::Body;
use stor_replication::ids::OpId;
use stor_replication::pool_queue::{Class, Lane, Request, STALL_INTERVAL, Transfer, Turn};
use stor_replication::time::Time;
use stor_replication::wire::Header;
use stor_satellite_storage::pool::disk_queue::{DiskQueue, Waiter, grant_turns};
use stor_satellite_storage::pool::live::node_rate;

use super::event_loop::{Key, Loop, Slot, now};
use super::replica::{Served, Work};

/// The interval between the notices for a replica whose transfers wait.
const NOTICE_INTERVAL: Duration = Duration::from_millis(500);
/// A transfer that the disk has had for this long may hang, and so may a disk that has completed nothing for as long.
const SUSPICIOUS_AFTER: Duration = Duration::from_secs(1);
/// The interval at which a busy thread reads the node's rate.
const RATE_INTERVAL: Duration = Duration::from_secs(1);

/// Where a reactor operation is in the queue of its pool.
#[derive(Debug, Default)]
pub(super) enum Place {
    /// The operation is new, or does not pass through the queue.
    #[default]
    Outside,
    /// The pool is given by its index in [`DiskTurns`].
    Waiting(usize, Held),
    Running(OwnedTurn),
}

/// A turn that goes back to its pool when it is dropped.
#[derive(Debug)]
pub(super) struct OwnedTurn {
    turn: Option<Turn>,
    finished: Finished,
}

impl Drop for OwnedTurn {
    fn drop(&mut self) {
        self.finished.0.borrow_mut().extend(self.turn.take());
    }
}

/// The turns that this thread has yet to return to a pool's queue.
#[derive(Clone, Debug, Default)]
struct Finished(Rc<RefCell<Vec<Turn>>>);

impl Finished {
    fn own(&self, turn: Turn) -> Place {
        let (turn, finished) = (Some(turn), self.clone());
        Place::Running(OwnedTurn { turn, finished })
    }

    fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }
}

/// What this thread has to tell the queue of one pool. It is collected for a whole iteration, to lock the queue once.
#[derive(Debug)]
struct Pool {
    queue: DiskQueue,
    arrived: Vec<(Request, Held)>,
    finished: Finished,
    /// The number of this thread's transfers that wait for their turns.
    waiting: usize,
    last_progress: Time,
    next_release: Option<Time>,
    service_time: Option<Duration>,
}

/// The turns that any thread has granted to this one, each with its pool and the token of its operation.
#[derive(Debug)]
struct Grants {
    turns: Mutex<Vec<(usize, u64, Turn)>>,
    waker: Waker,
}

/// The pools that a data thread uses.
#[derive(Debug)]
pub(super) struct DiskTurns {
    pools: Vec<Pool>,
    grants: Arc<Grants>,
    /// Empty between uses.
    held: Vec<Held>,
    noticed_at: Time,
    /// The node's bytes per second, and when they were read.
    node_rate: (Time, u64),
}

impl DiskTurns {
    pub(super) fn new(waker: Waker) -> Self {
        let turns = Mutex::default();
        Self {
            pools: Vec::new(),
            grants: Arc::new(Grants { turns, waker }),
            held: Vec::new(),
            noticed_at: Time::default(),
            node_rate: Default::default(),
        }
    }

    /// Returns the index of the pool that has this queue.
    pub(super) fn index_of(&mut self, queue: &DiskQueue) -> usize {
        let known = self.pools.iter().position(|pool| pool.queue.is(queue));
        known.unwrap_or_else(|| {
            self.pools.push(Pool {
                queue: queue.clone(),
                arrived: Vec::new(),
                finished: Finished::default(),
                waiting: 0,
                last_progress: Time::default(),
                next_release: None,
                service_time: None,
            });
            self.pools.len() - 1
        })
    }

    /// Returns what the responses of a loaded pool say about its disk (G6).
    pub(super) fn service_time(&self, index: usize) -> Option<Duration> {
        self.pools.get(index)?.service_time
    }

    fn has_waiting(&self) -> bool {
        self.pools.iter().any(|pool| pool.waiting > 0)
    }

    /// The time by which [`Loop::exchange_turns`] must run again.
    pub(super) fn deadline(&self) -> Option<Time> {
        let has_finished = self.pools.iter().any(|pool| !pool.finished.is_empty());
        let releases = self
            .pools
            .iter()
            .filter(|pool| pool.waiting > 0)
            .filter_map(|pool| pool.next_release);
        (has_finished || self.has_waiting()).then(|| releases.fold(now() + STALL_INTERVAL, Time::min))
    }
}

impl Served {
    /// Describes a transfer of `bytes` for the pool's queue.
    fn request_for(&self, work: Work, bytes: usize) -> Request {
        let (class, lane) = match work {
            Work::Read { op, .. }
            | Work::Write { op }
            | Work::Sync { op, .. }
            | Work::Zero { op, .. }
            | Work::Refused { op } => (self.core().class_of(op), Lane::Data),
            Work::Page => (Class::Client, Lane::Maps),
            // A read waits for its table page. A batch of the write-back must not delay that.
            Work::TableRead { .. } => (Class::Client, Lane::Data),
            Work::TablePage | Work::TableFlush => (Class::Client, Lane::Table),
            Work::CowRead { .. } | Work::CowWrite { .. } => match self.cow.write_deadline() {
                Some(_) => (Class::Client, Lane::Data),
                None => (Class::Spare, Lane::Data),
            },
        };
        Request {
            volume: self.spec.volume,
            class,
            lane,
            bytes: bytes as u64,
            is_timed: bytes > 0,
            is_client_write: class == Class::Client
                && matches!(work, Work::Write { .. } | Work::Sync { .. } | Work::Page),
            transfer: match work {
                Work::Read { .. } => Some(Transfer::Read),
                Work::Write { .. } | Work::Sync { .. } if bytes > 0 => Some(Transfer::Write),
                _ => None,
            },
        }
    }
}

impl Loop<'_> {
    /// Returns the turns of the completed transfers, queues the new ones, and starts those that have their turns.
    pub(super) fn exchange_turns(&mut self) {
        self.collect_held();
        let (reactor, pending, grants) = (&mut self.reactor, &mut self.pending, &self.turns.grants);
        for (index, pool) in self.turns.pools.iter_mut().enumerate() {
            if pool.arrived.is_empty() && pool.finished.is_empty() && pool.waiting == 0 {
                continue;
            }
            if pool.last_progress.since(self.turns.node_rate.0) >= RATE_INTERVAL {
                self.turns.node_rate = (pool.last_progress, node_rate());
            }
            pool.queue.with(|queue, now| {
                pool.finished
                    .0
                    .borrow_mut()
                    .drain(..)
                    .for_each(|turn| queue.finish(now, turn));
                pool.last_progress = queue.last_progress(now);
                pool.service_time = queue.service_time(now, self.turns.node_rate.1);
                for (request, held) in pool.arrived.drain(..) {
                    let token = held.token;
                    let place =
                        if let Some(turn) = queue.submit(now, request, || waiter(grants, index, token)) {
                            reactor.release(held);
                            pool.finished.own(turn)
                        } else {
                            pool.waiting += 1;
                            Place::Waiting(index, held)
                        };
                    if let Some(operation) = pending.get_mut(token) {
                        operation.place = place;
                    }
                }
                // The time must be read after the requests that are due have left.
                grant_turns(queue, now);
                pool.next_release = queue.next_release();
            });
        }
        if self.turns.has_waiting() {
            self.start_granted();
        }
    }

    fn collect_held(&mut self) {
        self.reactor.take_held(&mut self.turns.held);
        for held in self.turns.held.drain(..) {
            if let Some(operation) = self.pending.get_mut(held.token)
                && let Some(Slot::Served(served)) = self.slots.get(&operation.key)
                && let Some(pool) = self.turns.pools.get_mut(served.pool_index)
            {
                pool.arrived
                    .push((served.request_for(operation.work, held.bytes), held));
            } else {
                self.reactor.release(held);
            }
        }
    }

    fn start_granted(&mut self) {
        let granted = std::mem::take(&mut *lock(&self.turns.grants.turns));
        for (index, token, turn) in granted {
            let Some(pool) = self.turns.pools.get_mut(index) else {
                continue;
            };
            pool.waiting -= 1;
            // An operation that was cancelled while it waited still gets a turn.
            let running = pool.finished.own(turn);
            if let Some(operation) = self.pending.get_mut(token)
                && let Place::Waiting(_, held) = std::mem::replace(&mut operation.place, running)
            {
                self.reactor.release(held);
            }
        }
    }

    /// Sends a progress notice to the engines whose transfers only wait for their turns. A replica gets none while one
    /// of its transfers may hang, so that its engine finds that as quickly as on an idle pool.
    //= docs/dev/replication.md#L1
    pub(super) fn send_notices(&mut self) {
        if !self.turns.has_waiting() {
            return;
        }
        let now = now();
        if now.since(self.turns.noticed_at) < NOTICE_INTERVAL {
            return;
        }
        self.turns.noticed_at = now;
        let mut only_waits: BTreeMap<Key, bool> = BTreeMap::new();
        for operation in self.pending.operations() {
            match &operation.place {
                Place::Waiting(index, _) => {
                    let pool = self.turns.pools.get(*index);
                    let works = pool.is_some_and(|pool| now.since(pool.last_progress) < SUSPICIOUS_AFTER);
                    only_waits.entry(operation.key).or_insert(works);
                }
                Place::Running(OwnedTurn { turn: Some(turn), .. })
                    if now.since(turn.started()) >= SUSPICIOUS_AFTER =>
                {
                    only_waits.insert(operation.key, false);
                }
                Place::Running(..) | Place::Outside => {}
            }
        }
        for (key, _) in only_waits.into_iter().filter(|(_, only_waits)| *only_waits) {
            if let Some(Slot::Served(served)) = self.slots.get_mut(&key) {
                served.cow.note_waiting_turn(now);
                let notice = Header::progress_notice(key.0, key.1, OpId(0));
                for conn in &served.conns {
                    self.conns.push(*conn, &notice, Body::None);
                }
            }
        }
    }
}

fn waiter(grants: &Arc<Grants>, pool: usize, token: u64) -> Waiter {
    let grants = Arc::clone(grants);
    Box::new(move |turn| {
        let mut turns = lock(&grants.turns);
        turns.push((pool, token, turn));
        if turns.len() == 1 {
            grants.waker.wake();
        }
    })
}
