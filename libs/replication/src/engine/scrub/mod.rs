//! Comparing all copies, extent by extent, while the volume is used, and mending what differs.
//!
//! ```text
//!                 all the same: the next extent, at its pace
//!             +------------------------------------------------+
//!             v                                                |
//!          Resting ---> Looking: blocks of an extent ----------+
//!             ^  ^                     | some differ                  the catalogue has heard
//!             |  |                     v                              |
//!             |  |         Looking: sectors of one such block ---> Telling ---> Mending
//!             |  +---------------------+ all the same, or mended,               |
//!             |                          or tried often enough ^                |
//!             |                                                +----------------+
//!             +-- a member went, something may differ, the answers took too long: looked at again later
//! ```
//!
//! A look holds a lock that writers wait for and readers do not. Nothing is mended under it: that is a copy with a
//! lock of its own. What was written between the two is equal everywhere, and copying it does no harm.

mod compare;
pub(super) mod majority;
mod repair;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::io::locks::Holder;
use super::resync::copy::Reason;
use super::{Command, Engine, Phase};
use crate::digest::{self, Digests};
use crate::ids::{ReplicaId, ScrubRun, View};
use crate::range::{BLOCK, ByteRange, SECTOR};
use crate::scrub::{Finding, MOST_FOUND, ScrubAsk, ScrubEnd, ScrubReport};
use crate::time::Time;
use crate::volume_row::{Change, MemberState};
use repair::small;

/// How long writers wait for a look at most. A disk that is busy reads 256 KiB in a tenth of it.
pub const LOOK: Duration = Duration::from_secs(2);
/// After a look without a result: the first pause and the longest.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));
/// How often the catalogue is told how far it is: so much is done again by the next engine.
const REPORT_EVERY: Duration = Duration::from_secs(10);
/// While clients wait for something the pace is this part of what it may be.
const BUSY_PART: u32 = 4;
/// How often a block is mended that goes on to differ.
const TRIES: u32 = 3;
/// How often a block is looked at again, each time after a longer pause, when copies that can't be read might turn what is
/// taken for right.
const DOUBTS: u32 = 3;

/// How far a scrub is, for reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScrubStatus {
    /// Which.
    pub run: ScrubRun,
    /// Everything before this offset is done.
    pub cursor: u64,
    /// Why it does not go on, if so.
    pub waits: Option<String>,
}

#[derive(Debug)]
struct Look {
    range: ByteRange,
    /// Tells its answers from those to others.
    number: u64,
    view: View,
    /// When it got its lock and asked.
    asked: Option<Time>,
    answers: BTreeMap<ReplicaId, Option<Digests>>,
}

#[derive(Debug)]
enum Stage {
    Resting,
    Looking(Look),
    Telling,
    Mending,
    Ending,
}

/// The block at hand, with what was found in it.
#[derive(Debug)]
struct Case {
    findings: Vec<Finding>,
    told: bool,
    /// To be mended next, by what the last look said; nothing: it is looked at again.
    todo: Vec<Finding>,
    tries: u32,
}

impl Case {
    fn new(findings: Vec<Finding>, ask: ScrubAsk) -> Self {
        Self {
            told: false,
            todo: findings.iter().filter(|one| ask.mends(one)).cloned().collect(),
            findings,
            tries: 0,
        }
    }
}

/// What keeps copies from being compared now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Obstacle {
    Unequal,
    Replica(ReplicaId),
    View,
    Snapshot,
}

#[derive(Debug)]
struct Run {
    ask: ScrubAsk,
    stage: Stage,
    cursor: u64,
    /// Blocks that differ, and the cursor when they are done with.
    suspects: VecDeque<ByteRange>,
    next: u64,
    case: Option<Case>,
    /// Places in the block at hand that were dealt with, whatever became of them: they are no news.
    settled: Vec<ByteRange>,
    /// What is known to be right in it.
    known: majority::AllKnown,
    /// Looks at it that were not believed.
    doubts: u32,
    reports: u32,
    found: u32,
    /// Outcomes not told yet.
    mended: u32,
    left: u32,
    /// The report the catalogue has not answered yet.
    open: Option<(u64, ScrubReport)>,
    told: u64,
    report_at: Time,
    next_at: Time,
    pause: Duration,
}

