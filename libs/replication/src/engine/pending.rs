//! The messages that one replica has not answered, and the judgement of its progress (L1).
//!
//! The age of a request says how long the queues before it were. The request timeout therefore runs only for the
//! oldest request, from the time at which it became the oldest. Later requests that pass it do not restart it.

use std::collections::BTreeMap;
use std::ops::Deref;

use super::io::admission::TARGET_LATENCY;
use super::message::{Purpose, Sent};
use super::peer::Peer;
use super::resync::full_source::NoSpaceRetry;
use crate::congestion::weight;
use crate::ids::OpId;
use crate::time::{LEASE, Time};
use crate::wire::Kind;

/// The unanswered messages to one replica, in the order in which they were first sent.
#[derive(Debug)]
pub(super) struct Pending<P> {
    messages: BTreeMap<OpId, Sent<P>>,
    weight: u64,
}

impl<P> Deref for Pending<P> {
    type Target = BTreeMap<OpId, Sent<P>>;

    fn deref(&self) -> &Self::Target {
        &self.messages
    }
}

impl<P> Sent<P> {
    /// Returns the share of the window that the message takes. Background work has windows of its own, and the
    /// latency of a flush or a discard says nothing about a queue.
    fn weight(&self) -> u64 {
        match (&self.purpose, self.kind) {
            (Purpose::Io(_), Kind::Read | Kind::Write) if !self.awaits_source => weight(self.length.into()),
            _ => 0,
        }
    }
}

impl<P> Pending<P> {
    pub(super) fn new() -> Self {
        Self {
            messages: BTreeMap::new(),
            weight: 0,
        }
    }

    /// Returns the total weight of the client reads and writes.
    pub(super) fn weight(&self) -> u64 {
        self.weight
    }

    pub(super) fn insert(&mut self, op: OpId, sent: Sent<P>) {
        self.weight += sent.weight();
        self.weight -= self.messages.insert(op, sent).map_or(0, |old| old.weight());
    }

    pub(super) fn remove(&mut self, op: OpId) -> Option<Sent<P>> {
        let sent = self.messages.remove(&op)?;
        self.weight -= sent.weight();
        Some(sent)
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(&Sent<P>) -> bool) {
        self.messages.retain(|_, sent| keep(sent));
        self.weight = self.messages.values().map(Sent::weight).sum();
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new();
    }

    /// Takes a message out of the window, so that requests for other blocks pass it.
    //= docs/dev/replication.md#F3
    pub(super) fn await_source(&mut self, op: OpId) {
        if let Some(sent) = self.messages.get_mut(&op) {
            self.weight -= sent.weight();
            sent.awaits_source = true;
        }
    }

    /// Records that a message has been sent again or rejected at `now`, and returns it.
    pub(super) fn restart(&mut self, op: OpId, now: Time, space: NoSpaceRetry) -> Option<&Sent<P>> {
        let sent = self.messages.get_mut(&op)?;
        (sent.at, sent.space) = (now, space);
        Some(sent)
    }

    /// Returns the oldest message that the replica is working on.
    fn oldest(&self) -> Option<(&OpId, &Sent<P>)> {
        let mut messages = self.messages.iter();
        messages.find(|(_, sent)| sent.space != NoSpaceRetry::Rejected)
    }
}

impl<P> Peer<P> {
    /// Records that the request `op` has completed or is on its way. That is progress unless an older one is pending.
    //= docs/dev/replication.md#L1
    pub(super) fn note_progress(&mut self, now: Time, op: OpId) {
        let is_oldest = self.sent.oldest().is_none_or(|(oldest, _)| op <= *oldest);
        if (is_oldest || mutation!(AnyCompletionIsProgress)) && !mutation!(JudgedByAge) {
            self.progress = now;
        }
    }

    /// Adjusts the window to a successful response. `sent` is no longer pending.
    pub(super) fn note_latency(&mut self, now: Time, sent: &Sent<P>) {
        let (weight, latency) = (sent.weight(), now.since(sent.at));
        self.round_trip = self.round_trip.min(latency);
        if weight > 0 {
            let target = TARGET_LATENCY + 2 * self.round_trip;
            self.window
                .on_completion(weight, self.sent.weight() + weight, latency, target);
        }
    }

    /// Returns whether the window is full. Requests that wait for a connection or for free space are not load, and
    /// those that do not need this replica must be able to pass them.
    pub(super) fn is_congested(&self) -> bool {
        !self.window.has_room(self.sent.weight()) && self.is_open() && !self.full && !mutation!(WindowIgnored)
    }

    /// Returns the time since which the oldest request has been pending and has made no progress.
    pub(super) fn waiting_since(&self) -> Option<Time> {
        self.sent.oldest().map(|(_, sent)| sent.at.max(self.progress))
    }

    /// Returns whether the oldest request has used up the request timeout.
    pub(super) fn is_late(&self, now: Time) -> bool {
        self.waiting_since().is_some_and(|since| {
            // Its response may only be queued behind others, until a far later message has made the round trip.
            // The lease shows when the latest answered message was sent.
            let is_overtaken = self.lease > since + LEASE + self.timeouts.request / 2;
            now.since(since) > self.timeouts.request && (is_overtaken || mutation!(JudgedByAge))
        })
    }

    /// Returns whether a client write has been pending for longer than the request timeout.
    pub(super) fn has_fallen_behind(&self, now: Time) -> bool {
        let mut writes = self.sent.values().filter(|sent| sent.weight() > 0);
        writes
            .next()
            .is_some_and(|sent| now.since(sent.at) > self.timeouts.request)
    }
}
