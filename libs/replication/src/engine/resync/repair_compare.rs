//! Comparison before a repair: divergent blocks with the same digest on all in-sync replicas are not copied.
//!
//! Most blocks of a large repair are identical or holes. Copying them would load the network, allocate space
//! and end the sharing with snapshots. A repair job therefore first requests digests under its range lock. It
//! then shrinks to the first blocks that differ, or ends if there are none. Whenever a comparison is
//! inconclusive, the job copies.

use std::collections::BTreeMap;
use std::ops::Range;

use super::copy::{COPY_BLOCKS, Reason, run_at};
use crate::body::{Body, Payload};
use crate::digest::{self, Unit};
use crate::engine::io::data_message;
use crate::engine::io::locks::Holder;
use crate::engine::message::Purpose;
use crate::engine::{Command, Engine};
use crate::ids::ReplicaId;
use crate::range::{BLOCKS_PER_REGION, ByteRange};
use crate::time::Time;
use crate::wire::Kind;

/// Maximum number of blocks per comparison (4 MiB). A response covers all of them only if most are holes.
const COMPARE_BLOCKS: u64 = 64;
/// Repairs up to this size are copied without a comparison, which saves a round trip for each job.
const MAX_UNCOMPARED_BYTES: u64 = 64 << 20;

#[derive(Debug, Default)]
struct Comparison {
    requested: bool,
    digests: BTreeMap<ReplicaId, Vec<Unit>>,
}

/// The comparisons of the repair jobs.
#[derive(Debug)]
pub(in crate::engine) struct RepairComparisons {
    by_job: BTreeMap<u64, Comparison>,
    max_uncompared_bytes: u64,
}

impl Default for RepairComparisons {
    fn default() -> Self {
        Self {
            by_job: BTreeMap::new(),
            max_uncompared_bytes: MAX_UNCOMPARED_BYTES,
        }
    }
}

impl<P: Payload> Engine<P> {
    /// Sets the size above which a repair compares before it copies. Tests lower it for their small volumes.
    pub fn compare_repairs_above(&mut self, bytes: u64) {
        self.comparisons.max_uncompared_bytes = bytes;
    }

    /// Starts a repair job for the divergent blocks from `first` on.
    pub(super) fn begin_repair(&mut self, now: Time, first: u64, out: &mut Vec<Command<P>>) {
        let repairs = self.copies.values().filter(|job| job.reason == Reason::Repair);
        let starts = repairs.map(|job| job.range.blocks().start);
        let free = starts
            .filter_map(|start| start.checked_sub(first))
            .fold(COMPARE_BLOCKS, u64::min);
        let mut blocks = run_at(&self.divergent, first, free);
        // The digests of a single block would describe its sectors.
        if self.divergent_bytes() > self.comparisons.max_uncompared_bytes && blocks.end - first > 1 {
            self.comparisons
                .by_job
                .insert(self.next_copy, Comparison::default());
        } else {
            blocks = run_at(&self.divergent, first, COPY_BLOCKS);
        }
        self.begin_copy(
            now,
            ByteRange::of_blocks(blocks, self.row.size),
            Reason::Repair,
            false,
            out,
        );
    }

    /// Requests the digests for a job that has its lock and a source. Returns false if the job does not
    /// compare.
    pub(super) fn compare_first(&mut self, now: Time, id: u64, out: &mut Vec<Command<P>>) -> bool {
        let (Some(comparison), Some(job)) = (self.comparisons.by_job.get_mut(&id), self.copies.get(&id))
        else {
            return false;
        };
        let range = job.range;
        if std::mem::replace(&mut comparison.requested, true) {
            // The source has changed since the request.
            self.comparisons.by_job.remove(&id);
            self.copy_part(now, id, range.blocks(), out);
            return true;
        }
        let members: Vec<ReplicaId> = self.in_sync_peers().map(|(replica, _)| replica).collect();
        for replica in members {
            let message = data_message(Kind::Digest, range, false, Body::None);
            self.send(now, replica, message, Purpose::Compare(id), out);
        }
        true
    }

