//! Execution of the steps that [`crate::attach::engine_change`] chooses, and the choice of an engine's binary.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use stor_name::TransportKind;
use stor_replication::ids::{Epoch, VolumeId};
use stor_satellite_control::engine_control::{Features, NbdConnection, State, ToEngine};
use stor_satellite_control::failpoint;
use tokio::sync::OwnedRwLockReadGuard;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::key::KeyState;
use super::preparation::{self, Preparation};
use super::{Running, VolumeTask};
use crate::attach::builds::{Build, Program};
use crate::attach::engine_change::record::{Phase, Record};
use crate::attach::engine_change::{self, Engine, Facts, OBSTACLE_TIMEOUT, PROBATION, Stage, Step};
use crate::attach::next_step::Goal;
use crate::attach::{Context, fuse_keeper};
use crate::desired::{EngineChange, Target};

/// Maximum number of connections held between two engines. It equals an engine's limit.
const MAX_HELD_CLIENTS: usize = 64;
/// After this many failed starts in a row, a volume leaves the previous build for the satellite's own.
const MAX_PINNED_FAILURES: u32 = 5;

/// A volume's last or current engine change.
#[derive(Debug)]
pub(super) struct ChangeState {
    pub(super) record: Record,
    stage: Stage,
    target: Target,
    pub(super) preparation: JoinSet<Preparation>,
    pub(super) prepared: Option<Preparation>,
    /// See [`Facts::failure`].
    failure: Option<String>,
    /// [`Record::previous`], once it is ready to run.
    previous: Option<Arc<Program>>,
    /// Whether the kernel resends FUSE requests. It is read when a change starts.
    resends_fuse: bool,
    /// The NBD connections of the old engine.
    clients: Vec<(NbdConnection, OwnedFd)>,
    /// The old engine's epoch, or `None` if it was a secondary.
    clients_epoch: Option<Epoch>,
    /// Delays the satellite's shutdown during a switch.
    handover: Option<OwnedRwLockReadGuard<()>>,
}

impl ChangeState {
    /// Resumes the change that an earlier agent left.
    pub(super) fn load(context: &Context, volume: VolumeId) -> Self {
        let record = Record::load(&context.paths, volume);
        let until = Instant::now() + PROBATION;
        let (stage, target) = match record.phase {
            Phase::Switching(target) => (Stage::Switching { since: None }, target),
            Phase::Probation if record.upgraded_to == context.builds.own().build.id => {
                (Stage::Probation { until }, Target::Current)
            }
            _ => (Stage::Idle, Target::Current),
        };
        Self {
            stage,
            target,
            resends_fuse: stage != Stage::Idle && resends_fuse(context, volume),
            ..Self::new(record)
        }
    }

    fn new(record: Record) -> Self {
        Self {
            record,
            stage: Stage::Idle,
            target: Target::Current,
            preparation: JoinSet::new(),
            prepared: None,
            failure: None,
            previous: None,
            resends_fuse: false,
            clients: Vec::new(),
            clients_epoch: None,
            handover: None,
        }
    }

    pub(super) fn is_switching(&self) -> bool {
        matches!(self.stage, Stage::Switching { .. })
    }

    /// Records the failure of a new engine, if a change is waiting for one or testing it.
    pub(super) fn new_engine_failed(&mut self, how: String) {
        if matches!(self.stage, Stage::Switching { .. } | Stage::Probation { .. }) {
            self.failure = Some(how);
        }
    }

    /// Records that a new agent found no engine. During a switch, that is expected.
    pub(super) fn found_no_engine(&mut self) {
        if !self.is_switching() {
            self.new_engine_failed("exited while the satellite was not running".to_owned());
        }
    }

    pub(super) fn close_clients(&mut self) {
        self.clients.clear();
    }
}

fn resends_fuse(context: &Context, volume: VolumeId) -> bool {
    stor_satellite_control::fuse_session::can_resend(&context.paths.control_socket(volume))
}

