//! Resync from an in-sync replica whose pool is full (R12, R15).
//!
//! A replica without free space is normally disconnected and removed. If it cannot be removed, writes wait
//! until another replica has been resynced and can replace it. For that, the full replica stays connected as
//! the source, and the writes that it rejected are retried on the open connection.
//!
//! A rejected write holds its range lock, so the resync has to bypass it although the source lacks its data.
//! Such a write is *deferred*: the target gets it again after every block under it has been copied. The lock
//! is held until then, even if the source finds space in the meantime.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::body::Payload;
use crate::engine::message::Purpose;
use crate::engine::{Command, Engine};
use crate::ids::{IoId, OpId, ReplicaId};
use crate::range::ByteRange;
use crate::time::Time;
use crate::wire::Kind;

/// Interval between retries of a rejected write.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a replica that stays connected has rejected a request for lack of space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum NoSpaceRetry {
    NotRejected,
    /// The request waits for its next retry.
    Rejected,
    /// A retry is in flight.
    Retried,
}

impl<P: Payload> Engine<P> {
    /// Keeps the connection of an in-sync replica that rejected the client write `op`, if it cannot be
    /// removed and another replica waits for a resync. Returns whether the connection is kept.
    //= docs/dev/replication.md#R15
    pub(in crate::engine) fn keep_full_source(&mut self, now: Time, replica: ReplicaId, op: OpId) -> bool {
        let mut others = self.peers.iter().filter(|(id, _)| !self.is_in_sync(**id));
        let needed = others.any(|(_, peer)| peer.is_open() && self.can_resync(peer));
        if !needed || !self.is_in_sync(replica) || self.can_remove(now, replica) {
            return false;
        }
        let Some(peer) = self.peers.get_mut(&replica) else {
            return false;
        };
        let Some(sent) = peer.sent.get(&op) else {
            return false;
        };
        if !matches!(
            (&sent.purpose, sent.kind),
            (Purpose::Io(_), Kind::Write | Kind::Zero)
        ) {
            return false;
        }
        peer.sent.restart(op, now, NoSpaceRetry::Rejected);
        peer.full = true;
        self.needs_advance = true;
        true
    }

    pub(in crate::engine) fn retry_rejected_writes(
        &mut self,
        now: Time,
        replica: ReplicaId,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(peer) = self.peers.get(&replica).filter(|peer| peer.is_open()) else {
            return;
        };
        let Some(link) = peer.link_id() else { return };
        let due: Vec<OpId> = peer
            .sent
            .iter()
            .filter(|(_, sent)| sent.space == NoSpaceRetry::Rejected && now.since(sent.at) >= RETRY_INTERVAL)
            .map(|(op, _)| *op)
            .collect();
        for op in due {
            self.emit_again(now, replica, link, op, NoSpaceRetry::Retried, out);
        }
    }

    /// Returns each write that a connected replica has rejected, with the mask bit of that replica.
    pub(in crate::engine) fn rejected_writes(&self) -> BTreeSet<(IoId, u16)> {
        let mut rejected = BTreeSet::new();
        for peer in self.peers.values().filter(|peer| peer.is_open()) {
            for sent in peer
                .sent
                .values()
                .filter(|sent| sent.space != NoSpaceRetry::NotRejected)
            {
                if let Purpose::Io(io) = sent.purpose {
                    rejected.insert((io, peer.bit));
                }
            }
        }
        rejected
    }

    /// Defers the rejected writes that a copy of `range` to `target` has bypassed.
    //= docs/dev/replication.md#R12
    pub(in crate::engine) fn defer_rejected_writes(&mut self, target: ReplicaId, range: ByteRange) {
        let rejected = self.rejected_writes();
        let Some(peer) = self.peers.get_mut(&target) else {
            return;
        };
        let Some(resync) = &mut peer.resync else { return };
        for (io, _) in rejected {
            let Some(state) = self.ios.get_mut(&io) else {
                continue;
            };
            let written = state.range().filter(|written| written.overlaps(range));
            if let Some(written) = written
                && state.defer(peer.bit)
            {
                // A checkpoint must not clear blocks that were copied without this write.
                resync.touched.set_range(written.blocks());
            }
        }
    }

    /// Sends `target` the deferred writes whose blocks have all been copied.
    pub(in crate::engine) fn send_deferred_writes(
        &mut self,
        now: Time,
        target: ReplicaId,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(resync) = self.peers.get(&target).and_then(|peer| peer.resync.as_ref()) else {
            return;
        };
        let copied = |range: ByteRange| !resync.remaining.any(range.blocks());
        let mut due = Vec::new();
        for (io, state) in &mut self.ios {
            if state.deferred != 0 && state.range().is_some_and(copied) {
                state.deferred = 0;
                due.extend(state.message().map(|message| (*io, message)));
            }
        }
        for (io, mut message) in due {
            if mutation!(RefusedWriteNotDeferred) {
                message = crate::engine::message::Message::plain(Kind::Ping);
            }
            self.send(now, target, message, Purpose::Io(io), out);
        }
    }
}
