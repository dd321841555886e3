//! The queue in front of a pool's disk (L3), which all volumes of the pool share.
//!
//! The disk gets only as many requests as it completes in about 50 ms, because nothing can overtake a request that
//! the kernel or the drive already has. The other requests wait here, and start by start-time fair queueing: first
//! among the classes, and then among the volumes of a class. While nothing waits, a request starts at once.
//!
//! No guarantee about data depends on the queue. It does not order requests, as a disk does not.

mod load;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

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

/// The waiting requests of one volume in one class.
#[derive(Debug)]
struct Flow<T> {
    /// The virtual time of its next request. It advances by the cost of each request.
    tag: u64,
    lanes: [VecDeque<Waiting<T>>; 3],
    last_lane: usize,
}

impl<T> Flow<T> {
    fn is_empty(&self) -> bool {
        self.lanes.iter().all(VecDeque::is_empty)
    }

    fn pop(&mut self) -> Option<Waiting<T>> {
        (0..self.lanes.len()).find_map(|_| {
            self.last_lane = (self.last_lane + 1) % self.lanes.len();
            self.lanes.get_mut(self.last_lane)?.pop_front()
        })
    }
}

/// The waiting requests of one class.
#[derive(Debug)]
struct ClassQueue<T> {
    /// Like [`Flow::tag`], among the classes.
    tag: u64,
    /// The tag of the flow that started last.
    clock: u64,
    flows: BTreeMap<VolumeId, Flow<T>>,
    /// The flows that have requests, by their tags.
    order: BTreeSet<(u64, VolumeId)>,
}

impl<T> ClassQueue<T> {
    fn new() -> Self {
        Self {
            tag: 0,
            clock: 0,
            flows: BTreeMap::new(),
            order: BTreeSet::new(),
        }
    }

    fn push(&mut self, waiting: Waiting<T>, credit: u64) {
        let Request { volume, lane, .. } = waiting.request;
        let volume = if mutation!(VolumesShareOneTurn) {
            VolumeId::default()
        } else {
            volume
        };
        let flow = self.flows.entry(volume).or_insert_with(|| Flow {
            tag: 0,
            lanes: Default::default(),
            last_lane: 0,
        });
        if flow.is_empty() {
            flow.tag = flow.tag.max(self.clock.saturating_sub(credit));
            self.order.insert((flow.tag, volume));
        }
        if let Some(lane) = flow.lanes.get_mut(lane as usize) {
            lane.push_back(waiting);
        }
    }

    /// Removes the next request, and returns it with its cost.
    fn pop(&mut self, request_cost: u64) -> Option<(Waiting<T>, u64)> {
        let (tag, volume) = self.order.pop_first()?;
        let flow = self.flows.get_mut(&volume)?;
        let waiting = flow.pop()?;
        let cost = request_cost + waiting.request.bytes * NANOS_PER_BYTE;
        self.clock = self.clock.max(tag);
        flow.tag += cost;
        if !flow.is_empty() {
            self.order.insert((flow.tag, volume));
        }
        Some((waiting, cost))
    }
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
            classes: Class::ALL.map(|_| ClassQueue::new()),
            clock: 0,
            idle_latency: IdleLatency::default(),
            request_cost: 100_000,
            service_time: Duration::ZERO,
            last_wait: Time::default(),
            last_start: now,
            last_completion: Time::default(),
            meter: Meter::new(now),
        }
    }

    /// Returns the turn of a request that may start at once. Otherwise the request waits, and [`Self::start`]
    /// returns its turn later, with the result of `waiter`.
    //= docs/dev/replication.md#L3
    pub fn submit(&mut self, now: Time, request: Request, waiter: impl FnOnce() -> T) -> Option<Turn> {
        if self.waiting == 0 && self.window.has_room(self.in_flight) {
            return Some(self.begin(now, request, now));
        }
        self.measure(now);
        let class = self.classes.get_mut(request.class as usize)?;
        if class.order.is_empty() {
            class.tag = class.tag.max(self.clock);
        }
        let waiting = Waiting {
            request,
            arrived: now,
            waiter: waiter(),
        };
        class.push(waiting, IDLE_CREDIT * self.request_cost);
        self.waiting += 1;
        None
    }

    /// Returns the next waiting request that may start.
    pub fn start(&mut self, now: Time) -> Option<(T, Turn)> {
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
            .filter(|(_, queue)| !queue.order.is_empty())
            .min_by_key(|(_, queue)| queue.tag)?;
        let (waiting, cost) = queue.pop(self.request_cost)?;
        self.clock = queue.tag;
        queue.tag += cost / class.share();
        self.waiting -= 1;
        self.last_wait = now;
        Some((waiting.waiter, self.begin(now, waiting.request, waiting.arrived)))
    }

    fn begin(&mut self, now: Time, request: Request, arrived: Time) -> Turn {
        self.in_flight += weight(request.bytes);
        self.depth += 1;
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

    /// Returns the time at which the disk last completed a request.
    pub fn last_completion(&self) -> Time {
        self.last_completion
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
        if self.meter.advance(now, !clients.order.is_empty()) {
            // Once per period is often enough to forget the volumes that have become idle.
            for class in &mut self.classes {
                class.flows.retain(|_, flow| !flow.is_empty());
            }
        }
    }
}
