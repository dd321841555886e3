//! Splitting of unaligned client requests, which come from volumes with 512-byte logical sectors (R17).
//!
//! A read or an extent query is widened to whole 4 KiB sectors, and its result is trimmed. A write becomes up
//! to three parts: the whole sectors in its middle, and a partial write at each end. The parts are requests
//! of their own. They request their range locks in one step, and keep them until the last part is done, so no
//! other client request gets between them.

use std::collections::BTreeMap;
use std::ops::Range;

use super::locks::Holder;
use crate::body::Payload;
use crate::engine::{Command, Engine, FIRST_PART_IO, IoError, Request};
use crate::extents::{Extent, MAX_RANGE};
use crate::ids::IoId;
use crate::range::{ByteRange, MAX_REQUEST, SECTOR};
use crate::time::Time;

/// An unaligned client request that waits for its parts.
#[derive(Debug)]
struct Split<P> {
    range: ByteRange,
    /// The IDs of all its parts.
    parts: Range<u64>,
    remaining: usize,
    /// The parts that are done, but still hold their locks.
    locked: Vec<IoId>,
    error: Option<IoError>,
    /// The data of the completed parts of a read. The IDs are in the order of their offsets.
    data: BTreeMap<IoId, P>,
}

/// The unaligned client requests in flight.
#[derive(Debug)]
pub(in crate::engine) struct Splits<P> {
    requests: BTreeMap<IoId, Split<P>>,
    /// The client request of each part.
    parts: BTreeMap<IoId, IoId>,
    /// The parts of completed requests whose locks are still to be released.
    to_unlock: Vec<IoId>,
    created: u64,
}

impl<P> Default for Splits<P> {
    fn default() -> Self {
        Self {
            requests: BTreeMap::new(),
            parts: BTreeMap::new(),
            to_unlock: Vec::new(),
            created: 0,
        }
    }
}

impl<P: Payload> Splits<P> {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Records the result of a part. After the last part, returns the completion of the client's request.
    fn complete(&mut self, part: IoId, result: Result<Option<P>, IoError>) -> Option<Command<P>> {
        let io = *self.parts.get(&part)?;
        let split = self.requests.get_mut(&io)?;
        match result {
            Ok(data) => split.data.extend(data.map(|data| (part, data))),
            Err(error) => split.error = Some(error),
        }
        split.remaining -= 1;
        if split.remaining > 0 {
            return None;
        }
        let split = self.requests.remove(&io)?;
        for part in split.parts {
            self.parts.remove(&IoId(part));
        }
        self.to_unlock.extend(split.locked);
        let wanted = ByteRange::new(split.range.offset % SECTOR, split.range.len);
        let data = split.data.into_values().reduce(|first, next| first.joined(&next));
        let result = match split.error {
            Some(error) => Err(error),
            None => Ok(data.map(|data| data.slice(wanted))),
        };
        Some(Command::Complete { io, result })
    }

    /// Returns the completion of an extent query, which has one part.
    fn complete_extents(&mut self, part: IoId, extents: &[Extent]) -> Option<Command<P>> {
        let io = self.parts.remove(&part)?;
        let extents = trim(extents, self.requests.remove(&io)?.range);
        Some(Command::CompleteExtents { io, extents })
    }
}

impl<P: Payload> Engine<P> {
    /// Accepts a client request for the unaligned `range`.
    //= docs/dev/replication.md#R17
    pub(super) fn accept_unaligned(
        &mut self,
        now: Time,
        io: IoId,
        range: ByteRange,
        request: &Request<P>,
        out: &mut Vec<Command<P>>,
    ) {
        let parts = parts(request);
        let first = FIRST_PART_IO + self.splits.created;
        let split = Split {
            range,
            parts: first..first + parts.len() as u64,
            remaining: parts.len(),
            locked: Vec::new(),
            error: None,
            data: BTreeMap::new(),
        };
        self.splits.requests.insert(io, split);
        for request in parts {
            let part = IoId(FIRST_PART_IO + self.splits.created);
            self.splits.created += 1;
            self.splits.parts.insert(part, io);
            self.accept(now, part, request, out);
        }
    }

