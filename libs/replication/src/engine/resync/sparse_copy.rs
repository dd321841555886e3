//! Sparse resync: a hole on the source stays a hole on the target.
//!
//! Unless a range is known to hold data, the copy job first queries the source for its extents. It does so
//! under its range lock, so no write can run between the query and the copy. The job is then shortened to the
//! first run of the response: a hole is sent as a discard, and data is copied as usual. A data range is
//! cached to save the next query. A hole is never cached.
//!
//! A discard costs the target a dirty bit for each region, so it would make a resync of empty space slow. For
//! a long hole, and for any hole of a full resync, the job therefore also queries the target. It skips what
//! is a hole there too.
//!
//! Repairs (R8) copy recently written data and do not query extents.

use super::copy::{COPY_BLOCKS, Reason, Stage, run_at};
use crate::body::{Body, Payload};
use crate::engine::io::data_message;
use crate::engine::io::locks::Holder;
use crate::engine::message::Purpose;
use crate::engine::{Command, Engine};
use crate::extents::{Extent, MAX_RANGE, decode};
use crate::ids::ReplicaId;
use crate::range::{BLOCK, ByteRange};
use crate::time::Time;
use crate::wire::Kind;

/// Maximum number of blocks that are discarded at once (16 MiB), and the length of an ordinary query. Writes
/// to the range wait for the query and the discard.
pub(super) const DISCARD_BLOCKS: u64 = 256;
/// A query that found only a hole makes the next one this many times longer, up to [`MAX_RANGE`].
const QUERY_GROWTH: u64 = 8;

impl<P: Payload> Engine<P> {
    /// Starts copy jobs for the resync target, in ascending block order.
    pub(in crate::engine) fn schedule_resync_copies(
        &mut self,
        now: Time,
        target: ReplicaId,
        out: &mut Vec<Command<P>>,
    ) {
        self.bypass_stalled_writes(now, target, out);
        loop {
            let reason = Reason::Resync(target);
            let jobs = self.copies.values().filter(|job| job.reason == reason);
            let taken: Vec<ByteRange> = jobs.clone().map(|job| job.range).collect();
            // The start of the next job is unknown until the pending extent query has returned.
            let query_pending = jobs
                .clone()
                .any(|job| job.query_extents || job.stage == Stage::QueryingTarget);
            let Some(resync) = self.resync_mut(target) else {
                return;
            };
            if taken.len() >= resync.window.jobs(now) || query_pending {
                return;
            }
            let remaining = &resync.remaining;
            resync.lowest = remaining.next_set(resync.lowest).unwrap_or(remaining.len());
            let from = taken.iter().map(|range| range.blocks().end).max();
            let is_taken = |block: &u64| taken.iter().any(|range| range.blocks().contains(block));
            let first = from.and_then(|from| remaining.next_set(from)).or_else(|| {
                let next = |block: &u64| remaining.next_set(block + 1);
                std::iter::successors(remaining.next_set(resync.lowest), next).find(|block| !is_taken(block))
            });
            let Some(first) = first else {
                if taken.is_empty() {
                    self.begin_joint(now, target, out);
                }
                return;
            };
            let known_data = resync.data.contains(&first);
            let max_len = if known_data {
                COPY_BLOCKS.min(resync.data.end - first)
            } else {
                resync.query_blocks
            };
            let mut run = run_at(&resync.remaining, first, max_len);
            let starts = taken.iter().map(|range| range.blocks().start);
            run.end = starts.filter(|start| *start > first).fold(run.end, u64::min);
            if !self.holds_slot(now, target, out) {
                return;
            }
            let range = ByteRange::of_blocks(run, self.row.size);
            self.begin_copy(now, range, reason, !known_data, out);
        }
    }

