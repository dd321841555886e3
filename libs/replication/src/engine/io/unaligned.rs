//! Splitting of unaligned client requests, which come from volumes with 512-byte logical sectors (R17).
//!
//! A read or an extent query is widened to whole 4 KiB sectors, and its result is trimmed. A write becomes up
//! to three parts: the whole sectors in its middle, and a partial write at each end. The parts are requests
//! of their own. They request their range locks in one step, and keep them until the last part is done, so no
//! other client request gets between them.
//!
//! Sequential unaligned writes have a sector in common with each neighbour, so they would run one at a time, with two
//! reads each. A write that starts where an incomplete one ends therefore *follows* it: it waits in no lock's queue, and
//! starts together with the other followers, as one write.

use std::collections::BTreeMap;
use std::ops::Range;

use super::locks::Holder;
use crate::body::Payload;
use crate::engine::{Command, Engine, FIRST_PART_IO, IoError, Request};
use crate::extents::{Extent, MAX_RANGE};
use crate::ids::IoId;
use crate::range::{ByteRange, MAX_REQUEST, SECTOR};
use crate::time::Time;

/// The most bytes and requests that are joined into one write.
const MAX_JOINED: (u64, usize) = (512 << 10, 64);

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
    /// The further client writes that this one includes.
    joined: Vec<IoId>,
    /// For a write: the adjacent writes that follow it, in order.
    followers: Option<Vec<(IoId, Request<P>)>>,
}

impl<P> Split<P> {
    /// The range of the followers.
    fn followed(&self) -> Option<ByteRange> {
        let last = self
            .followers
            .as_ref()?
            .last()
            .and_then(|(_, request)| request.range());
        let end = last.map_or(self.range.end(), ByteRange::end);
        Some(ByteRange::new(self.range.end(), end - self.range.end()))
    }
}

/// The unaligned client requests in flight.
#[derive(Debug)]
pub(in crate::engine) struct Splits<P> {
    requests: BTreeMap<IoId, Split<P>>,
    /// The client request of each part.
    parts: BTreeMap<IoId, IoId>,
    /// The parts of completed requests whose locks are still to be released.
    to_unlock: Vec<IoId>,
    /// The followers of completed writes, until the end of the step.
    due: Vec<Vec<(IoId, Request<P>)>>,
    created: u64,
}

impl<P> Default for Splits<P> {
    fn default() -> Self {
        Self {
            requests: BTreeMap::new(),
            parts: BTreeMap::new(),
            to_unlock: Vec::new(),
            due: Vec::new(),
            created: 0,
        }
    }
}

impl<P: Payload> Splits<P> {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// The number of writes that follow another.
    pub(in crate::engine) fn followers(&self) -> usize {
        let waiting = self.requests.values().flat_map(|split| &split.followers);
        waiting.chain(&self.due).map(Vec::len).sum()
    }

    /// Records the result of a part. After the last part, completes the client's requests and returns their followers.
    fn complete(
        &mut self,
        part: IoId,
        result: Result<Option<P>, IoError>,
        out: &mut Vec<Command<P>>,
    ) -> Option<Vec<(IoId, Request<P>)>> {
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
        for io in [io].into_iter().chain(split.joined) {
            out.push(Command::Complete {
                io,
                result: result.clone(),
            });
        }
        split.followers
    }

    /// Returns the completion of an extent query, which has one part.
    fn complete_extents(&mut self, part: IoId, extents: &[Extent]) -> Option<Command<P>> {
        let io = self.parts.remove(&part)?;
        let extents = trim(extents, self.requests.remove(&io)?.range);
        Some(Command::CompleteExtents { io, extents })
    }
}

impl<P: Payload> Engine<P> {
    /// Lets an unaligned write follow the one that ends where it starts. Returns any other request, after it has started
    /// the followers that must take effect before it.
    pub(super) fn follow(
        &mut self,
        now: Time,
        io: IoId,
        request: Request<P>,
        out: &mut Vec<Command<P>>,
    ) -> Option<Request<P>> {
        let Some(range) = request.range().filter(|_| !self.splits.is_empty()) else {
            return Some(request);
        };
        let overlaps = |split: &&mut Split<P>| {
            split
                .followed()
                .is_some_and(|all| all.len > 0 && all.overlaps(range))
        };
        let earlier = self.splits.requests.values_mut().filter(overlaps);
        for followers in earlier
            .filter_map(|split| split.followers.take())
            .collect::<Vec<_>>()
        {
            self.accept_joined(now, followers, out);
        }
        let may_follow = matches!(request, Request::Write { .. }) && !range.offset.is_multiple_of(SECTOR);
        let leader = self.splits.requests.values_mut().find(|split| {
            may_follow
                && split
                    .followed()
                    .is_some_and(|all| all.end() == range.offset && all.len + range.len <= MAX_JOINED.0)
        });
        match leader.and_then(|split| split.followers.as_mut()) {
            Some(followers) if followers.len() < MAX_JOINED.1 => {
                followers.push((io, request));
                None
            }
            _ => Some(request),
        }
    }

    /// Starts the followers of the writes that have completed.
    pub(in crate::engine) fn start_followers(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        while let Some(followers) = self.splits.due.pop() {
            self.accept_joined(now, followers, out);
        }
    }

    /// Accepts adjacent writes as one.
    fn accept_joined(&mut self, now: Time, writes: Vec<(IoId, Request<P>)>, out: &mut Vec<Command<P>>) {
        let (ios, requests): (Vec<IoId>, Vec<_>) = writes.into_iter().unzip();
        if let Some(((io, joined), request)) = ios.split_first().zip(join(&requests))
            && let Some(range) = request.range()
        {
            self.accept_unaligned(now, (*io, joined.to_vec()), range, &request, out);
        }
    }

    /// Accepts a client request for the unaligned `range`, which includes the `joined` ones.
    //= docs/dev/replication.md#R17
    pub(super) fn accept_unaligned(
        &mut self,
        now: Time,
        (io, joined): (IoId, Vec<IoId>),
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
            joined,
            followers: matches!(request, Request::Write { .. }).then(Vec::new),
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
        } else if let Some(followers) = self
            .splits
            .complete(io, result, out)
            .filter(|all| !all.is_empty())
        {
            self.splits.due.push(followers);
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

/// Returns one write in place of adjacent ones. Joining halves copies each byte only a few times.
fn join<P: Payload>(writes: &[Request<P>]) -> Option<Request<P>> {
    let (first, second) = match writes {
        [Request::Write { range, data, fua }] => {
            return Some(Request::Write {
                range: *range,
                data: data.clone(),
                fua: *fua,
            });
        }
        [] | [_] => return None,
        _ => writes.split_at(writes.len() / 2),
    };
    match (join(first)?, join(second)?) {
        (
            Request::Write { range, data, fua },
            Request::Write {
                range: next,
                data: more,
                fua: next_fua,
            },
        ) => Some(Request::Write {
            range: ByteRange::new(range.offset, range.len + next.len),
            data: data.joined(&more),
            fua: fua || next_fua,
        }),
        _ => None,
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
