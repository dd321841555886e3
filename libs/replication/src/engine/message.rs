//! Messages to replicas: sends them, retains them for resending after a reconnect, and dispatches the
//! responses.

use super::connection::MAX_RECONNECT_DELAY;
use super::peer::Link;
use super::resync::copy::Reason;
use super::resync::full_source::NoSpaceRetry;
use super::{Command, Engine, FIRST_INTERNAL_IO, LinkId};
use crate::authorization::AttachTokenRejection;
use crate::body::{Body, Payload};
use crate::ids::{CacheId, ConfigSeq, IoId, Milestone, OpId, ReplicaId};
use crate::time::{LEASE, LEASE_MARGIN, Time};
use crate::volume_row::EjectReason;
use crate::wire::{Header, Kind, Status, flags};

/// The purpose of a message. Determines how its response is handled and whether it is resent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    Open,
    /// Stores the view with this membership version.
    View(ConfigSeq),
    /// A client request or an internal flush.
    Io(IoId),
    /// A read or write of the copy job with this ID.
    Copy(u64),
    /// Requests digests for the repair job with this ID.
    Compare(u64),
    /// Reads a page of the replica's dirty map, starting at this word.
    DirtyMap(u64),
    /// A step in the resync of this replica.
    Resync(ReplicaId),
    /// Requests or renews a resync slot of the replica's node.
    ResyncSlot,
    /// The precheck of the snapshot attempt with this number. `Snapshot` then creates the snapshot.
    MaySnapshot(u64),
    Snapshot(u64),
    /// Requests digests for the scrub comparison with this number.
    Digest(u64),
    /// The two requests of the current confirmation step.
    Survey,
    Confirm,
    /// A flush that shows whether an excluded replica is still slow (G6).
    SpeedTest,
    /// The response only renews the lease.
    Ping,
    /// A keepalive sent before the promise. The response only shows that the replica is alive.
    Keepalive,
}

impl Purpose {
    /// Returns whether the request stays pending when its connection closes.
    pub(super) fn survives_reconnect(&self) -> bool {
        matches!(self, Self::Io(_) | Self::Copy(_))
    }
}

#[derive(Clone, Debug)]
pub(super) struct Sent<P> {
    pub(super) kind: Kind,
    pub(super) flags: u16,
    pub(super) offset: u64,
    pub(super) length: u32,
    pub(super) body: Body<P>,
    pub(super) purpose: Purpose,
    /// The time at which the message was sent on the current connection.
    pub(super) at: Time,
    /// For a flush: the number of writes that the replica had acknowledged when the flush was sent.
    pub(super) covers: u64,
    pub(super) space: NoSpaceRetry,
    /// The replica has had to wait for its source, so the latency says nothing about it (F3).
    pub(super) awaits_source: bool,
}

/// A message to send, without the header fields that the engine fills in.
#[derive(Clone, Debug)]
pub(super) struct Message<P> {
    pub(super) kind: Kind,
    pub(super) flags: u16,
    pub(super) offset: u64,
    pub(super) length: u32,
    pub(super) body: Body<P>,
}

impl<P> Message<P> {
    pub(super) fn plain(kind: Kind) -> Self {
        Self {
            kind,
            flags: 0,
            offset: 0,
            length: 0,
            body: Body::None,
        }
    }
}

impl<P: Payload> Engine<P> {
    /// Sends a message. If the replica is not open, client I/O and copy requests are kept until its next
    /// promise, and other messages are dropped.
    pub(super) fn send(
        &mut self,
        now: Time,
        replica: ReplicaId,
        message: Message<P>,
        purpose: Purpose,
        out: &mut Vec<Command<P>>,
    ) {
        let op = self.op();
        let Message {
            kind,
            flags,
            offset,
            length,
            body,
        } = message;
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        let sent = Sent {
            kind,
            flags,
            offset,
            length,
            body,
            purpose,
            at: now,
            covers: peer.acked,
            space: NoSpaceRetry::NotRejected,
            awaits_source: false,
        };
        let opens = matches!(sent.purpose, Purpose::Open | Purpose::Keepalive);
        let ready = match peer.link {
            Link::Open { link } => Some(link),
            Link::Opening { link, .. } if opens => Some(link),
            Link::Opening { .. } | Link::Down { .. } | Link::Connecting { .. } => None,
        };
        if ready.is_none() && !sent.purpose.survives_reconnect() {
            return;
        }
        let copy = ready.map(|link| (link, sent.clone()));
        peer.sent.insert(op, sent);
        if let Some((link, sent)) = copy {
            // Wake up in time to ping a replica that does not respond.
            self.advance_at = self.advance_at.min(now + self.timeouts.silence / 4);
            self.emit(replica, link, op, sent, out);
        }
    }

