//! Snapshot coordination: creates a point-in-time snapshot that is identical on all in-sync replicas.
//!
//! ```text
//!           precheck ok, no divergence    writes drained      flushed by all     whole group quiesced
//!  Checking ---------------------------> Draining -------> Flushing -------> Holding -------> Taking
//!  writes continue       writes wait from here on |                                             | all have it
//!                                                 v                                             v
//!                         5 s, or any change: aborted, not retried <------------------------ Proposed
//!                                                                         rejected              | accepted
//!                                                                                               v ready
//! ```
//!
//! An aborted attempt may leave snapshot replicas behind. Another attempt never reuses them but replaces
//! them. The catalogue has them deleted once the failure is reported.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::io::Io;
use super::message::{Message, Purpose};
use super::{Command, Engine, Phase};
use crate::body::{Body, Payload};
use crate::ids::{IoId, ReplicaId, SnapshotId, View};
use crate::time::Time;
use crate::volume_row::{Change, SnapshotFailReason};
use crate::wire::{Kind, SNAPSHOT_STARTED, Status};

/// Maximum time for which a write waits for a snapshot. Kernels and applications tolerate this delay. A
/// snapshot that shares blocks takes milliseconds, and a copy-on-write snapshot only has to be started.
pub const QUIESCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of recent quiesce durations that are kept to compute the 99th percentile.
pub(super) const QUIESCE_SAMPLES: usize = 128;
/// Interval between precheck requests to a replica that has not confirmed yet.
const PRECHECK_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The catalogue's request to an engine to create a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotTask {
    /// The snapshot to create.
    pub snapshot: SnapshotId,
    /// Other volumes of the snapshot group are not quiesced yet. The engine quiesces writes, and creates the
    /// snapshot once this flag is cleared.
    pub hold: bool,
}

/// The progress of a snapshot attempt, for status reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SnapshotStage {
    /// Waiting until all in-sync replicas are connected and consistent. Writes continue.
    Waiting,
    /// New writes are held, and writes in flight are being drained and flushed.
    Holding,
    /// Writes are quiesced and all earlier writes are durable. The volume is ready for the commit of its
    /// group.
    Held,
    /// The replicas are creating the snapshot, or the catalogue's confirmation is pending.
    #[serde(rename = "making")]
    Creating,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Checking { retry_at: Time },
    Draining,
    Flushing { io: IoId },
    Holding,
    Taking,
    Proposed { proposal: u64 },
}

#[derive(Debug)]
struct Attempt {
    snapshot: SnapshotId,
    /// Distinguishes the responses to this attempt from those to earlier ones.
    number: u64,
    stage: Stage,
    /// Set while writes are quiesced: the time from which [`QUIESCE_TIMEOUT`] counts.
    quiesced_since: Option<Time>,
    /// The view in which writes were quiesced.
    view: View,
    /// Mask of the replicas that have confirmed the current step: first the precheck, then the snapshot.
    done: u16,
    /// Mask of the replicas in `done` whose copy-on-write snapshot is not complete yet.
    copying: u16,
}

/// The snapshot state of an engine.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    requested: Option<SnapshotTask>,
    attempt: Option<Attempt>,
    /// The snapshot that this engine last created or aborted. The catalogue may not know the result yet.
    ended: Option<SnapshotId>,
    /// Writes that wait at the write barrier.
    blocked_writes: VecDeque<IoId>,
    attempts: u64,
    /// The most recent quiesce durations, in microseconds.
    quiesce_times: VecDeque<u64>,
}

impl Snapshots {
    pub(super) fn set_task(&mut self, task: Option<SnapshotTask>) {
        self.requested = task;
    }

    pub(super) fn holds_writes(&self) -> bool {
        self.attempt
            .as_ref()
            .is_some_and(|attempt| attempt.quiesced_since.is_some())
    }

    pub(super) fn hold(&mut self, io: IoId) {
        self.blocked_writes.push_back(io);
    }

