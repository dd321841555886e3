//! Start-time fair queueing among the tenants of a class, and among the volumes of a tenant.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{NANOS_PER_BYTE, Waiting};

/// Requests that wait for the disk.
pub(super) trait Backlog: Default {
    type Item;

    fn is_empty(&self) -> bool;

    /// Removes the next request, and returns it with its cost.
    fn pop(&mut self, request_cost: u64) -> Option<(Self::Item, u64)>;

    /// Frees what it keeps for members without requests.
    fn forget_idle(&mut self) {}
}

/// The waiting requests of one volume in one class.
#[derive(Debug)]
pub(super) struct Lanes<T> {
    lanes: [VecDeque<Waiting<T>>; 3],
    last: usize,
}

impl<T> Default for Lanes<T> {
    fn default() -> Self {
        Self {
            lanes: Default::default(),
            last: 0,
        }
    }
}

impl<T> Lanes<T> {
    pub(super) fn push(&mut self, waiting: Waiting<T>) {
        if let Some(lane) = self.lanes.get_mut(waiting.request.lane as usize) {
            lane.push_back(waiting);
        }
    }
}

impl<T> Backlog for Lanes<T> {
    type Item = Waiting<T>;

    fn is_empty(&self) -> bool {
        self.lanes.iter().all(VecDeque::is_empty)
    }

    fn pop(&mut self, request_cost: u64) -> Option<(Waiting<T>, u64)> {
        let waiting = (0..self.lanes.len()).find_map(|_| {
            self.last = (self.last + 1) % self.lanes.len();
            self.lanes.get_mut(self.last)?.pop_front()
        })?;
        let cost = request_cost + waiting.request.bytes * NANOS_PER_BYTE;
        Some((waiting, cost))
    }
}

/// Backlogs that get equal shares.
#[derive(Debug)]
pub(super) struct Fair<K, B> {
    /// The tag of the member that started last.
    clock: u64,
    /// Each with its tag: the virtual time of its next request, which advances by the cost of each request.
    members: BTreeMap<K, (u64, B)>,
    /// The members that have requests, by their tags.
    order: BTreeSet<(u64, K)>,
}

impl<K, B> Default for Fair<K, B> {
    fn default() -> Self {
        Self {
            clock: 0,
            members: BTreeMap::new(),
            order: BTreeSet::new(),
        }
    }
}

impl<K: Ord + Clone, B: Backlog> Fair<K, B> {
    /// Returns the backlog of a member, to which the caller must add. One that was idle starts `credit` ahead.
    pub(super) fn join(&mut self, key: K, credit: u64) -> &mut B {
        let (tag, backlog) = self.members.entry(key.clone()).or_default();
        if backlog.is_empty() {
            *tag = (*tag).max(self.clock.saturating_sub(credit));
            self.order.insert((*tag, key));
        }
        backlog
    }
}

impl<K: Ord + Clone, B: Backlog> Backlog for Fair<K, B> {
    type Item = B::Item;

    fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    fn pop(&mut self, request_cost: u64) -> Option<(B::Item, u64)> {
        let (_, key) = self.order.pop_first()?;
        let (tag, backlog) = self.members.get_mut(&key)?;
        let (item, cost) = backlog.pop(request_cost)?;
        self.clock = self.clock.max(*tag);
        *tag += cost;
        if !backlog.is_empty() {
            self.order.insert((*tag, key));
        }
        Some((item, cost))
    }

    fn forget_idle(&mut self) {
        self.members.retain(|_, (_, backlog)| {
            backlog.forget_idle();
            !backlog.is_empty()
        });
    }
}