    /// Sends a pending message again.
    pub(super) fn emit_again(
        &mut self,
        now: Time,
        replica: ReplicaId,
        link: LinkId,
        op: OpId,
        space: NoSpaceRetry,
        out: &mut Vec<Command<P>>,
    ) {
        let peer = self.peers.get_mut(&replica);
        if let Some(sent) = peer.and_then(|peer| peer.sent.restart(op, now, space)).cloned() {
            self.emit(replica, link, op, sent, out);
        }
    }

    /// Returns whether a pool may let the requests of clients go first (L3). Clients wait for repairs.
    fn is_background(&self, purpose: &Purpose) -> bool {
        match purpose {
            Purpose::Copy(id) => self
                .copies
                .get(id)
                .is_some_and(|job| matches!(job.reason, Reason::Resync(_))),
            Purpose::Digest(_) | Purpose::Survey => true,
            _ => false,
        }
    }

    fn emit(&self, replica: ReplicaId, link: LinkId, op: OpId, sent: Sent<P>, out: &mut Vec<Command<P>>) {
        let background = if self.is_background(&sent.purpose) {
            flags::BACKGROUND
        } else {
            0
        };
        let header = Header {
            kind: sent.kind,
            flags: sent.flags | background,
            volume: self.row.volume,
            replica,
            view: self.row.view,
            op,
            offset: sent.offset,
            length: sent.length,
            status: Status::Ok,
        };
        out.push(Command::Send {
            replica,
            link,
            header,
            body: sent.body,
        });
    }

    pub(super) fn ping(&mut self, now: Time, replica: ReplicaId, out: &mut Vec<Command<P>>) {
        self.send(now, replica, Message::plain(Kind::Ping), Purpose::Ping, out);
    }

