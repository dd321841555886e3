//! Read path. A read goes to one in-sync replica and completes only while the leases of all in-sync replicas
//! are valid.

use super::locks::Holder;
use super::{Io, data_message};
use crate::body::{Body, Payload};
use crate::engine::damage::{Answer, Search, Step};
use crate::engine::message::{Purpose, Sent};
use crate::engine::resync::copy::overlaps_divergent;
use crate::engine::{Command, Engine, IoError, Peer, Request};
use crate::ids::{IoId, ReplicaId};
use crate::range::ByteRange;
use crate::time::{LEASE, Time};
use crate::wire::Kind;

/// Reads that arrive together go to one replica until they add up to this many bytes.
const READ_BATCH_BYTES: u64 = 32 << 10;

/// Reads that were sent to one replica at the same time. They share a packet, a wake-up and a disk submission.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct ReadBatch {
    at: Time,
    replica: ReplicaId,
    bytes: u64,
}

impl<P: Payload> Engine<P> {
    //= docs/dev/replication.md#R13
    /// Sends a read to an in-sync replica: the local one if possible, otherwise the one with the fewest
    /// pending requests. A slow replica (G6) comes last.
    pub(in crate::engine) fn issue_read(&mut self, now: Time, io: IoId, out: &mut Vec<Command<P>>) {
        let Some(state) = self.ios.get_mut(&io) else {
            return;
        };
        let (kind, range) = match state.request {
            Request::Read(range) => (Kind::Read, range),
            Request::Extents(range) => (Kind::Extents, range),
            _ if state.is_partial_write() => return self.read_sector(now, io, out),
            Request::Write { .. } | Request::Zero { .. } | Request::Flush => return,
        };
        let (failed, part) = (state.search.failed, state.search.part(range));
        state.search.answers.clear();
        let hole = kind == Kind::Extents && mutation!(HoleUnrepaired);
        if overlaps_divergent(&self.divergent, range) && !mutation!(ReadUnrepaired) && !hole {
            // The range became divergent after the read started, because a replica lost its write cache.
            return self.restart_read(now, io, out);
        }
        let best = self.batch_read_source(now, failed, part.len);
        self.renew_leases(now, out);
        match best {
            Some(replica) => {
                let message = data_message(kind, part, false, Body::None);
                self.send(now, replica, message, Purpose::Io(io), out);
            }
            // No usable replica is connected. Retry when one reconnects.
            None if self.in_sync_peers().any(|(_, peer)| failed & peer.bit == 0) => {
                if let Some(state) = self.ios.get_mut(&io) {
                    state.issued = false;
                }
            }
            // Each replica may have failed for another sector.
            None if self
                .ios
                .get_mut(&io)
                .is_some_and(|state| !mutation!(ReadNotNarrowed) && state.search.narrow(range)) =>
            {
                self.issue_read(now, io, out);
            }
            None => {
                if self.begin_recheck(now, (part, range), out) {
                    self.restart_read(now, io, out);
                } else {
                    self.fail_unreadable(now, io, part, out);
                }
            }
        }
    }

    /// Drops what a read has found, and lets it queue for its lock again.
    fn restart_read(&mut self, now: Time, io: IoId, out: &mut Vec<Command<P>>) {
        if let Some(state) = self.ios.get_mut(&io) {
            (state.search, state.pieces) = (Search::default(), Vec::new());
        }
        self.unlock(now, Holder::Io(io), out);
        self.begin(now, io, out);
    }

    pub(super) fn fail_unreadable(
        &mut self,
        now: Time,
        io: IoId,
        sector: ByteRange,
        out: &mut Vec<Command<P>>,
    ) {
        if self.ios.get(&io).is_none_or(|state| !state.search.awaits_source) {
            self.lost.add(sector.offset);
        }
        self.finish(now, io, Err(IoError::Media), out);
    }