    /// Reports the result of a client request, or of a part of one.
    pub(in crate::engine) fn complete(
        &mut self,
        io: IoId,
        result: Result<Option<P>, IoError>,
        out: &mut Vec<Command<P>>,
    ) {
        if io.0 < FIRST_PART_IO {
            out.push(Command::Complete { io, result });
        } else {
            out.extend(self.splits.complete(io, result));
        }
    }

    /// Releases the lock of a write that is done, unless it is a part of an incomplete request. The client repeats
    /// such a request after an engine crash, which would undo any write that had passed the part.
    //= docs/dev/replication.md#R17
    pub(super) fn unlock_write(&mut self, now: Time, io: IoId, out: &mut Vec<Command<P>>) {
        let mut granted = Vec::new();
        let splits = &mut self.splits;
        if let Some(split) = splits.parts.get(&io).and_then(|of| splits.requests.get_mut(of)) {
            split.locked.push(io);
            self.locks.admit_background(Holder::Io(io), &mut granted);
        } else {
            for io in splits.to_unlock.drain(..).chain([io]) {
                self.locks.release(Holder::Io(io), &mut granted);
            }
        }
        self.begin_granted(now, granted, out);
    }

    /// Like [`Self::complete`], for a successful extent query.
    pub(super) fn complete_extents(&mut self, io: IoId, extents: Vec<Extent>, out: &mut Vec<Command<P>>) {
        if io.0 < FIRST_PART_IO {
            out.push(Command::CompleteExtents { io, extents });
        } else {
            out.extend(self.splits.complete_extents(io, &extents));
        }
    }
}

/// Returns the parts of an unaligned request, in the order of their offsets.
fn parts<P: Payload>(request: &Request<P>) -> Vec<Request<P>> {
    let sector_boundaries = |range: ByteRange| {
        let first = range.offset.next_multiple_of(SECTOR);
        cut(range, [first, range.end() - range.end() % SECTOR])
    };
    match *request {
        Request::Read(range) => {
            // Widening can take a read past the size that replicas accept.
            let wide = range.widened();
            let pieces = cut(wide, [wide.offset + u64::from(MAX_REQUEST)]);
            pieces.map(Request::Read).collect()
        }
        Request::Extents(range) => {
            let wide = range.widened();
            let len = wide.len.min(u64::from(MAX_RANGE));
            vec![Request::Extents(ByteRange::new(wide.offset, len))]
        }
        Request::Write { range, ref data, fua } => sector_boundaries(range)
            .map(|part| Request::Write {
                range: part,
                data: data.slice(ByteRange::new(part.offset - range.offset, part.len)),
                fua,
            })
            .collect(),
        Request::Zero { range, discard, fua } => sector_boundaries(range)
            .map(|range| Request::Zero { range, discard, fua })
            .collect(),
        Request::Flush => vec![Request::Flush],
    }
}

/// Cuts `range` at those of the `offsets` that lie inside it and are above the offsets before them.
fn cut<const N: usize>(range: ByteRange, offsets: [u64; N]) -> impl Iterator<Item = ByteRange> {
    let mut from = range.offset;
    offsets.into_iter().chain([range.end()]).filter_map(move |to| {
        let to = to.clamp(from, range.end());
        let piece = ByteRange::new(from, to - from);
        from = to;
        (piece.len > 0).then_some(piece)
    })
}

/// Trims the extents of the widened `range` to `range`.
fn trim(extents: &[Extent], range: ByteRange) -> Vec<Extent> {
    let mut end = range.widened().offset;
    let mut trimmed = Vec::new();
    for extent in extents {
        let start = end.max(range.offset);
        end += u64::from(extent.length);
        let length = u32::try_from(end.min(range.end()).saturating_sub(start)).unwrap_or(extent.length);
        trimmed.extend((length > 0).then_some(Extent { length, ..*extent }));
    }
    if trimmed.is_empty() {
        trimmed.push(Extent::data(range.len));
    }
    trimmed
}