    /// Handles a response from a replica.
    pub(super) fn on_response(
        &mut self,
        now: Time,
        replica: ReplicaId,
        link: LinkId,
        header: Header,
        body: Body<P>,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        if (peer.link_id() != Some(link) && !mutation!(OldLinkAckAccepted))
            || !header.is_reply()
            || header.volume != self.row.volume
        {
            return;
        }
        peer.last_response = now;
        peer.end_probe(replica, out);
        if let Some(op) = header.noticed_op() {
            if header.flags & flags::BACKGROUND != 0 && !mutation!(SourceWaitIsLoad) {
                peer.sent.await_source(op);
            }
            return peer.note_progress(now, op);
        }
        let Some(sent) = peer.sent.remove(header.op) else {
            return;
        };
        if sent.kind != header.kind {
            return;
        }
        if let Link::Opening { alive, .. } = &mut peer.link {
            *alive = true;
        }
        if sent.purpose == Purpose::Keepalive && header.status != Status::Fenced {
            return;
        }
        // A fenced request is the engine's failure, not the replica's.
        if sent.purpose.survives_reconnect() && !matches!(header.status, Status::Ok | Status::Fenced) {
            peer.counters.errors += 1;
        }
        match header.status {
            Status::Ok => {
                //= docs/dev/replication.md#R6
                let lease_start = if mutation!(LeaseFromAck) { now } else { sent.at };
                let margin = if mutation!(NoMargin) {
                    std::time::Duration::ZERO
                } else {
                    LEASE_MARGIN
                };
                peer.lease = peer.lease.max(lease_start + LEASE.saturating_sub(margin));
                let had_unconfirmed = peer.has_unconfirmed && sent.kind != Kind::Open;
                peer.has_checksums = header.flags & flags::CHECKSUMS != 0;
                peer.has_unconfirmed = header.flags & flags::UNCONFIRMED != 0;
                if peer.has_unconfirmed && !had_unconfirmed {
                    self.confirmation.retry(now);
                }
                self.on_success(now, replica, &sent, &header, body, out);
                self.release_waiting_reads(now, out);
            }
            Status::Fenced if header.view.epoch > self.epoch => self.fence(out),
            Status::NotAuthorised => {
                self.on_token_rejected(now, replica, AttachTokenRejection::from_code(header.length), out);
            }
            status if matches!(sent.purpose, Purpose::MaySnapshot(_) | Purpose::Snapshot(_)) => {
                self.on_snapshot_rejected(now, replica, &sent.purpose, status, out);
            }
            // A failed digest request affects only the scrub and never causes a removal.
            Status::Invalid | Status::MediaError if let Purpose::Digest(number) = sent.purpose => {
                self.on_digest_rejected(now, number, out);
            }
            // The repair job copies instead, and the confirmation is repeated.
            Status::Invalid | Status::MediaError
                if matches!(
                    sent.purpose,
                    Purpose::Compare(_) | Purpose::Survey | Purpose::Confirm
                ) => {}
            Status::MediaError
                if let Purpose::Io(io) = sent.purpose
                    && sent.kind == Kind::Read
                    && header.flags & flags::DAMAGED != 0 =>
            {
                self.source_failed(now, replica, io, out);
            }
            // A media error is expected only for reads. For any other request it is handled below as a disk
            // failure.
            Status::MediaError if matches!(sent.kind, Kind::Read | Kind::Extents) => {
                let entry = u32::try_from(header.offset)
                    .ok()
                    .filter(|_| header.flags & flags::VERIFIED != 0);
                self.read_failed(now, replica, &sent, entry, out);
            }
            Status::NoMap => self.on_resync_response(now, replica, &sent, header.status, &[], out),
            status => {
                if sent.purpose.survives_reconnect() {
                    // The request was not executed. A write is resent if the replica has to stay in the
                    // in-sync set, and a read goes to another replica.
                    peer.sent.insert(header.op, sent);
                }
                if status != Status::NoSpace || !self.keep_full_source(now, replica, header.op) {
                    self.on_error_response(now, replica, status, out);
                }
            }
        }
    }

    fn on_success(
        &mut self,
        now: Time,
        replica: ReplicaId,
        sent: &Sent<P>,
        header: &Header,
        body: Body<P>,
        out: &mut Vec<Command<P>>,
    ) {
        let &Header {
            op, offset, flags, ..
        } = header;
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        // A promise may be served from memory, and a write succeeds in a file that has lost its data. Only before it
        // stores a view does a replica check its files.
        if sent.kind == Kind::StoreView
            || mutation!(WriteConfirms) && matches!(sent.kind, Kind::Write | Kind::Flush)
        {
            peer.last_check = now;
        }
        if peer.timed_out && sent.purpose.survives_reconnect() {
            let moved_data = matches!(sent.kind, Kind::Write | Kind::Read);
            peer.timed_out = !moved_data
                && peer
                    .sent
                    .values()
                    .any(|pending| pending.purpose.survives_reconnect());
        }
        peer.note_latency(now, sent);
        if sent.purpose.survives_reconnect() {
            peer.note_progress(now, op);
        }
        let latency = now.since(sent.at);
        let service_time = header.service_time().map_or(latency, |time| time.min(latency));
        if sent.kind == Kind::Write && !sent.awaits_source {
            peer.write_latency.record(now, latency);
            peer.write_service_time.record(now, service_time);
        }
        if let Purpose::Io(io) = sent.purpose
            && matches!(sent.kind, Kind::Read | Kind::Write | Kind::Flush)
            && !sent.awaits_source
        {
            peer.counters.latency.record(latency);
            if sent.kind != Kind::Read && io.0 < FIRST_INTERNAL_IO {
                peer.speed.record(now, latency, service_time, sent.length);
            }
        }
        match sent.kind {
            Kind::Write | Kind::Zero => {
                peer.acked += 1;
                peer.full = false;
            }
            Kind::Flush => peer.flushed = peer.flushed.max(sent.covers),
            Kind::StoreView => {
                peer.milestone = peer.milestone.max(Milestone(sent.offset));
                self.needs_advance = true;
            }
            Kind::Open => peer.milestone = Milestone(offset),
            _ => {}
        }
        match sent.purpose {
            Purpose::Open => self.opened(now, replica, body.bytes(), out),
            Purpose::View(config) => self.view_stored(now, replica, config, out),
            Purpose::Io(io) => self.on_io_response(now, replica, io, flags, body, out),
            Purpose::Copy(copy) => self.on_copy_response(now, replica, copy, flags, body, out),
            Purpose::Compare(copy) => self.on_compare_response(replica, copy, body.bytes()),
            Purpose::DirtyMap(from) => self.on_dirty_map_page(now, replica, from, body.bytes(), out),
            Purpose::Resync(_) => self.on_resync_response(now, replica, sent, Status::Ok, body.bytes(), out),
            Purpose::ResyncSlot => self.on_slot_response(now, replica, offset),
            Purpose::MaySnapshot(_) | Purpose::Snapshot(_) => {
                self.on_snapshot_confirmed(replica, &sent.purpose, body.bytes());
            }
            Purpose::Digest(number) => self.on_digest_response(replica, number, body.bytes()),
            Purpose::Survey => self.on_survey(replica, body.bytes()),
            Purpose::SpeedTest => peer.on_speed_test(service_time),
            Purpose::Ping | Purpose::Keepalive | Purpose::Confirm => {}
        }
        // A resync may be waiting for this response to drain its earlier requests.
        self.needs_advance |= self.peers.get(&replica).is_some_and(|peer| peer.resync.is_some());
    }