/// What an engine knows of scrubs.
#[derive(Debug, Default)]
pub(super) struct Scrubs {
    asked: Option<ScrubAsk>,
    run: Option<Run>,
    /// This one came to its end.
    ended: Option<ScrubRun>,
    /// The catalogue refused this report: it has heard others, or wants none, and will say so.
    refused: Option<(ScrubRun, u32)>,
    looks: u64,
    /// When there is something to do without any event.
    due: Option<Time>,
}

impl Scrubs {
    pub(super) fn ask(&mut self, ask: Option<ScrubAsk>) {
        self.asked = ask;
    }

    pub(super) fn due(&self) -> Option<Time> {
        self.due
    }

    pub(super) fn end(&mut self) {
        *self = Self::default();
    }
}

impl Run {
    fn new(now: Time, ask: ScrubAsk) -> Self {
        Self {
            ask,
            stage: Stage::Resting,
            cursor: ask.from - ask.from % BLOCK,
            suspects: VecDeque::new(),
            next: ask.from,
            case: None,
            settled: Vec::new(),
            known: majority::AllKnown::new(),
            doubts: 0,
            reports: ask.reports,
            found: ask.found,
            mended: 0,
            left: 0,
            open: None,
            told: ask.from,
            report_at: now + REPORT_EVERY,
            next_at: now,
            pause: Duration::ZERO,
        }
    }

    /// A client writes there: what most copies held before is not what is right after.
    fn outdated(&mut self, range: ByteRange) {
        self.known
            .retain(|offset, _| !range.overlaps(ByteRange::new(*offset, SECTOR)));
    }

    /// The block at hand is done with.
    fn close_case(&mut self) {
        self.case = None;
        self.settled.clear();
        self.known.clear();
        self.doubts = 0;
        self.suspects.pop_front();
        if self.suspects.is_empty() {
            self.cursor = self.next;
        }
    }

    /// So many bytes were read: when as many again may be.
    fn pace(&mut self, now: Time, read: u64, busy: bool) {
        let nanos = u128::from(read) * 1_000_000_000 / u128::from(self.ask.rate.max(1));
        let mut takes = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        if busy {
            takes = takes.saturating_mul(BUSY_PART);
        }
        if !defect!(ScrubUnpaced) {
            self.next_at = self.next_at.max(now) + takes;
        }
    }
}

impl<P: Clone> Engine<P> {
    /// A client's write begins.
    pub(super) fn scrub_outdated(&mut self, range: ByteRange) {
        if let Some(run) = &mut self.scrubs.run {
            run.outdated(range);
        }
    }

    /// The scrub at hand and how far it is.
    pub fn scrub(&self) -> Option<ScrubStatus> {
        let run = self.scrubs.run.as_ref()?;
        Some(ScrubStatus {
            run: run.ask.run,
            cursor: run.cursor,
            waits: self.scrub_waits(),
        })
    }

    /// Why it does not go on, in words.
    fn scrub_waits(&self) -> Option<String> {
        Some(match self.scrub_obstacle()? {
            Obstacle::Unequal => "its replicas are being made equal after an unclean end".to_owned(),
            Obstacle::Replica(replica) => {
                let member = self.row.replicas.get(&replica);
                let node = member.map_or("?", |member| member.node.as_str());
                format!("replica {replica} on node {node} is not there or not in sync")
            }
            Obstacle::View => "the set of replicas in sync is changing".to_owned(),
            Obstacle::Snapshot => "a snapshot is being made".to_owned(),
        })
    }

