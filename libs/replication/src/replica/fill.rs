//! A replica that serves while it fills from a source (F1 to F3).
//!
//! Its content is the source, overlaid by its writes. That is the same on every replica, whatever each has fetched, so
//! no other rule knows of the fill. A request waits here until the blocks that it needs are present.
//!
//! Non-goal: reaching the source. The driver fetches what [`Command::Fetch`] asks for, and the rest at its own pace.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::maps::FillMap;
use super::{Command, Content, DiskAction, DiskError, NO_SESSION, Parked, Piece, Replica, reply};
use crate::bitmap::{Bitmap, runs};
use crate::body::{Body, Payload};
use crate::checksum::Mode;
use crate::extents::Extent;
use crate::ids::{ConnId, OpId};
use crate::metadata_format::Source;
use crate::range::{BLOCK, ByteRange};
use crate::time::Time;
use crate::wire::{Header, Kind, Status, flags};

/// Fetched blocks are flushed after this time, unless a write waits for that. A crash repeats as much of the download.
const FLUSH_DELAY: Duration = Duration::from_secs(1);
/// The interval at which waiting requests repeat their fetches, and their engine gets a notice.
const REMINDER_INTERVAL: Duration = Duration::from_millis(500);
/// An operation that has been on the disk for this long may hang, so the engine gets no notice (L1).
const SUSPICIOUS_AFTER: Duration = Duration::from_secs(1);

/// The requests and disk operations of a fill.
#[derive(Debug)]
pub(super) struct Fill<P> {
    /// Requests that wait for the source. They are not in flight, so no promise waits for them (R4).
    pub(super) waiting: Vec<Parked<P>>,
    /// Whether one of them may be able to start.
    has_advanced: bool,
    remind_at: Option<Time>,
    /// Completed writes whose responses wait for the fill map, with their blocks.
    unrecorded: Vec<(u64, Range<u64>)>,
    /// The writes of pieces in flight, each with the number of its piece.
    writes: BTreeMap<u64, (u64, Range<u64>)>,
    /// The result so far of each piece that has such writes.
    results: BTreeMap<u64, Result<(), DiskError>>,
    flush: Option<u64>,
    flush_at: Option<Time>,
}

impl<P> Default for Fill<P> {
    fn default() -> Self {
        Self {
            waiting: Vec::new(),
            has_advanced: false,
            remind_at: None,
            unrecorded: Vec::new(),
            writes: BTreeMap::new(),
            results: BTreeMap::new(),
            flush: None,
            flush_at: None,
        }
    }
}

impl<P> Fill<P> {
    /// The number of its operations in flight. They belong to no epoch, and never overlap a write of one.
    pub(super) fn operations(&self) -> usize {
        self.writes.len() + usize::from(self.flush.is_some())
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        let remind_at = self.remind_at.filter(|_| !self.waiting.is_empty());
        [remind_at, self.flush_at.filter(|_| self.flush.is_none())]
            .into_iter()
            .flatten()
            .min()
    }

    pub(super) fn flush_now(&mut self, now: Time) {
        self.flush_at = self.flush_at.map(|_| now);
    }

    fn is_writing(&self, blocks: &Range<u64>) -> bool {
        self.writes.values().any(|(_, own)| overlap(own, blocks))
    }
}

fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

fn is_write(header: &Header) -> bool {
    matches!(header.kind, Kind::Write | Kind::Zero)
}

impl<P: Payload> Replica<P> {
    /// Returns the blocks that the replica lacks, until its fill has ended.
    pub fn missing_blocks(&self) -> Option<&Bitmap> {
        self.maps.fill.as_ref().map(FillMap::missing)
    }

    /// Returns the blocks of the source that `range` covers completely.
    fn whole_blocks(&self, range: ByteRange) -> Range<u64> {
        let source = self.superblock.source.filter(|source| range.end() >= source.size);
        range.offset.div_ceil(BLOCK)..source.map_or(range.end() / BLOCK, Source::blocks)
    }

