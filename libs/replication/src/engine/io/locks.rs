//! Range locks: a write is never in flight together with an overlapping write or read (R12).
//!
//! Reads and resync copies take shared locks. Writes and all other copies take exclusive locks. Locks are
//! granted in FIFO order to prevent starvation: a request waits for every earlier conflicting request,
//! whether granted or waiting.

use std::collections::VecDeque;

use crate::ids::IoId;
use crate::range::ByteRange;

/// The operation that holds or waits for a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum Holder {
    /// A client request.
    Io(IoId),
    /// A copy job between replicas.
    Copy(u64),
    /// A scrub comparison.
    Scrub(u64),
    /// The current step of the confirmation.
    Confirmation,
}

#[derive(Clone, Copy, Debug)]
struct Lock {
    holder: Holder,
    range: ByteRange,
    exclusive: bool,
    /// The write is done, and the lock keeps out only client requests.
    clients_only: bool,
}

impl Lock {
    fn conflicts(&self, other: &Self) -> bool {
        let shared = mutation!(ReadsUnlocked) && !(self.exclusive && other.exclusive);
        let admitted = other.clients_only && !matches!(self.holder, Holder::Io(_));
        (self.exclusive || other.exclusive) && !shared && !admitted && self.range.overlaps(other.range)
    }
}

/// The table of granted and waiting range locks.
#[derive(Debug, Default)]
pub(in crate::engine) struct Locks {
    granted: Vec<Lock>,
    waiting: VecDeque<Lock>,
}

impl Locks {
    /// Requests a lock. Returns `true` if it is granted immediately. Otherwise a later [`Locks::release`]
    /// grants it.
    //= docs/dev/replication.md#R12
    pub(in crate::engine) fn acquire(&mut self, holder: Holder, range: ByteRange, exclusive: bool) -> bool {
        let lock = Lock {
            holder,
            range,
            exclusive,
            clients_only: false,
        };
        let blocked = self
            .granted
            .iter()
            .chain(&self.waiting)
            .any(|other| lock.conflicts(other));
        let copy = matches!(holder, Holder::Copy(_));
        let blocked = blocked && !mutation!(NoLocks) && !(mutation!(CopyUnlocked) && copy);
        if blocked {
            self.waiting.push_back(lock);
        } else {
            self.granted.push(lock);
        }
        !blocked
    }

    /// Grants the waiting lock of `holder` out of turn, ignoring the queue and all holders for which
    /// `ignored` is true. Returns `false` if any other granted lock conflicts or if `holder` is not waiting.
    //= docs/dev/replication.md#R12
    pub(in crate::engine) fn bypass(&mut self, holder: Holder, ignored: impl Fn(Holder) -> bool) -> bool {
        let Some(at) = self.waiting.iter().position(|lock| lock.holder == holder) else {
            return false;
        };
        let blocks = |lock: &Lock, other: &Lock| lock.conflicts(other) && !ignored(other.holder);
        let free = |lock: &Lock| !self.granted.iter().any(|other| blocks(lock, other));
        let lock = self.waiting.get(at).copied().filter(free);
        if let Some(lock) = lock {
            self.waiting.remove(at);
            self.granted.push(lock);
        }
        lock.is_some()
    }

    /// Releases a granted or waiting lock. Appends the holders that get their lock as a result to `granted`.
    pub(in crate::engine) fn release(&mut self, holder: Holder, granted: &mut Vec<Holder>) {
        if let Some(at) = self.granted.iter().position(|lock| lock.holder == holder) {
            self.granted.swap_remove(at);
        } else if let Some(at) = self.waiting.iter().position(|lock| lock.holder == holder) {
            self.waiting.remove(at);
        }
        self.grant(granted);
    }

    /// Shrinks a granted lock to `range`. Appends the holders that get their lock as a result to `granted`.
    pub(in crate::engine) fn shrink(&mut self, holder: Holder, range: ByteRange, granted: &mut Vec<Holder>) {
        if let Some(lock) = self.granted.iter_mut().find(|lock| lock.holder == holder) {
            lock.range = range;
        }
        self.grant(granted);
    }

    /// Like [`Locks::release`], but client requests still wait for the lock.
    pub(super) fn admit_background(&mut self, holder: Holder, granted: &mut Vec<Holder>) {
        if let Some(lock) = self.granted.iter_mut().find(|lock| lock.holder == holder) {
            lock.clients_only = true;
        }
        self.grant(granted);
    }

    fn grant(&mut self, granted: &mut Vec<Holder>) {
        let mut index = 0;
        while let Some(lock) = self.waiting.get(index).copied() {
            let earlier = self.waiting.iter().take(index);
            if self
                .granted
                .iter()
                .chain(earlier)
                .any(|other| lock.conflicts(other))
            {
                index += 1;
            } else {
                self.waiting.remove(index);
                self.granted.push(lock);
                granted.push(lock.holder);
            }
        }
    }

    /// Returns whether the lock of `holder` is granted.
    pub(in crate::engine) fn holds(&self, holder: Holder) -> bool {
        self.granted.iter().any(|lock| lock.holder == holder)
    }
}
