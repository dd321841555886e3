//! The per-volume task. It executes the steps that [`super::next_step`] chooses, maintains the connection to
//! the engine, and relays the engine's proposals to the catalogue.
//!
//! One task owns all state of the volume. It never blocks on the engine, a device or a controller: each
//! result arrives as an event. The [`Supervisor`], the [`VolumeDevice`] and the [`Requests`] each own their data and
//! their events. The methods of [`VolumeTask`] connect them.

mod change;
mod device;
mod drbd;
mod engine;
mod file_server;
mod key;
mod observed;
mod preparation;
mod proposals;
mod report;
mod requests;
mod steps;
mod supervisor;
mod target;

use std::sync::Arc;

use stor_proto::satellite as proto;
use stor_replication::ids::{Epoch, ReplicaId, VolumeId};
use stor_satellite_control::engine_control;
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;

use self::change::ChangeState;
use self::device::{DeviceDone, DeviceEvent, VolumeDevice};
use self::drbd::{DrbdEvent, DrbdState};
use self::key::KeyState;
use self::preparation::Preparation;
use self::requests::{Origin, Requests};
use self::supervisor::{Running, Supervisor};
use super::engine_link::LinkEvent;
use super::keys::SearchResult;
use super::next_step::{self, Goal, Step};
use super::process::ProcessId;
use super::{Context, Wanted, drbd_link};
use crate::catalogue_requests::Reply;
use crate::desired::DesiredEngine;
use crate::desired::volume_row::Volume;
use crate::gateway::VolumeTarget;

#[derive(Debug)]
enum Event {
    DesiredChanged,
    HaltChanged,
    ResyncNow,
    /// A volume has a new user.
    Renew(VolumeId),
    Link(LinkEvent),
    Response(Origin, Reply),
    Device(DeviceEvent),
    Key(SearchResult),
    Prepared(Preparation),
    Drbd(DrbdEvent),
    Timer,
    AgentShutdown,
}

/// The state of the per-volume task.
#[derive(Debug)]
pub(super) struct VolumeTask {
    context: Arc<Context>,
    volume: VolumeId,
    desired: watch::Receiver<Wanted>,
    halt: watch::Receiver<bool>,
    pub(super) resync_now: Arc<tokio::sync::Notify>,
    status: watch::Sender<Option<proto::EngineStatus>>,
    /// Publishes [`VolumeTask::uses_local_replica`].
    uses_local_replica_tx: watch::Sender<bool>,
    /// The most recent desired state that contained an engine.
    engine: Option<DesiredEngine>,
    latest: Option<Volume>,
    key: KeyState,
    supervisor: Supervisor,
    device: VolumeDevice,
    requests: Requests,
    /// A detach is requested, or was withdrawn while one of its steps can still take effect.
    detaching: bool,
    change: ChangeState,
    drbd: DrbdState,
    target: VolumeTarget,
    file_server_deadline: Option<Instant>,
    renewals: broadcast::Receiver<VolumeId>,
}

impl VolumeTask {
    pub(super) fn new(
        context: Arc<Context>,
        volume: VolumeId,
        desired: watch::Receiver<Wanted>,
        halt: watch::Receiver<bool>,
        (status, uses_local_replica_tx): (watch::Sender<Option<proto::EngineStatus>>, watch::Sender<bool>),
    ) -> Self {
        Self {
            target: target::load(&context, volume),
            file_server_deadline: None,
            renewals: context.renewals.subscribe(),
            supervisor: Supervisor::load(&context, volume),
            device: VolumeDevice::load(&context, volume),
            requests: Requests::new(&context, volume),
            change: ChangeState::load(&context, volume),
            drbd: DrbdState::new(drbd_link::is_recorded(&context.paths, volume)),
            context,
            volume,
            desired,
            halt,
            resync_now: Arc::default(),
            status,
            uses_local_replica_tx,
            engine: None,
            latest: None,
            key: KeyState::NotNeeded,
            detaching: false,
        }
    }

