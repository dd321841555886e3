//! Client request processing. A write takes its range lock, is sent to all in-sync replicas, and completes
//! when all of them have acknowledged it.

pub(super) mod admission;
pub(super) mod dirty_clear;
pub(super) mod dirty_regions;
pub(super) mod extents;
pub(super) mod locks;
pub(super) mod read;
mod read_modify_write;
pub(super) mod unaligned;

use std::collections::BTreeSet;

use super::damage::{Answer, Search};
use super::message::{Message, Purpose};
use super::resync::Resync;
use super::resync::copy::overlaps_divergent;
use super::{Command, Engine, FIRST_INTERNAL_IO, IoError, Peer, Phase, Request};
use crate::body::{Body, Payload};
use crate::extents::Extent;
use crate::ids::{IoId, ReplicaId};
use crate::range::{ByteRange, REGION};
use crate::time::Time;
use crate::wire::{Kind, flags};
use dirty_regions::WriteSeq;
use locks::Holder;

/// The state of a request in flight.
#[derive(Debug)]
pub(super) struct Io<P> {
    pub(super) request: Request<P>,
    /// Mask of the replicas that the request was sent to, except those whose response is no longer needed.
    awaited: u16,
    /// Mask of the replicas that have acknowledged the request.
    acked: u16,
    /// Mask of the resync target that gets this write again after the blocks under it are copied.
    pub(super) deferred: u16,
    /// The time at which the request left the backlog.
    pub(super) since: Time,
    /// The request is complete for the client. The acknowledgement of a resync target may still be
    /// outstanding.
    completed: bool,
    search: Search<P>,
    /// The data of the parts that the search has finished.
    pieces: Vec<P>,
    /// The data of a read that waits for leases.
    pub(super) data: Option<P>,
    /// The result of an extent query that waits for leases.
    pub(super) extents: Option<Vec<Extent>>,
    /// For a flush: the sequence number of the writes that it covers once all replicas have acknowledged it.
    seq: WriteSeq,
    pub(super) issued: bool,
    /// A partial write holds its lock, but no replica that it may read its sector from is connected.
    awaits_source: bool,
}

impl<P> Request<P> {
    /// Returns the affected range, or `None` for a flush.
    pub fn range(&self) -> Option<ByteRange> {
        match self {
            Self::Read(range)
            | Self::Extents(range)
            | Self::Write { range, .. }
            | Self::Zero { range, .. } => Some(*range),
            Self::Flush => None,
        }
    }
}

impl<P> Io<P> {
    /// Returns whether this is a write that not all replicas in `required` have acknowledged.
    pub(super) fn is_unacked_write(&self, required: u16) -> bool {
        let writes = matches!(self.request, Request::Write { .. } | Request::Zero { .. });
        writes && !(self.issued && self.acked & required == required)
    }

    /// Returns the range of the request. It locks the sectors that this range overlaps.
    pub(super) fn range(&self) -> Option<ByteRange> {
        self.request.range()
    }

    pub(super) fn is_read(&self) -> bool {
        matches!(self.request, Request::Read(_) | Request::Extents(_))
    }

    /// Revokes the acknowledgement of a resync target and marks the write as deferred. Returns false if the
    /// target had not acknowledged it.
    pub(super) fn defer(&mut self, bit: u16) -> bool {
        let acked = self.acked & bit;
        self.acked &= !acked;
        self.deferred |= acked;
        acked != 0
    }

    /// Returns whether this is a write that was sent and has not completed.
    fn is_pending_write(&self) -> bool {
        let writes = matches!(self.request, Request::Write { .. } | Request::Zero { .. });
        writes && self.issued && !self.completed
    }
}

impl<P: Clone> Io<P> {
    /// Returns the message to send to all replicas, or `None` for a read, which goes to a single replica.
    pub(super) fn message(&self) -> Option<Message<P>> {
        match &self.request {
            Request::Read(_) | Request::Extents(_) => None,
            Request::Write { range, data, fua } => {
                let body = Body::Data(data.clone());
                Some(data_message(Kind::Write, *range, *fua, body))
            }
            Request::Zero { range, discard, fua } => {
                let mut message = data_message(Kind::Zero, *range, *fua, Body::None);
                message.flags |= if *discard { flags::DISCARD } else { 0 };
                Some(message)
            }
            Request::Flush => Some(Message::plain(Kind::Flush)),
        }
    }
}

