//! The interface between a replica and its driver: input events and output commands.

use std::ops::Range;

#[cfg(doc)]
use super::Replica;
use crate::authorization::Authorised;
use crate::body::Body;
use crate::digest::Digests;
use crate::extents::Extent;
use crate::ids::{ConnId, SnapshotId};
use crate::metadata_format::StoredPage;
use crate::range::ByteRange;
use crate::wire::Header;

/// An input to the replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event<P> {
    /// A request with valid checksums arrived.
    Request {
        /// The connection of the request.
        conn: ConnId,
        /// The request header.
        header: Header,
        /// The request payload.
        body: Body<P>,
    },
    /// An Open request with a verified attach token arrived. An Open that arrives as an [`Event::Request`] is
    /// rejected.
    Open {
        /// The connection of the request.
        conn: ConnId,
        /// The request header.
        header: Header,
        /// The driver's proof that it verified the attach token.
        authorised: Authorised,
    },
    /// A connection closed.
    Disconnected {
        /// The closed connection.
        conn: ConnId,
    },
    /// A disk operation completed.
    DiskDone {
        /// The operation ID.
        op: u64,
        /// The result, with the data for a read.
        result: Result<Option<P>, DiskError>,
    },
    /// A [`DiskAction::Extents`] completed.
    ExtentsFound {
        /// The operation ID.
        op: u64,
        /// The extents from the start of the range. Parts that are omitted or unknown count as data.
        extents: Vec<Extent>,
    },
    /// A [`DiskAction::Digest`] completed.
    Digested {
        /// The operation ID.
        op: u64,
        /// The digests from the start of the range, or `None` if they could not be computed.
        digests: Option<Digests>,
        /// The checksum of each sector that the digests cover: zero for a hole, any value if it is unreadable.
        checksums: Vec<u32>,
    },
    /// A [`Command::ReadTable`] completed.
    TableRead {
        /// The index of the first page.
        index: u64,
        /// The pages; empty if any could not be read.
        bytes: Vec<u8>,
    },
    /// The last [`Command::StoreTable`] completed or failed.
    TableStored {
        /// The result of the whole batch.
        result: Result<(), DiskError>,
    },
    /// Turns checksums on or off. The driver first prepares the metadata file for them, also before
    /// [`Event::Grown`]: see [`crate::checksum::file_len`] and [`crate::checksum::TableMaps::file_ranges`].
    Checksums(bool),
    /// A [`DiskAction::MaySnapshot`] or [`DiskAction::Snapshot`] completed.
    SnapshotDone {
        /// The operation ID.
        op: u64,
        /// The result of the operation.
        result: Result<SnapshotProgress, SnapshotError>,
    },
    /// The last [`Command::StorePages`] completed or failed.
    PagesStored {
        /// The result of the whole batch.
        result: Result<(), DiskError>,
    },
    /// The backing storage has durably grown. The replica has the new size once its superblock is stored.
    Grown {
        /// The new size in bytes.
        size: u64,
    },
    /// The failed disk responds again. The replica writes its failure marker again, regardless of earlier
    /// attempts.
    DiskResponsive,
    /// A [`Command::CheckFreeSpace`] found free space in the pool.
    SpaceAvailable,
    /// The format to record in the superblock.
    Format(crate::metadata_format::DataFormat),
    /// The replica is about to be closed. It clears the dirty bits that it no longer needs, so that its next
    /// start does not treat them as the result of a crash.
    Closing,
    /// A piece of the source has arrived. The replica answers with [`Command::PieceDone`].
    Fetched {
        /// The driver's number for the piece.
        id: u64,
        /// The piece.
        piece: Piece<P>,
        /// No client is known to wait for it (L3).
        is_background: bool,
    },
    /// The time returned by [`Replica::deadline`] was reached.
    Tick,
}

/// A part of the source of a replica that fills.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Piece<P> {
    /// Whole blocks. The last block of the source may be short.
    pub range: ByteRange,
    /// What the source has there.
    pub content: Content<P>,
}

/// The content of a [`Piece`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Content<P> {
    /// As many bytes as the range has.
    Data(P),
    /// Zeroes.
    Hole,
    /// The data is lost. A replica with checksums stores it as damaged (K8). For any other, this is `Unobtainable`.
    Damaged,
    /// Waiting for the data does not help now. The reads that wait fail, and the blocks stay missing.
    Unobtainable,
}

