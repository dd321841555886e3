//! Resync from a member whose pool is full (R12, R15).
//!
//! A member without space normally loses its connection and is removed. When it may not be removed, writes wait, and
//! the way out is to resync another replica that can take its place. For that the member stays connected as a source,
//! and the writes that it refused are retried on the open connection.
//!
//! A refused write holds its range lock, so the resync has to pass it, and the source lacks it. Such a write is
//! *deferred*: the target gets it again after every block under it has been copied. The lock is held until then, even
//! if the source finds space meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::engine::message::Purpose;
use crate::engine::{Command, Engine};
use crate::ids::{IoId, OpId, ReplicaId};
use crate::range::ByteRange;
use crate::time::Time;
use crate::wire::Kind;

/// Time between attempts at a refused write.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a member that stays connected has refused a request for lack of space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum Space {
    Unrefused,
    /// Waits for the next attempt.
    Refused,
    /// The next attempt is in flight.
    Retried,
}

impl<P: Clone> Engine<P> {
    /// Keeps the connection of a member that refused the client write `op`, if it may not be removed and another
    /// replica waits for a resync. Returns whether it did.
    //= docs/replication.md#R15
    pub(in crate::engine) fn keep_full_source(&mut self, now: Time, replica: ReplicaId, op: OpId) -> bool {
        let mut others = self.peers.iter().filter(|(id, _)| !self.is_member(**id));
        let needed = others.any(|(_, peer)| peer.is_open() && self.can_sync(peer));
        if !needed || !self.is_member(replica) || self.may_lose(now, replica) {
            return false;
        }
        let Some(peer) = self.peers.get_mut(&replica) else {
            return false;
        };
        let Some(sent) = peer.sent.get_mut(&op) else {
            return false;
        };
        if !matches!(
            (&sent.purpose, sent.kind),
            (Purpose::Io(_), Kind::Write | Kind::Zero)
        ) {
            return false;
        }
        (sent.space, sent.at) = (Space::Refused, now);
        peer.full = true;
        self.stirred = true;
        true
    }

    pub(in crate::engine) fn retry_refused_writes(
        &mut self,
        now: Time,
        replica: ReplicaId,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(peer) = self.peers.get_mut(&replica).filter(|peer| peer.is_open()) else {
            return;
        };
        let Some(link) = peer.link_id() else { return };
        let mut due = Vec::new();
        for (op, sent) in &mut peer.sent {
            if sent.space == Space::Refused && now.since(sent.at) >= RETRY_INTERVAL {
                (sent.space, sent.at) = (Space::Retried, now);
                due.push((*op, sent.clone()));
            }
        }
        for (op, sent) in due {
            self.emit(replica, link, op, sent, out);
        }
    }

    /// Each write that a connected member has refused, with that member's bit.
    pub(in crate::engine) fn refused_writes(&self) -> BTreeSet<(IoId, u16)> {
        let mut refused = BTreeSet::new();
        for peer in self.peers.values().filter(|peer| peer.is_open()) {
            for sent in peer.sent.values().filter(|sent| sent.space != Space::Unrefused) {
                if let Purpose::Io(io) = sent.purpose {
                    refused.insert((io, peer.bit));
                }
            }
        }
        refused
    }

    /// Defers the refused writes that a copy to `target` has passed.
    //= docs/replication.md#R12
    pub(in crate::engine) fn defer_refused_writes(&mut self, target: ReplicaId, range: ByteRange) {
        let refused = self.refused_writes();
        let Some(peer) = self.peers.get_mut(&target) else {
            return;
        };
        let Some(sync) = &mut peer.sync else { return };
        for (io, _) in refused {
            let Some(state) = self.ios.get_mut(&io) else {
                continue;
            };
            let written = state.range().filter(|written| written.overlaps(range));
            if let Some(written) = written
                && state.defer(peer.bit)
            {
                // No checkpoint may vouch for blocks that are copied without the write.
                sync.touched.set_range(written.blocks());
            }
        }
    }

    /// Sends `target` the deferred writes under which nothing is left to copy.
    pub(in crate::engine) fn send_deferred_writes(
        &mut self,
        now: Time,
        target: ReplicaId,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(sync) = self.peers.get(&target).and_then(|peer| peer.sync.as_ref()) else {
            return;
        };
        let copied = |range: ByteRange| !sync.need.any(range.blocks());
        let mut due = Vec::new();
        for (io, state) in &mut self.ios {
            if state.deferred != 0 && state.range().is_some_and(copied) {
                state.deferred = 0;
                due.extend(state.message().map(|message| (*io, message)));
            }
        }
        for (io, mut message) in due {
            if defect!(RefusedWriteNotDeferred) {
                message = crate::engine::message::Message::plain(Kind::Ping);
            }
            self.send(now, target, message, Purpose::Io(io), out);
        }
    }
}
