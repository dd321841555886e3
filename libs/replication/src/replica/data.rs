//! Request handling of a replica: reads, writes, flushes and map requests.

use std::collections::BTreeSet;

use super::{Command, DiskAction, DiskError, InFlight, Parked, Replica, reply};
use crate::bitmap::Bitmap;
use crate::body::{Body, Payload};
use crate::digest;
use crate::extents::{self, Extent};
use crate::ids::{ConfigSeq, ConnId, ReplicaId};
use crate::range::{BLOCK, ByteRange};
use crate::reader::Reader;
use crate::time::Time;
use crate::wire::{DIRTY_MAP, Header, Kind, MAX_CONTROL, Status, flags};

impl<P: Payload> Replica<P> {
    /// Handles a request that carries the current view and arrived on the current connection.
    pub(super) fn serve(
        &mut self,
        now: Time,
        conn: ConnId,
        header: Header,
        body: Body<P>,
        out: &mut Vec<Command<P>>,
    ) {
        if self.superblock.failed && header.kind != Kind::Close {
            return reply(out, conn, &header, Status::DiskFailed);
        }
        match header.kind {
            Kind::Read | Kind::Write | Kind::Zero if !header.range().valid_for(self.superblock.size) => {
                reply(out, conn, &header, Status::Invalid);
            }
            Kind::Extents if !is_extents_range(header.range(), self.superblock.size) => {
                reply(out, conn, &header, Status::Invalid);
            }
            Kind::Digest | Kind::Survey if !digest::is_valid_range(header.range(), self.superblock.size) => {
                reply(out, conn, &header, Status::Invalid);
            }
            Kind::Read | Kind::Extents | Kind::Digest | Kind::Survey => self.read(now, conn, header, out),
            Kind::Confirm => self.confirm(now, conn, header, body.bytes(), out),
            Kind::Flush => self.disk_action(now, conn, header, DiskAction::Flush, out),
            Kind::Zero if self.changes_nothing(&header) => self.write(now, conn, header, body, out),
            Kind::Write | Kind::Zero => {
                let is_resync = self.session.as_ref().is_some_and(|session| !session.member);
                let skip_dirty_bit = mutation!(WriteBeforeBit) || (mutation!(CopyWithoutBit) && is_resync);
                let is_marked = skip_dirty_bit || self.maps.note_write(now, header.range(), is_resync);
                if self.unlist_damage(header.range()) && is_marked && !self.checksums.is_congested() {
                    self.write(now, conn, header, body, out);
                } else {
                    self.parked.push_back(Parked {
                        conn,
                        header,
                        body,
                        arrived: now,
                    });
                }
            }
            Kind::Ping => self.reply_ok(now, conn, &header, Body::None, out),
            Kind::MaySnapshot | Kind::Snapshot => self.on_snapshot_request(now, conn, header, body, out),
            Kind::Clean => self.clean(now, conn, &header, body.bytes(), out),
            Kind::GetMap => self.get_map(now, conn, &header, body.bytes(), out),
            Kind::ClearMap => self.clear_map(now, conn, &header, body.bytes(), out),
            Kind::PutMap => self.put_map(now, conn, header, body.bytes(), out),
            Kind::Close => self.close(now, conn, &header, out),
            // The driver handles these requests. It serves snapshot replicas, which can outlive the volume
            // replica, relays the I/O of secondary attachments, and responds to path tests.
            Kind::Open
            | Kind::StoreView
            | Kind::OpenCopy
            | Kind::CopyDigests
            | Kind::CopyInspect
            | Kind::CopySkipHole
            | Kind::CopyChanges
            | Kind::CopyGather
            | Kind::Fill
            | Kind::Echo
            | Kind::Secondary
            | Kind::Serve => {
                reply(out, conn, &header, Status::Invalid);
            }
        }
    }

    /// Returns whether a `Zero` is for a range that durably reads as zeroes, and in which no replica lags behind. It needs
    /// no dirty bits, which would cost `mkfs` a page write for every few requests.
    //= docs/dev/replication.md#R7
    fn changes_nothing(&self, header: &Header) -> bool {
        let (range, is_member) = (
            header.range(),
            self.session.as_ref().is_some_and(|session| session.member),
        );
        is_member
            && header.flags & flags::DAMAGED == 0
            && self.superblock.maps.iter().all(Option::is_none)
            && !self.maps.dirty().any(range.regions())
            && self.is_never_written(range)
            && self.is_fill_durable(range)
    }

