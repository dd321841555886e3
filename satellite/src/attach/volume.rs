//! The per-volume task. It executes the steps that [`super::next_step`] chooses, maintains the connection to
//! the engine, and relays the engine's proposals to the catalogue.
//!
//! One task owns all state of the volume. It never blocks on the engine, a device or a controller: each
//! result arrives as an event.

mod change;
mod device_work;
mod drbd;
mod engine;
mod file_server;
mod key;
mod observed;
mod preparation;
mod proposals;
mod report;
mod steps;
mod target;

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use stor_device::blockdev::Claim;
use stor_name::TransportKind;
use stor_proto::satellite as proto;
use stor_replication::ids::{Epoch, Milestone, ReplicaId, VolumeId};
use stor_replication::volume_row::Change;
use stor_satellite_control::engine_control;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use self::change::ChangeState;
use self::drbd::{DrbdEvent, DrbdState};
use self::key::KeyState;
use self::preparation::Preparation;
use super::device::{ALL_NBD, Connected, DeviceError, DeviceSpec, DrbdLink, ExistingDevice};
use super::engine_link::{Link, LinkEvent};
use super::keys::SearchResult;
use super::next_step::{self, Device, Goal, Step};
use super::process::{self, ProcessId, SecondaryRecord};
use super::{Context, Wanted, drbd_link};
use crate::catalogue_requests::Reply;
use crate::desired::DesiredEngine;
use crate::desired::volume_row::Volume;
use crate::gateway::VolumeTarget;

/// A device operation is reported as slow after this time.
const SLOW_DEVICE_THRESHOLD: Duration = Duration::from_secs(10);

/// Capacity of the channels for link events and process exits.
const EVENT_QUEUE_SIZE: usize = 64;

/// A running engine process and the state it has reported.
#[derive(Debug)]
struct Running {
    process: ProcessId,
    /// The build ID of the engine's binary. Empty if it could not be determined.
    build: String,
    /// Empty until an adopted engine has sent its hello.
    version: String,
    epoch: Epoch,
    since: Instant,
    served: bool,
    stopping: Option<Instant>,
    /// When it last reported that a request had completed. The deadlines of a drain count from here.
    progressed_at: Instant,
    ended: bool,
    /// See [`next_step::Engine::Running`].
    forwards: Option<u64>,
    link: Option<Link>,
    /// The current link is connected, so the engine's last messages may still be unread.
    up: bool,
    /// The exit status, once the process has exited.
    exited: Option<String>,
    /// See [`next_step::Facts::hello_deadline`].
    hello_deadline: Option<Instant>,
    /// The engine has sent its hello on the current link.
    hello_received: bool,
    configured: Option<engine_control::Config>,
    report: Option<engine_control::Report>,
    /// Time of the engine's last report or hello. `None` until its first hello.
    reported_at: Option<Instant>,
    watcher: AbortHandle,
}

impl Running {
    /// When the engine is considered hung if it sends no report. `None` until its first hello.
    fn unresponsive_at(&self) -> Option<Instant> {
        self.reported_at.map(|at| at + 3 * engine_control::HEARTBEAT)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.watcher.abort();
    }
}

#[derive(Debug)]
enum Event {
    DesiredChanged,
    HaltChanged,
    ResyncNow,
    /// A volume has a new user.
    Renew(VolumeId),
    Link(LinkEvent),
    Exited {
        process: ProcessId,
        status: String,
    },
    Response(Origin, Reply),
    /// The result of a device operation, and a fresh lookup if the operation left the device's state
    /// uncertain.
    Device(DeviceDone, Option<Result<ExistingDevice, DeviceError>>),
    WritebackDone(Result<Option<Claim>, DeviceError>),
    /// An nbd device lost a connection.
    LinkDead(u32),
    Key(SearchResult),
    Prepared(Preparation),
    Drbd(DrbdEvent),
    Dial,
    Timer,
    AgentShutdown,
}

/// An exited process and its exit status.
type Exit = (ProcessId, String);

#[derive(Clone, Debug)]
enum Origin {
    Agent(Change),
    Engine { id: u64, change: Change },
}

#[derive(Debug)]
enum DeviceDone {
    /// A lookup of the device.
    LookedUp,
    Mounted(Result<OwnedFd, DeviceError>),
    /// The loop device's path, and whether it is read-only.
    Attached(Result<PathBuf, DeviceError>, bool),
    /// The ublk device's index and whether it is new, followed by whether it is read-only.
    Created(Result<(u32, bool), DeviceError>, bool),
    /// A connected nbd or ublk device, and the spec it was connected with.
    Connected(Result<Connected, DeviceError>, DeviceSpec),
    /// The DRBD link was given this name, or was removed.
    Linked(Result<Option<DrbdLink>, DeviceError>, Option<String>),
    Removed(Result<(), DeviceError>),
    /// A resize to this size in bytes.
    Resized(Result<(), DeviceError>, u64),
}

