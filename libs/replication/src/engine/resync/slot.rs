//! The engine's side of a node's [resync queue](crate::resync_queue): a copy job starts only while the resync
//! holds a slot of the target's node.
//!
//! The engine requests and renews the slot only when it has a job to start. A resync that is stuck therefore
//! loses its slot, whatever the cause.

use std::time::Duration;

use crate::body::Payload;
use crate::engine::message::{Message, Purpose};
use crate::engine::{Command, Engine};
use crate::ids::ReplicaId;
use crate::resync_queue::{MAX_POSITION, SLOT_LEASE, request_length};
use crate::time::Time;
use crate::wire::Kind;

/// Interval between renewals, and so the time in which a more urgent volume gets the slot.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before the next request, for each position in the queue. Only the head of a long queue asks often.
const DELAY_PER_POSITION: Duration = Duration::from_millis(20);

/// The state of a resync's slot.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::engine) struct Slot {
    valid_until: Time,
    /// The earliest time for the next request.
    request_at: Time,
    request_pending: bool,
    /// The last request was denied.
    queued: bool,
}

impl<P: Payload> Engine<P> {
    /// Returns whether a copy job to `target` may start. Requests or renews the slot if that is due.
    //= docs/dev/replication.md#G5
    pub(super) fn holds_slot(&mut self, now: Time, target: ReplicaId, out: &mut Vec<Command<P>>) -> bool {
        let Some(resync) = self.resync_mut(target) else {
            return false;
        };
        let slot = resync.slot;
        if !slot.request_pending && slot.request_at <= now {
            resync.slot.request_pending = true;
            let message = Message {
                length: request_length(self.redundancy()),
                ..Message::plain(Kind::Ping)
            };
            self.send(now, target, message, Purpose::ResyncSlot, out);
        }
        now < slot.valid_until || mutation!(SlotNotNeeded)
    }

    /// Handles the response to a slot request. `position` is zero if the slot is granted.
    pub(in crate::engine) fn on_slot_response(&mut self, now: Time, target: ReplicaId, position: u64) {
        let Some(resync) = self.resync_mut(target) else {
            return;
        };
        let position = u32::try_from(position).unwrap_or(u32::MAX).min(MAX_POSITION);
        let (valid_for, delay) = match position {
            0 => (SLOT_LEASE, RENEWAL_INTERVAL),
            _ => (Duration::ZERO, DELAY_PER_POSITION * position),
        };
        resync.slot = Slot {
            valid_until: now + valid_for,
            request_at: now + delay,
            request_pending: false,
            queued: position > 0,
        };
    }

    /// Returns the node in whose queue the running resync waits, if it does.
    pub fn resync_queued_on(&self) -> Option<&str> {
        let mut resyncs = self.peers.iter();
        let (target, _) =
            resyncs.find(|(_, peer)| peer.resync.as_ref().is_some_and(|one| one.slot.queued))?;
        Some(&self.row.replicas.get(target)?.node)
    }

    /// Returns the number of usable in-sync replicas, or zero if writes wait for the resync. A deferred write
    /// keeps its range lock until the resync has copied its blocks.
    fn redundancy(&self) -> usize {
        let usable = self
            .in_sync_peers()
            .filter(|(_, peer)| peer.is_open() && !peer.waits_for_space())
            .count();
        if usable < self.row.effective_min_in_sync() || self.ios.values().any(|io| io.deferred != 0) {
            0
        } else {
            usable
        }
    }
}