    /// Handles the source's response to an extent query. If the response is invalid, the whole range is
    /// treated as data.
    //= docs/dev/replication.md#G1
    pub(in crate::engine) fn on_copy_extents(
        &mut self,
        now: Time,
        id: u64,
        response: &[u8],
        out: &mut Vec<Command<P>>,
    ) {
        let Some(job) = self.copies.get_mut(&id) else {
            return;
        };
        job.query_extents = false;
        let (queried, size) = (job.range, self.row.size);
        let Reason::Resync(target) = job.reason else {
            return;
        };
        let Some(resync) = self.resync_mut(target) else {
            return;
        };
        let (part, hole) = first_run(queried, response);
        resync.data = if hole { 0..0 } else { part.blocks() };
        resync.query_blocks = if hole && part == queried {
            (resync.query_blocks * QUERY_GROWTH).min(u64::from(MAX_RANGE) / BLOCK)
        } else {
            DISCARD_BLOCKS
        };
        let is_full_resync = resync.total >= size;
        if !hole {
            self.shorten_copy(now, id, part.len.min(COPY_BLOCKS * BLOCK), out);
            return self.copy_locked(now, id, out);
        }
        self.shorten_copy(now, id, part.len, out);
        if !is_full_resync && part.len <= DISCARD_BLOCKS * BLOCK {
            return self.write_copy(now, id, None, out);
        }
        if let Some(job) = self.copies.get_mut(&id) {
            job.stage = Stage::QueryingTarget;
            let message = data_message(Kind::Extents, part, false, Body::None);
            self.send(now, target, message, Purpose::Copy(id), out);
        }
    }

    /// Handles the target's response to an extent query for a hole of the source. The job's lock is still
    /// held, so the target has executed every write to the range.
    //= docs/dev/replication.md#G1
    pub(super) fn on_target_extents(
        &mut self,
        now: Time,
        id: u64,
        target: ReplicaId,
        response: &[u8],
        out: &mut Vec<Command<P>>,
    ) {
        let Some(job) = self.copies.get(&id) else { return };
        let (part, hole) = first_run(job.range, response);
        if !hole || self.must_stay_dirty(part.regions()) {
            self.shorten_copy(now, id, DISCARD_BLOCKS * BLOCK, out);
            return self.write_copy(now, id, None, out);
        }
        self.copies.remove(&id);
        self.on_resync_skipped(now, target, part, out);
        self.send_deferred_writes(now, target, out);
        self.unlock(now, Holder::Copy(id), out);
        self.needs_advance = true;
    }

    /// Shortens a job to at most `len` bytes, and unlocks the rest of its range.
    fn shorten_copy(&mut self, now: Time, id: u64, len: u64, out: &mut Vec<Command<P>>) {
        let Some(job) = self.copies.get_mut(&id) else {
            return;
        };
        job.range.len = job.range.len.min(len);
        let locked = if mutation!(HoleUnheld) {
            ByteRange::new(job.range.offset, 0)
        } else {
            job.range
        };
        let mut granted = Vec::new();
        self.locks.shrink(Holder::Copy(id), locked, &mut granted);
        self.begin_granted(now, granted, out);
        self.needs_advance = true;
    }
}

/// Returns the first run of the range in whole blocks, and whether it is a hole. A block that is only partly
/// a hole counts as data.
fn first_run(range: ByteRange, response: &[u8]) -> (ByteRange, bool) {
    let extents = decode(response, range.len).unwrap_or_default();
    let Some(first) = extents.first() else {
        return (range, false);
    };
    let same = extents.iter().take_while(|extent| extent.hole == first.hole);
    let end = range.offset + same.map(|extent| u64::from(extent.length)).sum::<u64>();
    let aligned_end = end - end % BLOCK;
    let part = |end: u64| ByteRange::new(range.offset, end.min(range.end()).saturating_sub(range.offset));
    match first.hole {
        true if end >= range.end() || mutation!(HoleTooLong) => (range, true),
        true if aligned_end > range.offset => (part(aligned_end), true),
        _ => (part(end_of_data(range.offset, &extents)), false),
    }
}

/// Returns the offset of the first whole block that is a hole, or else the end of the last block that `extents` reach.
/// Scattered writes leave many smaller holes, and a query after each would take longer than the copy.
fn end_of_data(mut at: u64, extents: &[Extent]) -> u64 {
    for run in extents.chunk_by(|one, next| one.hole == next.hole) {
        let block = at.next_multiple_of(BLOCK);
        at += run.iter().map(|extent| u64::from(extent.length)).sum::<u64>();
        if run.iter().any(|extent| extent.hole) && block + BLOCK <= at {
            return block;
        }
    }
    at.next_multiple_of(BLOCK)
}