/// Writeback state of the device. See [`next_step::FlushState`].
#[derive(Debug)]
enum Writeback {
    NotStarted,
    InProgress(Instant),
    Done(Option<Claim>),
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
    used_epoch: Epoch,
    running: Option<Running>,
    /// A detach is requested, or was withdrawn while one of its steps can still take effect.
    detaching: bool,
    change: ChangeState,
    drbd: DrbdState,
    target: VolumeTarget,
    file_server_deadline: Option<Instant>,
    failures: u32,
    not_before: Instant,
    /// Why the last engine failed to start or exited unexpectedly.
    last_failure: String,
    connection: Option<Arc<OwnedFd>>,
    connection_epoch: Option<Epoch>,
    /// A [`super::fuse_keeper`] also holds `connection`.
    has_keeper: bool,
    /// The record of the most recently started secondary engine, if any.
    secondary: Option<SecondaryRecord>,
    device: Device,
    device_path: Option<PathBuf>,
    /// The device was forcibly abandoned, even if it is still in use. No engine will serve it again.
    fenced: bool,
    loop_read_only: Option<bool>,
    /// The known size of the device in bytes.
    device_size: u64,
    /// Why the device cannot be resized. Empty until a resize has been attempted.
    fixed_size_reason: String,
    /// The driver and device index, for an nbd or ublk device.
    driver: Option<(TransportKind, u32)>,
    /// See [`next_step::Facts::ublk_prepared`].
    free: bool,
    dead_links: Option<broadcast::Receiver<u32>>,
    renewals: broadcast::Receiver<VolumeId>,
    /// A connection was lost while the device was being connected.
    relink: bool,
    device_error: String,
    device_not_before: Instant,
    operations: JoinSet<(DeviceDone, Option<Result<ExistingDevice, DeviceError>>)>,
    operation_since: Option<Instant>,
    /// Writeback runs separately from `operations`: it may wait for an engine, which may itself wait for a
    /// device operation.
    writeback_task: JoinSet<Result<Option<Claim>, DeviceError>>,
    writeback: Writeback,
    requests: JoinSet<Option<(Origin, Reply)>>,
    relayed: BTreeMap<u64, AbortHandle>,
    /// The most recent relayed proposal that removes replicas from the in-sync set.
    removal: Option<u64>,
    request_pending: bool,
    request_not_before: Instant,
    rejection: String,
    clean: Option<Epoch>,
    /// The milestone that the engine of this epoch reported when it stopped.
    final_milestone: (Epoch, Milestone),
    /// The lost sectors in the last report of the engine of this epoch.
    final_losses: (Epoch, Vec<u64>),
    released: Option<Epoch>,
    links: u64,
    dial_at: Option<Instant>,
    link_events: (mpsc::Sender<LinkEvent>, mpsc::Receiver<LinkEvent>),
    exits: (mpsc::Sender<Exit>, mpsc::Receiver<Exit>),
}

