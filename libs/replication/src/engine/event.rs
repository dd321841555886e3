//! The interface between the engine and its driver: input events and output commands.

#[cfg(doc)]
use super::Engine;
use super::{SnapshotTask, Timeouts};
use crate::body::Body;
use crate::extents::Extent;
use crate::ids::{IoId, ReplicaId};
use crate::range::ByteRange;
use crate::scrub::ScrubTask;
use crate::volume_row::{Change, Rejection, VolumeRow};
use crate::wire::Header;

/// Identifies one connection attempt to a replica. Never reused within an engine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LinkId(pub u64);

impl LinkId {
    /// Drivers use the highest byte of an ID for their own purposes, and bit 48 for a secondary's links.
    const PROBE: u64 = 1 << 52;

    pub(super) fn probe(number: u64) -> Self {
        Self(Self::PROBE | number)
    }

    /// Returns whether this is a short connection that only checks whether the replica is alive. It exists
    /// beside the replica's main connection, and its end is not an error.
    pub fn is_probe(self) -> bool {
        self.0 & Self::PROBE != 0
    }
}

/// A client I/O request. The driver checks that ranges are inside the volume and aligned to its logical
/// sector size. Request IDs are below 2^62.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request<P> {
    /// Reads a range.
    Read(ByteRange),
    /// Writes a range.
    Write {
        /// The range to write.
        range: ByteRange,
        /// The data, in a private buffer that the client cannot modify.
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
    /// Makes all previously completed writes durable.
    Flush,
    /// Queries which parts of a range are holes. The range has at most [`crate::extents::MAX_RANGE`] bytes.
    Extents(ByteRange),
}

/// An input to the engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event<P> {
    /// A client submitted a request.
    Submit {
        /// The request ID.
        io: IoId,
        /// The request.
        request: Request<P>,
    },
    /// A connection was established.
    Connected {
        /// The connected replica.
        replica: ReplicaId,
        /// The link ID from [`Command::Connect`].
        link: LinkId,
    },
    /// A connection closed, or a connection attempt failed.
    Lost {
        /// The replica of the connection.
        replica: ReplicaId,
        /// The link ID from [`Command::Connect`].
        link: LinkId,
    },
    /// A response with valid checksums arrived.
    Response {
        /// The replica that responded.
        replica: ReplicaId,
        /// The link ID from [`Command::Connect`].
        link: LinkId,
        /// The response header.
        header: Header,
        /// The response payload.
        body: Body<P>,
    },
    /// The current volume row from the catalogue.
    Row(VolumeRow),
    /// The outcome of [`Command::Propose`].
    Outcome {
        /// The proposal ID.
        proposal: u64,
        /// The row after the change, or the current row if the change was rejected.
        row: VolumeRow,
        /// The reason, if the change was rejected.
        rejection: Option<Rejection>,
    },
    /// The snapshot that the catalogue currently requests, or `None` if no snapshot is requested.
    Snapshot(Option<SnapshotTask>),
    /// The scrub that the catalogue currently requests, or `None` if no scrub is requested.
    Scrub(Option<ScrubTask>),
    /// The timeouts of the volume's class. They also apply to pending requests.
    Timeouts(Timeouts),
    /// Ends the delays before the next resyncs.
    ResyncNow,
    /// Requests a clean shutdown.
    Stop,
    /// The time returned by [`Engine::deadline`] was reached.
    Tick,
}

/// An action for the driver to execute.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command<P> {
    /// Connects to a replica. The driver reports [`Event::Connected`] or [`Event::Lost`].
    Connect {
        /// The replica to connect to.
        replica: ReplicaId,
        /// Identifies this connection in later events and commands.
        link: LinkId,
    },
    /// Closes a connection. The driver must not report any further event for it.
    Disconnect {
        /// The replica of the connection.
        replica: ReplicaId,
        /// The connection to close.
        link: LinkId,
    },
    /// Sends a message. The driver must preserve the order of messages.
    Send {
        /// The destination replica.
        replica: ReplicaId,
        /// The connection to send on.
        link: LinkId,
        /// The message header.
        header: Header,
        /// The message payload.
        body: Body<P>,
    },
    /// Proposes a change to the catalogue. The driver retries until the outcome is known and must never guess
    /// it.
    Propose {
        /// The proposal ID, repeated in [`Event::Outcome`].
        proposal: u64,
        /// The proposed change.
        change: Change,
    },
    /// Completes a client request.
    Complete {
        /// The request ID.
        io: IoId,
        /// The result, with the data for a read.
        result: Result<Option<P>, IoError>,
    },
    /// Completes a [`Request::Extents`] with at least one extent. The extents cover the range or a prefix of
    /// it.
    CompleteExtents {
        /// The request ID.
        io: IoId,
        /// The extents. A hole reads as zeroes until it is written.
        extents: Vec<Extent>,
    },
    /// The state changed; see [`Engine::state`].
    StateChanged,
}

/// The reason why a client request failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IoError {
    /// A newer engine serves the volume, or this engine's attachment ended. The outcome of a write is
    /// unknown.
    Fenced,
    /// No replica could read the range, or the rest of a sector that a write covers only in part.
    Media,
    /// Acknowledged writes were lost. The device is unusable until the volume is attached again.
    Failed,
}
