//! Confirmation: restores full checking of unconfirmed regions, after a crash of a replica and in a conversion (K7).
//!
//! A pass visits the regions that are unconfirmed on any replica. Under a lock that blocks writes, it gets a survey
//! from every replica, and sends them the checksums that they agree on. After a survey that found only a hole, it asks
//! where that hole ends, and confirms all of it at once.

use std::collections::BTreeMap;
use std::time::Duration;

use super::io::data_message;
use super::io::locks::Holder;
use super::message::Purpose;
use super::scrub::{COMPARISON_TIMEOUT, read_delay};
use super::{Command, Engine, Phase};
use crate::body::{Body, Payload};
use crate::checksum::survey::Survey;
use crate::checksum::{Verdict, damaged};
use crate::digest::MAX_RANGE;
use crate::extents;
use crate::ids::{ReplicaId, View};
use crate::range::{BLOCK, ByteRange, SECTOR};
use crate::time::Time;
use crate::wire::Kind;

/// The read rate for each replica in bytes per second, unless a scrub with a higher rate waits.
const RATE: u64 = 32 << 20;
/// The minimum and maximum delay before a pass is repeated because regions have stayed unconfirmed.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(2), Duration::from_mins(10));

#[derive(Debug)]
struct Step {
    range: ByteRange,
    view: View,
    /// Set once the lock is granted.
    deadline: Option<Time>,
    surveys: BTreeMap<ReplicaId, Option<Survey>>,
    /// In a query for holes, the length of the hole with which the range starts in all responses so far.
    common_hole: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Confirmation {
    /// The position of the running pass.
    cursor: Option<u64>,
    step: Option<Step>,
    next_at: Time,
    backoff: Duration,
    /// The first sector of the latest pass on which the replicas did not agree.
    disputed: Option<u64>,
    /// The last step has confirmed nothing but a hole.
    is_in_hole: bool,
    pub(super) due: Option<Time>,
}

impl Confirmation {
    /// Ends the delay before the next pass, which may now have work or a different result.
    pub(super) fn retry(&mut self, now: Time) {
        self.next_at = self.next_at.min(now);
        self.backoff = Duration::ZERO;
    }

    /// Returns whether the running pass has yet to visit the extent that a scrub would compare at `offset`.
    pub(super) fn is_before(&self, offset: u64) -> bool {
        self.cursor
            .is_some_and(|cursor| cursor < offset + u64::from(MAX_RANGE))
    }
}

impl<P: Payload> Engine<P> {
    /// Returns the offset of a sector that cannot be confirmed until a scrub has repaired it: the replicas differ
    /// and no checksum decides, or a disk cannot read it.
    pub fn disputed_sector(&self) -> Option<u64> {
        self.confirmation.disputed.filter(|_| self.has_unconfirmed())
    }

    fn has_unconfirmed(&self) -> bool {
        self.peers.values().any(|peer| peer.has_unconfirmed)
            && self.peers.values().all(|peer| peer.has_checksums)
    }

    pub(super) fn poll_confirmation(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let needed = self.phase == Phase::Active && self.has_unconfirmed();
        // A replica that is not compared could have the only verified copy.
        let possible = needed && (self.scrub_obstacle().is_none() || mutation!(ConfirmedUncompared));
        if let Some(step) = &self.confirmation.step {
            let is_valid = possible && step.view == self.row.view;
            let complete = self
                .in_sync_peers()
                .all(|(replica, _)| step.surveys.contains_key(&replica));
            if !is_valid || complete || step.deadline.is_some_and(|deadline| deadline <= now) {
                self.end_confirmation_step(now, is_valid && complete, out);
            }
        }
        let state = &mut self.confirmation;
        if state
            .cursor
            .take_if(|cursor| !needed || *cursor >= self.row.size)
            .is_some()
        {
            state.backoff = (state.backoff * 2).clamp(BACKOFF.0, BACKOFF.1);
            state.next_at = now + state.backoff;
        }
        if possible && state.step.is_none() && state.next_at <= now {
            state.disputed = state.disputed.filter(|_| state.cursor.is_some());
            let cursor = *state.cursor.get_or_insert(0);
            let from = cursor - cursor % BLOCK;
            let asks_for_holes = std::mem::take(&mut state.is_in_hole);
            let limit = if asks_for_holes {
                extents::MAX_RANGE
            } else {
                MAX_RANGE
            };
            let range = ByteRange::new(from, (self.row.size - from).min(limit.into()));
            state.step = Some(Step {
                range,
                view: self.row.view,
                deadline: None,
                surveys: BTreeMap::new(),
                common_hole: asks_for_holes.then_some(range.len),
            });
            if mutation!(ConfirmedUnlocked) || self.locks.acquire(Holder::Confirmation, range, false) {
                self.request_surveys(now, out);
            }
        }
        let state = &mut self.confirmation;
        state.due = state
            .step
            .as_ref()
            .map_or(possible.then_some(state.next_at), |step| step.deadline);
    }

    pub(super) fn request_surveys(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let Some(step) = &mut self.confirmation.step else {
            return;
        };
        step.deadline = Some(now + COMPARISON_TIMEOUT);
        let kind = step.common_hole.map_or(Kind::Survey, |_| Kind::Extents);
        let message = data_message(kind, step.range, false, Body::None);
        for replica in self
            .in_sync_peers()
            .map(|(replica, _)| replica)
            .collect::<Vec<_>>()
        {
            self.send(now, replica, message.clone(), Purpose::Survey, out);
        }
    }