    /// Runs until nothing of the volume remains on this node. `adopted` is the volume's engine, if one was
    /// already running. Not cancel-safe: only the agent's shutdown cancels it.
    pub(super) async fn run(mut self, adopted: Option<ProcessId>) {
        if adopted.is_none() {
            self.change.found_no_engine();
        }
        self.recover_connection().await;
        self.apply_desired();
        if let Some(process) = adopted {
            tracing::info!(volume = %self.volume, %process, "adopted the volume's running engine");
            let epoch = self.supervisor.used_epoch;
            self.supervisor.track(process, epoch, None);
        }
        loop {
            let until = loop {
                let now = Instant::now();
                self.sync_configuration();
                let change_due = self.advance_change(now);
                self.stop_unneeded_keeper();
                let facts = self.facts();
                self.track_detach(facts.goal);
                let step = self.after_file_server(next_step::next(&facts, now), now);
                match self.after_target(step) {
                    Step::Wait(until) => {
                        let drbd_due = self.advance_drbd(now);
                        break [until, change_due, drbd_due].into_iter().flatten().min();
                    }
                    Step::Forget => {
                        self.clean_up();
                        return;
                    }
                    step => self.execute(step, now),
                }
            };
            self.publish();
            match self.event(until).await {
                Event::AgentShutdown => return,
                event => self.apply(event),
            }
        }
    }

