//! Online scrub: compares all replicas extent by extent and repairs mismatches.
//!
//! ```text
//!                 all match: next extent, rate limited
//!             +------------------------------------------------+
//!             v                                                |
//!           Idle ---> Comparing: blocks of an extent ----------+
//!             ^  ^                     | some differ                  catalogue has the findings
//!             |  |                     v                              |
//!             |  |       Comparing: sectors of one block ---> Reporting ---> Repairing
//!             |  +---------------------+ all match, repaired,                   |
//!             |                          or out of attempts    ^                |
//!             |                                                +----------------+
//!             +-- replica offline, divergent blocks, or timeout: compared again later
//! ```
//!
//! A comparison holds a shared range lock, which blocks writes but not reads. A repair is a separate copy job
//! with its own lock. Data written between the two is identical on all replicas, so copying it is harmless.

mod compare;
pub(super) mod majority;
mod repair;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::io::locks::Holder;
use super::resync::copy::Reason;
use super::{Command, Engine, Phase};
use crate::body::Payload;
use crate::digest::{self, Digests};
use crate::extents;
use crate::ids::{ReplicaId, ScrubRun, View};
use crate::range::{BLOCK, ByteRange, SECTOR};
use crate::scrub::{Finding, ScrubEnd, ScrubReport, ScrubTask};
use crate::time::Time;
use crate::volume_row::{Change, SyncState};
use repair::saturating_u32;

/// Time limit for one comparison, during which writes to its range wait. A busy disk reads 256 KiB in a tenth
/// of this time.
pub const COMPARISON_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum and maximum delay after an inconclusive comparison.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));
/// Interval between progress reports to the catalogue. The next engine repeats at most this much work.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The scrub rate is divided by this value while client requests are in flight.
const BUSY_RATE_DIVISOR: u32 = 4;
/// Maximum number of repair attempts for a block that keeps differing.
const MAX_REPAIR_ATTEMPTS: u32 = 3;
/// Maximum number of repeated comparisons of a block, with increasing delay, when unreadable replicas could
/// change the majority.
const MAX_RECHECKS: u32 = 3;

/// The progress of a scrub, for status reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScrubStatus {
    /// The number of the scrub.
    pub run: ScrubRun,
    /// The scrub is complete up to this offset.
    pub cursor: u64,
    /// The reason why the scrub is paused, if it is.
    pub wait_reason: Option<String>,
}

#[derive(Debug)]
struct Comparison {
    range: ByteRange,
    /// Distinguishes the responses to this comparison from those to earlier ones.
    number: u64,
    view: View,
    /// The time at which the lock was granted and the requests were sent.
    sent_at: Option<Time>,
    responses: BTreeMap<ReplicaId, Option<Digests>>,
    /// In a query for holes, the length of the hole with which the range starts in all responses so far.
    common_hole: Option<u64>,
}

#[derive(Debug)]
enum Stage {
    Idle,
    Comparing(Comparison),
    Reporting,
    Repairing,
    Ending,
}

/// The mismatched block that is being processed, with its findings.
#[derive(Debug)]
struct MismatchedBlock {
    findings: Vec<Finding>,
    reported: bool,
    /// The findings to repair next, from the latest comparison. If empty, the block is compared again.
    to_repair: Vec<Finding>,
    attempts: u32,
}

impl MismatchedBlock {
    fn new(findings: Vec<Finding>, task: ScrubTask) -> Self {
        Self {
            reported: false,
            to_repair: findings
                .iter()
                .filter(|finding| task.should_repair(finding))
                .cloned()
                .collect(),
            findings,
            attempts: 0,
        }
    }
}

/// A condition that currently prevents comparing the replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Obstacle {
    Divergent,
    Replica(ReplicaId),
    View,
    Snapshot,
}

#[derive(Debug)]
struct Run {
    task: ScrubTask,
    stage: Stage,
    cursor: u64,
    /// Blocks whose digests differ. The cursor moves to `next` once all of them are processed.
    suspects: VecDeque<ByteRange>,
    next: u64,
    /// The last range was a hole on every replica, so the next one is a query for the end of that hole.
    is_in_hole: bool,
    current_block: Option<MismatchedBlock>,
    /// Extents of the current block that were already processed, repaired or not. They are not reported
    /// again.
    processed: Vec<ByteRange>,
    /// The recorded majority content of the current block's sectors.
    majorities: majority::Majorities,
    /// Number of comparisons of the current block that were repeated because replicas were unreadable.
    rechecks: u32,
    reports: u32,
    /// Numbers of repaired and unrepaired findings that have not been reported yet.
    repaired: u32,
    unrepaired: u32,
    /// The report whose outcome is pending, with its proposal ID.
    pending_report: Option<(u64, ScrubReport)>,
    reported_cursor: u64,
    report_at: Time,
    next_at: Time,
    backoff: Duration,
}