    pub(super) fn on_survey(&mut self, replica: ReplicaId, response: &[u8]) {
        let Some(step) = &mut self.confirmation.step else {
            return;
        };
        if let Some(common) = &mut step.common_hole {
            *common = extents::leading_hole(response, step.range.len).min(*common);
            step.surveys.insert(replica, None);
        } else {
            step.surveys.insert(replica, Survey::decode(response, step.range));
        }
    }

    fn end_confirmation_step(&mut self, now: Time, complete: bool, out: &mut Vec<Command<P>>) {
        let Some(step) = self.confirmation.step.take() else {
            return;
        };
        // A slow survey must not cause a removal, and a late one must not count for the next step.
        for peer in self.peers.values_mut() {
            peer.sent.retain(|sent| sent.purpose != Purpose::Survey);
        }
        let surveys = step
            .surveys
            .into_iter()
            .map(|(replica, survey)| Some((replica, survey?)));
        match (step.common_hole, surveys.collect::<Option<BTreeMap<_, _>>>()) {
            (Some(hole), _) if complete => {
                self.confirm_hole(now, ByteRange::new(step.range.offset, hole - hole % BLOCK), out);
            }
            (None, Some(surveys)) if complete => self.confirm(now, step.range.offset, &surveys, out),
            _ => self.confirmation.next_at = now + BACKOFF.0,
        }
        // Each replica gets its entries before any later write.
        self.unlock(now, Holder::Confirmation, out);
    }

    /// Confirms a range that every replica has reported as a hole, which it does only if its entries are zero (K4).
    //= docs/dev/replication.md#K7
    fn confirm_hole(&mut self, now: Time, hole: ByteRange, out: &mut Vec<Command<P>>) {
        self.confirmation.cursor = Some(hole.end());
        let members = self.in_sync_peers().map(|(replica, _)| replica);
        for replica in members.filter(|_| hole.len > 0).collect::<Vec<_>>() {
            let message = data_message(Kind::Confirm, hole, false, Body::None);
            self.send(now, replica, message, Purpose::Confirm, out);
        }
    }

    //= docs/dev/replication.md#K7
    fn confirm(
        &mut self,
        now: Time,
        from: u64,
        surveys: &BTreeMap<ReplicaId, Survey>,
        out: &mut Vec<Command<P>>,
    ) {
        let count = surveys
            .values()
            .map(|survey| survey.sectors.len())
            .min()
            .unwrap_or(0);
        let next = surveys.values().map(|survey| survey.next).min().unwrap_or(0);
        let read = surveys.values().map(|survey| survey.read).max().unwrap_or(0);
        let column = |index: usize| {
            surveys
                .values()
                .filter_map(move |survey| survey.sectors.get(index).copied())
        };
        let agreed: Vec<Agreed> = (0..count).map_while(|index| agree(&column(index))).collect();
        let range = ByteRange::new(from, agreed.len() as u64 * SECTOR);
        let mut end = range.end();
        if agreed.len() < count {
            self.confirmation.disputed.get_or_insert(end);
            end = (end + 1).next_multiple_of(BLOCK);
        }
        self.confirmation.cursor = Some(end.max(next));
        self.confirmation.is_in_hole = read == 0 && next < end && range.len == u64::from(MAX_RANGE);
        self.confirmation.next_at =
            now + read_delay(read.into(), self.scrubs.rate().max(RATE), self.has_client_io());
        for (replica, survey) in surveys.iter().filter(|_| range.len > 0) {
            let (mut entries, mut wrong) = (Vec::new(), None);
            let sectors = survey.sectors.iter().flatten().zip(&agreed);
            for (sector, ((_, own), agreed)) in range.units(SECTOR).zip(sectors) {
                let entry = match agreed {
                    Agreed::Checksum(checksum) => *checksum,
                    Agreed::Lost => damaged(*own),
                };
                entries.extend_from_slice(&entry.to_le_bytes());
                if *agreed == Agreed::Lost {
                    self.lost.add(sector * SECTOR);
                } else if entry != *own {
                    wrong.get_or_insert(sector..sector).end = sector + 1;
                }
            }
            if survey.next < range.end() {
                let message = data_message(Kind::Confirm, range, false, Body::Bytes(entries));
                self.send(now, *replica, message, Purpose::Confirm, out);
            }
            if let Some(wrong) = wrong {
                let wrong = ByteRange::new(wrong.start * SECTOR, (wrong.end - wrong.start) * SECTOR);
                self.begin_read_repair(now, *replica, wrong, out);
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Agreed {
    Checksum(u32),
    /// The sector is damaged on every replica.
    Lost,
}

/// Determines the checksum of one sector from the replicas with the best verdict. Returns `None` if they differ, or
/// if a replica could not read the sector.
fn agree(replicas: &(impl Iterator<Item = Option<(Verdict, u32)>> + Clone)) -> Option<Agreed> {
    let (best, checksum) = replicas.clone().min()??;
    if best == Verdict::Damaged {
        return Some(Agreed::Lost);
    }
    let unanimous = replicas
        .clone()
        .flatten()
        .all(|(verdict, other)| verdict != best || other == checksum);
    (unanimous || mutation!(DisputeConfirmed)).then_some(Agreed::Checksum(checksum))
}