    /// Records a quiesce duration and returns the 99th percentile of the recent durations.
    fn record_quiesce_time(&mut self, micros: u64) -> u64 {
        if self.quiesce_times.len() == QUIESCE_SAMPLES {
            self.quiesce_times.pop_front();
        }
        self.quiesce_times.push_back(micros);
        let mut sorted: Vec<u64> = self.quiesce_times.iter().copied().collect();
        sorted.sort_unstable();
        let rank = (sorted.len() * 99).div_ceil(100);
        sorted.get(rank.saturating_sub(1)).copied().unwrap_or(micros)
    }

    pub(super) fn is_busy(&self) -> bool {
        self.attempt.is_some()
    }

    /// Discards all snapshot state, including blocked writes, when the engine stops.
    pub(super) fn end(&mut self) {
        self.attempt = None;
        self.requested = None;
        self.blocked_writes.clear();
    }

    fn begin(&mut self, now: Time, snapshot: SnapshotId, view: View) {
        self.attempts += 1;
        self.attempt = Some(Attempt {
            snapshot,
            number: self.attempts,
            stage: Stage::Checking { retry_at: now },
            quiesced_since: None,
            view,
            done: 0,
            copying: 0,
        });
    }

    fn is_requested(&self, snapshot: SnapshotId) -> bool {
        self.requested.is_some_and(|task| task.snapshot == snapshot)
    }

    fn waits_for_group(&self) -> bool {
        self.requested.is_some_and(|task| task.hold)
    }

    fn move_to(&mut self, stage: Stage) {
        if let Some(attempt) = &mut self.attempt {
            attempt.stage = stage;
        }
    }
}

impl<P: Payload> Engine<P> {
    /// Returns the snapshot in progress and its stage.
    pub fn snapshot(&self) -> Option<(SnapshotId, SnapshotStage)> {
        let attempt = self.snapshots.attempt.as_ref()?;
        let stage = match attempt.stage {
            Stage::Checking { .. } => SnapshotStage::Waiting,
            Stage::Draining | Stage::Flushing { .. } => SnapshotStage::Holding,
            Stage::Holding => SnapshotStage::Held,
            Stage::Taking | Stage::Proposed { .. } => SnapshotStage::Creating,
        };
        Some((attempt.snapshot, stage))
    }

    /// Advances the snapshot attempt as far as possible.
    pub(super) fn poll_snapshot(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        self.discount_idle_quiesce(now);
        let Some(attempt) = &self.snapshots.attempt else {
            return self.begin_snapshot(now);
        };
        let proposed = matches!(attempt.stage, Stage::Proposed { .. });
        let (snapshot, quiesced, late) = (
            attempt.snapshot,
            attempt.quiesced_since.is_some(),
            self.quiesce_timed_out(now),
        );
        if !proposed && self.phase != Phase::Active {
            return self.abort_snapshot(now, SnapshotFailReason::Stopped, None, out);
        }
        if !proposed && !self.snapshots.is_requested(snapshot) {
            return self.end_snapshot(now, out);
        }
        //= docs/dev/replication.md#S5
        if late && (proposed || mutation!(SnapshotLate)) {
            // The catalogue's confirmation is pending. Writes do not have to wait for it.
            self.resume_writes(now, out);
        } else if late {
            return self.abort_snapshot(now, SnapshotFailReason::TimedOut, None, out);
        }
        if quiesced && !proposed && self.is_interrupted() {
            return self.abort_snapshot(now, SnapshotFailReason::Interrupted, None, out);
        }
        while self.next_stage(now, out) {}
    }

    fn begin_snapshot(&mut self, now: Time) {
        let requested = self.snapshots.requested.map(|task| task.snapshot);
        if let Some(snapshot) = requested.filter(|requested| self.snapshots.ended != Some(*requested))
            && self.phase == Phase::Active
        {
            self.snapshots.begin(now, snapshot, self.row.view);
            self.needs_advance = true;
        }
    }

    /// Restarts the timeout while no write waits. Once the replicas create the snapshot, it runs in any case, so that
    /// it ends before their request timeout.
    //= docs/dev/replication.md#S5
    fn discount_idle_quiesce(&mut self, now: Time) {
        if let Some(attempt) = &mut self.snapshots.attempt
            && let Stage::Draining | Stage::Flushing { .. } | Stage::Holding = attempt.stage
            && self.snapshots.blocked_writes.is_empty()
            && self.backlog.len() == 0
        {
            attempt.quiesced_since = Some(now);
        }
    }

