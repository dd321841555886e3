//! The wire protocol between an engine and a replica.
//!
//! Each engine has one TCP connection per replica. A message is a header of [`HEADER`] bytes followed by
//! `payload` bytes. All numbers are little-endian. A response carries the `op` of its request, and responses
//! may arrive in any order. Changes to views, maps and fences take effect in the order sent.
//!
//! ```text
//!  0 magic "StW1"      4 version u8   5 kind u8   6 flags u16
//!  8 volume [16]      24 epoch u64   32 config u64
//! 40 op u64           48 offset u64  56 length u32   60 payload u32
//! 64 replica u32      68 status u16  70 features u16 72 payload crc32c   76 header crc32c
//! ```
//!
//! Every message carries the volume, replica, epoch and membership version (R14). A request or response that
//! reaches the wrong process at a reused address is therefore always rejected.
//!
//! Every message also carries its sender's [`FEATURES`], so the first one shows a peer that is too old.

pub mod payloads;

use std::time::Duration;

use crc_fast::CrcAlgorithm;
use thiserror::Error;
use zerocopy::byteorder::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::authorization::AttachTokenRejection;
use crate::digest;
use crate::extents::{EXTENT_SIZE, MAX_EXTENTS};
use crate::ids::{ConfigSeq, Epoch, OpId, ReplicaId, View, VolumeId};
use crate::range::{ByteRange, MAX_REQUEST, SECTOR};

/// Size of a header in bytes.
pub const HEADER: usize = 80;
/// Version of the header layout. Extensions use [`FEATURES`] instead. A peer with a different version is
/// rejected with [`WireError::Version`].
pub const VERSION: u8 = 1;
/// The feature bits of this release and of the previous one, which tests each of them. A peer that lacks one is
/// rejected with [`WireError::TooOld`]. A bit is never reused.
///
/// An unknown kind, flag or status closes the connection, so each new one needs a bit and is sent only to a peer
/// that has announced it.
pub const FEATURES: u16 = 0x200f;
/// The feature bit for [`Kind::CopyChanges`] and [`Kind::CopyGather`], which the previous release lacks.
pub const SNAPSHOT_CHANGES: u16 = 0x4000;
/// Maximum payload size in bytes, equal to the largest write.
pub const MAX_PAYLOAD: u32 = MAX_REQUEST;
/// Response payload for a [`Kind::Snapshot`] whose content is fixed but not yet completely copied.
pub const SNAPSHOT_STARTED: [u8; 1] = [1];
const MAGIC: u32 = u32::from_le_bytes(*b"StW1");

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned, Clone, Copy)]
#[repr(C)]
struct Raw {
    magic: U32,
    version: u8,
    kind: u8,
    flags: U16,
    volume: [u8; 16],
    epoch: U64,
    config: U64,
    op: U64,
    offset: U64,
    length: U32,
    payload: U32,
    replica: U32,
    status: U16,
    features: U16,
    payload_crc: U32,
    header_crc: U32,
}

const _: () = assert!(size_of::<Raw>() == HEADER);