    /// Handles a rejected attach token. The engine reconnects later with the token that the driver has at
    /// that time.
    //= docs/dev/replication.md#R14
    fn on_token_rejected(
        &mut self,
        now: Time,
        replica: ReplicaId,
        rejection: AttachTokenRejection,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        let changed = peer.token_rejection.replace(rejection) != Some(rejection);
        self.disconnect(now, replica, out);
        if changed {
            out.push(Command::StateChanged);
        }
    }

    /// Handles an error response: the replica is marked for removal from the in-sync set, or its resync is
    /// aborted.
    fn on_error_response(
        &mut self,
        now: Time,
        replica: ReplicaId,
        status: Status,
        out: &mut Vec<Command<P>>,
    ) {
        // A different replica now listens at this address, which gives no information about the expected one.
        // Treat it as unreachable and not as faulty, because it may be the last replica with all writes.
        //= docs/dev/replication.md#R14
        if status == Status::WrongReplica && !mutation!(UnknownReplicaTrusted) {
            return self.disconnect(now, replica, out);
        }
        let reason = match status {
            Status::DiskFailed | Status::MediaError => EjectReason::DiskFailed,
            Status::NoSpace => EjectReason::NoSpace,
            Status::Ok
            | Status::Fenced
            | Status::WrongView
            | Status::NotOpen
            | Status::WrongReplica
            | Status::Invalid
            | Status::NoMap
            | Status::WrongLineage
            | Status::NotAuthorised
            | Status::SnapshotUnknown
            | Status::SnapshotUnsupported
            | Status::SnapshotFailed => EjectReason::Disagrees,
        };
        if let Some(peer) = self.peers.get_mut(&replica)
            && reason == EjectReason::DiskFailed
            && !mutation!(FailedTrusted)
        {
            //= docs/dev/replication.md#R15
            // Unflushed writes may be lost even if the disk reopens successfully, so invalidate the known
            // cache identity.
            peer.cache = Some(CacheId::default());
        }
        self.disconnect_faulty(now, replica, reason, out);
        if let Some(peer) = self.peers.get_mut(&replica)
            && reason == EjectReason::NoSpace
        {
            // Retry once per second until space is available, because I/O waits for a replica that cannot be
            // removed.
            peer.full = true;
            peer.retry = MAX_RECONNECT_DELAY;
            peer.link = Link::Down {
                since: peer.down_since().unwrap_or(now),
                retry_at: now + MAX_RECONNECT_DELAY,
            };
        }
    }

    /// Drops all pending requests of a replica outside the in-sync set.
    pub(super) fn drop_pending_requests(&mut self, now: Time, replica: ReplicaId, out: &mut Vec<Command<P>>) {
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        peer.sent.clear();
        let bit = peer.bit;
        self.stop_awaiting(now, bit, out);
    }
}