impl<P: Payload> Engine<P> {
    /// Accepts a client request.
    pub(super) fn submit(&mut self, now: Time, io: IoId, request: Request<P>, out: &mut Vec<Command<P>>) {
        match &request {
            Request::Read(range) => {
                self.counters.reads += 1;
                self.counters.read_bytes += range.len;
            }
            Request::Write { range, .. } | Request::Zero { range, .. } => {
                self.counters.writes += 1;
                self.counters.written_bytes += range.len;
            }
            Request::Flush => self.counters.flushes += 1,
            Request::Extents(_) => {}
        }
        //= docs/dev/replication.md#H1
        let is_stopping = matches!(self.phase, Phase::Stopping { .. }) && !mutation!(StopOpen);
        match self.end_error().or(is_stopping.then_some(IoError::Fenced)) {
            Some(error) => self.complete(io, Err(error), out),
            None => self.admit(now, io, request, out),
        }
    }

    /// Returns the result of all requests, once the engine has ended.
    fn end_error(&self) -> Option<IoError> {
        match self.phase {
            Phase::Starting | Phase::Active | Phase::Stopping { .. } => None,
            Phase::Stopped { .. } | Phase::Fenced => Some(IoError::Fenced),
            Phase::Failed(_) => Some(IoError::Failed),
        }
    }

    /// Starts a client request for which there is room.
    fn start_request(&mut self, now: Time, io: IoId, request: Request<P>, out: &mut Vec<Command<P>>) {
        self.start_followers(now, out);
        let Some(request) = self.follow(now, io, request, out) else {
            return;
        };
        match request.range().filter(|range| !range.is_aligned()) {
            Some(range) => self.accept_unaligned(now, (io, Vec::new()), range, &request, out),
            None => self.accept(now, io, request, out),
        }
    }

    /// Starts an aligned request or a partial write, unless an earlier part has ended the engine.
    fn accept(&mut self, now: Time, io: IoId, request: Request<P>, out: &mut Vec<Command<P>>) {
        if let Some(error) = self.end_error() {
            return self.complete(io, Err(error), out);
        }
        self.ios.insert(io, Io::new(now, request));
        self.begin(now, io, out);
    }

    /// Starts an internal flush, which has no client.
    pub(super) fn internal_flush(&mut self, now: Time, out: &mut Vec<Command<P>>) -> IoId {
        let io = IoId(self.next_internal_io);
        self.next_internal_io += 1;
        self.ios.insert(io, Io::new(now, Request::Flush));
        self.begin(now, io, out);
        io
    }

    pub(super) fn is_pending(&self, io: IoId) -> bool {
        self.ios.contains_key(&io)
    }

    /// Starts a request: issues it if its range lock is free, and queues it otherwise.
    pub(super) fn begin(&mut self, now: Time, io: IoId, out: &mut Vec<Command<P>>) {
        let Some(request) = self.ios.get(&io) else { return };
        let Some(range) = request.range() else {
            if io.0 < FIRST_INTERNAL_IO && self.has_unrepaired_loss() && !mutation!(FlushDespiteLostWrites) {
                self.awaiting_repair.push_back(io);
                return;
            }
            return self.issue(now, io, out);
        };
        if let Request::Extents(range) = request.request {
            return self.begin_extents(now, io, range, out);
        }
        //= docs/dev/replication.md#R8
        if request.is_read() && overlaps_divergent(&self.divergent, range) && !mutation!(ReadUnrepaired) {
            self.priority_blocks.extend(range.blocks());
            self.awaiting_repair.push_back(io);
            self.needs_advance = true;
            return;
        }
        let exclusive = !request.is_read();
        //= docs/dev/replication.md#S1
        if exclusive && self.snapshots.holds_writes() && !mutation!(SnapshotWithoutBarrier) {
            return self.snapshots.hold(io);
        }
        if self.locks.acquire(Holder::Io(io), range.widened(), exclusive) {
            self.issue(now, io, out);
        }
    }

