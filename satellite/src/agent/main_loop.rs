//! The agent's main loop: passes the desired state to the storage and volume reconcilers, and collects their
//! status.

use std::sync::Arc;
use std::time::Duration;

use stor_proto::delta::{Change, DesiredState};
use stor_proto::satellite as proto;
use stor_satellite_storage::pool::disk::lsblk::ScanOptions;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

use super::disks::{self, Scan};
use super::local_api::{self, Attached};
use super::probe::ProbeListener;
use super::quarantine::{self, Quarantine};
use super::session::{Command, DesiredUpdate};
use super::state_space::SpaceWatch;
use super::status::SharedStatus;
use super::storage::{JobResult, Storage};
use super::{AgentError, ShutdownMode};
use crate::attach::{Volumes, process, transports};
use crate::desired::{Accepted, Desired, Store, StoreError, volume_row};
use crate::freeze::Freezes;
use crate::state_dir::Paths;

/// Minimum and maximum interval between polls of the replica server. The minimum applies while a replica is
/// being opened: creating and attaching a volume takes a few hundred milliseconds, and polling must add
/// little to that.
const SERVER_POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(200));

/// Slow operations are polled less often: the interval is their elapsed time divided by this value.
const POLL_BACKOFF_DIVISOR: u32 = 20;

/// Interval between status reports that differ only in progress and counters.
const COUNTER_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between retries of a failed write to the state directory.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a halting node keeps serving its replicas to remote engines. Those engines may be about to drain,
/// because nodes that are stopped together stop their own engines first. Engines that keep running continue
/// without this node.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the replica server may take to close the replicas at shutdown.
const CLOSE_DEADLINE: Duration = Duration::from_secs(3);

/// How long a satellite that leaves its engines running waits, after closing its replicas, until the engines
/// can continue without them. This usually takes one second. A container runtime kills a process ten seconds
/// after asking it to stop.
const REPLICA_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of the agent's main loop.
#[derive(Debug)]
pub(super) struct Node {
    paths: Paths,
    store: Store,
    storage: Storage,
    volumes: Volumes,
    freezes: Freezes,
    status: watch::Sender<Option<SharedStatus>>,
    attached: watch::Sender<Vec<Attached>>,
    /// The cluster ID in the desired state. Empty without one.
    cluster: watch::Sender<String>,
    changed: Arc<Notify>,
    scan: Scan,
    /// Set while the loop runs.
    scan_requests: Option<mpsc::Sender<disks::Request>>,
    state_space: SpaceWatch,
    gateway: watch::Receiver<Option<proto::GatewayStatus>>,
    scan_options: ScanOptions,
    last_report: Instant,
    /// The controller's last desired state, to which its deltas apply.
    received: DesiredState,
    /// When that state last failed to be written to disk, if it is to be retried.
    unwritten_since: Option<Instant>,
    /// The last write error that was logged.
    last_logged_error: String,
    /// The leader has rejected this machine as a duplicate, and has sent no desired state since.
    quarantined: bool,
    /// When a write to the state directory last failed.
    write_failed: Option<Instant>,
}

enum Event {
    Desired(Box<DesiredUpdate>),
    Storage(Box<JobResult>),
    Volumes,
    Disks(Scan),
    Command(Box<Command>),
    Tick,
    Shutdown(ShutdownMode),
}

impl Node {
    pub(super) fn new(
        paths: Paths,
        store: Store,
        storage: Storage,
        (volumes, freezes): (Volumes, Freezes),
        (status, attached): (watch::Sender<Option<SharedStatus>>, watch::Sender<Vec<Attached>>),
        changed: Arc<Notify>,
        scan_options: ScanOptions,
    ) -> Self {
        Self {
            quarantined: Quarantine::load(&paths).key().is_some(),
            cluster: watch::Sender::new(store.desired().map_or_default(|desired| desired.cluster.clone())),
            gateway: crate::gateway::support::watch(),
            state_space: SpaceWatch::start(paths.root()),
            paths,
            store,
            storage,
            volumes,
            freezes,
            status,
            attached,
            changed,
            scan: Scan::default(),
            scan_requests: None,
            scan_options,
            last_report: Instant::now(),
            received: DesiredState::default(),
            unwritten_since: None,
            last_logged_error: String::new(),
            write_failed: None,
        }
    }

    /// Subscribes to the ID of the cluster that the node's state belongs to.
    pub(super) fn cluster(&self) -> watch::Receiver<String> {
        self.cluster.subscribe()
    }