    /// Submits a request that changes nothing to the disk.
    pub(super) fn read(&mut self, arrived: Time, conn: ConnId, header: Header, out: &mut Vec<Command<P>>) {
        let range = header.range();
        let body = Body::None;
        let action = match header.kind {
            Kind::Extents => match self.present_prefix(range) {
                Ok(range) => DiskAction::Extents { range },
                Err(missing) => {
                    return self.reply_ok(
                        arrived,
                        conn,
                        &header,
                        Body::Bytes(extents::encode(&[missing])),
                        out,
                    );
                }
            },
            _ if self
                .pass_fill(
                    Parked {
                        conn,
                        header,
                        body,
                        arrived,
                    },
                    out,
                )
                .is_none() =>
            {
                return;
            }
            Kind::Read => DiskAction::Read { range },
            _ => DiskAction::Digest { range },
        };
        self.disk_action(arrived, conn, header, action, out);
    }

    /// Submits a write whose dirty bits are durable to the disk.
    pub(super) fn write(
        &mut self,
        now: Time,
        conn: ConnId,
        header: Header,
        body: Body<P>,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(Parked { body, .. }) = self.pass_fill(
            Parked {
                conn,
                header,
                body,
                arrived: now,
            },
            out,
        ) else {
            return;
        };
        let (range, fua) = (header.range(), header.fua());
        let action = match (header.kind, body) {
            (Kind::Write, Body::Data(data)) => DiskAction::Write { range, data, fua },
            (Kind::Zero, _) => DiskAction::Zero {
                range,
                discard: header.flags & flags::DISCARD != 0,
                fua,
            },
            _ => return reply(out, conn, &header, Status::Invalid),
        };
        self.note_rewrite(range);
        self.disk_action(now, conn, header, action, out);
    }

    /// Tells the reads that check a mismatch again that `range` is being written.
    pub(super) fn note_rewrite(&mut self, range: ByteRange) {
        for writes in self.checksums.rereads.values_mut() {
            writes.push(range);
        }
    }

    pub(super) fn disk_action(
        &mut self,
        arrived: Time,
        conn: ConnId,
        header: Header,
        action: DiskAction<P>,
        out: &mut Vec<Command<P>>,
    ) {
        let data = match &action {
            DiskAction::Write { data, .. } => Some(data.clone()),
            _ => None,
        };
        let op = self.track(arrived, conn, header, data);
        out.push(Command::Disk { op, action });
        if let (Some(table), Kind::Read | Kind::Write | Kind::Zero) = (&mut self.checksums.table, header.kind)
        {
            table.load(&header, &self.maps, out);
        }
    }

    /// Records a request as in flight, and returns the ID of its operation.
    pub(super) fn track(&mut self, arrived: Time, conn: ConnId, header: Header, data: Option<P>) -> u64 {
        let op = self.next_disk;
        self.next_disk += 1;
        self.disk.insert(
            op,
            InFlight {
                data,
                conn,
                header,
                arrived,
            },
        );
        op
    }

    /// Handles a completed disk operation. Responds only if its session is still open.
    pub(super) fn disk_done(
        &mut self,
        op: u64,
        result: Result<Option<P>, DiskError>,
        out: &mut Vec<Command<P>>,
    ) {
        if self.awaits_fill_map(op, result.as_ref().map(drop).map_err(|error| *error), out) {
            return;
        }
        let Some(InFlight {
            conn,
            header,
            arrived,
            ..
        }) = self.disk.remove(&op)
        else {
            return;
        };
        self.full |= matches!(result, Err(DiskError::NoSpace));
        let status = match (&result, header.kind) {
            (Ok(_), _) => Status::Ok,
            (Err(DiskError::Transient), _) if !mutation!(TransientIsFinal) => {
                return self.reset_connection(conn, out);
            }
            (Err(_), Kind::Read) => Status::MediaError,
            (Err(DiskError::NoSpace), Kind::Write | Kind::Zero) => Status::NoSpace,
            (Err(_), _) => {
                self.fail(out);
                Status::DiskFailed
            }
        };
        if self.session.as_ref().is_none_or(|session| session.conn != conn) {
            return;
        }
        match (status, result) {
            (Status::Ok, Ok(data)) => {
                self.reply_ok(arrived, conn, &header, data.map_or(Body::None, Body::Data), out);
            }
            _ => reply(out, conn, &header, status),
        }
    }