/// The scrub state of an engine.
#[derive(Debug, Default)]
pub(super) struct Scrubs {
    requested: Option<ScrubTask>,
    run: Option<Run>,
    /// The scrub that this engine has finished.
    ended: Option<ScrubRun>,
    /// The scrub and report number that the catalogue rejected. It has either recorded other reports or
    /// cancelled the scrub, and will send an updated task.
    rejected: Option<(ScrubRun, u32)>,
    comparisons: u64,
    /// The time at which the scrub next needs a timer tick.
    due: Option<Time>,
}

impl Scrubs {
    pub(super) fn set_task(&mut self, task: Option<ScrubTask>) {
        self.requested = task;
    }

    pub(super) fn due(&self) -> Option<Time> {
        self.due
    }

    /// Returns the rate of the running scrub, or zero.
    pub(super) fn rate(&self) -> u64 {
        self.run.as_ref().map_or(0, |run| run.task.rate)
    }

    pub(super) fn end(&mut self) {
        *self = Self::default();
    }
}

impl Run {
    fn new(now: Time, task: ScrubTask) -> Self {
        Self {
            task,
            stage: Stage::Idle,
            cursor: task.from - task.from % BLOCK,
            suspects: VecDeque::new(),
            next: task.from,
            is_in_hole: false,
            current_block: None,
            processed: Vec::new(),
            majorities: majority::Majorities::new(),
            rechecks: 0,
            reports: task.reports,
            repaired: 0,
            unrepaired: 0,
            pending_report: None,
            reported_cursor: task.from,
            report_at: now + REPORT_INTERVAL,
            next_at: now,
            backoff: Duration::ZERO,
        }
    }

    /// Forgets the recorded majorities in `range`, because a client write makes them obsolete.
    fn invalidate(&mut self, range: ByteRange) {
        self.majorities
            .retain(|offset, _| !range.overlaps(ByteRange::new(*offset, SECTOR)));
    }

    /// Finishes the current block.
    fn finish_block(&mut self) {
        self.current_block = None;
        self.processed.clear();
        self.majorities.clear();
        self.rechecks = 0;
        self.suspects.pop_front();
        if self.suspects.is_empty() {
            self.cursor = self.next;
        }
    }

    /// Applies the rate limit: delays the next comparison in proportion to the `read` bytes.
    fn throttle(&mut self, now: Time, read: u64, busy: bool) {
        if !mutation!(ScrubUnthrottled) {
            self.next_at = self.next_at.max(now) + read_delay(read, self.task.rate, busy);
        }
    }
}

/// Returns the time that reading `bytes` may take at `rate`, or at a fraction of it if clients are `busy`.
pub(super) fn read_delay(bytes: u64, rate: u64, busy: bool) -> Duration {
    let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(rate.max(1));
    let delay = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
    delay.saturating_mul(if busy { BUSY_RATE_DIVISOR } else { 1 })
}

impl<P: Payload> Engine<P> {
    /// Notifies the scrub of a client write to `range`.
    pub(super) fn invalidate_scrub_range(&mut self, range: ByteRange) {
        if let Some(run) = &mut self.scrubs.run {
            run.invalidate(range);
        }
    }

    /// Returns the status of the running scrub.
    pub fn scrub(&self) -> Option<ScrubStatus> {
        let run = self.scrubs.run.as_ref()?;
        Some(ScrubStatus {
            run: run.task.run,
            cursor: run.cursor,
            wait_reason: self.scrub_wait_reason(),
        })
    }

    /// Returns a human-readable reason why the scrub is paused.
    fn scrub_wait_reason(&self) -> Option<String> {
        Some(match self.scrub_obstacle()? {
            Obstacle::Divergent => "the replicas are being repaired after an unclean shutdown".to_owned(),
            Obstacle::Replica(replica) => {
                let member = self.row.replicas.get(&replica);
                let node = member.map_or("?", |member| member.node.as_str());
                format!("replica {replica} on node {node} is offline or out of sync")
            }
            Obstacle::View => "the in-sync set is changing".to_owned(),
            Obstacle::Snapshot => "a snapshot is being created".to_owned(),
        })
    }

