//! Repair scheduling for divergent blocks and for blocks that a replica could not read. Blocks that a request
//! waits for are repaired first.

use super::copy::{MAX_CONCURRENT_COPIES, Reason, Stage, overlaps_divergent};
use crate::body::Payload;
use crate::engine::io::Io;
use crate::engine::{Command, Engine, FailReason, IoError, Phase};
use crate::ids::{IoId, ReplicaId};
use crate::range::ByteRange;
use crate::time::Time;

impl<P: Payload> Engine<P> {
    /// Starts repair jobs for divergent blocks, first for those that a request waits for.
    pub(in crate::engine) fn poll_repairs(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        self.poll_comparisons(now, out);
        // A stopping engine continues to repair only while client requests are in flight.
        if self.phase != Phase::Active && !(self.phase_serves() && self.has_client_io()) {
            return;
        }
        if self.acked_writes_lost() {
            return self.fail(FailReason::CacheLost, out);
        }
        self.clear_divergent_when_alone();
        let stuck: Vec<u64> = self
            .copies
            .iter()
            .filter(|(_, job)| job.stage == Stage::Reading && job.source.is_none())
            .map(|(id, _)| *id)
            .collect();
        for id in stuck {
            self.copy_locked(now, id, out);
        }
        let mut running = self
            .copies
            .values()
            .filter(|job| job.reason == Reason::Repair)
            .count();
        while running < MAX_CONCURRENT_COPIES {
            let Some(first) = self.next_divergent_block(now) else {
                break;
            };
            self.begin_repair(now, first, out);
            running += 1;
        }
        if self.divergent.is_clear() && !self.awaiting_repair.is_empty() {
            self.requeue_awaiting_repair(now, out);
        }
    }

    /// Returns the next divergent block that no repair job covers.
    fn next_divergent_block(&self, now: Time) -> Option<u64> {
        let free = |block: &u64| {
            let at = ByteRange::new(block * crate::range::BLOCK, 1);
            !self
                .copies
                .values()
                .any(|job| job.reason == Reason::Repair && job.range.overlaps(at))
        };
        let priority = self
            .priority_blocks
            .iter()
            .copied()
            .filter(|block| self.divergent.get(*block))
            .find(free);
        priority.or_else(|| self.divergent.iter().find(free).filter(|_| self.repair_at <= now))
    }

    /// Restarts the requests that waited for a repair.
    pub(in crate::engine) fn requeue_awaiting_repair(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let waiting: Vec<IoId> = self.awaiting_repair.drain(..).collect();
        for io in waiting {
            self.begin(now, io, out);
        }
    }

    /// Rewrites a range that `replica` could not read from another in-sync replica, if there is one.
    pub(in crate::engine) fn begin_read_repair(
        &mut self,
        now: Time,
        replica: ReplicaId,
        range: ByteRange,
        out: &mut Vec<Command<P>>,
    ) {
        // Leave divergent blocks to the repair, which determines the authoritative replica. A starting engine does
        // not know them yet.
        if self.is_starting() || overlaps_divergent(&self.divergent, range) {
            return;
        }
        let reason = Reason::ReadRepair(replica);
        let covered = self.copies.values().any(|job| {
            job.reason == reason
                && job.current_range().offset <= range.offset
                && range.end() <= job.range.end()
        });
        let jobs = self.copies.values();
        let repairs = jobs
            .filter(|job| !matches!(job.reason, Reason::Resync(_)))
            .count();
        if !covered && self.in_sync_peers().count() > 1 && repairs < 4 * MAX_CONCURRENT_COPIES {
            self.begin_copy(now, range, reason, false, out);
        }
    }

    /// Fails the reads that wait for the repair of `range`, which no replica can read.
    pub(in crate::engine) fn fail_awaiting_repair(
        &mut self,
        now: Time,
        range: ByteRange,
        out: &mut Vec<Command<P>>,
    ) {
        for io in std::mem::take(&mut self.awaiting_repair) {
            if self
                .ios
                .get(&io)
                .and_then(Io::range)
                .is_some_and(|of| of.overlaps(range))
            {
                self.finish(now, io, Err(IoError::Media), out);
            } else {
                self.awaiting_repair.push_back(io);
            }
        }
        range.blocks().for_each(|block| {
            self.priority_blocks.remove(&block);
        });
    }
}