    /// Returns the runs of blocks that must be fetched before a request can start.
    //= docs/dev/replication.md#F1
    fn lacking(&self, header: &Header) -> Vec<Range<u64>> {
        let Some(missing) = self.missing_blocks() else {
            return Vec::new();
        };
        let (blocks, whole) = (header.range().units(BLOCK), self.whole_blocks(header.range()));
        let is_replaced =
            |block: &u64| is_write(header) && (whole.contains(block) || mutation!(PartialWriteNotFetched));
        runs(blocks.filter(|block| missing.get(*block) && !is_replaced(block)))
    }

    fn must_wait(&self, header: &Header) -> bool {
        let is_racing = is_write(header) && self.fill.is_writing(&header.range().units(BLOCK));
        (is_racing && !mutation!(WriteBesideFetch)) || !self.lacking(header).is_empty()
    }

    /// Returns a request that may go to the disk. Any other waits for the source.
    pub(super) fn pass_fill(&mut self, request: Parked<P>, out: &mut Vec<Command<P>>) -> Option<Parked<P>> {
        if self.maps.fill.is_none() || !self.must_wait(&request.header) {
            return Some(request);
        }
        out.extend(self.lacking(&request.header).into_iter().map(Command::Fetch));
        self.send_notice(request.conn, request.header.op, out);
        if self.fill.waiting.is_empty() {
            self.fill.remind_at = Some(request.arrived + REMINDER_INTERVAL);
        }
        self.fill.waiting.push(request);
        None
    }

    fn send_notice(&self, conn: ConnId, op: OpId, out: &mut Vec<Command<P>>) {
        let (header, body) = (Header::source_notice(self.volume, self.id, op), Body::None);
        out.push(Command::Reply { conn, header, body });
    }

    /// Returns the start of `range` that the disk can tell the holes of, or else the missing data there. The choice
    /// precedes the query, because a block that arrives meanwhile would be reported as the hole that it was.
    pub(super) fn present_prefix(&self, range: ByteRange) -> Result<ByteRange, Extent> {
        let blocks = range.units(BLOCK);
        let Some(missing) = self.missing_blocks().filter(|_| !mutation!(MissingIsHole)) else {
            return Ok(range);
        };
        let is_missing = missing.get(blocks.start);
        let other = blocks.into_iter().find(|block| missing.get(*block) != is_missing);
        let len = other.map_or(range.len, |block| block * BLOCK - range.offset);
        if is_missing {
            Err(Extent::data(len))
        } else {
            Ok(ByteRange::new(range.offset, len))
        }
    }

    pub(super) fn is_fill_durable(&self, range: ByteRange) -> bool {
        self.maps
            .fill
            .as_ref()
            .is_none_or(|map| map.is_durable(range.units(BLOCK)))
    }

    /// Writes the blocks of a piece that are still missing.
    pub(super) fn fetched(
        &mut self,
        now: Time,
        (id, piece): (u64, Piece<P>),
        is_background: bool,
        out: &mut Vec<Command<P>>,
    ) {
        let (range, blocks) = (piece.range, self.whole_blocks(piece.range));
        let size = self.superblock.source.map(|source| source.size);
        if self.superblock.failed
            || size.is_some_and(|size| ByteRange::of_blocks(blocks.clone(), size) != range)
        {
            let result = Err(DiskError::Failed);
            return out.push(Command::PieceDone { id, result });
        }
        let has_table = self.superblock.checksums != Mode::Off
            && self.checksums.wanted
            && self.maps.is_superblock_stored();
        match (&piece.content, &mut self.maps.fill) {
            (_, None) => {}
            (Content::Hole, Some(map)) => {
                map.note_hole(blocks);
                self.fill.has_advanced = true;
            }
            (content, Some(_))
                if matches!(
                    (content, has_table),
                    (Content::Unobtainable, _) | (Content::Damaged, false)
                ) =>
            {
                self.reject_waiting(
                    |header| header.kind == Kind::Read,
                    &blocks,
                    Status::MediaError,
                    out,
                );
            }
            (_, Some(_)) => {
                for run in self.writable(blocks) {
                    let op = self.write_piece(
                        now,
                        &piece,
                        ByteRange::of_blocks(run.clone(), range.end()),
                        is_background,
                        out,
                    );
                    self.fill.writes.insert(op, (id, run));
                    self.fill.results.insert(id, Ok(()));
                }
            }
        }
        if !self.fill.results.contains_key(&id) {
            out.push(Command::PieceDone { id, result: Ok(()) });
        }
    }