    /// Runs until `shutdown` requests a shutdown. Errors never stop the loop: a state directory that is
    /// temporarily unwritable must not take the node's replicas offline.
    pub(super) async fn run(
        mut self,
        mut desired: mpsc::Receiver<DesiredUpdate>,
        mut storage: mpsc::Receiver<JobResult>,
        mut commands: mpsc::Receiver<Command>,
        mut shutdown: watch::Receiver<Option<ShutdownMode>>,
    ) {
        let (disks, mut scans) = mpsc::channel(1);
        let (scan_requests, requests) = mpsc::channel(disks::MAX_REQUESTS);
        self.scan_requests = Some(scan_requests);
        let disks = tokio::spawn(disks::watch(self.scan_options, requests, disks));
        let changed = Arc::clone(&self.changed);
        let probes = ProbeListener::bind(&self.paths);
        let (mut next_poll, mut pending_since) = (Instant::now(), None);
        if self.quarantined {
            // No pool is opened: its disks may be shared with the original.
            self.quarantine();
        } else {
            self.reconcile();
        }
        loop {
            let event = tokio::select! {
                // Biased so that a flood of other events cannot delay the shutdown.
                biased;
                shutdown = wait_for_shutdown(&mut shutdown) => Event::Shutdown(shutdown),
                () = probes.answer() => continue,
                Some(desired) = desired.recv() => Event::Desired(Box::new(desired)),
                Some(done) = storage.recv() => Event::Storage(Box::new(done)),
                Some(scan) = scans.recv() => Event::Disks(scan),
                Some(command) = commands.recv() => Event::Command(Box::new(command)),
                Ok(()) = self.gateway.changed() => Event::Volumes,
                () = changed.notified() => Event::Volumes,
                () = tokio::time::sleep_until(next_poll) => Event::Tick,
            };
            // Reset the poll backoff, so that a replica that never opens does not slow down new requests.
            pending_since = pending_since.filter(|_| !matches!(event, Event::Desired(_)));
            let status_changed = match event {
                Event::Shutdown(shutdown) => {
                    // Discard further desired states; the next satellite process will receive them. The
                    // session is still running and must not block on this queue.
                    let discard_desired = async {
                        while desired.recv().await.is_some() {}
                        std::future::pending::<()>().await;
                    };
                    tokio::select! {
                        () = self.shut_down(shutdown) => {}
                        () = discard_desired => {}
                    }
                    break;
                }
                event => self.apply(event),
            };
            let now = Instant::now();
            pending_since = pending_since.or(Some(now)).filter(|_| self.storage.is_pending());
            let interval = pending_since.map_or(SERVER_POLL_INTERVALS.1, |pending_since| {
                (now - pending_since) / POLL_BACKOFF_DIVISOR
            });
            next_poll = now + interval.clamp(SERVER_POLL_INTERVALS.0, SERVER_POLL_INTERVALS.1);
            if status_changed || self.last_report.elapsed() >= COUNTER_REPORT_INTERVAL {
                self.publish_status();
            }
        }
        disks.abort();
    }

    /// Handles an event. Returns whether the status may have changed.
    fn apply(&mut self, event: Event) -> bool {
        let mut status_changed = true;
        match event {
            Event::Desired(update) => self.receive(*update),
            Event::Storage(done) => {
                let written = self.storage.handle_job_result(*done);
                self.record_write_result(written.map_err(AgentError::from));
            }
            Event::Disks(scan) => self.scan = scan,
            Event::Command(command) => match *command {
                Command::Remove(remove) => self.storage.remove_orphans(remove),
                Command::FindChanges(find, response_sender) => {
                    self.storage.find_changes(&find, response_sender);
                }
                Command::Chunk(request, responses) => {
                    // The progress is reported periodically, not for each chunk.
                    status_changed = false;
                    self.storage.serve_chunk(request, responses);
                }
                Command::Probe(request, responses) => {
                    status_changed = false;
                    self.storage.probe(request, responses);
                }
                Command::Usage(request, responses) => {
                    status_changed = false;
                    self.storage.report_usage(request, responses);
                }
                Command::Scan(request, responses) => {
                    if let Some(requests) = &self.scan_requests {
                        drop(requests.try_send((request, responses)));
                    }
                }
                Command::ResyncNow(request) => {
                    if let Ok(volume) = volume_row::volume_id(&request.volume_id) {
                        self.volumes.resync_now(volume);
                    }
                }
                Command::SetShares(shares) => {
                    status_changed = false;
                    self.storage.set_shares(&shares);
                }
                Command::SetBackupJobs(jobs) => self.storage.set_backup_jobs(&jobs),
                Command::Quarantine if self.quarantined => {}
                Command::Quarantine => {
                    self.storage.set_backup_jobs(&proto::BackupJobs::default());
                    if let Some(restricted) = self.quarantine() {
                        self.storage.set(&restricted);
                    }
                }
            },
            Event::Volumes | Event::Shutdown(_) => {}
            Event::Tick => {
                status_changed = false;
                self.storage.tick();
                if self
                    .unwritten_since
                    .is_some_and(|at| at.elapsed() >= WRITE_RETRY_INTERVAL)
                {
                    self.accept(self.received.to_message());
                }
            }
        }
        match self.storage.poll_server() {
            Ok(changed) => status_changed |= changed,
            Err(error) => self.record_write_result(Err(error.into())),
        }
        if self.volumes.any_ended()
            && !self.quarantined
            && let Some(desired) = self.store.desired()
        {
            self.volumes.set(desired);
        }
        status_changed
    }