macro_rules! codes {
    ($(#[$doc:meta])* $name:ident($repr:ty) { $($(#[$vdoc:meta])* $variant:ident = $value:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        #[repr($repr)]
        pub enum $name { $($(#[$vdoc])* $variant = $value),+ }

        impl TryFrom<$repr> for $name {
            type Error = WireError;

            fn try_from(value: $repr) -> Result<Self, WireError> {
                match value {
                    $($value => Ok(Self::$variant),)+
                    other => Err(WireError::Code { field: stringify!($name), value: u64::from(other) }),
                }
            }
        }
    };
}

codes!(
    /// The type of a request. The value 26 is retired.
    Kind(u8) {
        /// Fences older epochs and requests a promise to serve the epoch in the header (R4). The payload is
        /// the attach token (R14), at most [`MAX_TOKEN_SIZE`] bytes. The response carries an
        /// [`crate::wire::payloads::Info`].
        Open = 1,
        /// Stores the view, the in-sync set and the absent replicas. The payload is a
        /// [`crate::wire::payloads::Roster`].
        StoreView = 2,
        /// Writes the payload at `offset`.
        Write = 3,
        /// Makes `length` bytes at `offset` read as zeroes.
        Zero = 4,
        /// Reads `length` bytes at `offset`. The response carries the data.
        Read = 5,
        /// Makes all previously acknowledged writes durable.
        Flush = 6,
        /// A keepalive. The response renews the lease (R6). With a `length`, it also requests a resync slot
        /// ([`crate::resync_queue`]). A response with `op` zero is a [progress notice](Header::progress_notice).
        Ping = 7,
        /// Declares regions consistent and durable on all in-sync replicas, so that their dirty bits may be
        /// cleared (R7). The payload lists the regions as u32 values. An empty payload means all regions.
        Clean = 8,
        /// Reads a page of a map, starting at word `offset`. The response carries the words. `length` is
        /// [`DIRTY_MAP`] or the ID of an absent replica. That replica's map must start at the membership
        /// version in the payload (u64).
        GetMap = 9,
        /// Clears blocks in the out-of-sync map of replica `length`, after they were copied to it and flushed
        /// (R10). The payload lists runs as first block and count (u64 each).
        ClearMap = 10,
        /// ORs words into the out-of-sync map of replica `length`, starting at word `offset`. The payload is
        /// the membership version at which the map starts (u64), followed by the words. Durable on response.
        PutMap = 11,
        /// Ends the session on a clean shutdown and releases the lease.
        Close = 12,
        /// Queries which parts of `length` bytes at `offset` are holes. The response carries
        /// [`crate::extents`] for the range or a prefix of it.
        Extents = 13,
        /// Checks whether a snapshot can be created, without changing anything. The payload is the snapshot
        /// ID.
        MaySnapshot = 14,
        /// Creates a snapshot of the current data, replacing any earlier attempt. The payload is the snapshot
        /// ID. The snapshot is durable on response, or later if the response carries [`SNAPSHOT_STARTED`]
        /// (S2).
        Snapshot = 15,
        /// Sent by another satellite to dedicate this connection to reading one snapshot replica (S6). The
        /// payload is the snapshot ID and a token for it. This neither requests a promise nor affects an
        /// existing one. The `offset` of the response is the size of the snapshot.
        OpenCopy = 24,
        /// Returns the block digests for `length` bytes at `offset` of the opened snapshot replica,
        /// [`DIGEST`] bytes each. The digest of a zero block is all zeroes.
        CopyDigests = 25,
        /// Skips the hole at `offset` of the opened snapshot replica. Everything from there to the `offset`
        /// of the response reads as zeroes.
        CopySkipHole = 27,
        /// Reads `length` bytes at `offset` of the opened snapshot replica, even if they are damaged. The response
        /// carries the data, and then one [`crate::checksum::Verdict`] byte for each sector.
        CopyInspect = 28,
        /// Asks where in `length` bytes at `offset` the opened snapshot replica may differ from a base. The payload is the
        /// ID of another snapshot, or zeroes for the volume. The response carries [`crate::extents`] for the range or a
        /// prefix of it, whose holes are the same in the base.
        CopyChanges = 29,
        /// Reads parts of `length` bytes at `offset` of the opened snapshot replica: the data of the [`crate::extents`] in
        /// the payload. The response carries them, after a hash of [`DIGEST`] bytes of the whole range's checksums.
        CopyGather = 30,
        /// Sent by another satellite that fills a replica of the volume, to share what either has fetched. Both payloads
        /// belong to the agents.
        Fill = 31,
        /// Sent by a secondary attachment to have this node relay its requests to the primary engine, which
        /// keeps a connection to the node (H5). `offset` is the process number and `op` the attempt number;
        /// both increase. The payload is a token for forwarding.
        ///
        /// The connection then carries [`Kind::Write`], [`Kind::Zero`], [`Kind::Read`], [`Kind::Flush`],
        /// [`Kind::Extents`] and [`Kind::Ping`], with `config` set to the number of the oldest request
        /// without a response. A stopping primary sends a [`Kind::Ping`] to request one from the secondary
        /// (H2).
        Secondary = 32,
        /// Sent by the primary engine to receive the requests of secondary attachments. The payload is its
        /// attach token. On this connection, `replica` identifies the secondary. [`Kind::Secondary`] starts the
        /// session of a secondary and [`Kind::Close`] ends it.
        Serve = 33,
        /// Tests the network path. The payload is ignored, and the response carries `length` bytes. Both are at
        /// most [`MAX_ECHO`].
        Echo = 34,
        /// Requests the digests of `length` bytes at `offset`. The response carries a [`crate::digest`] list
        /// for the range or a prefix of it.
        Digest = 16,
        /// Like [`Kind::Digest`], but the response carries a [`crate::checksum::survey`] (K7).
        Survey = 17,
        /// Stores table entries (u32 each) for the unconfirmed part of `length` bytes at `offset`. A region is
        /// confirmed once consecutive requests have covered it (K7). Without a payload, the range is a hole.
        Confirm = 18,
    }
);

codes!(
    /// The result of a request.
    Status(u16) {
        /// Success. Requests also carry this value.
        Ok = 0,
        /// The replica is fenced at a newer epoch, which is returned in `epoch`.
        Fenced = 1,
        /// The request's view does not match the replica's view.
        WrongView = 2,
        /// The replica was not opened on this connection.
        NotOpen = 3,
        /// The replica does not exist on this node, or its identity differs.
        WrongReplica = 4,
        /// The disk has failed. This is final until the replica is reopened (R15).
        DiskFailed = 5,
        /// A read failed or found damage. The block may be rewritten.
        MediaError = 6,
        /// The pool is full.
        NoSpace = 7,
        /// The request is malformed or out of range.
        Invalid = 8,
        /// The requested map does not exist. Its blocks count as unknown, never as clean (R11).
        NoMap = 9,
        /// The stored data belongs to a different lineage.
        WrongLineage = 10,
        /// The attach token was rejected. `length` holds the reason
        /// ([`crate::authorization::AttachTokenRejection`]).
        NotAuthorised = 11,
        /// The snapshot is not in this node's desired state. The catalogue's request may arrive shortly.
        SnapshotUnknown = 12,
        /// The pool does not support snapshots that share blocks.
        SnapshotUnsupported = 13,
        /// The snapshot could not be created. This does not indicate a fault of the replica.
        SnapshotFailed = 14,
    }
);

impl Kind {
    /// Returns whether the request changes nothing and can be reissued to another in-sync replica.
    pub fn is_read(self) -> bool {
        matches!(self, Self::Read | Self::Extents)
    }
}

/// Bits of [`Header::flags`].
pub mod flags {
    /// The message is a response.
    pub const REPLY: u16 = 1;
    /// Force unit access: the write is durable on response.
    pub const FUA: u16 = 2;
    /// For `Open` and `StoreView`: the replica is in the in-sync set.
    pub const IN_SYNC: u16 = 4;
    /// For `Zero`: deallocate the range.
    pub const DISCARD: u16 = 8;
    /// For `StoreView`: the replica's data is authoritative, so it clears its lost-write marker (R8).
    pub const AUTHORITATIVE: u16 = 16;
    /// In a response: the replica has checksums. Only then may it get `Survey`, `Confirm` or [`DAMAGED`].
    pub const CHECKSUMS: u16 = 32;
    /// In a response: the replica has unconfirmed regions (K7).
    pub const UNCONFIRMED: u16 = 64;
    /// In the response to a `Read`: all sectors match their entries. With `MediaError`: the request was for one
    /// sector of a confirmed region, and `offset` is its entry. For `CopyDigests` and `CopyGather`: treat unverified data
    /// as damaged.
    pub const VERIFIED: u16 = 128;
    /// In the response to a `Read`: another replica should be asked too (K5).
    pub const UNVERIFIED: u16 = 256;
    /// For `Write` and `Zero`: mark the range as damaged. For `Read`: return damaged data too; the response keeps
    /// the flag only if it does (K8). With `MediaError` for a client's read: the replica's source lacks the data (F1).
    pub const DAMAGED: u16 = 512;
    /// No client waits for the request (L3). In a progress notice: the request waits for the source (F3).
    pub const BACKGROUND: u16 = 1024;
    /// In the response to a `Write` or `Flush`: `offset` is the [service time](super::Header::service_time).
    pub const LOADED: u16 = 2048;
    /// All defined flags.
    pub const ALL: u16 = REPLY
        | FUA
        | IN_SYNC
        | DISCARD
        | AUTHORITATIVE
        | CHECKSUMS
        | UNCONFIRMED
        | VERIFIED
        | UNVERIFIED
        | DAMAGED
        | BACKGROUND
        | LOADED;
}

/// The decoded header of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The type of the request. A response repeats it.
    pub kind: Kind,
    /// A combination of [`flags`].
    pub flags: u16,
    /// The volume ID.
    pub volume: VolumeId,
    /// The replica ID.
    pub replica: ReplicaId,
    /// The view in which the request was sent.
    pub view: View,
    /// Matches a response to its request.
    pub op: OpId,
    /// The byte offset for data requests. Other kinds define their own meaning.
    pub offset: u64,
    /// The byte length for data requests. Other kinds define their own meaning.
    pub length: u32,
    /// The result, in a response.
    pub status: Status,
}

impl Header {
    /// Returns the byte range of a data request.
    pub fn range(&self) -> ByteRange {
        ByteRange::new(self.offset, u64::from(self.length))
    }

    /// Returns whether the message is a response.
    pub fn is_reply(&self) -> bool {
        self.flags & flags::REPLY != 0
    }

    /// Returns whether the write must be durable before the response.
    pub fn fua(&self) -> bool {
        self.flags & flags::FUA != 0
    }

    /// Builds the response header for this request.
    #[must_use]
    pub fn reply(&self, status: Status) -> Self {
        Self {
            flags: self.flags | flags::REPLY,
            status,
            ..*self
        }
    }

    /// Builds a progress notice (L1): the message `op` is being transferred. With `op` zero, the replica's requests
    /// wait for their turn on a disk that works.
    pub fn progress_notice(volume: VolumeId, replica: ReplicaId, op: OpId) -> Self {
        Self {
            kind: Kind::Ping,
            flags: flags::REPLY,
            volume,
            replica,
            view: View::default(),
            op: OpId(0),
            offset: op.0,
            length: 0,
            status: Status::Ok,
        }
    }

    /// Builds a progress notice which says that the request `op` waits for the source of a replica that fills (F3).
    pub fn source_notice(volume: VolumeId, replica: ReplicaId, op: OpId) -> Self {
        Self {
            flags: flags::REPLY | flags::BACKGROUND,
            ..Self::progress_notice(volume, replica, op)
        }
    }

    /// Returns the `op` of [`Header::progress_notice`], if this response is one.
    pub fn noticed_op(&self) -> Option<OpId> {
        (self.kind == Kind::Ping && self.op == OpId(0)).then_some(OpId(self.offset))
    }

    /// Adds the service time of a loaded pool to the response to a write or a flush. Other messages stay as they are.
    pub fn set_service_time(&mut self, time: Duration) {
        if matches!(self.kind, Kind::Write | Kind::Flush) && self.status == Status::Ok {
            self.flags |= flags::LOADED;
            self.offset = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        }
    }

    /// Returns the time that the replica's disk takes for a write, if the rest of the latency is due to load (G6).
    pub fn service_time(&self) -> Option<Duration> {
        (self.flags & flags::LOADED != 0).then(|| Duration::from_micros(self.offset))
    }

    /// Builds the response header for a request whose attach token was rejected.
    #[must_use]
    pub fn reject_token(&self, rejection: AttachTokenRejection) -> Self {
        Self {
            length: rejection.code(),
            ..self.reply(Status::NotAuthorised)
        }
    }

    /// Encodes the header for a payload of `payload` bytes with checksum `payload_crc`.
    pub fn encode(&self, payload: u32, payload_crc: u32) -> [u8; HEADER] {
        let mut raw = Raw {
            magic: U32::new(MAGIC),
            version: VERSION,
            kind: self.kind as u8,
            flags: U16::new(self.flags),
            volume: self.volume.0.into_bytes(),
            epoch: U64::new(self.view.epoch.0),
            config: U64::new(self.view.config.0),
            op: U64::new(self.op.0),
            offset: U64::new(self.offset),
            length: U32::new(self.length),
            payload: U32::new(payload),
            replica: U32::new(self.replica.0),
            status: U16::new(self.status as u16),
            features: U16::new(FEATURES | SNAPSHOT_CHANGES),
            payload_crc: U32::new(payload_crc),
            header_crc: U32::ZERO,
        };
        raw.header_crc = U32::new(header_crc(&raw));
        let mut bytes = [0; HEADER];
        bytes.copy_from_slice(raw.as_bytes());
        bytes
    }
}

/// A decoded header with the length and checksum of its payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Framed {
    /// The message header.
    pub header: Header,
    /// The payload length in bytes.
    pub payload: u32,
    /// The CRC32C of the payload.
    pub payload_crc: u32,
}

/// The reason why received bytes are not a valid message. The connection must be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum WireError {
    /// The magic number is wrong, so the peer uses another protocol.
    #[error("not a Stor replication message (magic {0:#010x})")]
    Magic(u32),
    /// The peer uses a different protocol version.
    #[error("unsupported protocol version {0}, expected {VERSION}")]
    Version(u8),
    /// The peer announces these features, which lack some of [`FEATURES`].
    #[error("the peer's release is too old: it has the features {0:#06x}, but needs {FEATURES:#06x}")]
    TooOld(u16),
    /// The header was corrupted in transit.
    #[error("header checksum mismatch: received {found:#010x}, computed {computed:#010x}")]
    HeaderChecksum {
        /// The checksum stored in the header.
        found: u32,
        /// The checksum computed from the header.
        computed: u32,
    },
    /// The payload was corrupted in transit.
    #[error("payload checksum mismatch: computed {found:#010x}, expected {expected:#010x}")]
    PayloadChecksum {
        /// The checksum computed from the received payload.
        found: u32,
        /// The checksum stored in the header.
        expected: u32,
    },
    /// A header field has an unknown value.
    #[error("unknown value {value} in header field {field}")]
    Code {
        /// The name of the field.
        field: &'static str,
        /// The unknown value.
        value: u64,
    },
    /// The payload exceeds the size limit.
    #[error("payload of {0} bytes exceeds the limit of {MAX_PAYLOAD} bytes")]
    TooLong(u32),
    /// A header field is invalid for this kind of message.
    #[error("malformed {0:?} message")]
    Malformed(Kind),
}

impl TryFrom<&[u8; HEADER]> for Framed {
    type Error = WireError;

    fn try_from(bytes: &[u8; HEADER]) -> Result<Self, WireError> {
        let raw = Raw::read_from_bytes(bytes).map_err(|_| WireError::Magic(0))?;
        if raw.magic.get() != MAGIC {
            return Err(WireError::Magic(raw.magic.get()));
        }
        let (found, computed) = (raw.header_crc.get(), header_crc(&raw));
        if found != computed && !mutation!(HeaderNotChecked) {
            return Err(WireError::HeaderChecksum { found, computed });
        }
        if raw.version != VERSION {
            return Err(WireError::Version(raw.version));
        }
        if raw.features.get() & FEATURES != FEATURES {
            return Err(WireError::TooOld(raw.features.get()));
        }
        if raw.flags.get() & !flags::ALL != 0 {
            return Err(WireError::Code {
                field: "flags",
                value: u64::from(raw.flags.get()),
            });
        }
        if raw.payload.get() > MAX_PAYLOAD {
            return Err(WireError::TooLong(raw.payload.get()));
        }
        let header = Header {
            kind: Kind::try_from(raw.kind)?,
            flags: raw.flags.get(),
            volume: VolumeId(uuid::Uuid::from_bytes(raw.volume)),
            replica: ReplicaId(raw.replica.get()),
            view: View {
                epoch: Epoch(raw.epoch.get()),
                config: ConfigSeq(raw.config.get()),
            },
            op: OpId(raw.op.get()),
            offset: raw.offset.get(),
            length: raw.length.get(),
            status: Status::try_from(raw.status.get())?,
        };
        let framed = Self {
            header,
            payload: raw.payload.get(),
            payload_crc: raw.payload_crc.get(),
        };
        if framed.well_formed() {
            Ok(framed)
        } else {
            Err(WireError::Malformed(header.kind))
        }
    }
}

impl Framed {
    /// Verifies the payload against the checksum in the header, and returns the checksum.
    pub fn check(&self, payload: &[u8]) -> Result<u32, WireError> {
        self.check_crc(crc32c(payload))
    }

    /// Like [`Framed::check`], for a payload whose CRC32C is `found`.
    //= docs/dev/replication.md#R14
    pub fn check_crc(&self, found: u32) -> Result<u32, WireError> {
        let expected = self.payload_crc;
        if found == expected || mutation!(PayloadNotChecked) {
            Ok(found)
        } else {
            Err(WireError::PayloadChecksum { found, expected })
        }
    }

    /// Returns whether the payload length is valid for the kind. A write request and a successful read
    /// response carry exactly their data. Other messages carry no volume data.
    fn well_formed(&self) -> bool {
        let header = &self.header;
        let data = if header.status == Status::Ok {
            header.length
        } else {
            0
        };
        match (header.kind, header.is_reply()) {
            (Kind::Write, false) => self.payload == header.length && header.status == Status::Ok,
            (Kind::Read | Kind::Echo, true) => self.payload == data,
            (Kind::CopyInspect, true) => {
                u64::from(self.payload) == u64::from(data) + u64::from(data) / SECTOR
            }
            (Kind::Fill, is_reply) => is_reply || self.payload <= MAX_CONTROL,
            (Kind::Echo, false) => self.payload.max(header.length) <= MAX_ECHO,
            (Kind::CopyGather, true) => self.payload as usize <= data as usize + DIGEST,
            (Kind::Extents | Kind::CopyChanges, true) | (Kind::CopyGather, false) => {
                self.payload as usize <= MAX_EXTENTS * EXTENT_SIZE
            }
            (Kind::Digest, true) => self.payload as usize <= digest::MAX_RESPONSE_SIZE,
            (Kind::Snapshot, true) => self.payload as usize <= SNAPSHOT_STARTED.len(),
            (
                Kind::Write
                | Kind::Zero
                | Kind::Flush
                | Kind::Ping
                | Kind::Close
                | Kind::ClearMap
                | Kind::Clean
                | Kind::StoreView
                | Kind::PutMap
                | Kind::Confirm
                | Kind::MaySnapshot
                | Kind::OpenCopy
                | Kind::CopySkipHole
                | Kind::Secondary
                | Kind::Serve,
                true,
            )
            | (
                Kind::Read
                | Kind::Extents
                | Kind::Zero
                | Kind::Flush
                | Kind::Ping
                | Kind::Close
                | Kind::CopyDigests
                | Kind::CopyInspect
                | Kind::CopySkipHole
                | Kind::Digest
                | Kind::Survey,
                false,
            ) => self.payload == 0,
            (Kind::Open | Kind::Secondary | Kind::Serve, false) => self.payload <= MAX_TOKEN_SIZE,
            (Kind::OpenCopy, false) => (SNAPSHOT_ID..=SNAPSHOT_ID + MAX_TOKEN_SIZE).contains(&self.payload),
            (Kind::MaySnapshot | Kind::Snapshot | Kind::CopyChanges, false) => self.payload == SNAPSHOT_ID,
            (Kind::Open | Kind::GetMap | Kind::CopyDigests | Kind::Survey, true)
            | (
                Kind::GetMap | Kind::StoreView | Kind::Clean | Kind::ClearMap | Kind::PutMap | Kind::Confirm,
                false,
            ) => self.payload <= MAX_CONTROL,
        }
    }
}

/// [`Header::length`] of a [`Kind::GetMap`] for the dirty map.
pub const DIRTY_MAP: u32 = u32::MAX;

/// Size of a snapshot ID in bytes.
pub const SNAPSHOT_ID: u32 = 16;

/// Size of a block digest in bytes.
pub const DIGEST: usize = 32;

/// Maximum payload size of a [`Kind::Echo`] and of its response.
pub const MAX_ECHO: u32 = 1 << 20;

/// Maximum size of an attach token in bytes.
pub const MAX_TOKEN_SIZE: u32 = 512;

/// Maximum payload size of a control message, which carries no volume data.
pub const MAX_CONTROL: u32 = 1 << 20;

/// Computes the CRC32C (Castagnoli) that is used on the wire and in metadata pages.
pub fn crc32c(bytes: &[u8]) -> u32 {
    u32::try_from(crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, bytes) & 0xffff_ffff).unwrap_or_default()
}

/// Returns whether the sender of a header has the feature `bit`.
pub fn announces(header: &[u8; HEADER], bit: u16) -> bool {
    Raw::ref_from_bytes(header).is_ok_and(|raw| raw.features.get() & bit != 0)
}

fn header_crc(raw: &Raw) -> u32 {
    let bytes = raw.as_bytes();
    crc32c(bytes.get(..HEADER - 4).unwrap_or_default())
}
