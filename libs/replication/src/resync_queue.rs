//! The resync queue of a storage node. It limits the number of volumes that copy to the node at a time, and
//! serves the least redundant first (G5).
//!
//! An engine requests a slot with a [`Kind::Ping`] that has a `length`. The `offset` of the response is zero
//! if it may copy, and otherwise its position in the queue.
//!
//! A slot is a lease, and so is a position in the queue. An engine that hangs or cannot make progress stops
//! repeating its request and loses both. The limit protects only performance, so nothing is stored, and the
//! copies in flight finish after a slot has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::time::Time;
use crate::wire::{Header, Kind, Status, flags};

/// The default number of slots. With full windows, four resyncs have 32 MiB in flight.
pub const DEFAULT_SLOTS: usize = 4;
/// A slot or a position ends this long after the last request for it.
pub const SLOT_LEASE: Duration = Duration::from_secs(5);
/// A resync queues again after holding its slot for this long, so that a large volume does not block equally
/// urgent ones for hours.
pub const TIME_SLICE: Duration = Duration::from_secs(30);
/// Waiting for this long makes up for one in-sync replica, so that no volume starves.
pub const AGING: Duration = Duration::from_hours(1);
/// The largest position that a response reports. It bounds the work for one request.
pub(crate) const MAX_POSITION: u32 = 50;
/// Interval between scans for expired entries.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the `length` of the slot request for a volume with this many usable in-sync replicas.
pub(crate) fn request_length(redundancy: usize) -> u32 {
    u32::try_from(redundancy + 1).unwrap_or(u32::MAX)
}

/// Returns whether `response` is a replica's acceptance of a slot request. Its driver then sets `offset`.
pub fn is_slot_request(response: &Header) -> bool {
    response.kind == Kind::Ping && response.length > 0 && response.status == Status::Ok
}

/// Returns whether `response` shows that the copying has ended. The slot is then free, also while no
/// controller is available to commit the addition.
pub fn ends_resync(response: &Header) -> bool {
    response.kind == Kind::StoreView && response.flags & flags::IN_SYNC != 0
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    queued_at: Time,
    /// The sort key: `queued_at`, delayed according to the volume's redundancy.
    turn: Time,
    running_since: Option<Time>,
    expires: Time,
}

/// The resyncs that hold a slot of a node or wait for one. The driver chooses their IDs.
#[derive(Debug)]
pub struct ResyncQueue {
    slots: usize,
    entries: BTreeMap<u64, Entry>,
    order: BTreeSet<(Time, u64)>,
    running: usize,
    expire_at: Time,
}

impl Default for ResyncQueue {
    fn default() -> Self {
        Self {
            slots: DEFAULT_SLOTS,
            entries: BTreeMap::new(),
            order: BTreeSet::new(),
            running: 0,
            expire_at: Time::default(),
        }
    }
}

impl ResyncQueue {
    /// Sets the number of slots, which is at least one.
    pub fn set_slots(&mut self, slots: usize) {
        self.slots = slots.max(1);
    }

    /// Handles a slot request with this `length`. Returns the `offset` of the response.
    //= docs/dev/replication.md#G5
    pub fn request(&mut self, now: Time, id: u64, length: u32) -> u64 {
        self.expire(now);
        let (mut queued_at, mut running_since) = self
            .remove(id)
            .map_or((now, None), |entry| (entry.queued_at, entry.running_since));
        if running_since.is_some_and(|since| now.since(since) >= TIME_SLICE) {
            (queued_at, running_since) = (now, None);
        }
        let turn = queued_at + AGING.saturating_mul(length);
        let ahead = self.order.range(..(turn, id));
        let ahead = ahead
            .take(self.slots.saturating_add(MAX_POSITION as usize))
            .count();
        // A resync that is ahead may not have a slot yet. It gets the one that the last holder gives up here.
        let granted = ahead < self.slots && self.running < self.slots;
        let entry = Entry {
            queued_at,
            turn,
            running_since: granted.then(|| running_since.unwrap_or(now)),
            expires: now + SLOT_LEASE,
        };
        self.entries.insert(id, entry);
        self.order.insert((turn, id));
        self.running += usize::from(granted);
        if granted {
            0
        } else {
            ahead.saturating_sub(self.slots).max(1) as u64
        }
    }

    /// Frees the slot or the position of a resync that has ended.
    pub fn release(&mut self, id: u64) {
        self.remove(id);
    }

    fn remove(&mut self, id: u64) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        self.order.remove(&(entry.turn, id));
        self.running -= usize::from(entry.running_since.is_some());
        Some(entry)
    }

    fn expire(&mut self, now: Time) {
        if now < self.expire_at {
            return;
        }
        self.expire_at = now + EXPIRY_INTERVAL;
        let expired = self.entries.iter().filter(|(_, entry)| entry.expires <= now);
        for id in expired.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.remove(id);
        }
    }
}