    /// Records a failed write and logs each distinct error once. The write is retried elsewhere.
    fn record_write_result(&mut self, result: Result<(), AgentError>) {
        let Err(error) = result else {
            return;
        };
        self.write_failed = Some(Instant::now());
        let text = error.to_string();
        if text != self.last_logged_error {
            tracing::error!(%error, "cannot write to the state directory; retrying");
            self.last_logged_error = text;
        }
    }

    fn receive(&mut self, update: DesiredUpdate) {
        let delta = match update {
            DesiredUpdate::Whole(desired) => {
                self.received = desired.clone().into();
                return self.accept(desired);
            }
            DesiredUpdate::Delta(delta) => delta,
        };
        // The session passes on only deltas that follow the previous update.
        if let Err(error) = self.received.apply(&delta) {
            tracing::error!(%error, "cannot apply the desired state; nothing was changed");
        } else if !self.quarantined
            && let Some(volumes) = self.store.accept_delta(&delta)
            && let Some(desired) = self.store.desired()
        {
            self.storage.set_volumes(desired, &volumes);
            self.reconcile_attachments();
        } else {
            self.accept(self.received.to_message());
        }
    }

    fn accept(&mut self, desired: proto::Desired) {
        self.unwritten_since = None;
        let revision = desired.revision;
        let paths = &self.paths;
        let accepted: Result<Accepted, AgentError> = self.store.accept(desired, |accepted| {
            for (volume, epoch) in &accepted.possibly_used {
                paths.create_engine_dirs(*volume)?;
                if process::used_epoch(paths, *volume) < *epoch {
                    process::record_epoch(paths, *volume, *epoch)?;
                }
            }
            Ok(())
        });
        match accepted {
            Ok(Accepted { stale: true, .. }) => tracing::warn!(
                revision,
                "the controllers' catalogue is older than the state on this node (was it restored from a \
                 backup?); this node will not stop or delete anything based on it"
            ),
            Ok(_) => tracing::debug!(revision, "accepted the desired state"),
            // The controller sent an invalid message. Keep the session and the previous desired state.
            Err(AgentError::Desired(StoreError::Message(error))) => {
                tracing::error!(revision, %error, "cannot decode the desired state from the controller; nothing was changed");
                return;
            }
            // Do not act on a desired state that is not on disk, because it would be forgotten after a crash.
            Err(error) => {
                self.unwritten_since = Some(Instant::now());
                return self.record_write_result(Err(error));
            }
        }
        self.last_logged_error.clear();
        self.quarantined = false;
        self.reconcile();
    }

    /// Kills the engines and removes their devices. Returns the part of the desired state that still applies.
    fn quarantine(&mut self) -> Option<Desired> {
        tracing::error!(
            "another machine is running as this node; this machine will run no engines and serve no \
             replicas until it joins with a new token"
        );
        (self.quarantined, self.unwritten_since) = (true, None);
        quarantine::kill_engines(&self.paths);
        let restricted = self.store.desired().map(quarantine::restrict);
        self.volumes
            .set(restricted.as_ref().unwrap_or(&Desired::default()));
        self.attached.send_replace(Vec::new());
        restricted
    }