    /// Returns the condition that prevents a comparison, if any. While one exists, a mismatch would not
    /// indicate corruption.
    //= docs/dev/replication.md#C1
    pub(super) fn scrub_obstacle(&self) -> Option<Obstacle> {
        if !self.divergent.is_clear() && !mutation!(ScrubDivergent) {
            return Some(Obstacle::Divergent);
        }
        let is_available = |replica: &ReplicaId| {
            let peer = self.peers.get(replica);
            peer.is_some_and(|peer| peer.is_ready() && peer.is_authoritative())
                && !self.may_be_removed(*replica)
        };
        let mut all = self.row.replicas.iter();
        let unavailable = all.find(|(id, member)| member.state != SyncState::InSync || !is_available(id));
        if let Some((replica, _)) = unavailable.filter(|_| !mutation!(ScrubOfSome)) {
            return Some(Obstacle::Replica(*replica));
        }
        if self.awaiting_view || self.in_sync_peers().next().is_none() {
            return Some(Obstacle::View);
        }
        //= docs/dev/replication.md#C3
        if self.snapshots.holds_writes() && !mutation!(ScrubUngated) {
            return Some(Obstacle::Snapshot);
        }
        None
    }

    /// Advances the scrub as far as possible.
    pub(super) fn poll_scrub(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let requested = self.scrubs.requested.filter(|_| self.phase == Phase::Active);
        if let Some(run) = &mut self.scrubs.run {
            match requested.filter(|task| task.run == run.task.run) {
                Some(task) => {
                    (run.task.rate, run.task.repair, run.task.prefer) = (task.rate, task.repair, task.prefer);
                    run.task.accept = task.accept;
                }
                None => self.drop_scrub(now, out),
            }
        }
        if let Some(task) = requested
            && self.scrubs.run.is_none()
            && self.scrubs.ended != Some(task.run)
            && self
                .scrubs
                .rejected
                .is_none_or(|(run, report)| run != task.run || report < task.reports)
        {
            self.scrubs.run = Some(Run::new(now, task));
            out.push(Command::StateChanged);
        }
        while self.step_scrub(now, out) {}
        self.scrubs.due = self.scrub_due().filter(|due| *due > now);
    }

    fn scrub_due(&self) -> Option<Time> {
        let run = self.scrubs.run.as_ref()?;
        match &run.stage {
            Stage::Comparing(comparison) => comparison.sent_at.map(|sent_at| sent_at + COMPARISON_TIMEOUT),
            Stage::Idle if self.scrub_obstacle().is_none() => Some(run.next_at),
            Stage::Idle | Stage::Reporting | Stage::Repairing | Stage::Ending => None,
        }
    }

    /// Performs the next step of the current stage, if possible. Returns whether it made progress.
    fn step_scrub(&mut self, now: Time, out: &mut Vec<Command<P>>) -> bool {
        let blocked = self.scrub_obstacle().is_some();
        let Some(run) = &self.scrubs.run else { return false };
        match &run.stage {
            Stage::Comparing(comparison) => {
                let late = comparison
                    .sent_at
                    .is_some_and(|sent_at| now.since(sent_at) >= COMPARISON_TIMEOUT);
                //= docs/dev/replication.md#C1
                if blocked || comparison.view != self.row.view {
                    self.abort_comparison(now, false, out);
                    return true;
                }
                if late && !mutation!(ScrubLockStays) {
                    self.abort_comparison(now, true, out);
                    return true;
                }
                if self
                    .in_sync_peers()
                    .all(|(id, _)| comparison.responses.contains_key(&id))
                {
                    self.finish_comparison(now, out);
                    return true;
                }
                false
            }
            Stage::Repairing => {
                let is_scrub_repair = |reason: Reason| matches!(reason, Reason::Scrub { .. });
                if self.copies.values().any(|job| is_scrub_repair(job.reason)) {
                    return false;
                }
                self.set_scrub_stage(Stage::Idle);
                true
            }
            // A confirmation can decide mismatches that the scrub cannot, so it goes first.
            Stage::Idle => {
                self.next_scrub_action(now, blocked || self.confirmation.is_before(run.cursor), out)
            }
            Stage::Reporting | Stage::Ending => false,
        }
    }

    fn set_scrub_stage(&mut self, stage: Stage) {
        if let Some(run) = &mut self.scrubs.run {
            run.stage = stage;
        }
    }