impl VolumeTask {
    /// Executes the steps of the change that are due. Returns the time of the next one.
    pub(super) fn advance_change(&mut self, now: Instant) -> Option<Instant> {
        // Without a desired state, nothing is known about the attachment.
        self.engine.as_ref()?;
        loop {
            match engine_change::next(&self.change_facts(now), now) {
                Step::Wait(until) => return until,
                step => self.execute_change(step, now),
            }
        }
    }

    fn change_facts(&self, now: Instant) -> Facts<'_> {
        let change = &self.change;
        let report = self
            .supervisor
            .running
            .as_ref()
            .and_then(|running| running.report.as_ref());
        let prepared = change.prepared.as_ref();
        Facts {
            stage: change.stage,
            target: change.target,
            has_request: self.change_request().is_some(),
            is_detaching: matches!(self.goal(), Goal::Stop(_) | Goal::Nothing),
            engine: self
                .supervisor
                .running
                .as_ref()
                .map(|running| self.engine_facts(running, now)),
            has_previous_build: self.has_previous_build(),
            obstacle: self.obstacle(),
            work: report.and_then(|report| {
                let snapshot = report
                    .snapshot
                    .map(|_| "a snapshot of the volume is being created");
                snapshot.or(report.syncing.first().map(|_| "a replica is being resynced"))
            }),
            prepared: prepared.map(|result| result.as_ref().map(drop).map_err(String::as_str)),
            failure: change.failure.as_deref(),
        }
    }

    fn engine_facts(&self, running: &Running, now: Instant) -> Engine {
        let state = self.supervisor.state();
        Engine {
            is_target: self.is_target(&running.build),
            since: running.since,
            progressed_at: running.progressed_at,
            // A detach or a halt removes the device.
            has_served: running.served && !(self.lacks_device() && matches!(self.goal(), Goal::Serve(_))),
            is_serving: state == Some(State::Serving) && running.stopping.is_none() && !self.lacks_device(),
            is_flushing: state == Some(State::Stopping),
            is_ending: running.stopping.is_some(),
            is_unresponsive: running.unresponsive_at().is_some_and(|at| at <= now),
            can_hand_over: running.hello_received,
            can_be_killed: self.transport() != Some(TransportKind::Fuse)
                || (self.change.resends_fuse && self.device.connection.is_some()),
        }
    }

    /// See [`Facts::obstacle`].
    fn obstacle(&self) -> Option<&'static str> {
        let is_unknown =
            |running: &Running| running.hello_deadline.is_some_and(|until| Instant::now() < until);
        if self.goal() == Goal::Halt {
            Some("the satellite is stopping")
        } else if self.supervisor.running.as_ref().is_some_and(is_unknown) {
            Some("the engine has not answered the satellite")
        } else if matches!(self.key, KeyState::Searching { .. }) {
            Some("the satellite does not have the volume's key, which a new engine needs")
        } else if self.supervisor.state() == Some(State::Failed) {
            Some("the engine has failed; detach the volume and attach it again")
        } else if self.device.busy_since().is_some() {
            Some("an operation on the device is in progress")
        } else {
            None
        }
    }

    fn change_request(&self) -> Option<EngineChange> {
        let request = self.engine.as_ref()?.change?;
        (request.serial != self.change.record.serial).then_some(request)
    }

    fn is_target(&self, build: &str) -> bool {
        (build == self.context.builds.own().build.id) == (self.change.target == Target::Current)
    }

    /// Whether a rollback has a build to return to. A build from before an earlier satellite does not count.
    pub(super) fn has_previous_build(&self) -> bool {
        let record = &self.change.record;
        record.previous.is_some()
            && (record.pinned || record.upgraded_to == self.context.builds.own().build.id)
    }

    fn execute_change(&mut self, step: Step, now: Instant) {
        tracing::debug!(volume = %self.volume, ?step, "executing the next step of the engine change");
        match step {
            Step::Wait(_) => {}
            Step::Accept => {
                if let Some(EngineChange { serial, target }) = self.change_request() {
                    tracing::info!(volume = %self.volume, serial, ?target, "starting an engine change");
                    let change = &mut self.change;
                    (change.record.serial, change.record.phase, change.target) =
                        (serial, Phase::Accepted, target);
                    change.resends_fuse = resends_fuse(&self.context, self.volume);
                    let until = now + OBSTACLE_TIMEOUT;
                    change.stage = Stage::Waiting { until };
                }
            }
            Step::Retry { until } => self.change.stage = Stage::Waiting { until },
            Step::Prepare { until } => self.prepare(until),
            Step::Switch { orderly } => self.switch(orderly, now),
            Step::Kill => self.supervisor.kill(now, "it did not hand over in time"),
            Step::BeginProbation => {
                let record = &mut self.change.record;
                record.upgraded_to.clone_from(&self.context.builds.own().build.id);
                record.pinned = false;
                self.conclude(Phase::Probation);
                let until = now + PROBATION;
                self.change.stage = Stage::Probation { until };
            }
            Step::Done => {
                let (record, running) = (&mut self.change.record, self.supervisor.running.as_ref());
                let both = record.previous.as_ref().zip(running);
                record.pinned = self.change.target == Target::Previous
                    && both.is_some_and(|(previous, running)| previous.id == running.build);
                self.conclude(Phase::Done);
            }
            Step::Revert(reason) => {
                // Kill first. An agent that crashes in between then repeats the decision.
                if self
                    .supervisor
                    .running
                    .as_ref()
                    .is_some_and(|running| self.is_target(&running.build))
                {
                    self.supervisor.kill(now, &reason);
                }
                self.change.record.pinned = self.change.target == Target::Current;
                self.supervisor.forget_failures(now);
                self.conclude(Phase::Reverted(reason));
            }
            Step::Impossible(reason) => self.conclude(Phase::Impossible(reason)),
        }
    }

    fn prepare(&mut self, until: Instant) {
        let running = self.supervisor.running.as_ref();
        let (previous, copy_from) = match self.change.target {
            Target::Current => {
                let build = |running: &Running| Build {
                    id: running.build.clone(),
                    version: running.version.clone(),
                    features: Features::SUPPORTED,
                };
                (running.map(build), running.map(|running| running.process))
            }
            Target::Previous => (self.change.record.previous.clone(), None),
        };
        let request = preparation::Request {
            volume: self.volume,
            previous,
            copy_from,
            epoch: running
                .filter(|running| running.forwards.is_none())
                .map(|running| running.epoch),
        };
        (self.change.stage, self.change.prepared) = (Stage::Preparing { until }, None);
        self.change
            .preparation
            .spawn(request.run(Arc::clone(&self.context)));
    }

    fn switch(&mut self, orderly: bool, now: Instant) {
        let Ok(handover) = Arc::clone(&self.context.handovers).try_read_owned() else {
            return self.conclude(Phase::Impossible("the satellite is stopping".to_owned()));
        };
        if let Some(connection) = &self.device.connection {
            self.device.has_keeper = true;
            if let Err(error) = fuse_keeper::start(&self.context, self.volume, connection) {
                let reason = format!("cannot start the process that keeps the fuse device open: {error}");
                return self.conclude(Phase::Impossible(reason));
            }
        }
        let change = &mut self.change;
        change.handover = Some(handover);
        if let Some(Ok(previous)) = change.prepared.take() {
            change.record.previous = Some(previous.build.clone());
            change
                .record
                .upgraded_to
                .clone_from(&self.context.builds.own().build.id);
            change.previous = Some(previous);
        }
        change.record.phase = Phase::Switching(change.target);
        if let Err(error) = change.record.store(&self.context.paths, self.volume) {
            return self.conclude(Phase::Impossible(error.to_string()));
        }
        change.stage = Stage::Switching { since: Some(now) };
        self.supervisor.forget_failures(now);
        failpoint::point("handover-recorded");
        if orderly {
            tracing::info!(volume = %self.volume, "asking the engine to hand over");
            self.send(&ToEngine::HandOver);
        } else {
            self.supervisor.kill(now, "it cannot hand over in order");
        }
    }

    /// Takes over the FUSE connection of an agent that was killed during a switch.
    pub(super) async fn recover_connection(&mut self) {
        if let Some(connection) = fuse_keeper::fetch(&self.context.paths, self.volume).await {
            self.device
                .adopt_connection(connection, self.supervisor.used_epoch);
            self.device.has_keeper = true;
        }
    }

    /// Stops the keeper once an engine holds the connection for good, or the device has to fail.
    pub(super) fn stop_unneeded_keeper(&mut self) {
        let serves = |running: &Running| running.served && running.stopping.is_none();
        let is_settled = !self.change.is_switching() && self.supervisor.running.as_ref().is_some_and(serves);
        if self.device.has_keeper && (is_settled || self.device.connection.is_none()) {
            self.device.has_keeper = false;
            fuse_keeper::stop(&self.context.paths, self.volume);
        }
    }

    /// Records an outcome.
    fn conclude(&mut self, phase: Phase) {
        if let Phase::Reverted(_) | Phase::Impossible(_) = phase {
            tracing::warn!(volume = %self.volume, outcome = ?phase, "the engine change failed");
        } else {
            tracing::info!(volume = %self.volume, outcome = ?phase, "the engine runs the requested build");
        }
        let change = &mut self.change;
        (change.record.phase, change.stage) = (phase, Stage::Idle);
        (change.failure, change.prepared, change.handover) = (None, None, None);
        if let Err(error) = change.record.store(&self.context.paths, self.volume) {
            tracing::error!(volume = %self.volume, %error, "cannot record the outcome of the engine change");
            return;
        }
        let previous = change.record.previous.as_ref().map(|build| build.id.as_str());
        self.context.builds.release(self.volume, previous);
    }

    /// Forgets the changes of an earlier attachment.
    pub(super) fn reset_change_unless_for(&mut self, attachment: u64) {
        if self.change.record.attachment != attachment {
            self.context.builds.release(self.volume, None);
            self.change = ChangeState::new(Record {
                attachment,
                ..Record::default()
            });
        }
    }

    /// Handles the exit of an engine that nobody stopped or fenced.
    pub(super) fn note_crash(&mut self, build: &str, status: &str) {
        if self.is_target(build) {
            self.change
                .new_engine_failed(format!("exited unexpectedly ({status})"));
        }
    }

    /// Returns the binary of the next engine.
    pub(super) fn program(&mut self) -> Arc<Program> {
        let (change, builds) = (&mut self.change, &self.context.builds);
        if change.record.pinned && self.supervisor.failures() >= MAX_PINNED_FAILURES {
            tracing::error!(volume = %self.volume, "the previous build keeps failing; using the satellite's own");
            change.record.pinned = false;
        }
        let Some(build) = change.record.next_build() else {
            return Arc::clone(builds.own());
        };
        let loaded = change.previous.take().filter(|loaded| loaded.build == *build);
        match loaded.map_or_else(|| builds.load(self.volume, build), Ok) {
            Ok(program) => Arc::clone(change.previous.insert(program)),
            Err(error) => {
                tracing::error!(volume = %self.volume, %error, "cannot load the previous build; using the satellite's own");
                (change.record.previous, change.record.pinned) = (None, false);
                change.new_engine_failed(format!("did not start ({error})"));
                Arc::clone(builds.own())
            }
        }
    }

    /// Holds a connection of the old engine until the next one starts. An engine that was paused can hand over
    /// after the change was abandoned.
    pub(super) fn hold_client(&mut self, connection: NbdConnection, socket: Option<OwnedFd>) {
        let (Some(running), Some(socket)) = (&self.supervisor.running, socket) else {
            return;
        };
        if self.change.clients.len() < MAX_HELD_CLIENTS {
            self.change.clients.push((connection, socket));
            self.change.clients_epoch = running.forwards.is_none().then_some(running.epoch);
        }
    }

    /// Returns the connections that the engine of `epoch` takes over, and closes the others. Like a device, a
    /// connection has queued writes, which must not follow the writes of another node.
    pub(super) fn clients_for(&mut self, epoch: Epoch) -> Vec<(NbdConnection, OwnedFd)> {
        let mut clients = std::mem::take(&mut self.change.clients);
        let is_next = (self.change.clients_epoch).is_none_or(|last| last.0.checked_add(1) == Some(epoch.0));
        if !is_next {
            clients.clear();
        }
        clients
    }
}