impl VolumeTask {
    pub(super) fn new(
        context: Arc<Context>,
        volume: VolumeId,
        desired: watch::Receiver<Wanted>,
        halt: watch::Receiver<bool>,
        (status, uses_local_replica_tx): (watch::Sender<Option<proto::EngineStatus>>, watch::Sender<bool>),
    ) -> Self {
        let now = Instant::now();
        let used = process::used_epoch(&context.paths, volume);
        let secondary = process::secondary_record(&context.paths, volume);
        let fenced = process::is_fenced(&context.paths, volume);
        let change = ChangeState::load(&context, volume);
        let drbd = DrbdState::new(drbd_link::is_recorded(&context.paths, volume));
        let dead_links = context.devices.dead_links();
        Self {
            target: target::load(&context, volume),
            file_server_deadline: None,
            renewals: context.renewals.subscribe(),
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
            used_epoch: used,
            running: None,
            detaching: false,
            change,
            drbd,
            failures: 0,
            not_before: now,
            last_failure: String::new(),
            connection: None,
            connection_epoch: None,
            has_keeper: false,
            secondary,
            device: Device::Unknown,
            device_path: None,
            fenced,
            loop_read_only: None,
            device_size: 0,
            fixed_size_reason: String::new(),
            driver: None,
            free: false,
            dead_links,
            relink: false,
            device_error: String::new(),
            device_not_before: now,
            operations: JoinSet::new(),
            operation_since: None,
            writeback_task: JoinSet::new(),
            writeback: Writeback::NotStarted,
            requests: JoinSet::new(),
            relayed: BTreeMap::new(),
            removal: None,
            request_pending: false,
            request_not_before: now,
            rejection: String::new(),
            clean: None,
            final_milestone: Default::default(),
            final_losses: Default::default(),
            released: None,
            links: 0,
            dial_at: None,
            link_events: mpsc::channel(EVENT_QUEUE_SIZE),
            exits: mpsc::channel(EVENT_QUEUE_SIZE),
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
            let epoch = self.used_epoch;
            self.track_engine(process, epoch, None);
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
        let slow = self
            .device_busy_since()
            .map(|since| since + SLOW_DEVICE_THRESHOLD)
            .filter(|at| *at > Instant::now());
        let hung = self
            .running
            .as_ref()
            .and_then(Running::unresponsive_at)
            .filter(|at| *at > Instant::now());
        let wake = [until, slow, hung].into_iter().flatten().min();
        tokio::select! {
            changed = self.desired.changed() => if changed.is_ok() { Event::DesiredChanged } else { Event::AgentShutdown },
            changed = self.halt.changed() => if changed.is_ok() { Event::HaltChanged } else { Event::AgentShutdown },
            () = self.resync_now.notified() => Event::ResyncNow,
            // After a lost message, the user asks again.
            volume = self.renewals.recv() => volume.map_or(Event::Timer, Event::Renew),
            Some(event) = self.link_events.1.recv() => Event::Link(event),
            Some((process, status)) = self.exits.1.recv() => Event::Exited { process, status },
            Some(answered) = self.requests.join_next() => match answered {
                Ok(Some((origin, reply))) => Event::Response(origin, reply),
                Ok(None) => Event::AgentShutdown,
                // The request was cancelled.
                Err(_) => Event::Timer,
            },
            Some(done) = self.operations.join_next() => match done {
                Ok((done, found)) => Event::Device(done, found),
                Err(error) => {
                    let error = DeviceError::Failed(error.to_string());
                    Event::Device(DeviceDone::LookedUp, Some(Err(error)))
                }
            },
            Some(done) = self.writeback_task.join_next() => Event::WritebackDone(match done {
                Ok(done) => done,
                Err(error) => Err(DeviceError::Failed(error.to_string())),
            }),
            result = self.key.next_result() => Event::Key(result),
            Some(Ok(prepared)) = self.change.preparation.join_next() => Event::Prepared(prepared),
            Some(event) = self.drbd.next_event() => Event::Drbd(event),
            Some(()) = self.target.changed() => Event::Timer,
            index = next_dead_link(&mut self.dead_links) => Event::LinkDead(index),
            () = sleep_until_some(self.dial_at) => Event::Dial,
            () = sleep_until_some(wake) => Event::Timer,
        }
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::DesiredChanged => self.apply_desired(),
            Event::HaltChanged | Event::Timer | Event::AgentShutdown => {}
            Event::Link(event) => self.link_event(event),
            Event::Exited { process, status } => self.engine_exited(process, status),
            Event::Response(origin, reply) => self.on_response(origin, reply),
            Event::Device(done, found) => self.device_done(done, found),
            Event::WritebackDone(done) => self.on_writeback_done(done),
            Event::LinkDead(index) => self.link_dead(index),
            Event::Key(result) => self.on_search_result(result),
            Event::Prepared(prepared) => self.change.prepared = Some(prepared),
            Event::Drbd(event) => self.on_drbd_event(event),
            Event::ResyncNow => self.send(&engine_control::ToEngine::ResyncNow),
            Event::Renew(volume) => self.renew(volume),
            Event::Dial => self.dial(),
        }
        self.process_exit_if_drained();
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
        self.detaching = self.operation_since.is_some()
            || !matches!(self.writeback, Writeback::NotStarted)
            || self
                .running
                .as_ref()
                .is_some_and(|engine| engine.stopping.is_some())
            || self.request_pending;
        if !self.detaching {
            // No later removal of the device will clear its error.
            self.device_error.clear();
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
            self.request_not_before = Instant::now();
            self.rejection.clear();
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
            .filter(|_| self.running.as_ref().is_some_and(serves))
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

/// Waits for an nbd device to lose a connection and returns its index. Cancel-safe.
async fn next_dead_link(links: &mut Option<broadcast::Receiver<u32>>) -> u32 {
    let Some(receiver) = links else {
        return std::future::pending().await;
    };
    match receiver.recv().await {
        Ok(index) => index,
        Err(broadcast::error::RecvError::Lagged(_)) => ALL_NBD,
        Err(broadcast::error::RecvError::Closed) => {
            *links = None;
            std::future::pending().await
        }
    }
}
