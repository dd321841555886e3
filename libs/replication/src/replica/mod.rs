//! The replica state machine: one replica of one volume on one storage node.
//!
//! It promises an epoch to one engine at a time, maintains the maps for resync and crash recovery, and turns
//! requests into disk operations.
//!
//! Guarantees: no write reaches the disk before the dirty bit of its region is durable (R7). After a promise
//! for an epoch, no older I/O of any kind is in flight (R4).
//!
//! Non-goals: deciding which replicas are in sync. The catalogue decides that, and the engine passes it on.
//!
//! ```text
//!            Open (epoch >= fence)              fence durable, disk idle, lease expired
//!   closed ------------------------> opening -----------------------------------------> open
//!      ^                               |  ^                                              |
//!      +---- connection lost ----------+  +------------- Open on a new connection -------+
//! ```

mod checksums;
mod data;
mod event;
mod fill;
mod maps;
mod seal;
mod session;
mod snapshot;
mod table;
mod verify;

use std::collections::{BTreeMap, VecDeque};

use uuid::Uuid;

use crate::authorization::AttachTokenRejection;
use crate::body::{Body, Payload};
use crate::ids::{CacheId, ConnId, Epoch, OpId, ReplicaId, View, VolumeId};
pub use crate::metadata_format::StoredPage;
use crate::metadata_format::Superblock;
use crate::pool_queue::Class;
use crate::range::ByteRange;
use crate::time::{LEASE, Time};
use crate::wire::{Header, Kind, Status, flags};

pub use checksums::ChecksumStatus;
use checksums::Checksums;
pub use event::{Command, Content, DiskAction, DiskError, Event, Piece, SnapshotError, SnapshotProgress};
use fill::Fill;
use maps::Maps;
pub use maps::{CorruptPage, HoldPolicy, LoadError, Metadata};
use seal::Sealing;
use table::Table;
pub use table::{CacheBudget, FrozenTable};
use verify::Outcome;

/// Maximum number of requests in flight per connection. An engine stays far below this, so exceeding it is a
/// bug in the peer and closes the connection.
pub const MAX_IN_FLIGHT: usize = 4096;

/// An arbitrary value that is mixed into the cache identity after a disk failure, so that the identity
/// changes.
const FAILURE_CACHE_SALT: u128 = 0x5f61_696c_6564_0000_0000_0000_0000_0000;

/// The connection of the replica's own disk operations. No session has it, so nothing is sent to it.
const NO_SESSION: ConnId = ConnId(u64::MAX);

#[derive(Debug)]
struct Session {
    conn: ConnId,
    epoch: Epoch,
    /// The view that requests must carry. Updated by `StoreView`.
    view: View,
    /// The replica is in the in-sync set or is about to join it.
    member: bool,
}

#[derive(Debug)]
struct Opening {
    conn: ConnId,
    header: Header,
    /// The metadata generation that contains the new fence.
    stored_at: u64,
    /// A lease of an older epoch was still valid at the last check.
    leased: bool,
}

#[derive(Debug)]
struct InFlight<P> {
    /// The data of a write, for its checksums.
    data: Option<P>,
    conn: ConnId,
    header: Header,
    arrived: Time,
}

#[derive(Debug)]
struct Parked<P> {
    conn: ConnId,
    header: Header,
    body: Body<P>,
    arrived: Time,
}

#[derive(Debug)]
struct Waiting {
    generation: u64,
    conn: ConnId,
    header: Header,
    arrived: Time,
}