    fn quiesce_timed_out(&self, now: Time) -> bool {
        let quiesced_since = self
            .snapshots
            .attempt
            .as_ref()
            .and_then(|attempt| attempt.quiesced_since);
        quiesced_since.is_some_and(|since| now.since(since) >= QUIESCE_TIMEOUT)
            && !mutation!(SnapshotBarrierStays)
    }

    /// Returns whether the in-sync replicas may differ or may lack acknowledged writes.
    //= docs/dev/replication.md#S3
    fn may_differ(&self) -> bool {
        !mutation!(SnapshotDivergent)
            && (!self.divergent.is_clear() || self.in_sync_peers().any(|(_, peer)| !peer.is_authoritative()))
    }

    /// Returns whether all in-sync replicas are ready and the current view has been stored.
    fn all_replicas_ready(&self) -> bool {
        !self.awaiting_view
            && self.in_sync_peers().all(|(_, peer)| peer.is_ready())
            && self.in_sync_peers().next().is_some()
    }

    /// Returns whether the engine has proposed a change of the in-sync set, which would abort an attempt.
    //= docs/dev/replication.md#S4
    fn is_changing_members(&self) -> bool {
        let proposal = self.proposal.as_ref();
        proposal.is_some_and(|proposal| proposal.adding.is_some() || proposal.removing.is_some())
    }

    /// Returns whether something has changed since writes were quiesced that could make the snapshot replicas
    /// differ.
    //= docs/dev/replication.md#S4
    fn is_interrupted(&self) -> bool {
        let view_changed = self
            .snapshots
            .attempt
            .as_ref()
            .is_some_and(|attempt| attempt.view != self.row.view);
        (view_changed || !self.all_replicas_ready() || self.may_differ()) && !mutation!(SnapshotDisturbed)
    }

    /// Returns whether every in-sync replica has confirmed the current step.
    fn all_confirmed(&self) -> bool {
        let done = self.snapshots.attempt.as_ref().map_or(0, |attempt| attempt.done);
        let mut members = self.in_sync_peers();
        if mutation!(SnapshotOfSome) {
            return members.any(|(_, peer)| done & peer.bit != 0);
        }
        members.all(|(_, peer)| done & peer.bit != 0)
    }

    /// Performs the next step of the current stage, if possible. Returns whether the next stage can run
    /// immediately.
    fn next_stage(&mut self, now: Time, out: &mut Vec<Command<P>>) -> bool {
        let Some(attempt) = &self.snapshots.attempt else {
            return false;
        };
        let (stage, number) = (attempt.stage, attempt.number);
        match stage {
            Stage::Checking { retry_at } => {
                let is_stable = self.all_replicas_ready() && !self.is_changing_members();
                if self.all_confirmed() && is_stable && !self.may_differ() {
                    self.quiesce_writes(now);
                    return true;
                }
                if retry_at <= now {
                    self.snapshots.move_to(Stage::Checking {
                        retry_at: now + PRECHECK_RETRY_INTERVAL,
                    });
                    self.send_snapshot_requests(now, Kind::MaySnapshot, &Purpose::MaySnapshot(number), out);
                }
                false
            }
            //= docs/dev/replication.md#S1
            Stage::Draining if self.is_drained() || mutation!(SnapshotUndrained) => {
                if mutation!(SnapshotUnflushed) {
                    self.snapshots.move_to(Stage::Holding);
                    return true;
                }
                let io = self.internal_flush(now, out);
                self.snapshots.move_to(Stage::Flushing { io });
                true
            }
            Stage::Flushing { io } if !self.is_pending(io) => {
                self.snapshots.move_to(Stage::Holding);
                out.push(Command::StateChanged);
                true
            }
            Stage::Holding if !self.snapshots.waits_for_group() => {
                self.snapshots.move_to(Stage::Taking);
                self.send_snapshot_requests(now, Kind::Snapshot, &Purpose::Snapshot(number), out);
                true
            }
            Stage::Taking if self.all_confirmed() => {
                self.propose_snapshot(out);
                false
            }
            Stage::Draining
            | Stage::Flushing { .. }
            | Stage::Holding
            | Stage::Taking
            | Stage::Proposed { .. } => false,
        }
    }

