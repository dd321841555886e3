//! Encoding of replies in the transmission phase.
//!
//! Headers are arrays, so a reply with data is one `writev` of the header and the caller's buffer.
//! [`success`], [`rejection`] and [`failure`] produce a reply that is valid for the negotiated mode. With the
//! other functions, the caller must choose between simple and structured replies.

use zerocopy::byteorder::network_endian::{U16, U32, U64};
use zerocopy::{Immutable, IntoBytes};

use super::negotiation::{ContextId, Negotiated};
use super::request::{Command, Cookie, ErrorCode, Rejection, Request};

/// Maximum number of extents in one reply to `BLOCK_STATUS`. A reply may cover less than the requested range;
/// the client then requests the rest.
pub const MAX_EXTENTS: usize = 4096;

/// Maximum length in bytes of the message in an error chunk.
const MAX_MESSAGE: usize = 1024;

const SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;
pub(super) const STRUCTURED_REPLY_MAGIC: u32 = 0x668E_33EF;

const NONE: u16 = 0;
const OFFSET_DATA: u16 = 1;
const OFFSET_HOLE: u16 = 2;
pub(super) const BLOCK_STATUS: u16 = 5;
const ERROR: u16 = (1 << 15) | 1;

#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct Simple {
    magic: U32,
    error: U32,
    cookie: U64,
}

#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct Chunk {
    magic: U32,
    flags: U16,
    kind: U16,
    cookie: U64,
    length: U32,
}

impl Chunk {
    fn new(cookie: Cookie, kind: u16, done: bool, length: u32) -> Self {
        Self {
            magic: STRUCTURED_REPLY_MAGIC.into(),
            flags: u16::from(done).into(),
            kind: kind.into(),
            cookie: cookie.0.into(),
            length: length.into(),
        }
    }
}

#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct DataChunk {
    chunk: Chunk,
    offset: U64,
}

#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct HoleChunk {
    chunk: Chunk,
    offset: U64,
    length: U32,
}

/// Encodes a simple reply, with or without an error. For a successful read, the data follows.
pub fn simple(cookie: Cookie, error: Option<ErrorCode>) -> [u8; 16] {
    let error = error.map_or(0, |error| error as u32);
    let wire = Simple {
        magic: SIMPLE_REPLY_MAGIC.into(),
        error: error.into(),
        cookie: cookie.0.into(),
    };
    zerocopy::transmute!(wire)
}

/// Encodes the header of an `OFFSET_DATA` chunk, which `length` bytes of data follow. The range must be
/// non-empty and within the request. `done` marks the last chunk; the request cannot fail after it.
pub fn read_data(cookie: Cookie, done: bool, offset: u64, length: u32) -> [u8; 28] {
    // Cannot overflow: a chunk is at most the export's maximum payload.
    let chunk = Chunk::new(cookie, OFFSET_DATA, done, length.saturating_add(8));
    zerocopy::transmute!(DataChunk {
        chunk,
        offset: offset.into()
    })
}

/// Encodes an `OFFSET_HOLE` chunk for `length` bytes of zeroes. The range must be non-empty and within the
/// request.
pub fn hole(cookie: Cookie, done: bool, offset: u64, length: u32) -> [u8; 32] {
    let chunk = Chunk::new(cookie, OFFSET_HOLE, done, 12);
    zerocopy::transmute!(HoleChunk {
        chunk,
        offset: offset.into(),
        length: length.into()
    })
}

/// Encodes a `NONE` chunk, which completes the request. Like all chunks, it requires structured replies.
pub fn none(cookie: Cookie) -> [u8; 20] {
    zerocopy::transmute!(Chunk::new(cookie, NONE, true, 0))
}

/// Encodes the success reply to a request that returns no data. It is a simple reply even if structured
/// replies were negotiated; the protocol allows this, and it saves four bytes.
pub fn success(cookie: Cookie) -> [u8; 16] {
    simple(cookie, None)
}

/// Appends the reply to a request that [`Request::check`] rejected.
pub fn rejection(negotiated: &Negotiated, cookie: Cookie, rejected: Rejection, out: &mut Vec<u8>) {
    failure(negotiated, cookie, rejected.error, rejected.reason, out);
}

/// Appends the reply to a failed request. `message` is human-readable and is omitted from a simple reply.
pub fn failure(negotiated: &Negotiated, cookie: Cookie, error: ErrorCode, message: &str, out: &mut Vec<u8>) {
    if !negotiated.structured {
        out.extend(simple(cookie, Some(error)));
        return;
    }
    let message = message
        .get(..message.floor_char_boundary(MAX_MESSAGE))
        .unwrap_or_default();
    // The length fits: the message was truncated to MAX_MESSAGE above.
    let length = u16::try_from(message.len()).unwrap_or(0);
    out.extend_from_slice(Chunk::new(cookie, ERROR, true, 6 + u32::from(length)).as_bytes());
    out.extend((error as u32).to_be_bytes());
    out.extend(length.to_be_bytes());
    out.extend_from_slice(message.as_bytes());
}

/// The state of an extent in the `base:allocation` context.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum ExtentState {
    /// Allocated, or the state is unknown.
    Data = 0,
    /// Not allocated; reads as zeroes.
    Hole = 0b11,
    /// Allocated; reads as zeroes.
    Zero = 0b10,
}

/// An extent of the range in a `BLOCK_STATUS` request. Extents are consecutive and start at the request's
/// offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Extent {
    /// Length in bytes.
    pub length: u64,
    /// Allocation state.
    pub state: ExtentState,
}

/// Appends the reply to a `BLOCK_STATUS` request. Adjacent extents with the same state are merged. The list
/// is truncated at the end of the request, at [`MAX_EXTENTS`], or after the first extent if the client
/// requested only one. If there are no extents, the whole range is reported as data, which is always safe.
pub fn block_status(
    context: ContextId,
    request: &Request,
    extents: impl IntoIterator<Item = Extent>,
    out: &mut Vec<u8>,
) {
    let max_extents = if request.command == (Command::BlockStatus { req_one: true }) {
        1
    } else {
        MAX_EXTENTS
    };
    let mut remaining = request.length;
    let mut descriptors: Vec<(u32, ExtentState)> = Vec::new();
    for extent in extents {
        let length = u32::try_from(extent.length).unwrap_or(u32::MAX).min(remaining);
        if length == 0 {
            continue;
        }
        if let Some((previous_length, _)) = descriptors.last_mut().filter(|(_, state)| *state == extent.state)
        {
            *previous_length += length;
        } else if descriptors.len() == max_extents {
            break;
        } else {
            descriptors.push((length, extent.state));
        }
        remaining -= length;
        if remaining == 0 {
            break;
        }
    }
    if descriptors.is_empty() {
        descriptors.push((request.length, ExtentState::Data));
    }
    // The count fits: it is at most MAX_EXTENTS.
    let count = u32::try_from(descriptors.len()).unwrap_or(u32::MAX);
    out.extend_from_slice(Chunk::new(request.cookie, BLOCK_STATUS, true, 4 + 8 * count).as_bytes());
    out.extend(context.0.to_be_bytes());
    for (length, state) in descriptors {
        out.extend(length.to_be_bytes());
        out.extend((state as u32).to_be_bytes());
    }
}