    /// Removes a completed disk operation. Returns its request if the session is still open.
    pub(super) fn take_in_flight(&mut self, op: u64) -> Option<InFlight<P>> {
        let ended = self.disk.remove(&op)?;
        let session = self.session.as_ref()?;
        (session.conn == ended.conn).then_some(ended)
    }

    /// Responds to an extent query. An empty result is not an error: the whole range is reported as data.
    pub(super) fn extents_found(&mut self, op: u64, mut extents: Vec<Extent>, out: &mut Vec<Command<P>>) {
        let Some(request) = self.take_in_flight(op) else {
            return;
        };
        if extents.is_empty() {
            extents.push(Extent::data(request.header.range().len));
        }
        let body = Body::Bytes(extents::encode(&extents));
        self.reply_ok(request.arrived, request.conn, &request.header, body, out);
    }

    /// Ends an operation successfully. Responds if its session is still open.
    pub(super) fn respond(&mut self, op: u64, body: Body<P>, out: &mut Vec<Command<P>>) {
        let Some(request) = self.take_in_flight(op) else {
            return;
        };
        self.reply_ok(request.arrived, request.conn, &request.header, body, out);
    }

    /// Drops the connection after a transient error. The engine reconnects after a delay and resends its
    /// requests.
    fn reset_connection(&mut self, conn: ConnId, out: &mut Vec<Command<P>>) {
        if self.session.as_ref().is_some_and(|session| session.conn == conn) {
            out.push(Command::Drop { conn });
            self.disconnected(conn);
        }
    }

    /// Handles a permanent disk failure: records it in the superblock if that is still possible, and rejects
    /// all waiting writes.
    //= docs/dev/replication.md#R15
    pub(super) fn fail(&mut self, out: &mut Vec<Command<P>>) {
        if !self.superblock.failed && !mutation!(FailureForgotten) {
            self.superblock.failed = true;
            self.maps.touch_superblock();
        }
        self.reject_parked(Status::DiskFailed, out);
    }

    /// Writes the failure marker again, even if it is already stored. A successful write shows that the disk
    /// responds.
    //= docs/dev/replication.md#R15
    pub(super) fn store_failure(&mut self) {
        if self.superblock.failed {
            self.maps.resume();
            self.maps.touch_superblock();
        }
    }

    fn reject_parked(&mut self, status: Status, out: &mut Vec<Command<P>>) {
        for parked in self.parked.drain(..) {
            reply(out, parked.conn, &parked.header, status);
        }
    }

    /// Handles the completion of a batch of metadata pages. On success, resumes the writes and responses that
    /// waited for it.
    pub(super) fn pages_stored(
        &mut self,
        now: Time,
        result: Result<(), DiskError>,
        out: &mut Vec<Command<P>>,
    ) {
        match result {
            Ok(()) => self.maps.batch_done(now, true),
            Err(error) => return self.pages_failed(now, error, out),
        }
        let waiting = std::mem::take(&mut self.waiting);
        for wait in waiting {
            if self.maps.stored(wait.generation) {
                self.reply_ok(wait.arrived, wait.conn, &wait.header, Body::None, out);
            } else {
                self.waiting.push(wait);
            }
        }
        self.resume_parked(out);
    }

    pub(super) fn resume_parked(&mut self, out: &mut Vec<Command<P>>) {
        for wait in std::mem::take(&mut self.parked) {
            if self.unlist_damage(wait.header.range()) && self.maps.is_durable(wait.header.range()) {
                self.write(wait.arrived, wait.conn, wait.header, wait.body, out);
            } else {
                self.parked.push_back(wait);
            }
        }
    }