    pub(in crate::engine) fn on_compare_response(&mut self, replica: ReplicaId, id: u64, response: &[u8]) {
        let digests = self
            .copies
            .get(&id)
            .and_then(|job| digest::decode(response, job.range));
        if let (Some(comparison), Some(digests)) = (self.comparisons.by_job.get_mut(&id), digests) {
            comparison.digests.insert(replica, digests.units);
        }
        self.needs_advance = true;
    }

    /// Concludes the comparisons whose requests were all answered, rejected or lost.
    pub(super) fn poll_comparisons(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let is_pending = |id: u64| {
            let mut sent = self.peers.values().flat_map(|peer| peer.sent.values());
            sent.any(|sent| sent.purpose == Purpose::Compare(id))
        };
        let jobs = self.comparisons.by_job.iter();
        let done = jobs.filter(|(id, comparison)| comparison.requested && !is_pending(**id));
        for id in done.map(|(id, _)| *id).collect::<Vec<u64>>() {
            if let Some(comparison) = self.comparisons.by_job.remove(&id) {
                self.conclude(now, id, &comparison, out);
            }
        }
    }

    //= docs/dev/replication.md#R8
    fn conclude(&mut self, now: Time, id: u64, comparison: &Comparison, out: &mut Vec<Command<P>>) {
        let Some(job) = self.copies.get(&id) else { return };
        let blocks = job.range.blocks();
        // A replica that has lost its write cache may no longer have the data that it reported (R9).
        let source = job
            .source
            .filter(|_| !job.invalidated || mutation!(LostDigestsTrusted));
        let identical = source.and_then(|source| self.identical_blocks(source, comparison));
        let Some(identical) = identical else {
            return self.copy_part(now, id, blocks, out);
        };
        let compared = || blocks.clone().zip(identical.iter().copied());
        for (block, _) in compared().filter(|(_, identical)| *identical) {
            self.accept_identical(now, block);
        }
        if let Some((first, _)) = compared().find(|(_, identical)| !identical) {
            let differing = compared().skip_while(|(block, _)| *block < first);
            let count = differing.take_while(|(_, identical)| !identical).count();
            self.copy_part(now, id, first..first + count as u64, out);
        } else {
            self.copies.remove(&id);
            self.unlock(now, Holder::Copy(id), out);
        }
        self.requeue_awaiting_repair(now, out);
    }

    /// Returns for each block that all in-sync replicas described whether they all have the data of `source`.
    /// Returns `None` if the digests of a replica are missing.
    fn identical_blocks(&self, source: ReplicaId, comparison: &Comparison) -> Option<Vec<bool>> {
        let expected = comparison.digests.get(&source)?;
        let mut identical: Vec<bool> = expected.iter().map(|unit| *unit != Unit::Unreadable).collect();
        for (replica, _) in self.in_sync_peers() {
            let units = comparison.digests.get(&replica)?;
            identical.truncate(units.len());
            for (identical, (unit, expected)) in identical.iter_mut().zip(units.iter().zip(expected)) {
                *identical &= unit == expected || mutation!(DigestsNotCompared);
            }
        }
        Some(identical)
    }

    /// Marks a block as repaired. Its data may be in write caches, so it needs a later flush like a copy.
    fn accept_identical(&mut self, now: Time, block: u64) {
        let range = ByteRange::of_blocks(block..block + 1, self.row.size);
        self.tracker.mark(now, block / BLOCKS_PER_REGION);
        self.counters.repaired_bytes += range.len;
        self.divergent.clear(block);
        self.priority_blocks.remove(&block);
    }

    /// Shrinks a job to the start of `blocks`, and copies that part.
    fn copy_part(&mut self, now: Time, id: u64, blocks: Range<u64>, out: &mut Vec<Command<P>>) {
        let range = ByteRange::of_blocks(
            blocks.start..blocks.end.min(blocks.start + COPY_BLOCKS),
            self.row.size,
        );
        let Some(job) = self.copies.get_mut(&id) else {
            return;
        };
        job.range = range;
        let mut granted = Vec::new();
        self.locks.shrink(Holder::Copy(id), range, &mut granted);
        self.begin_granted(now, granted, out);
        self.copy_locked(now, id, out);
    }
}