/// The state machine of one replica. `P` is the driver's handle for data buffers.
#[derive(Debug)]
pub struct Replica<P> {
    volume: VolumeId,
    id: ReplicaId,
    /// The current identity of the write cache under this replica.
    cache: CacheId,
    superblock: Superblock,
    maps: Maps,
    checksums: Checksums<P>,
    fill: Fill<P>,
    session: Option<Session>,
    opening: Option<Opening>,
    /// Disk operations in flight, including those of earlier sessions.
    disk: BTreeMap<u64, InFlight<P>>,
    next_disk: u64,
    /// Writes whose dirty bits are not yet durable, or that wait for memory for their checksums.
    parked: VecDeque<Parked<P>>,
    /// Responses that wait for metadata pages to be durable.
    waiting: Vec<Waiting>,
    /// Snapshot requests that wait for disk writes to complete.
    snapshots: VecDeque<Parked<P>>,
    /// The epoch and the expiry time of the latest read lease.
    lease: (Epoch, Time),
    /// While a new size is not yet durable: the previous size, and the generation that stores the new one.
    growing: Option<(u64, u64)>,
    /// A write failed for lack of space, and no free space has been found since. Not persisted: after a
    /// restart, the next write detects it again.
    full: bool,
    sealing: Sealing,
}

impl<P: Payload> Replica<P> {
    /// Opens a replica from its metadata file. See [`Metadata::load`].
    pub fn load<E>(
        volume: VolumeId,
        id: ReplicaId,
        cache: CacheId,
        now: Time,
        read: &mut dyn FnMut(u64, usize) -> Result<Vec<u8>, E>,
    ) -> Result<Self, LoadError<E>> {
        Ok(Self::new(Metadata::load(volume, id, read)?, cache, now))
    }

    /// Opens a replica from its loaded metadata. The time that this takes does not depend on its size.
    pub fn new(metadata: Metadata, cache: CacheId, now: Time) -> Self {
        let Metadata {
            volume,
            id,
            mut superblock,
            maps,
            log,
            ..
        } = metadata;
        if std::mem::take(&mut superblock.failed) {
            // The disk had failed (R15), so unflushed writes may be lost. A new cache identity signals this
            // to the engine (R9).
            superblock.failures = superblock
                .failures
                .saturating_add(u64::from(!mutation!(FailedReportedHealthy)));
        }
        let cache = match superblock.failures {
            0 => cache,
            failures => CacheId(Uuid::from_u128(
                cache.0.as_u128() ^ u128::from(failures) ^ FAILURE_CACHE_SALT,
            )),
        };
        // If the replica has ever promised, assume that the previous process granted a lease just before it
        // exited. Attribute the lease to the engine whose view was stored last. Older leases had expired when
        // that engine got its promise, and a newer engine may have stored its fence while it still waited for
        // the lease.
        //= docs/dev/replication.md#R4
        let holder = if mutation!(FenceGrantsLease) {
            superblock.fence
        } else {
            superblock.view.epoch
        };
        let lease = match superblock.fence {
            Epoch(0) => (Epoch(0), Time::default()),
            fence if mutation!(LeaseForgotten) => (fence, now),
            _ => (holder, now + LEASE),
        };
        Self {
            volume,
            id,
            cache,
            checksums: Checksums::new(superblock.checksums, log),
            superblock,
            maps,
            fill: Fill::default(),
            session: None,
            opening: None,
            disk: BTreeMap::new(),
            next_disk: 0,
            parked: VecDeque::new(),
            waiting: Vec::new(),
            snapshots: VecDeque::new(),
            lease,
            growing: None,
            full: false,
            sealing: Sealing::Nothing,
        }
    }

    /// Replaces the default policy for held extents, before the first write. Tests scale it down for their
    /// small volumes.
    pub fn set_hold_policy(&mut self, policy: HoldPolicy) {
        self.maps.set_hold_policy(policy);
    }

    /// Returns the number of regions in held extents (R7).
    pub fn held_regions(&self) -> u64 {
        self.maps.held_count()
    }

    /// Returns the superblock, for status reports and checks.
    pub fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// Returns the number of dirty regions.
    pub fn dirty_regions(&self) -> u64 {
        self.maps.dirty_count()
    }

    /// Returns whether no disk I/O is in flight. The driver must wait for this after closing the replica.
    pub fn is_idle(&self) -> bool {
        self.disk.is_empty() && !self.maps.is_storing() && self.checksums.is_idle()
    }