    /// Handles a failed metadata write by failing all requests that depend on it. A full pool and a transient
    /// error may recover. Any other error is a disk failure.
    fn pages_failed(&mut self, now: Time, error: DiskError, out: &mut Vec<Command<P>>) {
        self.full |= error == DiskError::NoSpace;
        let status = match error {
            DiskError::NoSpace => Status::NoSpace,
            DiskError::Failed => Status::DiskFailed,
            DiskError::Transient => {
                self.maps.batch_done(now, false);
                let conn = self.session.as_ref().map(|session| session.conn);
                return conn.into_iter().for_each(|conn| self.reset_connection(conn, out));
            }
        };
        self.maps.batch_done(now, false);
        if error == DiskError::Failed {
            if self.superblock.failed {
                // The failure marker could not be stored either. Write no more pages until the disk responds.
                // The views on the other replicas record the removal.
                self.maps.suspend();
            }
            self.fail(out);
        }
        self.reject_parked(status, out);
        for wait in std::mem::take(&mut self.waiting) {
            reply(out, wait.conn, &wait.header, status);
        }
        // Only out-of-sync maps need new space. An in-sync replica that kept them could store no other
        // metadata, and so could not even serve reads. Without its map, the absent replica gets a full
        // resync. Close the connection, because the engine may be in the middle of reading the map.
        //= docs/dev/replication.md#R15
        let member = self.superblock.in_sync.contains(&self.id);
        if error == DiskError::NoSpace
            && member
            && self.maps.drop_unstored(&mut self.superblock)
            && let Some(conn) = self.session.as_ref().map(|session| session.conn)
        {
            self.reset_connection(conn, out);
        }
    }

    //= docs/dev/replication.md#R7
    fn clean(&mut self, now: Time, conn: ConnId, header: &Header, regions: &[u8], out: &mut Vec<Command<P>>) {
        let mut from = Reader(regions);
        let listed: Vec<u64> = if regions.is_empty() {
            self.maps.release_held(now);
            self.maps.dirty().iter().collect()
        } else {
            std::iter::from_fn(|| from.u32()).map(u64::from).collect()
        };
        let in_flight = self.disk.values().map(|op| &op.header);
        let busy: BTreeSet<u64> = in_flight
            .chain(
                self.parked
                    .iter()
                    .chain(&self.fill.waiting)
                    .map(|parked| &parked.header),
            )
            .filter(|header| matches!(header.kind, Kind::Write | Kind::Zero))
            .flat_map(|header| header.range().regions())
            .collect();
        for region in listed.into_iter().filter(|region| !busy.contains(region)) {
            self.maps.note_clean(now, region);
        }
        self.reply_ok(now, conn, header, Body::None, out);
    }

    fn get_map(&mut self, now: Time, conn: ConnId, header: &Header, since: &[u8], out: &mut Vec<Command<P>>) {
        let count = MAX_CONTROL as usize / 8;
        let words = if header.length == DIRTY_MAP {
            Some(self.maps.dirty_for_engine(header.offset, count))
        } else {
            let since = Reader(since).u64().map(ConfigSeq);
            let request = (ReplicaId(header.length), since.unwrap_or_default());
            let exists = since.is_some() && self.superblock.maps.contains(&Some(request));
            let exists = exists || mutation!(MapOfAnyConfig);
            let map = self.maps.map_of(&self.superblock, request.0).filter(|_| exists);
            map.map(|map| map.bytes(header.offset, count))
        };
        match words {
            //= docs/dev/replication.md#R11
            None => reply(out, conn, header, Status::NoMap),
            Some(words) => self.reply_ok(now, conn, header, Body::Bytes(words), out),
        }
    }

    //= docs/dev/replication.md#R10
    fn clear_map(
        &mut self,
        now: Time,
        conn: ConnId,
        header: &Header,
        runs: &[u8],
        out: &mut Vec<Command<P>>,
    ) {
        let mut from = Reader(runs);
        // Limit the total work to one pass over the map, even if the runs overlap.
        let mut budget = super::Maps::blocks(&self.superblock);
        while let (Some(first), Some(count)) = (from.u64(), from.u64()) {
            let count = count.min(budget);
            budget -= count;
            self.maps
                .clear_blocks(&self.superblock, ReplicaId(header.length), first, count);
        }
        self.reply_ok(now, conn, header, Body::None, out);
    }

    fn put_map(&mut self, now: Time, conn: ConnId, header: Header, body: &[u8], out: &mut Vec<Command<P>>) {
        let mut from = Reader(body);
        let Some(since) = from.u64().map(ConfigSeq) else {
            return reply(out, conn, &header, Status::Invalid);
        };
        let total = ByteRange::new(0, self.superblock.size).units(BLOCK).end;
        let mut blocks = Bitmap::new(total);
        blocks.or_bytes(header.offset, from.0);
        self.maps
            .begin_map(&mut self.superblock, ReplicaId(header.length), since, &blocks);
        self.reply_when_stored(now, conn, header);
    }
}

pub(super) fn is_extents_range(range: ByteRange, size: u64) -> bool {
    range.lies_in(size) && range.len <= u64::from(extents::MAX_RANGE)
}