    /// Chooses and starts the next action of an idle scrub. Returns whether it made progress.
    fn next_scrub_action(&mut self, now: Time, blocked: bool, out: &mut Vec<Command<P>>) -> bool {
        let size = self.row.size;
        let Some(run) = &mut self.scrubs.run else {
            return false;
        };
        let has_progress = run.cursor != run.reported_cursor || run.repaired + run.unrepaired > 0;
        if run.pending_report.is_none() && has_progress && run.report_at <= now {
            self.send_scrub_report(now, Vec::new(), None, out);
            return true;
        }
        match &run.current_block {
            //= docs/dev/replication.md#C4
            Some(block) if !block.reported && !mutation!(ScrubUnreported) => {
                if run.pending_report.is_some() {
                    return false;
                }
                let findings = block.findings.clone();
                run.stage = Stage::Reporting;
                self.send_scrub_report(now, findings, None, out);
                return true;
            }
            Some(block) if !run.task.repair => {
                run.unrepaired += saturating_u32(block.findings.len());
                run.finish_block();
                return true;
            }
            _ => {}
        }
        if run.next_at > now {
            return false;
        }
        if run.current_block.is_none() && run.suspects.is_empty() && run.cursor >= size {
            let idle = run.pending_report.is_none();
            if idle {
                run.stage = Stage::Ending;
                self.send_scrub_report(now, Vec::new(), Some(ScrubEnd::Complete), out);
            }
            return idle;
        }
        if blocked {
            return false;
        }
        self.begin_comparison_or_repair(now, out);
        true
    }

    fn begin_comparison_or_repair(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let size = self.row.size;
        let Some(run) = &mut self.scrubs.run else { return };
        if run
            .current_block
            .as_ref()
            .is_some_and(|block| !block.to_repair.is_empty())
        {
            return self.repair_current_block(now, out);
        }
        // Align the cursor. If the volume has grown, its previous end may have been inside a block.
        run.cursor -= run.cursor % BLOCK;
        if run.suspects.is_empty() && size - run.cursor <= BLOCK {
            run.suspects
                .push_back(ByteRange::new(run.cursor, size - run.cursor));
            run.next = size;
        }
        let asks_for_holes = std::mem::take(&mut run.is_in_hole) && run.suspects.is_empty();
        let limit = if asks_for_holes {
            extents::MAX_RANGE
        } else {
            digest::MAX_RANGE
        };
        let extent = ByteRange::new(run.cursor, (size - run.cursor).min(limit.into()));
        let range = run.suspects.front().copied().unwrap_or(extent);
        self.scrubs.comparisons += 1;
        let number = self.scrubs.comparisons;
        self.set_scrub_stage(Stage::Comparing(Comparison {
            range,
            number,
            view: self.row.view,
            sent_at: None,
            responses: BTreeMap::new(),
            common_hole: asks_for_holes.then_some(range.len),
        }));
        //= docs/dev/replication.md#C1
        if mutation!(ScrubUnlocked) || self.locks.acquire(Holder::Scrub(number), range, false) {
            self.scrub_locked(now, number, out);
        }
    }

    fn send_scrub_report(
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
            run: run.task.run,
            reports: run.reports,
            cursor: run.cursor,
            findings,
            repaired: std::mem::take(&mut run.repaired),
            unrepaired: std::mem::take(&mut run.unrepaired),
            end,
        };
        run.reported_cursor = run.cursor;
        run.report_at = now + REPORT_INTERVAL;
        run.pending_report = Some((proposal, report.clone()));
        let change = Change::Scrubbed { expect, report };
        out.push(Command::Propose { proposal, change });
    }

    /// Handles the catalogue's acceptance or rejection of a scrub report.
    pub(super) fn on_scrub_outcome(
        &mut self,
        now: Time,
        proposal: u64,
        rejected: bool,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(run) = &mut self.scrubs.run else { return };
        let Some((_, report)) = run.pending_report.take_if(|(id, _)| *id == proposal) else {
            return;
        };
        if rejected {
            self.scrubs.rejected = Some((report.run, report.reports));
            return self.drop_scrub(now, out);
        }
        run.reports = run.reports.saturating_add(1);
        if report.end.is_some() {
            self.scrubs.ended = Some(report.run);
            return self.drop_scrub(now, out);
        }
        if let (Stage::Reporting, Some(block)) = (&run.stage, &mut run.current_block) {
            block.reported = true;
            run.stage = Stage::Idle;
        }
    }

    fn drop_scrub(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        self.abort_comparison(now, false, out);
        self.scrubs.run = None;
        self.confirmation.retry(now);
        out.push(Command::StateChanged);
    }
}
