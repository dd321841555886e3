//! The read of a copy job: finds the best data for each part of its range (K5).

use super::copy::Reason;
use crate::body::{Body, Payload};
use crate::engine::damage::{Answer, Step};
use crate::engine::io::data_message;
use crate::engine::message::Purpose;
use crate::engine::{Command, Engine};
use crate::ids::ReplicaId;
use crate::time::Time;
use crate::wire::Kind;

impl<P: Payload> Engine<P> {
    //= docs/dev/replication.md#K5
    pub(super) fn on_copy_answer(
        &mut self,
        now: Time,
        id: u64,
        answer: Answer<P>,
        out: &mut Vec<Command<P>>,
    ) {
        let is_in_sync = self.is_in_sync(answer.replica);
        let Some(job) = self.copies.get_mut(&id) else {
            return;
        };
        if job.salvage.is_some() {
            return self.on_salvage_answer(now, id, Some(answer), out);
        }
        if job.reason == Reason::Recheck && !is_in_sync {
            return self.on_recheck_answer(now, id, answer, out);
        }
        let (range, part, reason) = (job.range, job.current_range(), job.reason);
        let mut search = std::mem::take(&mut job.search);
        let excluded = match reason {
            Reason::Repair => 0,
            Reason::ReadRepair(_) | Reason::Recheck => self.disconnected_mask(),
            Reason::Resync(_) if !self.is_starting() => {
                self.disconnected_mask() | self.missing_writes_mask(part)
            }
            // The source is fixed: it is the original (R18), or the choice of the vote or the operator.
            Reason::Resync(_) | Reason::Scrub { .. } => u16::MAX,
        };
        let step = self.weigh(&mut search, range, answer, excluded);
        let Some(job) = self.copies.get_mut(&id) else {
            return;
        };
        job.search = search;
        match step {
            Step::Ask(replica) => {
                job.source = Some(replica);
                let message = data_message(Kind::Read, part, false, Body::None);
                self.send(now, replica, message, Purpose::Copy(id), out);
            }
            Step::Wait => job.source = None,
            Step::Narrowed => self.copy_locked(now, id, out),
            Step::Take(answer, _) | Step::Disputed(answer) if reason == Reason::Recheck => {
                self.ask_recheck_target(now, id, Some(answer), out);
            }
            Step::Take(answer, _) | Step::Disputed(answer) => {
                job.source = Some(answer.replica);
                // Unverified data replaces only what is known to be bad.
                if let Reason::ReadRepair(target) = reason
                    && let Some(peer) = self.peers.get(&target).filter(|peer| peer.has_checksums)
                    && job.search.failed & peer.bit == 0
                    && (answer.replica == target || answer.is_unverified())
                {
                    return self.skip_part(now, id, out);
                }
                if !(answer.is_unverified() && self.copy_after_recheck(now, id, out)) {
                    self.write_copy(now, id, Some(answer.data), out);
                }
            }
        }
    }

    /// Handles a read error on the source: tries a smaller part or another source, and has the source repaired.
    pub(in crate::engine) fn copy_read_failed(
        &mut self,
        now: Time,
        replica: ReplicaId,
        id: u64,
        entry: Option<u32>,
        out: &mut Vec<Command<P>>,
    ) {
        let bit = self.peers.get(&replica).map_or(0, |peer| peer.bit);
        let Some(job) = self.copies.get_mut(&id) else {
            return;
        };
        if job.salvage.is_some() {
            return self.on_salvage_answer(now, id, None, out);
        }
        let (part, reason) = (job.current_range(), job.reason);
        if !job.search.narrow(job.range) {
            job.search.failed |= bit;
            job.expected
                .extend(entry.filter(|entry| !job.expected.contains(entry)));
        }
        self.restart_copy(now, id, out);
        if matches!(reason, Reason::Repair | Reason::Resync(_)) {
            self.begin_read_repair(now, replica, part, out);
        }
    }

    /// Handles a part for which no source is left.
    pub(super) fn on_no_source(&mut self, now: Time, id: u64, out: &mut Vec<Command<P>>) {
        let Some(job) = self.copies.get(&id) else { return };
        match job.reason {
            Reason::ReadRepair(_) if job.search.failed != 0 => self.skip_part(now, id, out),
            Reason::Recheck => self.ask_recheck_target(now, id, None, out),
            _ => {
                if !self.copy_after_recheck(now, id, out) && !self.begin_salvage(now, id, out) {
                    self.abandon_copy(now, id, out);
                }
            }
        }
    }

    pub(super) fn skip_part(&mut self, now: Time, id: u64, out: &mut Vec<Command<P>>) {
        if self
            .copies
            .get_mut(&id)
            .is_some_and(super::copy::CopyJob::next_part)
        {
            self.copy_locked(now, id, out);
        } else {
            self.abandon_copy(now, id, out);
        }
    }
}
