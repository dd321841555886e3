//! The recheck: data that no in-sync replica can verify or read is compared with a returning replica, before a resync
//! overwrites it there (K10).
//!
//! A sector that does not match its entry may be damaged, or may hold a write that was in flight at a crash. The
//! returning replica's data is right in both cases, as long as no client has written or seen the sector since.

use super::copy::{Reason, Stage};
use crate::bitmap::Bitmap;
use crate::body::{Body, Payload};
use crate::engine::damage::{Answer, Search};
use crate::engine::io::data_message;
use crate::engine::io::locks::Holder;
use crate::engine::message::Purpose;
use crate::engine::{Command, Engine, Peer, Phase};
use crate::ids::ReplicaId;
use crate::range::{ByteRange, SECTOR};
use crate::time::Time;
use crate::wire::{Kind, flags};

/// The memory in which an [`Absence`] lists single sectors. It covers 512 GiB.
const MAX_BYTES: usize = 16 << 20;

/// What has happened since this engine removed a replica from the in-sync set.
#[derive(Debug)]
pub(in crate::engine) struct Absence {
    /// The sectors that a client has written or seen, or that were rechecked.
    settled: Bitmap,
    /// The replica had every write that must survive in durable form.
    is_durable: bool,
}

impl<P: Payload> Engine<P> {
    /// Starts to record the absence of a replica that has just left the in-sync set.
    //= docs/dev/replication.md#K10
    pub(in crate::engine) fn begin_absence(&mut self, replica: ReplicaId) {
        let is_new_loss = |peer: &Peer<P>| {
            peer.info
                .as_ref()
                .is_some_and(|info| info.loss.epoch == self.epoch)
        };
        let is_durable = if self.is_starting() {
            self.row.clean_before || self.in_sync_peers().all(|(_, peer)| is_new_loss(peer))
        } else {
            let peer = self.peers.get(&replica);
            peer.is_some_and(|peer| peer.is_authoritative() && !peer.has_unflushed())
        };
        if let Some(peer) = self.peers.get_mut(&replica) {
            let settled = Bitmap::new(u64::MAX / SECTOR);
            peer.absence = Some(Absence { settled, is_durable });
        }
    }

    /// Records that the data of the in-sync replicas in `range` must stay. Call this under the range's lock.
    pub(in crate::engine) fn settle(&mut self, range: ByteRange) {
        for absence in self.peers.values_mut().filter_map(|peer| peer.absence.as_mut()) {
            absence.settled.set_at_least(range.units(SECTOR), MAX_BYTES);
        }
    }

    /// Like [`Self::settle`] for the whole volume.
    pub(in crate::engine) fn settle_all(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.absence = None);
    }

    /// Returns the resync target and its settled sectors, if it is as recent as the in-sync replicas in all others.
    //= docs/dev/replication.md#K10
    pub(super) fn recheck_target(&self) -> Option<(ReplicaId, &Bitmap)> {
        let (target, peer) = self.peers.iter().find(|(_, peer)| peer.resync.is_some())?;
        let absence = peer.absence.as_ref()?;
        let is_recent = (peer.is_authoritative() || absence.is_durable || mutation!(LossRechecked))
            && self.removed_at_config(*target).is_some();
        // A resync must not wait for the replica that it replaces (R12).
        let can_write = self.phase == Phase::Active && self.divergent.is_clear() && self.can_all_write();
        (is_recent && can_write && !mutation!(NoRecheck)).then_some((*target, &absence.settled))
    }

    /// Queues a recheck of `whole` if the resync target may have better data for `part` of it. The caller then
    /// requests its lock again.
    pub(in crate::engine) fn begin_recheck(
        &mut self,
        now: Time,
        (part, whole): (ByteRange, ByteRange),
        out: &mut Vec<Command<P>>,
    ) -> bool {
        let target = self.recheck_target();
        let is_useful = target.is_some_and(|(_, settled)| !settled.all(part.units(SECTOR)));
        if is_useful {
            self.begin_copy(now, whole, Reason::Recheck, false, out);
        }
        is_useful
    }

    /// Lets the copy of a resync start again after a recheck. Returns false if there is none.
    pub(super) fn copy_after_recheck(&mut self, now: Time, id: u64, out: &mut Vec<Command<P>>) -> bool {
        let job = self.copies.get(&id);
        let Some(job) = job.filter(|job| matches!(job.reason, Reason::Resync(_))) else {
            return false;
        };
        let range = job.range;
        if !self.begin_recheck(now, (job.current_range(), range), out) {
            return false;
        }
        if let Some(job) = self.copies.get_mut(&id) {
            (job.stage, job.source) = (Stage::Locking, None);
            (job.search, job.expected) = (Search::default(), Vec::new());
        }
        self.unlock(now, Holder::Copy(id), out);
        if self.locks.acquire(Holder::Copy(id), range, false) {
            self.copy_locked(now, id, out);
        }
        true
    }

    /// Continues a recheck with the best data of the in-sync replicas, or `None` if they cannot read the sector.
    pub(super) fn ask_recheck_target(
        &mut self,
        now: Time,
        id: u64,
        best: Option<Answer<P>>,
        out: &mut Vec<Command<P>>,
    ) {
        let Some((target, _)) = self.recheck_target() else {
            return self.abandon_copy(now, id, out);
        };
        let bit = self.peers.get(&target).map_or(0, |peer| peer.bit);
        let Some(job) = self.copies.get_mut(&id) else {
            return;
        };
        let part = job.current_range();
        if job.search.failed & bit != 0 || best.as_ref().is_some_and(|best| !best.is_unverified()) {
            self.settle(part);
            return self.skip_part(now, id, out);
        }
        (job.source, job.search.answers) = (Some(target), best.into_iter().collect());
        let message = data_message(Kind::Read, part, false, Body::None);
        self.send(now, target, message, Purpose::Copy(id), out);
    }

    /// Handles the data of the resync target.
    //= docs/dev/replication.md#K10
    pub(super) fn on_recheck_answer(
        &mut self,
        now: Time,
        id: u64,
        answer: Answer<P>,
        out: &mut Vec<Command<P>>,
    ) {
        let target = self
            .recheck_target()
            .filter(|(target, _)| *target == answer.replica);
        let (Some((_, settled)), Some(job)) = (target, self.copies.get(&id)) else {
            return self.abandon_copy(now, id, out);
        };
        let (part, best) = (job.current_range(), job.search.answers.first());
        let mut own = best.into_iter().flat_map(|best| best.data.checksums());
        let differs = (part.units(SECTOR).zip(answer.data.checksums()))
            .any(|(sector, checksum)| own.next() != Some(checksum) && !settled.get(sector));
        drop(own);
        let is_better = best.is_none() || answer.flags & flags::VERIFIED != 0;
        let job = self.copies.get_mut(&id);
        if differs && job.is_some_and(|job| job.search.narrow(job.range)) {
            return self.copy_locked(now, id, out);
        }
        self.settle(part);
        if differs && is_better {
            self.counters.repaired_bytes += part.len;
            self.write_copy(now, id, Some(answer.data), out);
        } else {
            self.skip_part(now, id, out);
        }
    }
}