    async fn event(&mut self, until: Option<Instant>) -> Event {
        let hung = self
            .supervisor
            .running
            .as_ref()
            .and_then(Running::unresponsive_at);
        let reports = [self.device.slow_at(), hung].into_iter().flatten();
        let wake = reports.filter(|at| *at > Instant::now()).chain(until).min();
        tokio::select! {
            changed = self.desired.changed() => if changed.is_ok() { Event::DesiredChanged } else { Event::AgentShutdown },
            changed = self.halt.changed() => if changed.is_ok() { Event::HaltChanged } else { Event::AgentShutdown },
            () = self.resync_now.notified() => Event::ResyncNow,
            // After a lost message, the user asks again.
            volume = self.renewals.recv() => volume.map_or(Event::Timer, Event::Renew),
            event = self.supervisor.next_event() => event.map_or(Event::Timer, Event::Link),
            Some(answered) = self.requests.next_answer() => match answered {
                Ok(Some((origin, reply))) => Event::Response(origin, reply),
                Ok(None) => Event::AgentShutdown,
                // The request was cancelled.
                Err(_) => Event::Timer,
            },
            event = self.device.next_event() => Event::Device(event),
            result = self.key.next_result() => Event::Key(result),
            Some(Ok(prepared)) = self.change.preparation.join_next() => Event::Prepared(prepared),
            Some(event) = self.drbd.next_event() => Event::Drbd(event),
            Some(()) = self.target.changed() => Event::Timer,
            () = sleep_until_some(wake) => Event::Timer,
        }
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::DesiredChanged => self.apply_desired(),
            Event::HaltChanged | Event::Timer | Event::AgentShutdown => {}
            Event::Link(event) => self.link_event(event),
            Event::Response(origin, reply) => self.on_response(origin, reply),
            Event::Device(event) => self.on_device_event(event),
            Event::Key(result) => self.on_search_result(result),
            Event::Prepared(prepared) => self.change.prepared = Some(prepared),
            Event::Drbd(event) => self.on_drbd_event(event),
            Event::ResyncNow => self.send(&engine_control::ToEngine::ResyncNow),
            Event::Renew(volume) => self.renew(volume),
        }
        self.process_exit_if_drained();
    }

    fn on_device_event(&mut self, event: DeviceEvent) {
        match event {
            DeviceEvent::WritebackDone(done) => self.device.on_writeback_done(done),
            DeviceEvent::LinkDead(index) => self.device.link_dead(index, self.change.is_switching()),
            DeviceEvent::Done(done, found) => {
                if matches!(
                    done,
                    DeviceDone::Attached(Ok(_), _) | DeviceDone::Connected(Ok(_), _)
                ) {
                    self.drbd.device_attached();
                }
                if let Some((result, name)) = self.device.operation_done(done, found, &self.supervisor) {
                    self.on_linked(result, name);
                }
            }
        }
    }

    fn apply_desired(&mut self) {
        let desired = self.desired.borrow_and_update().clone();
        let engine = match desired {
            Wanted::Unknown => return,
            Wanted::Nothing => return self.reconcile_key(None),
            Wanted::Engine(engine) => engine,
        };
        self.reconcile_key(Some(&engine));
        self.reset_change_unless_for(engine.attachment);
        let mut volume = engine.volume.clone();
        if let Some(latest) = &self.latest
            && rank(latest) > rank(&volume)
        {
            // The desired row is older than a response that was already received. Its addresses are still
            // newer, and so is its attach token if the epoch is the same.
            if latest.row.view.epoch > volume.row.view.epoch {
                volume.attach_token = latest.attach_token.clone();
            }
            volume.row = latest.row.clone();
        }
        self.apply_row(volume);
        self.engine = Some(*engine);
    }

    /// Updates [`Self::detaching`]. A step that has started cannot be cancelled, so a withdrawn detach ends only
    /// when its result is known.
    fn track_detach(&mut self, goal: Goal) {
        if !(self.detaching && matches!(goal, Goal::Serve(_))) {
            self.detaching = matches!(goal, Goal::Stop(_));
            return;
        }
        self.detaching = self.device.is_in_transition()
            || self
                .supervisor
                .running
                .as_ref()
                .is_some_and(|engine| engine.stopping.is_some())
            || self.requests.is_pending;
        if !self.detaching {
            // No later removal of the device will clear its error.
            self.device.error.clear();
        }
    }

    fn apply_row(&mut self, mut volume: Volume) {
        if volume.name.is_empty()
            && let Some(latest) = &self.latest
        {
            // A response about a volume that is being deleted has no name.
            volume.name.clone_from(&latest.name);
        }
        let epoch = volume.row.view.epoch;
        if self
            .latest
            .as_ref()
            .is_none_or(|latest| latest.row.view.epoch < epoch)
        {
            self.requests.epoch_changed();
        }
        self.latest = Some(volume);
    }

    /// Whether the primary engine runs on this node and its in-sync set contains a local replica that could
    /// be removed without falling below the minimum.
    fn uses_local_replica(&self) -> bool {
        let serves = |running: &Running| running.forwards.is_none() && running.exited.is_none();
        let Some(volume) = self
            .latest
            .as_ref()
            .filter(|_| self.supervisor.running.as_ref().is_some_and(serves))
        else {
            return false;
        };
        let row = &volume.row;
        let is_local = |replica: &ReplicaId| {
            let member = row.replicas.get(replica);
            member.is_some_and(|member| member.node == self.context.node)
        };
        let (local, remote): (Vec<_>, Vec<_>) = row.in_sync().partition(is_local);
        !local.is_empty() && remote.len() >= row.effective_min_in_sync()
    }

    fn publish(&self) {
        self.uses_local_replica_tx.send_replace(self.uses_local_replica());
        let status = report::status(self);
        let changed = self.status.send_if_modified(|known| {
            let changed = *known != status;
            *known = status;
            changed
        });
        if changed {
            self.context.changed.notify_one();
        }
    }

    fn clean_up(&mut self) {
        self.remove_drbd_link();
        if let Err(error) = self.context.paths.remove_engine(self.volume) {
            tracing::warn!(volume = %self.volume, %error, "cannot remove the engine's state directory");
        }
        self.context.builds.collect_garbage();
        self.status.send_replace(None);
        self.context.changed.notify_one();
    }
}

fn rank(volume: &Volume) -> (Epoch, u64) {
    (volume.row.view.epoch, volume.row.revision)
}

async fn sleep_until_some(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}