    fn quiesce_writes(&mut self, now: Time) {
        // A snapshot shows every sector (K10).
        self.settle_all();
        let view = self.row.view;
        if let Some(attempt) = &mut self.snapshots.attempt {
            attempt.quiesced_since = Some(now);
            attempt.view = view;
            attempt.done = 0;
            attempt.stage = Stage::Draining;
        }
    }

    /// Returns whether every started write has reached all in-sync replicas and no repair job is running.
    fn is_drained(&self) -> bool {
        let blocked = &self.snapshots.blocked_writes;
        let in_flight =
            |(id, io): (&IoId, &Io<P>)| io.is_unacked_write(self.required) && !blocked.contains(id);
        !self.ios.iter().any(in_flight) && !self.has_repair_jobs()
    }

    fn send_snapshot_requests(
        &mut self,
        now: Time,
        kind: Kind,
        purpose: &Purpose,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(attempt) = &self.snapshots.attempt else {
            return;
        };
        let (id, done) = (attempt.snapshot.0.as_bytes().to_vec(), attempt.done);
        let members: Vec<ReplicaId> = self
            .in_sync_peers()
            .filter(|(_, peer)| done & peer.bit == 0)
            .map(|(replica, _)| replica)
            .collect();
        for replica in members {
            let message = Message {
                body: Body::Bytes(id.clone()),
                ..Message::plain(kind)
            };
            self.send(now, replica, message, purpose.clone(), out);
        }
    }

    fn propose_snapshot(&mut self, out: &mut Vec<Command<P>>) {
        let proposal = self.next_proposal;
        self.next_proposal += 1;
        let members = self.in_sync_peers().map(|(replica, _)| replica).collect();
        let copying_mask = self
            .snapshots
            .attempt
            .as_ref()
            .map_or(0, |attempt| attempt.copying);
        let copying = self
            .in_sync_peers()
            .filter(|(_, peer)| copying_mask & peer.bit != 0);
        let copying = copying.map(|(replica, _)| replica).collect();
        let Some(attempt) = &mut self.snapshots.attempt else {
            return;
        };
        attempt.stage = Stage::Proposed { proposal };
        let change = Change::SnapshotReady {
            expect: attempt.view,
            snapshot: attempt.snapshot,
            members,
            copying,
        };
        out.push(Command::Propose { proposal, change });
    }

    /// Handles a replica's confirmation of the precheck or the snapshot.
    pub(super) fn on_snapshot_confirmed(&mut self, replica: ReplicaId, purpose: &Purpose, payload: &[u8]) {
        let bit = self.peers.get(&replica).map_or(0, |peer| peer.bit);
        if let Some(attempt) = &mut self.snapshots.attempt
            && is_expected_response(attempt, purpose)
        {
            attempt.done |= bit;
            if payload == SNAPSHOT_STARTED {
                attempt.copying |= bit;
            }
        }
    }

    /// Handles a replica's error response to the precheck or the snapshot request.
    pub(super) fn on_snapshot_rejected(
        &mut self,
        now: Time,
        replica: ReplicaId,
        purpose: &Purpose,
        status: Status,
        out: &mut Vec<Command<P>>,
    ) {
        let attempt = self.snapshots.attempt.as_ref();
        if !attempt.is_some_and(|attempt| is_expected_response(attempt, purpose)) {
            return;
        }
        let is_precheck = matches!(purpose, Purpose::MaySnapshot(_));
        let reason = match status {
            // The replica may not have received the snapshot or the view yet. The precheck is retried.
            Status::SnapshotUnknown | Status::WrongView if is_precheck => return,
            Status::SnapshotUnsupported => SnapshotFailReason::NotSupported,
            Status::NoSpace => SnapshotFailReason::NoSpace,
            Status::SnapshotFailed | Status::DiskFailed | Status::MediaError => {
                SnapshotFailReason::DiskFailed
            }
            Status::Ok
            | Status::Fenced
            | Status::WrongView
            | Status::NotOpen
            | Status::WrongReplica
            | Status::Invalid
            | Status::NoMap
            | Status::WrongLineage
            | Status::NotAuthorised
            | Status::SnapshotUnknown => SnapshotFailReason::Interrupted,
        };
        self.abort_snapshot(now, reason, Some(replica), out);
    }