    /// Sends a request that holds its range lock.
    pub(super) fn issue(&mut self, now: Time, io: IoId, out: &mut Vec<Command<P>>) {
        let seq = self.tracker.seq();
        let Some(state) = self.ios.get_mut(&io) else {
            return;
        };
        if state.is_partial_write() {
            return self.read_sector(now, io, out);
        }
        state.issued = true;
        let Some(message) = state.message() else {
            return self.issue_read(now, io, out);
        };
        if let Request::Flush = state.request {
            state.seq = seq;
        }
        if let Some(range) = state.range() {
            self.tracker.begin(now, range);
            self.note_live_write(range);
            self.invalidate_scrub_range(range);
            self.lost.remove(range);
        }
        let targets: Vec<ReplicaId> = self
            .row
            .replicas
            .keys()
            .copied()
            .filter(|r| self.receives_writes(*r))
            .collect();
        let bits = targets
            .iter()
            .filter_map(|replica| self.peers.get(replica))
            .fold(0, |mask, peer| mask | peer.bit);
        if let Some(state) = self.ios.get_mut(&io) {
            state.awaited = bits;
        }
        for replica in targets {
            self.send(now, replica, message.clone(), Purpose::Io(io), out);
        }
        if mutation!(AckWhenSent)
            && let Some(state) = self.ios.get_mut(&io)
            && !matches!(state.request, Request::Flush)
        {
            state.acked = bits;
            self.try_ack(now, io, out);
        }
    }

    /// Sends the writes in flight to a replica that starts receiving client writes. Such a write may be
    /// waiting for an offline replica that this replica will replace. Resync copies can then bypass its lock.
    //= docs/dev/replication.md#R12
    pub(super) fn mirror_pending_writes(&mut self, now: Time, replica: ReplicaId, out: &mut Vec<Command<P>>) {
        let bit = self.peers.get(&replica).map_or(0, |peer| peer.bit);
        let mut mirrored = Vec::new();
        let pending = |state: &Io<P>| state.is_pending_write() && !mutation!(WritesNotShared);
        for (io, state) in self.ios.iter_mut().filter(|(_, state)| pending(state)) {
            state.awaited |= bit;
            mirrored.extend(
                state
                    .range()
                    .zip(state.message())
                    .map(|(range, message)| (*io, range, message)),
            );
        }
        for (io, range, message) in mirrored {
            self.note_live_write(range);
            self.send(now, replica, message, Purpose::Io(io), out);
        }
    }

    /// Returns the writes whose locks a resync may bypass: deferred writes, and writes that wait only for
    /// full or offline replicas. An offline replica may lack the write, or must reconnect before its
    /// acknowledgement is valid (R9).
    pub(super) fn stalled_writes(&self) -> BTreeSet<IoId> {
        let open = self.peers.values().filter(|peer| peer.is_open());
        let open = open.fold(0, |mask, peer| mask | peer.bit);
        let rejected = self.rejected_writes();
        let stalled = |io: IoId, state: &Io<P>| {
            let full = rejected
                .range((io, 0)..=(io, u16::MAX))
                .fold(0, |mask, (_, bit)| mask | bit);
            state.deferred != 0
                || (state.is_pending_write() && state.awaited & !state.acked & open & !full == 0)
        };
        self.ios
            .iter()
            .filter(|(io, state)| stalled(**io, state))
            .map(|(io, _)| *io)
            .collect()
    }

    /// Returns the mask of the replicas that have not acknowledged an in-flight write to `range`. Deferred
    /// writes are ignored.
    pub(super) fn missing_writes_mask(&self, range: ByteRange) -> u16 {
        self.pending_writes(range)
            .filter(|state| state.deferred == 0)
            .fold(0, |mask, state| mask | (state.awaited & !state.acked))
    }

    /// Returns whether a write to `region` is in flight.
    pub(super) fn has_pending_write(&self, region: u64) -> bool {
        let region = ByteRange::new(region * REGION, REGION);
        self.pending_writes(region).next().is_some()
    }

    fn pending_writes(&self, range: ByteRange) -> impl Iterator<Item = &Io<P>> {
        self.ios.values().filter(move |state| {
            state.is_pending_write() && state.range().is_some_and(|of| of.overlaps(range))
        })
    }

    /// Returns whether `replica` receives client writes: it is in sync, joining, or a resync target.
    fn receives_writes(&self, replica: ReplicaId) -> bool {
        self.is_in_sync(replica)
            || self.joining() == Some(replica)
            || self
                .peers
                .get(&replica)
                .is_some_and(|peer| peer.resync.as_ref().is_some_and(Resync::mirrors))
    }

    /// Handles a replica's response to a client request.
    pub(super) fn on_io_response(
        &mut self,
        now: Time,
        replica: ReplicaId,
        io: IoId,
        flags: u16,
        body: Body<P>,
        out: &mut Vec<Command<P>>,
    ) {
        let bit = self.peers.get(&replica).map_or(0, |peer| peer.bit);
        let Some(state) = self.ios.get_mut(&io) else {
            return;
        };
        if let Request::Extents(_) = state.request {
            return self.on_extents_response(now, io, &body, out);
        }
        if state.is_read() || state.is_partial_write() {
            let Body::Data(data) = body else { return };
            return self.on_read_answer(now, io, Answer { replica, flags, data }, out);
        }
        state.acked |= bit;
        self.try_ack(now, io, out);
    }

