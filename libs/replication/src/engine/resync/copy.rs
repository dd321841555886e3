//! Copy jobs between replicas, each under a range lock (R12). They repair divergent blocks after a crash
//! (R8), rewrite unreadable blocks, repair scrub findings, and resync returning replicas.

use std::ops::Range;
use std::time::Duration;

use super::salvage::Salvage;
use super::window::Sample;
use crate::bitmap::Bitmap;
use crate::body::{Body, Payload};
use crate::engine::damage::{Answer, Search};
use crate::engine::io::data_message;
use crate::engine::io::locks::Holder;
use crate::engine::message::{Message, Purpose};
use crate::engine::{Command, Engine, FailReason};
use crate::ids::ReplicaId;
use crate::range::ByteRange;
use crate::time::Time;
use crate::wire::{Kind, flags};

/// Blocks per copy job (256 KiB). Larger jobs block writers for too long, and smaller ones need more round
/// trips.
pub(in crate::engine) const COPY_BLOCKS: u64 = 4;
/// Maximum number of concurrent repair jobs. A resync has a window instead.
pub(in crate::engine) const MAX_CONCURRENT_COPIES: usize = 4;

/// Delay before the background repair continues after a block that no replica can read.
const REPAIR_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The purpose of a copy job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum Reason {
    /// The in-sync replicas may differ in this range.
    Repair,
    /// This in-sync replica could not read the range.
    ReadRepair(ReplicaId),
    /// This out-of-sync replica missed writes to the range.
    Resync(ReplicaId),
    /// The resync target may have better data than the in-sync replicas (K10).
    Recheck,
    /// A scrub found that the replicas in the mask `targets` differ from `source`. With `accept`, damaged
    /// content is copied too.
    Scrub {
        source: ReplicaId,
        targets: u16,
        accept: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum Stage {
    Locking,
    Reading,
    /// The range is a hole on the source, and the resync target is asked whether it has data there.
    QueryingTarget,
    Writing,
}

/// A copy of one range from a source replica to one or more targets.
#[derive(Debug)]
pub(in crate::engine) struct CopyJob<P> {
    pub(in crate::engine) range: ByteRange,
    pub(in crate::engine) reason: Reason,
    pub(super) search: Search<P>,
    /// The confirmed entries of the sources that could not read the current sector. That of a source which got the
    /// sector as damaged matches no data, so one entry is not enough (K8).
    pub(super) expected: Vec<u32>,
    pub(super) salvage: Option<Salvage<P>>,
    /// The current sector is written as damaged.
    pub(super) damaged: bool,
    pub(in crate::engine) stage: Stage,
    pub(in crate::engine) source: Option<ReplicaId>,
    /// Mask of the replicas that must acknowledge the write.
    targets: u16,
    acked: u16,
    /// A replica lost its write cache after this job started, possibly including data of this job. The range
    /// stays divergent.
    pub(in crate::engine) invalidated: bool,
    /// The job first queries the source for holes and then shortens its range according to the response.
    pub(in crate::engine) query_extents: bool,
    start: Sample,
}

impl<P> CopyJob<P> {
    /// Returns the range that the job currently reads and writes.
    pub(super) fn current_range(&self) -> ByteRange {
        self.search.part(self.range)
    }

    /// Advances to the next part. Returns false after the last one.
    pub(super) fn next_part(&mut self) -> bool {
        (self.acked, self.targets, self.expected, self.damaged) = (0, 0, Vec::new(), false);
        self.search.advance(self.range)
    }
}

/// Returns whether `range` overlaps a divergent block.
pub(in crate::engine) fn overlaps_divergent(divergent: &Bitmap, range: ByteRange) -> bool {
    !divergent.is_clear() && divergent.any(range.blocks())
}

/// Returns the run of set bits that starts at `first`, limited to `max_len` bits.
pub(in crate::engine) fn run_at(map: &Bitmap, first: u64, max_len: u64) -> Range<u64> {
    let end = (first..first + max_len)
        .find(|block| !map.get(*block))
        .unwrap_or(first + max_len);
    first..end
}

impl<P: Payload> Engine<P> {
    /// Creates a copy job and requests its range lock.
    pub(in crate::engine) fn begin_copy(
        &mut self,
        now: Time,
        range: ByteRange,
        reason: Reason,
        query_extents: bool,
        out: &mut Vec<Command<P>>,
    ) {
        let id = self.next_copy;
        self.next_copy += 1;
        let job = CopyJob {
            range,
            reason,
            search: Search::default(),
            expected: Vec::new(),
            salvage: None,
            damaged: false,
            stage: Stage::Locking,
            source: None,
            targets: 0,
            acked: 0,
            invalidated: false,
            query_extents,
            start: Sample::new(now, &self.counters),
        };
        self.copies.insert(id, job);
        // A resync target serves no reads, so a shared lock is enough.
        let exclusive = !matches!(reason, Reason::Resync(_));
        if self.locks.acquire(Holder::Copy(id), range, exclusive) {
            self.copy_locked(now, id, out);
        }
    }

    /// Chooses a source and reads from it. The job holds its lock.
    pub(in crate::engine) fn copy_locked(&mut self, now: Time, id: u64, out: &mut Vec<Command<P>>) {
        let Some(job) = self.copies.get(&id) else { return };
        let (range, failed, reason, query_extents) = (
            job.current_range(),
            job.search.failed,
            job.reason,
            job.query_extents,
        );
        if let Reason::Resync(target) = reason {
            self.defer_rejected_writes(target, range);
        }
        let source = match reason {
            Reason::Repair => self.repair_source(now, failed, out),
            Reason::ReadRepair(replica) => self.any_source(range, failed, Some(replica)),
            Reason::Recheck => self.any_source(range, failed, None),
            //= docs/dev/replication.md#R12
            Reason::Resync(_) if mutation!(PassFromAnyone) => self.any_source(range, failed, None),
            Reason::Resync(_) => self.any_source(range, failed | self.missing_writes_mask(range), None),
            Reason::Scrub { source, .. } => self.scrub_source(source, range, failed),
        };
        let no_source_left = match reason {
            // These jobs do not wait for a source. A later read or scrub finds the problem again.
            Reason::ReadRepair(_) | Reason::Scrub { .. } | Reason::Recheck => true,
            Reason::Repair => {
                !self
                    .in_sync_peers()
                    .any(|(_, peer)| self.may_repair_from(peer, failed))
                    && !self.joiner_has_acked_writes()
            }
            // A starting engine has only the original (R18), and must not wait for the replica that it replaces.
            Reason::Resync(_) => self
                .in_sync_peers()
                .filter(|(replica, peer)| {
                    self.may_copy_from(*replica, peer) || mutation!(AbsentSourceAwaited)
                })
                .all(|(_, peer)| failed & peer.bit != 0),
        };
        // Only the repair can determine the authoritative data of divergent blocks, and it needs this lock.
        // The resync copies these blocks later.
        let yields = source.is_none()
            && matches!(reason, Reason::Resync(_))
            && overlaps_divergent(&self.divergent, range);
        if yields && !mutation!(CopyHoldsRepair) {
            self.copies.remove(&id);
            return self.unlock(now, Holder::Copy(id), out);
        }
        let Some(job) = self.copies.get_mut(&id) else {
            return;
        };
        job.stage = Stage::Reading;
        (job.source, job.salvage) = (source, None);
        job.search.answers.clear();
        if source.is_some() && self.compare_first(now, id, out) {
            return;
        }
        match source {
            Some(source) => {
                let kind = if query_extents { Kind::Extents } else { Kind::Read };
                let message = data_message(kind, range, false, Body::None);
                self.send(now, source, message, Purpose::Copy(id), out);
            }
            None if no_source_left => self.on_no_source(now, id, out),
            None => {}
        }
    }

    /// Restarts the read of a copy job because its source has to be chosen again.
    pub(in crate::engine) fn restart_copy(&mut self, now: Time, id: u64, out: &mut Vec<Command<P>>) {
        if self
            .copies
            .get(&id)
            .is_some_and(|job| job.stage == Stage::Reading)
        {
            self.copy_locked(now, id, out);
        }
    }

    /// Lets resync copies to `target` bypass the locks of writes that are stalled on offline or full
    /// replicas.
    //= docs/dev/replication.md#R12
    pub(in crate::engine) fn bypass_stalled_writes(
        &mut self,
        now: Time,
        target: ReplicaId,
        out: &mut Vec<Command<P>>,
    ) {
        let waits = |job: &CopyJob<P>| job.reason == Reason::Resync(target) && job.stage == Stage::Locking;
        let jobs = self.copies.iter().filter(|(_, job)| waits(job));
        let waiting: Vec<u64> = jobs.map(|(id, _)| *id).collect();
        if waiting.is_empty() || self.can_all_write() || mutation!(NothingPassed) {
            return;
        }
        let stalled = self.stalled_writes();
        for id in waiting {
            let is_stalled = |holder: Holder| matches!(holder, Holder::Io(io) if stalled.contains(&io));
            if self.locks.bypass(Holder::Copy(id), is_stalled) {
                self.copy_locked(now, id, out);
            }
        }
    }

    /// Returns whether all in-sync replicas are connected, and no write is rejected or deferred.
    pub(super) fn can_all_write(&self) -> bool {
        self.in_sync_peers().all(|(_, peer)| peer.is_open())
            && self.rejected_writes().is_empty()
            && self.ios.values().all(|state| state.deferred == 0)
    }

    /// Handles a response from the source or a target of a copy job.
    pub(in crate::engine) fn on_copy_response(
        &mut self,
        now: Time,
        replica: ReplicaId,
        id: u64,
        flags: u16,
        body: Body<P>,
        out: &mut Vec<Command<P>>,
    ) {
        let bit = self.peers.get(&replica).map_or(0, |peer| peer.bit);
        let Some(job) = self.copies.get_mut(&id) else {
            return;
        };
        match (job.stage, body) {
            (Stage::Reading, body) if job.source == Some(replica) && job.query_extents => {
                self.on_copy_extents(now, id, body.bytes(), out);
            }
            (Stage::Reading, Body::Data(data)) if job.source == Some(replica) => {
                self.on_copy_answer(now, id, Answer { replica, flags, data }, out);
            }
            (Stage::QueryingTarget, body) if job.reason == Reason::Resync(replica) => {
                self.on_target_extents(now, id, replica, body.bytes(), out);
            }
            (Stage::Writing, _) => {
                job.acked |= bit;
                self.end_copy_when_done(now, id, out);
            }
            _ => {}
        }
    }

    /// Writes the data to the job's targets, or discards the range on them if `data` is `None`.
    pub(in crate::engine) fn write_copy(
        &mut self,
        now: Time,
        id: u64,
        data: Option<P>,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(job) = self.copies.get(&id) else { return };
        let (range, reason, source) = (job.current_range(), job.reason, job.source);
        let (damaged, failed) = (job.damaged, job.search.failed);
        if !damaged {
            self.lost.remove(range);
        }
        let targets: Vec<(ReplicaId, u16)> = self
            .peers
            .iter()
            // A replica that knows of the damage keeps its own content and entry.
.filter(|(_, peer)| !damaged || peer.bit & failed == 0)
            .filter(|(replica, peer)| match reason {
                Reason::Repair | Reason::Recheck => self.is_in_sync(**replica) && Some(**replica) != source,
                Reason::Scrub { targets, .. } => {
                    let is_target = peer.bit & targets != 0 && Some(**replica) != source;
                    is_target && self.is_in_sync(**replica) && peer.is_open()
                }
                Reason::ReadRepair(target) => **replica == target && peer.is_open(),
                Reason::Resync(target) => **replica == target,
            })
            .map(|(replica, peer)| (*replica, peer.bit))
            .collect();
        if let Some(job) = self.copies.get_mut(&id) {
            job.stage = Stage::Writing;
            job.targets = targets.iter().fold(0, |mask, (_, bit)| mask | bit);
        }
        if !matches!(reason, Reason::Resync(_)) && !mutation!(CopyNotTracked) {
            self.tracker.begin(now, range);
        }
        //= docs/dev/replication.md#C3
        // The repair of damage must be durable. If a power loss undid it, crash repair (R8) could use the
        // damaged data as its source.
        let fua = match reason {
            Reason::Scrub { .. } => !mutation!(ScrubUnflushed),
            Reason::ReadRepair(_) | Reason::Recheck => true,
            Reason::Repair => failed != 0,
            Reason::Resync(_) => false,
        };
        let mut message = if let Some(data) = data {
            data_message(Kind::Write, range, fua, Body::Data(data))
        } else {
            let zero = data_message(Kind::Zero, range, fua, Body::None);
            Message {
                flags: zero.flags | flags::DISCARD,
                ..zero
            }
        };
        message.flags |= if damaged { flags::DAMAGED } else { 0 };
        for (replica, _) in targets {
            let message = message.clone();
            self.send(now, replica, message, Purpose::Copy(id), out);
        }
        self.end_copy_when_done(now, id, out);
    }

    /// Removes a disconnected replica from the read repairs and scrub repairs that are writing to it, so that
    /// they do not hold their locks until it reconnects. A later read or scrub finds the problem again.
    //= docs/dev/replication.md#R12
    pub(in crate::engine) fn cancel_repairs_on(
        &mut self,
        now: Time,
        replica: ReplicaId,
        out: &mut Vec<Command<P>>,
    ) {
        let bit = self.peers.get(&replica).map_or(0, |peer| peer.bit);
        let is_repair = |job: &CopyJob<P>| matches!(job.reason, Reason::ReadRepair(_) | Reason::Scrub { .. });
        let is_pending =
            |job: &CopyJob<P>| job.stage == Stage::Writing && job.targets & !job.acked & bit != 0;
        let jobs = self
            .copies
            .iter()
            .filter(|(_, job)| is_repair(job) && is_pending(job));
        let ids: Vec<u64> = jobs.map(|(id, _)| *id).collect();
        for id in ids {
            if let Some(peer) = self.peers.get_mut(&replica) {
                peer.sent.retain(|sent| sent.purpose != Purpose::Copy(id));
            }
            if let Some(job) = self.copies.get_mut(&id) {
                job.targets &= !bit;
            }
            self.end_copy_when_done(now, id, out);
        }
    }

    fn end_copy_when_done(&mut self, now: Time, id: u64, out: &mut Vec<Command<P>>) {
        let done = self
            .copies
            .get(&id)
            .is_some_and(|job| job.stage == Stage::Writing && job.acked & job.targets == job.targets);
        if !done {
            return;
        }
        let Some(job) = self.copies.get_mut(&id) else {
            return;
        };
        if !matches!(job.reason, Reason::Resync(_)) && !mutation!(CopyNotTracked) {
            self.tracker.end(now, job.current_range());
        }
        if job.next_part() {
            return self.copy_locked(now, id, out);
        }
        let Some(job) = self.copies.remove(&id) else {
            return;
        };
        match job.reason {
            //= docs/dev/replication.md#R9
            Reason::Repair if job.invalidated => {}
            Reason::Recheck => {}
            Reason::Repair => {
                self.counters.repaired_bytes += job.range.len;
                self.divergent.clear_range(job.range.blocks());
                job.range.blocks().for_each(|block| {
                    self.priority_blocks.remove(&block);
                });
            }
            Reason::ReadRepair(_) | Reason::Scrub { .. } => self.counters.repaired_bytes += job.range.len,
            Reason::Resync(replica) => {
                let end = Sample::new(now, &self.counters);
                let in_flight = self
                    .copies
                    .values()
                    .filter(|other| other.reason == job.reason)
                    .count();
                if let Some(resync) = self.resync_mut(replica) {
                    resync.window.on_job_done(job.start, end, in_flight);
                }
                self.on_resync_copied(now, replica, job.range, out);
                self.send_deferred_writes(now, replica, out);
            }
        }
        self.unlock(now, Holder::Copy(id), out);
        if job.reason == Reason::Repair {
            self.requeue_awaiting_repair(now, out);
        }
        self.needs_advance = true;
    }

    /// Abandons a copy job that has no usable source. A resync is aborted. Divergent blocks stay divergent,
    /// and the reads that wait for them fail.
    pub(super) fn abandon_copy(&mut self, now: Time, id: u64, out: &mut Vec<Command<P>>) {
        let Some(job) = self.copies.remove(&id) else {
            return;
        };
        self.unlock(now, Holder::Copy(id), out);
        match job.reason {
            Reason::Resync(replica) => self.abort_resync(now, replica, out),
            // The block stays unreadable on that replica. Removing the replica would require a resync of the
            // rest.
            Reason::ReadRepair(_) | Reason::Scrub { .. } | Reason::Recheck => {}
            // The replicas that can read the block may hold older data than was acknowledged to the client.
            // No read may return that data.
            Reason::Repair
                if self
                    .in_sync_peers()
                    .any(|(_, peer)| job.search.failed & peer.bit == 0) =>
            {
                self.fail(FailReason::CacheLost, out);
            }
            Reason::Repair => {
                self.repair_at = now + REPAIR_RETRY_DELAY;
                let bad = ByteRange::of_blocks(job.current_range().blocks(), self.row.size);
                // The sectors before the bad block were copied. The blocks after it stay divergent and are
                // repaired later.
                let copied = ByteRange::new(job.range.offset, bad.offset.saturating_sub(job.range.offset));
                if !job.invalidated {
                    self.divergent.clear_range(copied.blocks());
                }
                self.fail_awaiting_repair(now, bad, out);
                self.requeue_awaiting_repair(now, out);
            }
        }
    }

    /// Returns whether any copy job may still write to an in-sync replica.
    pub(in crate::engine) fn has_repair_jobs(&self) -> bool {
        self.copies
            .values()
            .any(|job| !matches!(job.reason, Reason::Resync(_)))
    }

    /// Removes a replica that left the in-sync set from all copy jobs, as a target and as a source.
    pub(in crate::engine) fn remove_from_copies(
        &mut self,
        now: Time,
        replica: ReplicaId,
        bit: u16,
        out: &mut Vec<Command<P>>,
    ) {
        let read_repair = Reason::ReadRepair(replica);
        let ids: Vec<u64> = self.copies.keys().copied().collect();
        for id in ids {
            let Some(job) = self.copies.get_mut(&id) else {
                continue;
            };
            job.targets &= !bit;
            if job.reason == read_repair && job.stage != Stage::Writing {
                self.copies.remove(&id);
                self.unlock(now, Holder::Copy(id), out);
            } else if job.stage == Stage::Reading && job.source == Some(replica) {
                self.copy_locked(now, id, out);
            } else {
                self.end_copy_when_done(now, id, out);
            }
        }
    }

    /// Drops the copy jobs of an aborted resync. The caller closes the replica's connection first, so that
    /// none of their writes can arrive late.
    pub(in crate::engine) fn drop_copies_for(
        &mut self,
        now: Time,
        replica: ReplicaId,
        out: &mut Vec<Command<P>>,
    ) {
        let reason = Reason::Resync(replica);
        let ids: Vec<u64> = self
            .copies
            .iter()
            .filter(|(_, job)| job.reason == reason)
            .map(|(id, _)| *id)
            .collect();
        for id in ids {
            self.copies.remove(&id);
            self.unlock(now, Holder::Copy(id), out);
        }
    }
}