    /// Handles data for a read or a partial write.
    //= docs/dev/replication.md#K5
    pub(super) fn on_read_answer(
        &mut self,
        now: Time,
        io: IoId,
        answer: Answer<P>,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(state) = self.ios.get_mut(&io) else {
            return;
        };
        let (range, is_read) = (state.range().unwrap_or_default().widened(), state.is_read());
        let mut search = std::mem::take(&mut state.search);
        // A partial write that waited for an offline replica would block the resync that replaces it (R12).
        let excluded = if is_read { 0 } else { self.disconnected_mask() };
        let step = self.weigh(&mut search, range, answer, excluded);
        let part = search.part(range);
        let is_doubtful = is_read
            && matches!(&step, Step::Take(answer, _) | Step::Disputed(answer) if answer.is_unverified());
        if is_doubtful && self.begin_recheck(now, (part, range), out) {
            return self.restart_read(now, io, out);
        }
        let Some(state) = self.ios.get_mut(&io) else {
            return;
        };
        state.search = search;
        match step {
            Step::Ask(replica) => {
                let message = data_message(Kind::Read, part, false, Body::None);
                self.send(now, replica, message, Purpose::Io(io), out);
            }
            Step::Wait => state.issued = false,
            Step::Narrowed => self.issue_read(now, io, out),
            Step::Disputed(_) => self.finish(now, io, Err(IoError::Media), out),
            Step::Take(answer, _) if !is_read => self.merge_and_write(now, io, &answer.data, out),
            Step::Take(answer, wrong) => {
                self.lost.remove(part);
                if state.search.advance(range) {
                    state.pieces.push(answer.data);
                    self.issue_read(now, io, out);
                } else {
                    state.data = Some(match join(&std::mem::take(&mut state.pieces)) {
                        Some(earlier) => earlier.joined(&answer.data),
                        None => answer.data,
                    });
                    self.release_read(now, io, out);
                }
                for replica in wrong {
                    self.begin_read_repair(now, replica, part, out);
                }
            }
        }
    }

    /// Like [`Self::read_source`], but keeps small reads that arrive together on one replica.
    fn batch_read_source(&mut self, now: Time, failed: u16, len: u64) -> Option<ReplicaId> {
        let open = self.read_batch.filter(|batch| {
            batch.at == now
                && batch.bytes + len <= READ_BATCH_BYTES
                && self
                    .read_sources(failed)
                    .any(|(replica, _)| replica == batch.replica)
        });
        let (replica, bytes) = match open {
            Some(batch) => (batch.replica, batch.bytes + len),
            None => (self.read_source(failed)?, len),
        };
        self.read_batch = Some(ReadBatch {
            at: now,
            replica,
            bytes,
        });
        Some(replica)
    }

    /// Returns the connected in-sync replica to read from. `failed` is the mask of those that failed the read.
    pub(super) fn read_source(&self, failed: u16) -> Option<ReplicaId> {
        self.read_sources(failed)
            .min_by_key(|(replica, peer)| {
                (
                    self.may_be_removed(*replica),
                    peer.speed.is_slow(),
                    Some(*replica) != self.local,
                    peer.is_congested(),
                    peer.sent.len(),
                )
            })
            .map(|(replica, _)| replica)
    }

    /// Returns the replicas that can serve a read.
    fn read_sources(&self, failed: u16) -> impl Iterator<Item = (ReplicaId, &Peer<P>)> {
        self.peers
            .iter()
            .map(|(replica, peer)| (*replica, peer))
            .filter(|(replica, peer)| {
                self.is_in_sync(*replica) || (mutation!(SyncingRead) && peer.resync.is_some())
            })
            .filter(move |(_, peer)| peer.is_open() && failed & peer.bit == 0)
    }

    /// Issues the reads that found no connected replica. Called when an in-sync replica has reconnected.
    pub(in crate::engine) fn issue_waiting_reads(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let waiting: Vec<IoId> = self
            .ios
            .iter()
            .filter(|(io, state)| state.is_read() && !state.issued && self.locks.holds(Holder::Io(**io)))
            .map(|(io, _)| *io)
            .collect();
        for io in waiting {
            self.issue(now, io, out);
        }
    }

    /// Pings each in-sync or joining replica whose lease expires soon, unless a ping is already pending.
    pub(in crate::engine) fn renew_leases(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let soon = now + LEASE / 2;
        let ping_pending = |peer: &Peer<P>| peer.sent.values().any(|sent| sent.purpose == Purpose::Ping);
        let expiring: Vec<ReplicaId> = self
            .peers
            .iter()
            .filter(|(replica, _)| self.is_in_sync(**replica) || self.joining() == Some(**replica))
            .filter(|(_, peer)| peer.is_open() && peer.lease < soon && !ping_pending(peer))
            .map(|(replica, _)| *replica)
            .collect();
        for replica in expiring {
            self.ping(now, replica, out);
        }
    }

