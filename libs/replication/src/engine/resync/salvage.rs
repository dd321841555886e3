//! The copy of a sector that no source can read (K8).
//!
//! The job reads the sector from every replica, also from one that is out of date, and accepts damaged data. Data
//! that matches a source's entry is correct wherever it comes from. Without such data, the job copies the damaged
//! content and marks it, so that one sector does not stop a resync or a repair.

use super::copy::Reason;
use crate::body::{Body, Payload};
use crate::engine::damage::Answer;
use crate::engine::io::data_message;
use crate::engine::message::Purpose;
use crate::engine::{Command, Engine, Peer};
use crate::ids::ReplicaId;
use crate::range::SECTOR;
use crate::time::Time;
use crate::wire::{Kind, flags};

/// The number of sectors that one resync passes although no disk returns their content. More of them suggest a
/// failure of the whole disk, which may be temporary.
const MAX_UNREADABLE_SECTORS: u32 = 256;

#[derive(Debug)]
pub(in crate::engine) struct Salvage<P> {
    /// The replicas that have not been asked, the next one last.
    to_ask: Vec<ReplicaId>,
    /// The damaged content of the best source.
    content: Option<P>,
    /// A disk has returned an error.
    incomplete: bool,
}

impl<P: Payload> Engine<P> {
    /// Starts to salvage the current sector of a job. Returns false if the job cannot do that.
    pub(super) fn begin_salvage(&mut self, now: Time, id: u64, out: &mut Vec<Command<P>>) -> bool {
        let Some(job) = self.copies.get(&id) else {
            return false;
        };
        let range = job.current_range();
        let mut to_ask: Vec<ReplicaId> = self.in_sync_peers().map(|(replica, _)| replica).collect();
        let has_checksums =
            |replica: &ReplicaId| self.peers.get(replica).is_some_and(|peer| peer.has_checksums);
        let possible = match job.reason {
            Reason::Repair => to_ask.iter().all(has_checksums),
            Reason::Resync(target) => {
                to_ask.retain(|replica| self.peers.get(replica).is_some_and(Peer::is_open));
                let has_source = !to_ask.is_empty();
                to_ask.splice(..0, (!mutation!(TargetNotSalvaged)).then_some(target));
                has_source && has_checksums(&target)
            }
            Reason::Scrub { source, accept, .. } => {
                to_ask.sort_by_key(|replica| *replica == source);
                accept
                    && to_ask
                        .iter()
                        .all(|replica| self.scrub_source(*replica, range, 0).is_some())
            }
            Reason::ReadRepair(_) | Reason::Recheck => false,
        };
        if !possible || range.len != SECTOR || job.search.failed == 0 {
            return false;
        }
        let salvage = Salvage {
            to_ask,
            content: None,
            incomplete: false,
        };
        self.continue_salvage(now, id, salvage, out);
        true
    }

    /// Handles the answer of a replica, or its read error.
    //= docs/dev/replication.md#K8
    pub(super) fn on_salvage_answer(
        &mut self,
        now: Time,
        id: u64,
        answer: Option<Answer<P>>,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(job) = self.copies.get_mut(&id) else {
            return;
        };
        let Some(mut salvage) = job.salvage.take() else {
            return;
        };
        salvage.incomplete |= answer.is_none();
        if let Some(Answer { replica, flags, data }) = answer {
            let is_source = self.peers.get(&replica).is_some_and(|peer| match job.reason {
                Reason::Scrub { .. } => peer.is_authoritative(),
                _ => job.search.failed & peer.bit != 0 && !peer.lost_writes,
            });
            let matches = data
                .checksums()
                .next()
                .is_some_and(|sum| job.expected.contains(&sum));
            if matches || (is_source && flags & flags::DAMAGED == 0) {
                job.source = None;
                return self.write_copy(now, id, Some(data), out);
            }
            salvage.content = salvage.content.or(is_source.then_some(data));
        }
        self.continue_salvage(now, id, salvage, out);
    }

    fn continue_salvage(&mut self, now: Time, id: u64, mut salvage: Salvage<P>, out: &mut Vec<Command<P>>) {
        let Some(job) = self.copies.get_mut(&id) else {
            return;
        };
        let (range, reason) = (job.current_range(), job.reason);
        job.source = None;
        if let Some(replica) = salvage.to_ask.pop() {
            // A job without a source starts again.
            let Some(peer) = self.peers.get(&replica).filter(|peer| peer.is_open()) else {
                return;
            };
            let mut message = data_message(Kind::Read, range, false, Body::None);
            message.flags |= if peer.has_checksums { flags::DAMAGED } else { 0 };
            (job.source, job.salvage) = (Some(replica), Some(salvage));
            return self.send(now, replica, message, Purpose::Copy(id), out);
        }
        job.damaged = !matches!(reason, Reason::Scrub { .. }) && !mutation!(DamageCopiedUnmarked);
        let may_write = match reason {
            Reason::Resync(target) => {
                salvage.content.is_some() || self.may_pass_unreadable(target, range.offset)
            }
            // A replica that could not be read may have the only good copy.
            Reason::Repair => salvage.content.is_some() && !salvage.incomplete,
            Reason::Scrub { .. } | Reason::ReadRepair(_) | Reason::Recheck => true,
        };
        self.lost.add(range.offset);
        if may_write {
            self.write_copy(now, id, salvage.content, out);
        } else {
            self.abandon_copy(now, id, out);
        }
    }

    /// A read error may be transient, so a resync passes such sectors only after one has also failed an earlier attempt.
    fn may_pass_unreadable(&mut self, target: ReplicaId, offset: u64) -> bool {
        let Some(peer) = self.peers.get_mut(&target) else {
            return false;
        };
        let Some(resync) = &mut peer.resync else {
            return false;
        };
        let is_permanent = resync.unreadable > 0 || peer.unreadable.contains(offset);
        peer.unreadable.add(offset);
        resync.unreadable += 1;
        is_permanent && resync.unreadable <= MAX_UNREADABLE_SECTORS
    }
}
