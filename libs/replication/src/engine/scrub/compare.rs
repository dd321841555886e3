//! One look: every member is asked for digests of the same blocks under one lock, and the answers are compared.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::{DOUBTS, PAUSE, Stage};
use crate::body::Body;
use crate::digest::{self, Digests, Unit};
use crate::engine::io::data_message;
use crate::engine::io::locks::Holder;
use crate::engine::message::Purpose;
use crate::engine::scrub::majority;
use crate::engine::{Command, Engine};
use crate::ids::ReplicaId;
use crate::range::{BLOCK, ByteRange};
use crate::scrub::Finding;
use crate::time::Time;
use crate::wire::Kind;

impl<P: Clone> Engine<P> {
    /// The look has its lock: every member is asked.
    pub(in crate::engine) fn scrub_locked(&mut self, now: Time, number: u64, out: &mut Vec<Command<P>>) {
        let Some(run) = &mut self.scrubs.run else { return };
        let Stage::Looking(look) = &mut run.stage else {
            return;
        };
        if look.number != number {
            return;
        }
        look.asked = Some(now);
        let range = look.range;
        let members: Vec<ReplicaId> = self.members().map(|(replica, _)| replica).collect();
        for replica in members {
            let message = data_message(Kind::Digest, range, false, Body::None);
            self.send(now, replica, message, Purpose::Digest(number), out);
        }
    }

    /// A member answered.
    pub(in crate::engine) fn digested(&mut self, replica: ReplicaId, number: u64, answer: &[u8]) {
        let Some(run) = &mut self.scrubs.run else { return };
        let Stage::Looking(look) = &mut run.stage else {
            return;
        };
        //= docs/replication.md#C1
        if look.number == number || defect!(ScrubOldAnswer) {
            look.answers.insert(replica, digest::decode(answer, look.range));
        }
    }

    /// A member could not say: the volume has grown, and it has not heard of it yet, or has another idea of the range.
    pub(in crate::engine) fn scrub_refused(&mut self, now: Time, number: u64, out: &mut Vec<Command<P>>) {
        let stage = self.scrubs.run.as_ref().map(|run| &run.stage);
        if matches!(stage, Some(Stage::Looking(look)) if look.number == number) {
            self.void_look(now, true, out);
        }
    }

    /// A look that says nothing: its lock goes, and its answers will not count.
    pub(super) fn void_look(&mut self, now: Time, slow: bool, out: &mut Vec<Command<P>>) {
        let Some(run) = &mut self.scrubs.run else { return };
        let Stage::Looking(look) = &run.stage else { return };
        let number = look.number;
        run.stage = Stage::Resting;
        if slow {
            let (first, longest) = PAUSE;
            run.pause = (run.pause * 2).clamp(first, longest);
            run.next_at = now + run.pause;
        }
        self.forget_look(now, number, out);
    }

    /// What is still asked of members concerns nobody: to be slow with it is no reason to be removed.
    fn forget_look(&mut self, now: Time, number: u64, out: &mut Vec<Command<P>>) {
        for peer in self.peers.values_mut().filter(|_| !defect!(ScrubOldAnswer)) {
            peer.sent
                .retain(|_, sent| sent.purpose != Purpose::Digest(number));
        }
        self.unlock(now, Holder::Scrub(number), out);
    }

    /// Every member has answered.
    pub(super) fn looked(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let busy = self.has_client_io();
        let local = self.local.filter(|local| self.is_member(*local));
        let Some(run) = &mut self.scrubs.run else { return };
        let preferred = run.ask.prefer.or(local);
        let Stage::Looking(look) = &mut run.stage else {
            return;
        };
        let (range, number) = (look.range, look.number);
        let all: Option<BTreeMap<ReplicaId, Digests>> = std::mem::take(&mut look.answers)
            .into_iter()
            .map(|(replica, digests)| Some((replica, digests?)))
            .collect();
        let sectors = range.len <= BLOCK;
        let whole = |digests: &Digests| digests.units.len() as u64 == range.len.div_ceil(digest::unit(range));
        let Some(all) = all.filter(|all| !sectors || all.values().all(whole)) else {
            return self.void_look(now, true, out);
        };
        let read = all.values().map(|digests| digests.read).max().unwrap_or(0);
        let told = all
            .into_iter()
            .map(|(replica, digests)| (replica, digests.units))
            .collect();
        let found = if sectors {
            majority::findings(range, &told, preferred, &run.known)
        } else {
            Vec::new()
        };
        //= docs/replication.md#C2
        if run.doubts < DOUBTS && found.iter().any(Finding::may_turn) && !defect!(ScrubHasty) {
            run.doubts += 1;
            return self.void_look(now, true, out);
        }
        run.stage = Stage::Resting;
        run.pause = Duration::ZERO;
        //= docs/replication.md#C5
        run.pace(now, u64::from(read), busy);
        if sectors {
            majority::learn(&mut run.known, range, &told, &found);
            self.judged(found);
        } else {
            run.next = compare(range, &told, &mut run.suspects).min(self.row.size);
            if run.suspects.is_empty() {
                run.cursor = run.next;
            }
        }
        self.forget_look(now, number, out);
    }
}

/// Appends the blocks of `range` that are not the same everywhere; answers where the shortest answer ends.
fn compare(
    range: ByteRange,
    told: &BTreeMap<ReplicaId, Vec<Unit>>,
    suspects: &mut VecDeque<ByteRange>,
) -> u64 {
    let shortest = told.values().map(Vec::len).min().unwrap_or(0);
    for index in 0..shortest {
        let mut units = told.values().filter_map(|units| units.get(index));
        let first = units.next();
        let same = first != Some(&Unit::Unreadable) && units.all(|unit| Some(unit) == first);
        if !same {
            let offset = range.offset + index as u64 * BLOCK;
            suspects.push_back(ByteRange::new(offset, BLOCK.min(range.end() - offset)));
        }
    }
    (range.offset + shortest as u64 * BLOCK).min(range.end())
}