    /// Completes a write or flush once every required replica has acknowledged it and the view is stored (R1,
    /// R2).
    //= docs/dev/replication.md#R1
    pub(super) fn try_ack(&mut self, now: Time, io: IoId, out: &mut Vec<Command<P>>) {
        let Some(state) = self.ios.get_mut(&io) else {
            return;
        };
        if state.completed {
            return self.retire_when_done(now, io, out);
        }
        if self.awaiting_view || !matches!(self.phase, Phase::Active | Phase::Stopping { .. }) {
            return;
        }
        //= docs/dev/replication.md#R9
        // An acknowledgement is valid only while the replica stays connected, or after its cache identity was
        // compared on reconnect.
        let disconnected = |peer: &Peer<P>| peer.bit & self.required != 0 && !peer.is_open();
        let incomplete = state.acked & self.required != self.required
            || state.awaited & !state.acked & !state.deferred & self.on_trial != 0
            || (self.peers.values().any(disconnected) && !mutation!(DisconnectedAckAccepted));
        let incomplete = incomplete && !(mutation!(AckAfterFirst) && state.acked & self.required != 0);
        let incomplete = incomplete
            && !(mutation!(FlushByOne) && matches!(state.request, Request::Flush) && state.acked != 0);
        if state.is_read() || !state.issued || incomplete {
            return;
        }
        if let Request::Flush = state.request {
            let seq = if mutation!(FlushCoversLater) {
                self.tracker.seq()
            } else {
                state.seq
            };
            self.tracker.flushed(seq);
            return self.finish(now, io, Ok(None), out);
        }
        state.completed = true;
        if io.0 < FIRST_INTERNAL_IO {
            self.complete(io, Ok(None), out);
        }
        self.retire_when_done(now, io, out);
    }

    /// Releases the lock of a completed write once every replica that it was sent to has acknowledged it.
    /// This includes a resync target, where a later write to the same range must not overtake it.
    //= docs/dev/replication.md#R12
    fn retire_when_done(&mut self, now: Time, io: IoId, out: &mut Vec<Command<P>>) {
        if self.ios.get(&io).is_some_and(|state| {
            state.completed && (state.awaited & !state.acked == 0 || mutation!(LockFreedEarly))
        }) {
            self.retire(now, io, out);
        }
    }

    /// Stops waiting for the replica with mask `bit`, and retires the requests that waited only for it.
    pub(super) fn stop_awaiting(&mut self, now: Time, bit: u16, out: &mut Vec<Command<P>>) {
        let ios: Vec<IoId> = self.ios.keys().copied().collect();
        for io in ios {
            if let Some(state) = self.ios.get_mut(&io) {
                state.awaited &= !bit;
                state.acked &= !bit;
                state.search.failed &= !bit;
                state.deferred &= !bit;
            }
            self.retire_when_done(now, io, out);
        }
    }

    /// Completes all requests that became ready because the required set changed or the view was stored.
    pub(super) fn try_ack_all(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let ios: Vec<IoId> = self.ios.keys().copied().collect();
        for io in ios {
            self.try_ack(now, io, out);
        }
    }

    /// Completes a request and starts the requests that waited for its range lock.
    pub(super) fn finish(
        &mut self,
        now: Time,
        io: IoId,
        result: Result<Option<P>, IoError>,
        out: &mut Vec<Command<P>>,
    ) {
        let extents = self.ios.get_mut(&io).and_then(|state| state.extents.take());
        match (extents, result) {
            _ if io.0 >= FIRST_INTERNAL_IO => self.needs_advance = true,
            (Some(extents), Ok(_)) => self.complete_extents(io, extents, out),
            (_, result) => self.complete(io, result, out),
        }
        self.retire(now, io, out);
    }

    fn retire(&mut self, now: Time, io: IoId, out: &mut Vec<Command<P>>) {
        let Some(state) = self.ios.remove(&io) else { return };
        let Some(range) = state.range() else { return };
        if state.is_read() {
            return self.unlock(now, Holder::Io(io), out);
        }
        if !state.is_partial_write() {
            self.tracker.end(now, range);
            if !mutation!(WriteRechecked) {
                self.settle(range);
            }
        }
        self.unlock_write(now, io, out);
    }