    /// While there is one, a difference would say nothing.
    //= docs/replication.md#C1
    fn scrub_obstacle(&self) -> Option<Obstacle> {
        if !self.unequal.is_clear() && !defect!(ScrubUnequal) {
            return Some(Obstacle::Unequal);
        }
        let there = |replica: &ReplicaId| {
            let peer = self.peers.get(replica);
            peer.is_some_and(|peer| peer.is_ready() && peer.is_right())
        };
        let mut all = self.row.replicas.iter();
        let lacking = all.find(|(id, member)| member.state != MemberState::InSync || !there(id));
        if let Some((replica, _)) = lacking.filter(|_| !defect!(ScrubOfSome)) {
            return Some(Obstacle::Replica(*replica));
        }
        if self.gate || self.members().next().is_none() {
            return Some(Obstacle::View);
        }
        //= docs/replication.md#C3
        if self.snapshots.holds_writes() && !defect!(ScrubUngated) {
            return Some(Obstacle::Snapshot);
        }
        None
    }

    /// Goes on with the scrub as far as it can.
    pub(super) fn tend_scrub(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let asked = self.scrubs.asked.filter(|_| self.phase == Phase::Active);
        if let Some(run) = &mut self.scrubs.run {
            match asked.filter(|ask| ask.run == run.ask.run) {
                Some(ask) => (run.ask.rate, run.ask.mend, run.ask.prefer) = (ask.rate, ask.mend, ask.prefer),
                None => self.drop_scrub(now, out),
            }
        }
        if let Some(ask) = asked
            && self.scrubs.run.is_none()
            && self.scrubs.ended != Some(ask.run)
            && self
                .scrubs
                .refused
                .is_none_or(|(run, report)| run != ask.run || report < ask.reports)
        {
            self.scrubs.run = Some(Run::new(now, ask));
            out.push(Command::StateChanged);
        }
        while self.scrub_moves(now, out) {}
        self.scrubs.due = self.scrub_due().filter(|due| *due > now);
    }

    fn scrub_due(&self) -> Option<Time> {
        let run = self.scrubs.run.as_ref()?;
        match &run.stage {
            Stage::Looking(look) => look.asked.map(|asked| asked + LOOK),
            Stage::Resting if self.scrub_obstacle().is_none() => Some(run.next_at),
            Stage::Resting | Stage::Telling | Stage::Mending | Stage::Ending => None,
        }
    }

    /// Does what the present stage waits for, if it can be done now; whether there may be more.
    fn scrub_moves(&mut self, now: Time, out: &mut Vec<Command<P>>) -> bool {
        let disturbed = self.scrub_obstacle().is_some();
        let Some(run) = &self.scrubs.run else { return false };
        match &run.stage {
            Stage::Looking(look) => {
                let late = look.asked.is_some_and(|asked| now.since(asked) >= LOOK);
                //= docs/replication.md#C1
                if disturbed || look.view != self.row.view {
                    self.void_look(now, false, out);
                    return true;
                }
                if late && !defect!(ScrubLockStays) {
                    self.void_look(now, true, out);
                    return true;
                }
                if self.members().all(|(id, _)| look.answers.contains_key(&id)) {
                    self.looked(now, out);
                    return true;
                }
                false
            }
            Stage::Mending => {
                let mends = |reason: Reason| matches!(reason, Reason::Scrub { .. });
                if self.copies.values().any(|job| mends(job.reason)) {
                    return false;
                }
                self.scrub_stage(Stage::Resting);
                true
            }
            Stage::Resting => self.go_on(now, disturbed, out),
            Stage::Telling | Stage::Ending => false,
        }
    }

    fn scrub_stage(&mut self, stage: Stage) {
        if let Some(run) = &mut self.scrubs.run {
            run.stage = stage;
        }
    }