    /// Returns the ranges of the [`DiskAction::Write`] operations in flight.
    pub fn writes_in_flight(&self) -> impl Iterator<Item = ByteRange> + '_ {
        let writes = self.disk.values().filter(|op| op.header.kind == Kind::Write);
        writes.map(|op| op.header.range())
    }

    /// Returns whose work the disk operation `op` is (L3).
    pub fn class_of(&self, op: u64) -> Class {
        match self
            .disk
            .get(&op)
            .filter(|op| op.header.flags & flags::BACKGROUND != 0)
        {
            None => Class::Client,
            Some(op) if op.conn == NO_SESSION || matches!(op.header.kind, Kind::Digest | Kind::Survey) => {
                Class::Spare
            }
            Some(_) => Class::Rebuild,
        }
    }

    /// Returns whether the replica waits for [`Event::SpaceAvailable`]. Until then it can be opened only as
    /// an in-sync replica.
    pub fn is_full(&self) -> bool {
        self.full
    }

    /// Returns whether a disk failure is durably recorded, so that the replica may be closed and reopened.
    //= docs/dev/replication.md#R15
    pub fn is_failure_stored(&self) -> bool {
        self.superblock.failed && self.maps.stored(self.maps.generation())
    }

    /// Returns the time at which the next [`Event::Tick`] is due, if any.
    pub fn deadline(&self) -> Option<Time> {
        let leased = self.opening.as_ref().filter(|opening| opening.leased);
        let lease = leased.map(|_| self.lease.1);
        let table = self.checksums.table.as_ref().filter(|_| !self.superblock.failed);
        [
            lease,
            self.fill.deadline(),
            self.maps.deadline(),
            table.and_then(Table::deadline),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Processes an event and appends the resulting commands to `out`.
    pub fn step(&mut self, now: Time, event: Event<P>, out: &mut Vec<Command<P>>) {
        match event {
            Event::Request { conn, header, body } => self.request(now, conn, header, body, out),
            Event::Open {
                conn,
                header,
                authorised,
            } => self.open(conn, header, authorised, out),
            Event::Disconnected { conn } => self.disconnected(conn),
            Event::DiskDone { op, result } => {
                self.advance_seal(op, result.as_ref().err());
                self.completed(now, op, Outcome::Io(result), out);
            }
            Event::ExtentsFound { op, extents } => self.completed(now, op, Outcome::Extents(extents), out),
            Event::Digested {
                op,
                digests,
                checksums,
            } => self.digested(now, op, digests, checksums, out),
            Event::TableRead { index, bytes } => self.table_read(now, index, &bytes, out),
            Event::TableStored { result } => self.table_stored(result, out),
            Event::Checksums(wanted) => self.checksums.wanted = wanted,
            Event::SnapshotDone { op, result } => self.snapshot_done(op, result, out),
            Event::PagesStored { result } => self.pages_stored(now, result, out),
            Event::Grown { size } => self.grown(size),
            Event::DiskResponsive => self.store_failure(),
            Event::SpaceAvailable => self.full = false,
            Event::Format(format) => {
                if self.superblock.format.as_ref() != Some(&format) && !self.superblock.failed {
                    self.superblock.format = Some(format);
                    self.maps.overwrite_superblock();
                }
            }
            Event::Closing => {
                self.sealing = Sealing::Idleness;
                self.maps.release_now(now);
                self.fill.flush_now(now);
                self.checksums.table.iter_mut().for_each(|table| table.close(now));
            }
            Event::Fetched {
                id,
                piece,
                is_background,
            } => self.fetched(now, (id, piece), is_background, out),
            Event::Tick => {}
        }
        if self.maps.fill.is_some() {
            self.poll_fill(now, out);
        }
        self.begin_snapshots(out);
        self.try_promise(now, out);
        self.store_pages(now, out);
        if (self.checksums.wanted || self.checksums.table.is_some()) && !self.superblock.failed {
            self.poll_checksums(now, out);
        }
        if self.sealing != Sealing::Nothing {
            self.poll_seal(now, out);
        }
    }

    fn store_pages(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        if let Some(pages) = self.maps.next_batch(now, self.volume, self.id, &self.superblock) {
            out.push(Command::StorePages(pages));
        }
    }

    /// Handles a larger backing store. The whole new range is set in the out-of-sync maps, because unknown
    /// data is never treated as clean.
    //= docs/dev/replication.md#G3
    fn grown(&mut self, size: u64) {
        let before = self.size();
        if size <= self.superblock.size || self.superblock.failed {
            return;
        }
        self.superblock.size = size;
        self.maps.grow(&self.superblock);
        self.growing = Some((before, self.maps.generation()));
    }

    /// Returns the size in bytes that is durably stored in the superblock.
    //= docs/dev/replication.md#G3
    pub fn size(&self) -> u64 {
        match self.growing {
            Some((before, generation)) if !self.maps.stored(generation) => before,
            Some(_) | None => self.superblock.size,
        }
    }

    fn request(&mut self, now: Time, conn: ConnId, header: Header, body: Body<P>, out: &mut Vec<Command<P>>) {
        //= docs/dev/replication.md#R14
        let other = header.volume != self.volume || header.replica != self.id;
        if header.is_reply() || (other && !mutation!(IdentityNotChecked)) {
            return reply(out, conn, &header, Status::WrongReplica);
        }
        if header.kind == Kind::Open {
            return reject_token(out, conn, &header, AttachTokenRejection::Missing);
        }
        let Some(session) = self.session.as_ref().filter(|session| session.conn == conn) else {
            return self.reject_without_session(conn, &header, out);
        };
        if header.view.epoch != session.epoch && !mutation!(ViewNotChecked) {
            return reply(out, conn, &header, Status::WrongView);
        }
        let queued = self.parked.len() + self.waiting.len() + self.snapshots.len() + self.fill.waiting.len();
        if self.disk.len() + queued >= MAX_IN_FLIGHT {
            out.push(Command::Drop { conn });
            return self.disconnected(conn);
        }
        if header.kind == Kind::StoreView {
            return self.store_view(now, conn, header, body.bytes(), out);
        }
        //= docs/dev/replication.md#R14
        if header.view != session.view && !mutation!(ViewNotChecked) {
            return reply(out, conn, &header, Status::WrongView);
        }
        self.serve(now, conn, header, body, out);
    }

    /// Returns the header for one of the replica's own disk operations.
    fn own_header(&self, kind: Kind) -> Header {
        Header {
            kind,
            flags: 0,
            volume: self.volume,
            replica: self.id,
            view: self.superblock.view,
            op: OpId(0),
            offset: 0,
            length: 0,
            status: Status::Ok,
        }
    }

    /// Sends a success response and renews the read lease, counted from the arrival of the request.
    fn reply_ok(
        &mut self,
        arrived: Time,
        conn: ConnId,
        header: &Header,
        body: Body<P>,
        out: &mut Vec<Command<P>>,
    ) {
        if let Some(session) = self.session.as_ref().filter(|session| session.conn == conn) {
            let until = arrived + LEASE;
            self.lease = match self.lease {
                (epoch, before) if epoch == session.epoch => (epoch, before.max(until)),
                _ => (session.epoch, until),
            };
        }
        let mut header = header.reply(Status::Ok);
        header.flags |= self.checksum_flags();
        out.push(Command::Reply { conn, header, body });
    }
}

fn reply<P>(out: &mut Vec<Command<P>>, conn: ConnId, header: &Header, status: Status) {
    out.push(Command::Reply {
        conn,
        header: header.reply(status),
        body: Body::None,
    });
}

fn reject_token<P>(
    out: &mut Vec<Command<P>>,
    conn: ConnId,
    header: &Header,
    rejection: AttachTokenRejection,
) {
    out.push(Command::Reply {
        conn,
        header: header.reject_token(rejection),
        body: Body::None,
    });
}
