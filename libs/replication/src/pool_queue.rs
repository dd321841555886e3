//! The queue in front of a pool's disk (L3), which all volumes of the pool share.
//!
//! The disk gets only as many requests as it completes in about 50 ms, because nothing can overtake a request that
//! the kernel or the drive already has. The other requests wait here, and start by start-time fair queueing: first
//! among the classes, then among the tenants of a class, and then among a tenant's volumes. While nothing waits, a request
//! starts at once.
//!
//! No guarantee about data depends on the queue. It does not order requests, as a disk does not.

mod fair;
mod limits;
mod load;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fair::{Backlog as _, Fair, Lanes};
use limits::Limits;
pub use limits::{Account, Counts, Demand, Limit, Terms, divide};
pub use load::Load;
use load::Meter;

use crate::congestion::{BUSY_RATE, Window, weight};
use crate::ids::VolumeId;
use crate::time::Time;

/// The time that a request may spend behind others in the disk. It gives a hard disk about eight requests to sort.
const TARGET_DELAY: Duration = Duration::from_millis(50);
/// A request that starts with at most this many in flight shows the latency of the idle disk.
const SHALLOW_DEPTH: u64 = 3;
/// If nothing starts or completes for this long, one more request starts. Requests that hang in one volume's file
/// would otherwise block all others. The driver must call [`PoolQueue::start`] this often while requests wait.
pub const STALL_INTERVAL: Duration = Duration::from_millis(100);
/// On a slow disk, that time is three requests long, up to this limit.
const MAX_STALL_INTERVAL: Duration = Duration::from_secs(1);
/// What the transfer of a byte costs, in nanoseconds. This is the speed of a hard disk. Faster disks have a smaller
/// cost per request, too, and only the ratio matters.
const NANOS_PER_BYTE: u64 = 7;
/// How many requests a volume that has been idle may start before the busy ones. A first write to a region needs
/// three: for the dirty bit, the checksums and the data.
const IDLE_CREDIT: u64 = 4;
/// A pool counts as busy for this long after a request has had to wait for its turn.
const BUSY_FOR: Duration = Duration::from_secs(5);

/// Whose work a request is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Class {
    /// Work that a client waits for.
    Client,
    /// Copies that restore a volume's redundancy.
    Rebuild,
    /// Other background work, such as scrubs and backups.
    Spare,
}

impl Class {
    const ALL: [Self; 3] = [Self::Client, Self::Rebuild, Self::Spare];

    /// The share of a saturated disk, in twentieths. A class without requests leaves its share to the others.
    fn share(self) -> u64 {
        match self {
            Self::Client => 13,
            Self::Rebuild | Self::Spare if mutation!(BackgroundEqual) => 13,
            Self::Rebuild => 5,
            Self::Spare => 2,
        }
    }
}

/// What a request accesses. The lanes of a volume take turns, so that its backlog of one kind delays no other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lane {
    /// The volume's data.
    Data,
    /// The superblock and the maps, which writes and views wait for.
    Maps,
    /// The checksum table.
    Table,
}

/// The direction of a transfer that an engine has asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transfer {
    /// It goes to one replica.
    Read,
    /// It goes to all.
    Write,
}

/// A request for the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Request {
    /// The volume that it belongs to.
    pub volume: VolumeId,
    /// Whose work it is.
    pub class: Class,
    /// What it accesses.
    pub lane: Lane,
    /// The bytes that it transfers.
    pub bytes: u64,
    /// Whether its latency shows the length of the disk's queue. That of a flush or of several transfers does not.
    pub is_timed: bool,
    /// Whether it is a write or a flush that a client waits for.
    pub is_client_write: bool,
    /// Present if it may count against a limit (L4).
    pub transfer: Option<Transfer>,
}

/// The permission to execute one request. It must be returned to [`PoolQueue::finish`].
#[derive(Debug)]
#[must_use]
pub struct Turn {
    request: Request,
    arrived: Time,
    started: Time,
    is_shallow: bool,
}

impl Turn {
    /// Returns the time at which the request got its turn.
    pub fn started(&self) -> Time {
        self.started
    }
}

#[derive(Debug)]
struct Waiting<T> {
    request: Request,
    arrived: Time,
    waiter: T,
}

/// The waiting requests of one class.
#[derive(Debug)]
struct ClassQueue<T> {
    /// The virtual time of its next request.
    tag: u64,
    tenants: Fair<Option<Arc<str>>, Fair<VolumeId, Lanes<T>>>,
}

/// The latency of the idle disk. A disk that is slow but parallel must not lose its depth for that.
#[derive(Debug, Default)]
struct IdleLatency {
    estimate: Duration,
    /// The number and the minimum of the samples for the next estimate.
    next: Option<(u64, Duration)>,
}