    /// Returns the runs of `blocks` that are missing, and that nothing is writing.
    //= docs/dev/replication.md#F1
    fn writable(&self, blocks: Range<u64>) -> Vec<Range<u64>> {
        let writes = self
            .disk
            .values()
            .filter(|op| is_write(&op.header) && !mutation!(FetchBesideWrite));
        let mut busy: Vec<_> = writes.map(|op| op.header.range().units(BLOCK)).collect();
        busy.retain(|other| overlap(other, &blocks));
        let is_missing =
            |block| self.missing_blocks().is_some_and(|missing| missing.get(block)) || mutation!(LateFetch);
        runs(blocks.filter(|block| is_missing(*block) && !busy.iter().any(|other| other.contains(block))))
    }

    fn write_piece(
        &mut self,
        now: Time,
        piece: &Piece<P>,
        range: ByteRange,
        is_background: bool,
        out: &mut Vec<Command<P>>,
    ) -> u64 {
        let (kind, flags, action) = if let Content::Data(data) = &piece.content {
            let data = data.slice(ByteRange::new(range.offset - piece.range.offset, range.len));
            (
                Kind::Write,
                0,
                DiskAction::Write {
                    range,
                    data,
                    fua: false,
                },
            )
        } else {
            (
                Kind::Zero,
                flags::DAMAGED,
                DiskAction::Zero {
                    range,
                    discard: true,
                    fua: false,
                },
            )
        };
        let header = Header {
            flags: flags | if is_background { flags::BACKGROUND } else { 0 },
            offset: range.offset,
            length: u32::try_from(range.len).unwrap_or(u32::MAX),
            ..self.own_header(kind)
        };
        let op = self.next_disk;
        self.note_rewrite(range);
        self.disk_action(now, NO_SESSION, header, action, out);
        op
    }

    /// Rejects the requests that wait for any of `blocks`, among those that `filter` selects.
    fn reject_waiting(
        &mut self,
        filter: impl Fn(&Header) -> bool,
        blocks: &Range<u64>,
        status: Status,
        out: &mut Vec<Command<P>>,
    ) {
        for request in std::mem::take(&mut self.fill.waiting) {
            if filter(&request.header)
                && self
                    .lacking(&request.header)
                    .iter()
                    .any(|run| overlap(run, blocks))
            {
                let flags = request.header.flags
                    | if status == Status::MediaError {
                        flags::DAMAGED
                    } else {
                        0
                    };
                reply(
                    out,
                    request.conn,
                    &Header {
                        flags,
                        ..request.header
                    },
                    status,
                );
            } else {
                self.fill.waiting.push(request);
            }
        }
    }

    /// Notes the end of a disk operation. Returns whether it stays in flight, until the fill map has its blocks.
    //= docs/dev/replication.md#F2
    pub(super) fn awaits_fill_map(
        &mut self,
        op: u64,
        result: Result<(), DiskError>,
        out: &mut Vec<Command<P>>,
    ) -> bool {
        let Some(header) = self
            .disk
            .get(&op)
            .map(|request| request.header)
            .filter(|_| self.maps.fill.is_some())
        else {
            return false;
        };
        let (range, whole) = (header.range(), self.whole_blocks(header.range()));
        let is_written = is_write(&header) && result.is_ok();
        if let Some(map) = &mut self.maps.fill {
            if self.fill.flush.take_if(|flush| *flush == op).is_some() {
                // After a failure, a flush can succeed although the data is lost (R15).
                map.end_flush(result.is_ok() && !self.superblock.failed);
            } else if is_written {
                map.note_written(whole);
            }
        }
        self.fill.has_advanced |= is_write(&header);
        if let Some((id, blocks)) = self.fill.writes.remove(&op) {
            self.piece_written((id, &blocks), result, out);
        } else if is_written && !self.is_fill_durable(range) && !mutation!(AckBeforeFillMap) {
            self.fill.unrecorded.push((op, range.units(BLOCK)));
            return true;
        }
        false
    }