    /// Iterates over the client requests that have not completed.
    pub(super) fn incomplete_ios(&self) -> impl Iterator<Item = IoId> + '_ {
        self.ios
            .iter()
            .filter(|(io, state)| io.0 < FIRST_INTERNAL_IO && !state.completed)
            .map(|(io, _)| *io)
    }

    /// Releases a lock and starts the operations that waited for it.
    pub(super) fn unlock(&mut self, now: Time, holder: Holder, out: &mut Vec<Command<P>>) {
        let mut granted = Vec::new();
        self.locks.release(holder, &mut granted);
        self.begin_granted(now, granted, out);
    }

    /// Starts the operations whose locks were just granted.
    pub(super) fn begin_granted(&mut self, now: Time, granted: Vec<Holder>, out: &mut Vec<Command<P>>) {
        for next in granted {
            match next {
                Holder::Io(io) => self.issue(now, io, out),
                Holder::Copy(copy) => self.copy_locked(now, copy, out),
                Holder::Scrub(comparison) => self.scrub_locked(now, comparison, out),
                Holder::Confirmation => self.request_surveys(now, out),
            }
        }
    }

    /// Returns whether any client request is in flight or in the backlog.
    pub(super) fn has_client_io(&self) -> bool {
        self.backlog.len() + self.splits.followers() > 0 || self.ios.keys().any(|io| io.0 < FIRST_INTERNAL_IO)
    }

    /// Returns whether an internal flush is in flight.
    pub(super) fn has_internal_io(&self) -> bool {
        self.ios.keys().any(|io| io.0 >= FIRST_INTERNAL_IO)
    }

    /// Resends to a replica that lost its write cache the incomplete writes that it had acknowledged.
    ///
    /// Completing a write must mean that every replica has it in its current cache. Otherwise a replica whose
    /// loss is older, and which is preferred as the repair source, could lack the same write.
    //= docs/dev/replication.md#R9
    pub(super) fn resend_lost_writes(&mut self, now: Time, replica: ReplicaId, out: &mut Vec<Command<P>>) {
        let bit = self.peers.get(&replica).map_or(0, |peer| peer.bit);
        let lost = |state: &Io<P>| !state.completed && state.range().is_some() && state.acked & bit != 0;
        let mut resend = Vec::new();
        for (io, state) in self.ios.iter_mut().filter(|(_, state)| lost(state)) {
            state.acked &= !bit;
            resend.extend(state.message().map(|message| (*io, message)));
        }
        for (io, message) in resend {
            self.send(now, replica, message, Purpose::Io(io), out);
        }
    }

    /// Restarts the flushes in flight after a replica lost its write cache, because they would no longer
    /// cover the lost writes. Client flushes wait until the replicas are consistent again.
    pub(super) fn restart_flushes(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        for io in self.pending_flushes() {
            let of = |sent: &super::message::Sent<P>| sent.purpose == Purpose::Io(io);
            for peer in self.peers.values_mut() {
                peer.sent.retain(|sent| !of(sent));
            }
            if let Some(state) = self.ios.get_mut(&io) {
                state.issued = false;
                state.acked = 0;
                state.awaited = 0;
            }
            self.begin(now, io, out);
        }
    }

    /// Returns the flushes in flight.
    pub(super) fn pending_flushes(&self) -> Vec<IoId> {
        let flush = |state: &Io<P>| state.issued && matches!(state.request, Request::Flush);
        self.ios
            .iter()
            .filter(|(_, state)| flush(state))
            .map(|(io, _)| *io)
            .collect()
    }
}

impl<P> Io<P> {
    fn new(now: Time, request: Request<P>) -> Self {
        Self {
            request,
            awaited: 0,
            acked: 0,
            deferred: 0,
            since: now,
            completed: false,
            search: Search::default(),
            pieces: Vec::new(),
            data: None,
            extents: None,
            seq: WriteSeq::default(),
            issued: false,
            awaits_source: false,
        }
    }
}

/// Builds a message that refers to a byte range.
pub(super) fn data_message<P>(kind: Kind, range: ByteRange, fua: bool, body: Body<P>) -> Message<P> {
    Message {
        kind,
        flags: if fua { flags::FUA } else { 0 },
        offset: range.offset,
        // The driver has checked that the length is at most 32 MiB.
        length: u32::try_from(range.len).unwrap_or(u32::MAX),
        body,
    }
}