impl IdleLatency {
    /// More than one pause of the disk can affect, so that a pause does not pass for its normal latency.
    const SAMPLES: u64 = 4 * SHALLOW_DEPTH;

    fn record(&mut self, latency: Duration) {
        let (count, least) = self
            .next
            .map_or((1, latency), |(count, least)| (count + 1, least.min(latency)));
        self.next = (count < Self::SAMPLES).then_some((count, least));
        if self.next.is_none() {
            self.estimate = least;
        }
    }
}

/// The requests that wait for one pool's disk, and the accounting of those in flight. `T` identifies a waiting one.
#[derive(Debug)]
pub struct PoolQueue<T> {
    window: Window,
    /// The weight and the number of the requests in flight.
    in_flight: u64,
    depth: u64,
    waiting: usize,
    limits: Limits<T>,
    classes: [ClassQueue<T>; 3],
    /// The tag of the class that started last.
    clock: u64,
    idle_latency: IdleLatency,
    /// The moving average of the disk's time per request, in nanoseconds.
    request_cost: u64,
    /// The moving average of the time that a client's write or flush spends in the disk.
    service_time: Duration,
    /// When a request last got a turn for which it had to wait.
    last_wait: Time,
    last_start: Time,
    last_completion: Time,
    /// When the disk last got a request while it had none.
    woken: Time,
    meter: Meter,
}

impl<T> PoolQueue<T> {
    /// Creates an empty queue.
    pub fn new(now: Time) -> Self {
        Self {
            window: Window::default(),
            in_flight: 0,
            depth: 0,
            waiting: 0,
            limits: Limits::new(),
            classes: Class::ALL.map(|_| ClassQueue {
                tag: 0,
                tenants: Fair::default(),
            }),
            clock: 0,
            idle_latency: IdleLatency::default(),
            request_cost: 100_000,
            service_time: Duration::ZERO,
            last_wait: Time::default(),
            last_start: now,
            last_completion: Time::default(),
            woken: now,
            meter: Meter::new(now),
        }
    }

    /// Returns the turn of a request that may start at once. Otherwise the request waits, and [`Self::start`]
    /// returns its turn later, with the result of `waiter`.
    //= docs/dev/replication.md#L3
    pub fn submit(&mut self, now: Time, request: Request, waiter: impl FnOnce() -> T) -> Option<Turn> {
        self.limits.count(&request);
        let holder = self.limits.pass(now, &request, None);
        if holder.is_none() && self.waiting == 0 && self.window.has_room(self.in_flight) {
            return Some(self.begin(now, request, now));
        }
        let waiting = Waiting {
            request,
            arrived: now,
            waiter: waiter(),
        };
        match holder {
            Some(account) => self.limits.hold(account, waiting),
            None => self.enqueue(now, waiting),
        }
        None
    }

    fn enqueue(&mut self, now: Time, waiting: Waiting<T>) {
        self.measure(now);
        let (volume, credit) = (waiting.request.volume, IDLE_CREDIT * self.request_cost);
        let tenant = self
            .limits
            .tenant(volume)
            .filter(|_| !mutation!(TenantsShareOneTurn));
        let volume = if mutation!(VolumesShareOneTurn) {
            VolumeId::default()
        } else {
            volume
        };
        let Some(class) = self.classes.get_mut(waiting.request.class as usize) else {
            return;
        };
        if class.tenants.is_empty() {
            class.tag = class.tag.max(self.clock);
        }
        class
            .tenants
            .join(tenant, credit)
            .join(volume, credit)
            .push(waiting);
        self.waiting += 1;
    }

    /// Sets the terms of a volume. One that has left the pool has the default ones.
    pub fn set_terms(&mut self, now: Time, volume: VolumeId, terms: Terms) {
        self.limits.set_terms(now, volume, terms);
    }

    /// Sets this pool's parts of the limits. It has all of any other limit.
    pub fn set_shares(&mut self, now: Time, shares: &BTreeMap<Account, [f64; 2]>) {
        self.limits.set_shares(now, shares);
    }

    /// Lets a volume exceed its limits for a moment, because a snapshot is about to wait for its writes.
    pub fn hurry(&mut self, now: Time, volume: VolumeId) {
        self.limits.hurry(now, volume);
    }

    /// Returns the demands on the limits of all tenants, and of the volumes that are in use.
    pub fn demands(&mut self, now: Time) -> Vec<(Account, [Demand; 2])> {
        self.limits.demands(now)
    }

    /// Returns the I/O of the tenants since the last call.
    pub fn take_counts(&mut self) -> Counts {
        std::mem::take(&mut self.limits.counts)
    }

