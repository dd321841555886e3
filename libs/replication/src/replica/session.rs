//! Sessions of a replica: the promises, views and leases that determine which engine may use it.

use super::{Command, Opening, Replica, Session, Waiting, reject_token, reply};
use crate::authorization::{AttachTokenRejection, Authorised};
use crate::body::{Body, Payload};
use crate::ids::{ConnId, Loss, Milestone, OpId, View};
use crate::time::Time;
use crate::wire::payloads::{Info, Roster};
use crate::wire::{Header, Kind, Status, flags};

impl<P: Payload> Replica<P> {
    /// Handles an engine's request for a promise. Ends the current session and drops its requests that have
    /// not reached the disk. [`Replica::try_promise`] gives the promise later.
    pub(super) fn open(
        &mut self,
        conn: ConnId,
        header: Header,
        authorised: Authorised,
        out: &mut Vec<Command<P>>,
    ) {
        //= docs/dev/replication.md#R14
        if header.is_reply() || header.volume != self.volume || header.replica != self.id {
            return reply(out, conn, &header, Status::WrongReplica);
        }
        // An Open makes durable changes and fences other engines, so an unauthorized one must be rejected
        // first.
        let covers = authorised.covers(self.volume, header.view.epoch) || mutation!(AttachTokenNotChecked);
        if header.kind != Kind::Open || !covers {
            return reject_token(out, conn, &header, AttachTokenRejection::WrongEpoch);
        }
        //= docs/dev/replication.md#R5
        if header.view.epoch < self.superblock.fence && !mutation!(OlderEpochServed) {
            return self.reject_without_session(conn, &header, out);
        }
        if self.superblock.failed {
            return reply(out, conn, &header, Status::DiskFailed);
        }
        //= docs/dev/replication.md#R15
        if self.full && header.flags & flags::IN_SYNC == 0 && !mutation!(ResyncWithoutSpace) {
            out.push(Command::CheckFreeSpace);
            return reply(out, conn, &header, Status::NoSpace);
        }
        for old in self
            .session
            .iter()
            .map(|s| s.conn)
            .chain(self.opening.iter().map(|o| o.conn))
        {
            if old != conn {
                out.push(Command::Drop { conn: old });
            }
        }
        self.end_session();
        self.break_seal();
        self.detect_cache_loss(&header);
        if self.superblock.fence != header.view.epoch {
            self.superblock.fence = header.view.epoch;
            self.maps.touch_superblock();
        }
        if header.flags & flags::IN_SYNC == 0 {
            //= docs/dev/replication.md#R13
            // An out-of-sync replica misses later writes, so its in-sync set and its out-of-sync maps become
            // invalid.
            if !self.superblock.in_sync.is_empty() && !mutation!(ClaimKept) {
                self.superblock.in_sync.clear();
                self.maps.touch_superblock();
            }
            for slot in 0..self.superblock.maps.len() {
                self.maps.drop_slot(&mut self.superblock, slot);
            }
        }
        self.opening = Some(Opening {
            conn,
            header,
            stored_at: self.maps.generation(),
            leased: false,
        });
    }

    /// Sets the lost-write marker if the cache identity has changed since the last Open.
    ///
    /// The marker is durable before the promise, and so before any further write is acknowledged. It survives
    /// an engine that crashes before the repair, and it shows which of two losses is older.
    //= docs/dev/replication.md#R8
    fn detect_cache_loss(&mut self, header: &Header) {
        if self.superblock.cache == self.cache {
            return;
        }
        self.superblock.cache = self.cache;
        if !mutation!(LostWriteMarkerForgotten) {
            let op = if mutation!(LossesTie) { OpId(0) } else { header.op };
            self.superblock.loss = self.superblock.loss.max(Loss {
                epoch: header.view.epoch,
                op,
            });
        }
        self.maps.touch_superblock();
    }

    /// Rejects a request that does not belong to the current session, with `Fenced` or `NotOpen`.
    pub(super) fn reject_without_session(&self, conn: ConnId, header: &Header, out: &mut Vec<Command<P>>) {
        if header.view.epoch < self.superblock.fence {
            let view = View {
                epoch: self.superblock.fence,
                ..header.view
            };
            let header = Header { view, ..*header };
            return reply(out, conn, &header, Status::Fenced);
        }
        reply(out, conn, header, Status::NotOpen);
    }