    fn piece_written(
        &mut self,
        (id, blocks): (u64, &Range<u64>),
        result: Result<(), DiskError>,
        out: &mut Vec<Command<P>>,
    ) {
        if result == Err(DiskError::NoSpace) {
            // The engine can then go on without this replica (R15).
            self.reject_waiting(
                |header| header.kind == Kind::Read || is_write(header),
                blocks,
                Status::NoSpace,
                out,
            );
        }
        let result = self.fill.results.remove(&id).unwrap_or(Ok(())).and(result);
        if self.fill.writes.values().any(|(other, _)| *other == id) {
            self.fill.results.insert(id, result);
        } else {
            out.push(Command::PieceDone { id, result });
        }
    }

    /// Advances everything that waits for the source or the fill map.
    pub(super) fn poll_fill(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        if self.superblock.failed {
            self.fill.flush_at = None;
            for request in std::mem::take(&mut self.fill.waiting) {
                reply(out, request.conn, &request.header, Status::DiskFailed);
            }
            for (op, _) in std::mem::take(&mut self.fill.unrecorded) {
                self.disk_done(op, Err(DiskError::Failed), out);
            }
            return;
        }
        if std::mem::take(&mut self.fill.has_advanced) {
            for request in std::mem::take(&mut self.fill.waiting) {
                if self.must_wait(&request.header) {
                    self.fill.waiting.push(request);
                } else if is_write(&request.header) {
                    self.write(now, request.conn, request.header, request.body, out);
                } else {
                    self.read(now, request.conn, request.header, out);
                }
            }
        }
        self.remind(now, out);
        self.record_fill(now, out);
    }

    //= docs/dev/replication.md#F3
    fn remind(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let is_due = self.fill.remind_at.is_some_and(|at| at <= now);
        let Some(conn) = self
            .fill
            .waiting
            .first()
            .filter(|_| is_due)
            .map(|request| request.conn)
        else {
            return;
        };
        self.fill.remind_at = Some(now + REMINDER_INTERVAL);
        let lacking = self
            .fill
            .waiting
            .iter()
            .flat_map(|request| self.lacking(&request.header));
        out.extend(lacking.map(Command::Fetch));
        let mut started = self
            .disk
            .values()
            .map(|op| op.arrived)
            .chain(self.parked.iter().map(|write| write.arrived));
        if started.all(|at| now.since(at) < SUSPICIOUS_AFTER) && !mutation!(SourceWaitIsSlowness) {
            self.send_notice(conn, OpId(0), out);
        }
    }

    /// Takes the present blocks to the stored map, responds to the writes that waited for that, and ends the fill.
    //= docs/dev/replication.md#F2
    fn record_fill(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        for (op, blocks) in std::mem::take(&mut self.fill.unrecorded) {
            if self
                .maps
                .fill
                .as_ref()
                .is_none_or(|map| map.is_durable(blocks.clone()))
            {
                self.disk_done(op, Ok(None), out);
            } else {
                self.maps.hasten_fill(blocks.clone());
                self.fill.unrecorded.push((op, blocks));
            }
        }
        self.maps.settle_unchecked_fill();
        let is_idle = self.fill.operations() == 0 && !self.maps.is_storing();
        let Some(map) = &mut self.maps.fill else { return };
        if map.is_complete() && is_idle {
            (self.superblock.source, self.fill.flush_at) = (None, None);
            return self.maps.end_fill();
        }
        if !map.has_unflushed(0..u64::MAX) {
            return;
        }
        let is_awaited = self
            .fill
            .unrecorded
            .iter()
            .any(|(_, blocks)| map.has_unflushed(blocks.clone()));
        let is_due = *self.fill.flush_at.get_or_insert(now + FLUSH_DELAY) <= now;
        if self.fill.flush.is_none() && (is_due || is_awaited || map.missing().is_clear()) {
            map.begin_flush();
            if mutation!(FilledBeforeFlush) {
                map.end_flush(true);
            }
            (self.fill.flush, self.fill.flush_at) = (Some(self.next_disk), None);
            self.disk_action(
                now,
                NO_SESSION,
                self.own_header(Kind::Flush),
                DiskAction::Flush,
                out,
            );
        }
    }
}