    /// Returns when a limit lets the next request pass. The driver should call [`Self::start`] then.
    pub fn next_release(&self) -> Option<Time> {
        self.limits.next_release()
    }

    /// Returns the next waiting request that may start.
    pub fn start(&mut self, now: Time) -> Option<(T, Turn)> {
        self.limits.release(now);
        while let Some(waiting) = self.limits.released.pop_front() {
            // The wait for a limit is no load of the pool.
            self.enqueue(
                now,
                Waiting {
                    arrived: now,
                    ..waiting
                },
            );
        }
        if self.waiting == 0 {
            return None;
        }
        // A disk that is slower than the interval has not stalled. Its queue would otherwise move into the kernel.
        let patience =
            (3 * Duration::from_nanos(self.request_cost)).clamp(STALL_INTERVAL, MAX_STALL_INTERVAL);
        if now.since(self.last_start.max(self.last_completion)) >= patience {
            self.window.widen(self.in_flight);
        }
        if !self.window.has_room(self.in_flight) {
            return None;
        }
        self.measure(now);
        let classes = Class::ALL.into_iter().zip(&mut self.classes);
        let (class, queue) = classes
            .filter(|(_, queue)| !queue.tenants.is_empty())
            .min_by_key(|(_, queue)| queue.tag)?;
        let (waiting, cost) = queue.tenants.pop(self.request_cost)?;
        self.clock = queue.tag;
        queue.tag += cost / class.share();
        self.waiting -= 1;
        self.last_wait = now;
        Some((waiting.waiter, self.begin(now, waiting.request, waiting.arrived)))
    }

    fn begin(&mut self, now: Time, request: Request, arrived: Time) -> Turn {
        self.in_flight += weight(request.bytes);
        self.depth += 1;
        if self.depth == 1 {
            self.woken = now;
        }
        self.last_start = now;
        Turn {
            request,
            arrived,
            started: now,
            is_shallow: self.depth <= SHALLOW_DEPTH,
        }
    }

    /// Records the end of a request, whatever its result.
    #[expect(clippy::needless_pass_by_value, reason = "a turn must end only once")]
    pub fn finish(&mut self, now: Time, turn: Turn) {
        let (weight, latency) = (weight(turn.request.bytes), now.since(turn.started));
        if turn.request.is_timed {
            if turn.is_shallow {
                self.idle_latency.record(latency);
            }
            let nanos = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
            self.request_cost = self.request_cost - self.request_cost / 32 + nanos / (32 * self.depth.max(1));
            let target = TARGET_DELAY + 2 * self.idle_latency.estimate;
            self.window.on_completion(weight, self.in_flight, latency, target);
        }
        if turn.request.is_client_write {
            self.service_time = (self.service_time * 15 + latency) / 16;
        }
        self.in_flight -= weight;
        self.depth -= 1;
        self.last_completion = now;
        self.measure(now);
        let cost = self.request_cost + turn.request.bytes * NANOS_PER_BYTE;
        self.meter.record(&turn.request, now.since(turn.arrived), cost);
    }

    /// Returns the last time at which the disk was known to work: it completed a request, or had none.
    //= docs/dev/replication.md#L4
    pub fn last_progress(&self, now: Time) -> Time {
        match self.depth {
            _ if mutation!(LimitIsSlowness) => self.last_completion,
            0 => now,
            _ => self.last_completion.max(self.woken),
        }
    }

    /// Returns whether requests have recently had to wait for their turns, and the disk has completed some.
    pub fn is_busy(&self, now: Time) -> bool {
        now < self.last_wait.min(self.last_completion) + BUSY_FOR
    }

    /// Returns the time that the disk takes for a client's write, if queues add to that: the pool's own, or that of the
    /// node's link. `node_rate` is the bytes per second of all pools of the node.
    //= docs/dev/replication.md#G6
    pub fn service_time(&self, now: Time, node_rate: u64) -> Option<Duration> {
        (self.is_busy(now) || node_rate >= BUSY_RATE).then_some(self.service_time)
    }

    /// Returns the load during the last few seconds.
    pub fn load(&mut self, now: Time) -> &Load {
        self.measure(now);
        self.meter.load()
    }

    /// Brings the meter up to date. Call this before the first client request starts to wait, or the last one ends.
    fn measure(&mut self, now: Time) {
        let [clients, ..] = &self.classes;
        if self.meter.advance(now, !clients.tenants.is_empty()) {
            // Once per period is often enough to forget the volumes that have become idle.
            for class in &mut self.classes {
                class.tenants.forget_idle();
            }
        }
    }
}