    /// Handles the catalogue's decision. Before it, the attempt must not be aborted, because the snapshot may
    /// already be marked ready.
    pub(super) fn on_snapshot_outcome(
        &mut self,
        now: Time,
        proposal: u64,
        rejected: bool,
        out: &mut Vec<Command<P>>,
    ) {
        let attempt = self.snapshots.attempt.as_ref();
        if attempt.is_none_or(|attempt| attempt.stage != Stage::Proposed { proposal }) {
            return;
        }
        if rejected {
            return self.abort_snapshot(now, SnapshotFailReason::Interrupted, None, out);
        }
        self.counters.snapshots += 1;
        self.end_snapshot(now, out);
    }

    /// Aborts the attempt and reports the failure. The catalogue then has any snapshot replicas deleted.
    fn abort_snapshot(
        &mut self,
        now: Time,
        reason: SnapshotFailReason,
        replica: Option<ReplicaId>,
        out: &mut Vec<Command<P>>,
    ) {
        let snapshot = self.snapshots.attempt.as_ref().map(|attempt| attempt.snapshot);
        self.end_snapshot(now, out);
        let Some(snapshot) = snapshot else { return };
        let change = Change::SnapshotFailed {
            expect: self.epoch,
            snapshot,
            reason,
            replica,
        };
        let proposal = self.next_proposal;
        self.next_proposal += 1;
        out.push(Command::Propose { proposal, change });
    }

    fn end_snapshot(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        self.resume_writes(now, out);
        let Some(attempt) = self.snapshots.attempt.take() else {
            return;
        };
        if self.snapshots.is_requested(attempt.snapshot) {
            self.snapshots.ended = Some(attempt.snapshot);
        }
        // Drop the pending snapshot requests, so that a slow snapshot cannot cause the removal of a replica.
        let of = |purpose: &Purpose| matches!(purpose, Purpose::MaySnapshot(_) | Purpose::Snapshot(_));
        for peer in self.peers.values_mut().filter(|_| !mutation!(SnapshotStaleAck)) {
            peer.sent.retain(|sent| !of(&sent.purpose));
        }
        self.needs_advance = true;
        out.push(Command::StateChanged);
    }

    fn resume_writes(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let Some(attempt) = &mut self.snapshots.attempt else {
            return;
        };
        if let Some(since) = attempt.quiesced_since.take() {
            let held = u64::try_from(now.since(since).as_micros()).unwrap_or(u64::MAX);
            self.counters.held_last_us = held;
            self.counters.held_longest_us = self.counters.held_longest_us.max(held);
            self.counters.held_p99_us = self.snapshots.record_quiesce_time(held);
        }
        for io in std::mem::take(&mut self.snapshots.blocked_writes) {
            self.begin(now, io, out);
        }
    }
}

/// Returns whether a response with this purpose belongs to the current stage of `attempt`.
fn is_expected_response(attempt: &Attempt, purpose: &Purpose) -> bool {
    let is_current = |number: u64| number == attempt.number || mutation!(SnapshotStaleAck);
    match (attempt.stage, purpose) {
        (Stage::Checking { .. }, Purpose::MaySnapshot(number))
        | (Stage::Taking, Purpose::Snapshot(number)) => is_current(*number),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quiesce_p99_uses_only_recent_samples() {
        let mut snapshots = Snapshots::default();
        assert_eq!(snapshots.record_quiesce_time(700), 700);
        for _ in 1..99 {
            assert_eq!(
                snapshots.record_quiesce_time(20),
                700,
                "with fewer than 100 samples, p99 is the maximum"
            );
        }
        assert_eq!(snapshots.record_quiesce_time(30), 30);
        assert_eq!(snapshots.record_quiesce_time(800), 700);
        let last = (0..QUIESCE_SAMPLES as u64)
            .map(|micros| snapshots.record_quiesce_time(micros))
            .last();
        assert_eq!(last, Some(126), "with 128 samples, p99 is the second largest");
    }
}