    /// Chooses what is next.
    fn go_on(&mut self, now: Time, disturbed: bool, out: &mut Vec<Command<P>>) -> bool {
        let size = self.row.size;
        let Some(run) = &mut self.scrubs.run else {
            return false;
        };
        let news = run.cursor != run.told || run.mended + run.left > 0;
        if run.open.is_none() && news && run.report_at <= now {
            self.tell_scrub(now, Vec::new(), None, out);
            return true;
        }
        match &run.case {
            //= docs/replication.md#C4
            Some(case) if !case.told && !defect!(ScrubUntold) => {
                if run.open.is_some() {
                    return false;
                }
                let findings = case.findings.clone();
                run.stage = Stage::Telling;
                self.tell_scrub(now, findings, None, out);
                return true;
            }
            Some(case) if !run.ask.mend => {
                run.left += small(case.findings.len());
                run.close_case();
                return true;
            }
            _ => {}
        }
        if run.next_at > now {
            return false;
        }
        let end = match &run.case {
            None if run.found >= MOST_FOUND => Some(ScrubEnd::TooMuch),
            None if run.suspects.is_empty() && run.cursor >= size => Some(ScrubEnd::Complete),
            _ => None,
        };
        if end.is_some() {
            let idle = run.open.is_none();
            if idle {
                run.stage = Stage::Ending;
                self.tell_scrub(now, Vec::new(), end, out);
            }
            return idle;
        }
        if disturbed {
            return false;
        }
        self.begin_look_or_mend(now, out);
        true
    }

    fn begin_look_or_mend(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let size = self.row.size;
        let Some(run) = &mut self.scrubs.run else { return };
        if run.case.as_ref().is_some_and(|case| !case.todo.is_empty()) {
            return self.mend_case(now, out);
        }
        // The end of a volume that has grown since may have been in the midst of a block.
        run.cursor -= run.cursor % BLOCK;
        if run.suspects.is_empty() && size - run.cursor <= BLOCK {
            run.suspects
                .push_back(ByteRange::new(run.cursor, size - run.cursor));
            run.next = size;
        }
        let extent = ByteRange::new(run.cursor, (size - run.cursor).min(u64::from(digest::MAX_RANGE)));
        let range = run.suspects.front().copied().unwrap_or(extent);
        self.scrubs.looks += 1;
        let number = self.scrubs.looks;
        self.scrub_stage(Stage::Looking(Look {
            range,
            number,
            view: self.row.view,
            asked: None,
            answers: BTreeMap::new(),
        }));
        //= docs/replication.md#C1
        if defect!(ScrubUnlocked) || self.locks.acquire(Holder::Scrub(number), range, false) {
            self.scrub_locked(now, number, out);
        }
    }

    fn tell_scrub(
        &mut self,
        now: Time,
        findings: Vec<Finding>,
        end: Option<ScrubEnd>,
        out: &mut Vec<Command<P>>,
    ) {
        let proposal = self.next_proposal;
        self.next_proposal += 1;
        let expect = self.epoch;
        let Some(run) = &mut self.scrubs.run else { return };
        let report = ScrubReport {
            run: run.ask.run,
            reports: run.reports,
            cursor: run.cursor,
            findings,
            mended: std::mem::take(&mut run.mended),
            left: std::mem::take(&mut run.left),
            end,
        };
        run.told = run.cursor;
        run.report_at = now + REPORT_EVERY;
        run.open = Some((proposal, report.clone()));
        let change = Change::Scrubbed { expect, report };
        out.push(Command::Propose { proposal, change });
    }

    /// The catalogue has heard a report, or knows better.
    pub(super) fn scrub_decided(
        &mut self,
        now: Time,
        proposal: u64,
        refused: bool,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(run) = &mut self.scrubs.run else { return };
        let Some((_, report)) = run.open.take_if(|(id, _)| *id == proposal) else {
            return;
        };
        if refused {
            self.scrubs.refused = Some((report.run, report.reports));
            return self.drop_scrub(now, out);
        }
        run.reports = run.reports.saturating_add(1);
        if report.end.is_some() {
            self.scrubs.ended = Some(report.run);
            return self.drop_scrub(now, out);
        }
        if let (Stage::Telling, Some(case)) = (&run.stage, &mut run.case) {
            case.told = true;
            run.stage = Stage::Resting;
        }
    }

    fn drop_scrub(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        self.void_look(now, false, out);
        self.scrubs.run = None;
        out.push(Command::StateChanged);
    }
}