    /// Gives the promise once the fence is durable, the disk is idle and older leases have expired.
    //= docs/dev/replication.md#R4
    pub(super) fn try_promise(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let Some(opening) = &mut self.opening else { return };
        let (holder, until) = self.lease;
        opening.leased = holder < opening.header.view.epoch && now < until && !mutation!(NoLeaseWait);
        let ignored = if mutation!(NoDrain) {
            usize::MAX
        } else {
            usize::from(mutation!(DrainAllButOne))
        };
        let busy = self.disk.len() - self.fill.operations() > ignored;
        if opening.leased || busy || !(self.maps.stored(opening.stored_at) || mutation!(FenceNotStored)) {
            return;
        }
        let Some(Opening { conn, header, .. }) = self.opening.take() else {
            return;
        };
        self.session = Some(Session {
            conn,
            epoch: header.view.epoch,
            view: header.view,
            member: header.flags & flags::IN_SYNC != 0,
        });
        let info = Info {
            cache: self.cache,
            stored: self.superblock.view,
            loss: self.superblock.loss,
            in_sync: self.superblock.in_sync.contains(&self.id),
            lineage: self.superblock.lineage,
            size: self.superblock.size,
            dirty: self.maps.dirty_count(),
            maps: self.superblock.maps.iter().copied().flatten().collect(),
        };
        let header = Header {
            offset: self.superblock.milestone.0,
            ..header
        };
        self.reply_ok(now, conn, &header, Body::Bytes(info.encode()), out);
    }

    /// Handles `StoreView`. An in-sync replica persists the view and updates its out-of-sync maps. An
    /// out-of-sync replica only accepts requests with that view from now on.
    pub(super) fn store_view(
        &mut self,
        now: Time,
        conn: ConnId,
        header: Header,
        roster: &[u8],
        out: &mut Vec<Command<P>>,
    ) {
        let Some(roster) = Roster::decode(roster) else {
            return reply(out, conn, &header, Status::Invalid);
        };
        let member = header.flags & flags::IN_SYNC != 0;
        let Some(session) = self.session.as_mut() else {
            return;
        };
        session.view = header.view;
        session.member = member;
        if !member {
            return self.reply_ok(now, conn, &header, Body::None, out);
        }
        if header.view < self.superblock.view {
            return reply(out, conn, &header, Status::WrongView);
        }
        self.maps.apply_roster(&mut self.superblock, &roster);
        self.superblock.view = header.view;
        self.superblock.in_sync = roster.in_sync;
        self.superblock.milestone = self.superblock.milestone.max(Milestone(header.offset));
        //= docs/dev/replication.md#R8
        if header.flags & flags::AUTHORITATIVE != 0 {
            self.superblock.loss = Loss::NONE;
        }
        self.maps.touch_superblock();
        self.reply_when_stored(now, conn, header);
    }

    /// Responds to `header` once all metadata changes so far are durable.
    pub(super) fn reply_when_stored(&mut self, now: Time, conn: ConnId, header: Header) {
        self.waiting.push(Waiting {
            generation: self.maps.generation(),
            conn,
            header,
            arrived: now,
        });
    }

    /// Handles a closed connection, which also ends its promise.
    pub(super) fn disconnected(&mut self, conn: ConnId) {
        if self.opening.as_ref().is_some_and(|opening| opening.conn == conn)
            || self.session.as_ref().is_some_and(|session| session.conn == conn)
        {
            self.end_session();
        }
    }

    /// Ends the current session, if any. Requests that have not reached the disk are dropped, because their
    /// engine resends them or was fenced. Disk operations in flight continue, and the next promise waits for
    /// them.
    fn end_session(&mut self) {
        self.session = None;
        self.opening = None;
        self.parked.clear();
        self.waiting.clear();
        self.snapshots.clear();
        self.fill.waiting.clear();
    }

    /// Ends the session and releases the engine's lease.
    pub(super) fn close(&mut self, now: Time, conn: ConnId, header: &Header, out: &mut Vec<Command<P>>) {
        reply(out, conn, header, Status::Ok);
        self.lease.1 = now;
        self.end_session();
    }
}