/// The reason why a disk operation failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskError {
    /// The pool has no free space.
    NoSpace,
    /// The system lacked a resource other than disk space, usually memory. The operation can be retried.
    Transient,
    /// Any other error.
    Failed,
}

/// The state of a snapshot replica at the time of the response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotProgress {
    /// The snapshot is complete and durable. For a precheck: the snapshot can be created.
    Complete,
    /// A copy-on-write snapshot has started, so later writes cannot change its content. The node reports when
    /// it is complete and durable. It is lost if the process exits before that.
    Started,
}

/// The reason why a snapshot replica was not created. None of these counts as a failure of the replica's
/// disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotError {
    /// The snapshot is not in the node's desired state, or the node is still preparing it.
    Unknown,
    /// The pool does not support sharing blocks.
    Unsupported,
    /// The pool has no free space.
    NoSpace,
    /// Any other error.
    Failed,
}

/// An action for the driver to execute.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command<P> {
    /// Sends a response.
    Reply {
        /// The connection to send on. If it has closed, the response is dropped.
        conn: ConnId,
        /// The response header.
        header: Header,
        /// The response payload.
        body: Body<P>,
    },
    /// Closes a connection.
    Drop {
        /// The connection to close.
        conn: ConnId,
    },
    /// Executes a disk operation. The driver reports [`Event::DiskDone`] unless the action names another
    /// event.
    Disk {
        /// The operation ID.
        op: u64,
        /// The operation.
        action: DiskAction<P>,
    },
    /// Writes all pages durably, in any order. The driver then reports [`Event::PagesStored`]. At most one
    /// batch is in flight.
    StorePages(Vec<StoredPage>),
    /// Like [`Command::StorePages`] and independent of it, for up to 128 pages that can share one flush. Adjacent
    /// ones follow each other. The driver reports [`Event::TableStored`].
    StoreTable(Vec<StoredPage>),
    /// Reads adjacent table pages of the metadata file. The driver reports [`Event::TableRead`].
    ReadTable {
        /// The index of the first page.
        index: u64,
        /// The number of pages, at most 32.
        count: usize,
    },
    /// Checks whether the pool has free space again. The driver reports [`Event::SpaceAvailable`] if it has.
    /// Otherwise it reports nothing, and the command is repeated later.
    CheckFreeSpace,
    /// Gets these missing blocks from the source, because a request waits for them. The driver reports
    /// [`Event::Fetched`]. It may drop the command, which is repeated for as long as the request waits.
    Fetch(Range<u64>),
    /// An [`Event::Fetched`] has been handled.
    PieceDone {
        /// The number of the piece.
        id: u64,
        /// Whether the replica has written what it needed of the piece.
        result: Result<(), DiskError>,
    },
}

/// An operation on the replica's data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DiskAction<P> {
    /// Writes a range.
    Write {
        /// The range to write.
        range: ByteRange,
        /// The data to write.
        data: P,
        /// Force unit access: the write is durable on completion.
        fua: bool,
    },
    /// Makes a range read as zeroes.
    Zero {
        /// The range to zero.
        range: ByteRange,
        /// Whether to deallocate the range.
        discard: bool,
        /// Force unit access: the zeroes are durable on completion.
        fua: bool,
    },
    /// Reads a range.
    Read {
        /// The range to read.
        range: ByteRange,
    },
    /// Makes all previously completed writes durable.
    Flush,
    /// Finds the holes in a range. The driver reports [`Event::ExtentsFound`].
    Extents {
        /// The range to query.
        range: ByteRange,
    },
    /// Computes the digests of a range (see [`crate::digest`]). The driver reports [`Event::Digested`].
    Digest {
        /// The range to hash.
        range: ByteRange,
    },
    /// Checks whether a [`DiskAction::Snapshot`] is possible. The driver reports [`Event::SnapshotDone`].
    MaySnapshot(SnapshotId),
    /// Creates a snapshot of the current data, replacing an earlier attempt with the same ID. Afterwards the
    /// snapshot is complete and durable, or started and protected from later writes, or absent. The driver
    /// reports [`Event::SnapshotDone`].
    Snapshot(SnapshotId),
}
