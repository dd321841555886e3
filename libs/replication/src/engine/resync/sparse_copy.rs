//! Sparse resync: a hole on the source stays a hole on the target.
//!
//! Unless a range is known to hold data, the copy job first queries the source for its extents. It does so
//! under its range lock, so no write can run between the query and the copy. The job is then shortened to the
//! first run of the response: a hole of any length is sent as a discard, and data is copied as usual. A data
//! range is cached to save the next query. A hole is never cached.
//!
//! Repairs (R8) copy recently written data and do not query extents.

use super::copy::{COPY_BLOCKS, MAX_CONCURRENT_COPIES, Reason, run_at};
use crate::body::Payload;
use crate::engine::io::locks::Holder;
use crate::engine::{Command, Engine};
use crate::extents::decode;
use crate::ids::ReplicaId;
use crate::range::{BLOCK, ByteRange};
use crate::time::Time;

/// Maximum number of blocks that are queried or discarded at once (16 MiB). Writes to the range wait for the
/// query and the discard.
const EXTENT_QUERY_BLOCKS: u64 = 256;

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
            let query_pending = jobs.clone().any(|job| job.query_extents);
            if taken.len() >= MAX_CONCURRENT_COPIES || query_pending {
                return;
            }
            let Some(resync) = self.resync_mut(target) else {
                return;
            };
            let from = taken.iter().map(|range| range.blocks().end).max().unwrap_or(0);
            let is_taken = |block: &u64| taken.iter().any(|range| range.blocks().contains(block));
            let first = resync
                .remaining
                .next_set(from)
                .or_else(|| resync.remaining.iter().find(|block| !is_taken(block)));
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
                EXTENT_QUERY_BLOCKS
            };
            let mut run = run_at(&resync.remaining, first, max_len);
            run.end = run.clone().find(is_taken).unwrap_or(run.end);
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
        let reason = job.reason;
        let (part, hole) = first_run(job.range, response);
        let max_len = if hole { part.len } else { COPY_BLOCKS * BLOCK };
        let range = ByteRange::new(part.offset, part.len.min(max_len));
        job.range = range;
        if let Reason::Resync(target) = reason
            && let Some(resync) = self.resync_mut(target)
        {
            resync.data = if hole { 0..0 } else { part.blocks() };
        }
        let mut granted = Vec::new();
        let locked = if mutation!(HoleUnheld) {
            ByteRange::new(range.offset, 0)
        } else {
            range
        };
        self.locks.shrink(Holder::Copy(id), locked, &mut granted);
        self.begin_granted(now, granted, out);
        if hole {
            self.write_copy(now, id, None, out);
        } else {
            self.copy_locked(now, id, out);
        }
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
        true => (part(range.offset + BLOCK), false),
        false => (part(end.next_multiple_of(BLOCK)), false),
    }
}