    fn reconcile(&mut self) {
        if let Some(desired) = self.store.desired() {
            self.cluster.send_replace(desired.cluster.clone());
            self.storage.set(desired);
        }
        self.reconcile_attachments();
    }

    fn reconcile_attachments(&mut self) {
        if let Some(desired) = self.store.desired() {
            self.freezes.set(desired);
            self.volumes.set(desired);
            let attached = local_api::attached(desired);
            self.attached.send_if_modified(|current| {
                let changed = *current != attached;
                *current = attached;
                changed
            });
        }
    }

    /// Publishes the status to the session: immediately if the state has changed, and periodically if only
    /// counters have.
    fn publish_status(&mut self) {
        // A failed write is retried, so an error that lasts is recent.
        let failing = self
            .write_failed
            .is_some_and(|at| at.elapsed() < 5 * WRITE_RETRY_INTERVAL);
        let node = proto::Status {
            desired_revision: self.store.desired().map_or(0, |desired| desired.revision),
            pools: self.storage.pools(),
            left_pools: self.storage.unreleased_pools(),
            engines: self.volumes.status(),
            disks: self.scan.disks.clone(),
            mounts: self.scan.mounts.clone(),
            timeline: self
                .store
                .desired()
                .map_or_default(|desired| desired.timeline.clone()),
            searched: self.storage.is_searched(),
            state_directory: Some(self.state_space.report(if failing {
                &self.last_logged_error
            } else {
                ""
            })),
            backup_jobs: self.storage.backup_jobs(),
            freezes: self.freezes.status(),
            gateway: self.gateway.borrow().clone(),
            ublk_exhausted: transports::is_ublk_exhausted(),
            // The session fills in the trust digest and the revoked keys.
            ..proto::Status::default()
        };
        let volumes = self.storage.take_volume_reports();
        let published = self.status.borrow().clone();
        let is_first = published.is_none();
        let shared = published.unwrap_or_default();
        let mut status = shared.lock();
        let mut change = status.set_node(node);
        for (volume, replicas, snapshots) in volumes {
            change = change.max(status.set_volume(&volume.to_string(), replicas, snapshots));
        }
        drop(status);
        let due = self.last_report.elapsed() >= COUNTER_REPORT_INTERVAL;
        if due {
            self.last_report = Instant::now();
        }
        if is_first || change == Change::State || (due && change == Change::Counters) {
            self.status.send_replace(Some(shared));
        }
    }

    async fn shut_down(&mut self, mode: ShutdownMode) {
        tracing::info!(?mode, "satellite is shutting down");
        // A thaw writes to the volume, so it must start while the replicas are served.
        self.freezes.set(&Desired::default());
        let _no_handovers = self.volumes.finish_handovers().await;
        if mode == ShutdownMode::Halt {
            self.volumes.halt().await;
            self.linger().await;
        }
        self.storage.rescue_before_exit().await;
        self.storage.close();
        let deadline = Instant::now() + CLOSE_DEADLINE;
        while !self.storage.is_closed() {
            if Instant::now() >= deadline {
                tracing::warn!("timed out closing some replicas; they are left as after an unclean shutdown");
                break;
            }
            tokio::time::sleep(SERVER_POLL_INTERVALS.0).await;
        }
        if mode == ShutdownMode::Leave {
            self.volumes
                .wait_for_local_replica_removal(Instant::now() + REPLICA_RELEASE_TIMEOUT)
                .await;
        }
    }
}

impl Node {
    /// Keeps serving until no engine has a session with a local replica, or until the linger timeout.
    async fn linger(&self) {
        let deadline = Instant::now() + LINGER_TIMEOUT;
        if self.storage.sessions() > 0 {
            tracing::info!(
                engines = self.storage.sessions(),
                seconds = LINGER_TIMEOUT.as_secs(),
                "engines on other nodes are using replicas of this node; waiting for them to disconnect"
            );
        }
        while self.storage.sessions() > 0 && Instant::now() < deadline {
            tokio::time::sleep(SERVER_POLL_INTERVALS.0).await;
        }
    }
}

async fn wait_for_shutdown(shutdown: &mut watch::Receiver<Option<ShutdownMode>>) -> ShutdownMode {
    match shutdown.wait_for(Option::is_some).await {
        Ok(shutdown) => shutdown.unwrap_or(ShutdownMode::Leave),
        // The sender was dropped without choosing a mode, so leave the engines running.
        Err(_) => ShutdownMode::Leave,
    }
}