    /// Completes a read that has its data if the leases of the whole in-sync set are valid. Otherwise queues
    /// it until they are renewed.
    //= docs/dev/replication.md#R6
    pub(in crate::engine) fn release_read(&mut self, now: Time, io: IoId, out: &mut Vec<Command<P>>) {
        let hole = |io: &Io<P>| matches!(io.request, Request::Extents(_));
        let hole = mutation!(HoleUnleased) && self.ios.get(&io).is_some_and(hole);
        if self.leases_valid(now) || mutation!(LeaseNotChecked) || hole {
            if !mutation!(ReadRechecked) {
                self.settle_seen(io);
            }
            let data = self.ios.get_mut(&io).and_then(|state| state.data.take());
            return self.finish(now, io, Ok(data), out);
        }
        self.awaiting_leases.push(io);
        self.renew_leases(now, out);
    }

    /// Settles what a client learns from a read, or the holes that it learns from an extent query (K10).
    fn settle_seen(&mut self, io: IoId) {
        let Some(state) = self.ios.get(&io) else { return };
        let range = state.range().unwrap_or_default();
        let Some(extents) = state.extents.clone() else {
            return self.settle(range);
        };
        let mut offset = range.offset;
        for extent in extents {
            if extent.hole {
                self.settle(ByteRange::new(offset, extent.length.into()));
            }
            offset += u64::from(extent.length);
        }
    }

    pub(in crate::engine) fn release_waiting_reads(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        if self.awaiting_leases.is_empty() {
            return;
        }
        if self.leases_valid(now) {
            for io in std::mem::take(&mut self.awaiting_leases) {
                self.release_read(now, io, out);
            }
        } else {
            self.renew_leases(now, out);
        }
    }

    /// Asks another replica for data that this one cannot get from its source now. There is nothing to repair.
    pub(in crate::engine) fn source_failed(
        &mut self,
        now: Time,
        replica: ReplicaId,
        io: IoId,
        out: &mut Vec<Command<P>>,
    ) {
        if let Some(state) = self.ios.get_mut(&io) {
            state.search.failed |= self.peers.get(&replica).map_or(0, |peer| peer.bit);
            state.search.awaits_source = true;
        }
        self.issue_read(now, io, out);
    }

    /// Handles a read error: retries on another in-sync replica and rewrites the unreadable range from there.
    /// `entry` is the checksum that the sector should have, if the replica knows it.
    pub(in crate::engine) fn read_failed(
        &mut self,
        now: Time,
        replica: ReplicaId,
        sent: &Sent<P>,
        entry: Option<u32>,
        out: &mut Vec<Command<P>>,
    ) {
        let bit = self.peers.get(&replica).map_or(0, |peer| peer.bit);
        match sent.purpose {
            // Replicas do not normally fail an extent query. Treat a failure as an empty response.
            Purpose::Io(io) if sent.kind == Kind::Extents => {
                self.on_extents_response(now, io, &Body::None, out);
            }
            Purpose::Io(io) => {
                if let Some(state) = self.ios.get_mut(&io) {
                    state.search.failed |= bit;
                }
                self.begin_read_repair(
                    now,
                    replica,
                    ByteRange::new(sent.offset, u64::from(sent.length)),
                    out,
                );
                self.issue_read(now, io, out);
            }
            Purpose::Copy(copy) if sent.kind == Kind::Extents => {
                self.on_copy_response(now, replica, copy, 0, Body::None, out);
            }
            Purpose::Copy(copy) => self.copy_read_failed(now, replica, copy, entry, out),
            _ => {}
        }
    }

    /// Returns whether the leases of the whole in-sync set are valid. A replica whose addition is pending
    /// counts too, because it may already be in the set and a later engine could start from it alone (R3).
    //= docs/dev/replication.md#R6
    pub(in crate::engine) fn leases_valid(&self, now: Time) -> bool {
        let proposed = self.proposal.as_ref().and_then(|proposal| proposal.adding);
        let proposed = proposed.filter(|_| !mutation!(NoJointLease));
        let is_required = |replica: ReplicaId| self.is_in_sync(replica) || proposed == Some(replica);
        let mut all = self.peers.iter().filter(|(replica, _)| is_required(**replica));
        if mutation!(LeaseOfOne) && all.clone().any(|(_, peer)| now < peer.lease) {
            return self.phase_serves();
        }
        self.phase_serves() && all.all(|(_, peer)| now < peer.lease)
    }
}

/// Concatenates `pieces` by halves, so that no byte is copied once for every piece.
fn join<P: Payload>(pieces: &[P]) -> Option<P> {
    if pieces.len() < 2 {
        return pieces.first().cloned();
    }
    let (first, second) = pieces.split_at(pieces.len() / 2);
    Some(join(first)?.joined(&join(second)?))
}
