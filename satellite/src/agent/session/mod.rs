//! The session with the leading controller. It identifies the node, reports its status, receives the desired
//! state and carries catalogue requests.
//!
//! Guarantees:
//! * Every status change is sent immediately, and a status message with every heartbeat. After the first, it
//!   has only the changes, if the controller supports that.
//! * Every request is resent on each new session until it gets a response.
//! * The session reconnects indefinitely, because a node without controllers keeps its current state and must
//!   reconnect when they return.
//! * A silent controller is abandoned early only if a leader answers on another route, because the link may
//!   just be full.
//! * A node that cannot connect to the leader reaches it through a follower.
//! * The session has its own thread ([`spawn`]), so heartbeats continue while the rest of the agent is
//!   blocked on a disk.

mod channel;
mod chunks;
mod connect;
mod dispatch;
mod error;
mod requests;
mod silence;

use std::collections::BTreeMap;
use std::time::Duration;

use stor_pki::{Connector, KeyId, Role, Trust};
use stor_proto::satellite as proto;
use stor_proto::satellite::from_controller::Kind as FromController;
use stor_proto::satellite::from_satellite::Kind as FromSatellite;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{MissedTickBehavior, timeout};
use tonic::{Code, Streaming};

use super::controller_selection::{Attempt, Dialer, Route};
use super::quarantine::Quarantine;
use super::status::{SharedStatus, StatusSender};
use super::timeline::TimelinePin;
use crate::catalogue_requests::PendingRequest;
use crate::check::Checker;
use error::SessionError;
use requests::Open;
use silence::Silence;

pub use channel::endpoint;

/// Timeout for connecting, for `Welcome`, for a keepalive, and for handing a message to the connection. Each
/// takes milliseconds on an idle LAN, and seconds on a full link.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);

/// How long the session waits for the controller addresses or the quarantine state to be written to disk.
const STORE_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of blocking threads, which may hang on the disk or on a DNS server.
const MAX_BLOCKING_THREADS: usize = 4;

/// A request without a response is resent on the same session after this time.
const RESEND_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of outstanding catalogue requests. Further requests wait in their queue.
const MAX_PENDING_REQUESTS: usize = 1024;

/// The session protocol version that this satellite implements.
pub const PROTOCOL: u32 = 1;

/// The channels that connect the session to the rest of the agent.
#[derive(Debug)]
pub struct SessionChannels {
    /// The node's current status.
    pub status: watch::Receiver<Option<SharedStatus>>,
    /// Catalogue requests to send.
    pub requests: mpsc::Receiver<PendingRequest>,
    /// Receives each desired state from the controller.
    pub desired: mpsc::Sender<DesiredUpdate>,
    /// Receives one-time commands, which are not part of the desired state.
    pub commands: mpsc::Sender<Command>,
    /// Receives the latest trust bundle from the controller.
    pub trust_updates: watch::Sender<Option<proto::TrustUpdate>>,
    /// The digest of the trust bundle that is stored on disk.
    pub trust_digest: watch::Receiver<String>,
}

/// A new desired state.
#[derive(PartialEq, Debug)]
pub enum DesiredUpdate {
    /// The whole state.
    Whole(proto::Desired),
    /// The changes since the previous update.
    Delta(proto::DesiredDelta),
}

/// A one-time command from a controller.
#[derive(Debug)]
pub enum Command {
    /// Remove orphaned data.
    Remove(proto::RemoveOrphans),
    /// Find the allocated or changed extents of a snapshot replica, and send the response to this channel.
    FindChanges(proto::FindChangedBlocks, mpsc::Sender<proto::FromSatellite>),
    /// Write or read a chunk of an import or export, and send the response to this channel.
    Chunk(proto::ChunkRequest, mpsc::Sender<proto::ChunkResponse>),
    /// Probe the replicas of a volume, and send the response to this channel.
    Probe(proto::ProbeRequest, mpsc::Sender<proto::FromSatellite>),
    /// Scan the node's disks, and send the response to this channel.
    Scan(proto::ScanRequest, mpsc::Sender<proto::FromSatellite>),
    /// Measure what the tenants use of a pool, and send the response to this channel.
    Usage(proto::UsageRequest, mpsc::Sender<proto::FromSatellite>),
    /// Start the delayed resyncs of a volume.
    ResyncNow(proto::ResyncNow),
    /// Let the pools use these parts of the limits.
    SetShares(proto::Shares),
    /// Run these backup jobs and no others.
    SetBackupJobs(proto::BackupJobs),
    /// Stop acting as the node, because another machine has the same identity.
    Quarantine,
}

/// The task that maintains the controller session.
#[derive(Debug)]
pub struct Session {
    hello: proto::Hello,
    dialer: Dialer,
    connector: Connector,
    trust: Trust,
    channels: SessionChannels,
    pending: BTreeMap<u64, Open>,
    next_id: u64,
    logged_errors: String,
    pin: Option<TimelinePin>,
    quarantine: Option<Quarantine>,
    checker: Option<Checker>,
    is_established: watch::Sender<bool>,
}

struct Connection {
    outgoing: mpsc::Sender<proto::FromSatellite>,
    incoming: Streaming<proto::FromController>,
    chunks: chunks::Delivery,
    heartbeat: Duration,
    status: StatusSender,
    /// The revision of the last desired state on this connection.
    revision: Option<u64>,
}

enum Event {
    Received(Box<proto::FromController>),
    StatusChanged,
    Heartbeat,
    Request(PendingRequest),
    Failed(SessionError),
}

impl Session {
    /// Creates a session that connects when it is run.
    pub fn new(hello: proto::Hello, dialer: Dialer, trust: &Trust, channels: SessionChannels) -> Self {
        Self {
            hello,
            dialer,
            connector: Connector::to_any(trust, Role::Controller),
            trust: trust.clone(),
            channels,
            pending: BTreeMap::new(),
            next_id: 1,
            logged_errors: String::new(),
            pin: None,
            quarantine: None,
            checker: None,
            is_established: watch::Sender::new(false),
        }
    }

    /// Restricts the session to controllers whose catalogue timeline `pin` accepts.
    #[must_use]
    pub fn pinned(mut self, pin: TimelinePin) -> Self {
        self.pin = Some(pin);
        self
    }

    /// Makes the session record a rejection as a duplicate, and report it to every later leader.
    #[must_use]
    pub fn with_quarantine(mut self, quarantine: Quarantine) -> Self {
        self.quarantine = Some(quarantine);
        self
    }

    /// Makes the session perform the node checks that the leader requests.
    #[must_use]
    pub fn with_checker(mut self, checker: Checker) -> Self {
        self.checker = Some(checker);
        self
    }

    /// Subscribes to whether the node has a session with a leader.
    pub fn is_established(&self) -> watch::Receiver<bool> {
        self.is_established.subscribe()
    }

    /// Connects and reconnects until the agent shuts down. Cancel-safe: outstanding requests are dropped
    /// together with their senders.
    pub async fn run(mut self) {
        // The route to the leader through the follower that has just named it.
        let mut detour: Option<Route> = None;
        loop {
            let Attempt { route, delay } = self.dialer.choose();
            tokio::time::sleep(delay).await;
            let key = self.trust.credentials().public_key().ok().map(|key| key.id());
            let rejected_key = self.quarantine.as_ref().and_then(Quarantine::key);
            self.hello.duplicate = rejected_key.is_some() && rejected_key == key.as_ref();
            let silence = Silence::default();
            let successor = silence.better_route(&route, self.dialer.addresses(), self.connector.clone());
            let error = tokio::select! {
                error = self.connect_and_serve(&route, &silence) => error,
                leader = successor => SessionError::Superseded { leader },
            };
            self.is_established.send_replace(false);
            let relayed = detour.take().filter(|detour| detour.address == route.address);
            match &error {
                SessionError::AgentShutdown => return,
                SessionError::NotLeader { leader: Some(leader) } if *leader != route.address => {
                    self.dialer.set_leader_hint(Route::direct(leader.clone()));
                    detour = Some(Route {
                        address: leader.clone(),
                        relay: Some(route.address),
                    });
                    continue;
                }
                SessionError::Connect(_) if let Some(relayed) = relayed => {
                    self.dialer.set_leader_hint(relayed);
                }
                SessionError::Rejected(status) if status.code() == Code::AlreadyExists => {
                    self.set_quarantine(key).await;
                    self.dialer.failed();
                }
                SessionError::Superseded { leader } => self.dialer.set_leader_hint(leader.clone()),
                _ => self.dialer.failed(),
            }
            self.log_error(&route, &error);
        }
    }

    /// Cancel-safe: a request is pending before it is sent, and the next session starts with the whole state.
    async fn connect_and_serve(&mut self, route: &Route, silence: &Silence) -> SessionError {
        let connection = match self.connect(route, silence).await {
            Ok(connection) => connection,
            Err(error) => return error,
        };
        self.set_quarantine(None).await;
        tracing::info!(controller = %route, "session with the leading controller established");
        self.logged_errors.clear();
        self.is_established.send_replace(true);
        self.serve(connection).await
    }

    async fn set_quarantine(&mut self, key: Option<KeyId>) {
        let Some(quarantine) = &mut self.quarantine else {
            return;
        };
        if !quarantine.set(key) {
            return;
        }
        let record = quarantine.clone();
        // The queue is closed only when the agent shuts down.
        if record.key().is_some() && self.channels.commands.send(Command::Quarantine).await.is_err() {
            return;
        }
        let stored = tokio::task::spawn_blocking(move || record.store());
        if timeout(STORE_TIMEOUT, stored).await.is_err() {
            tracing::warn!("timed out storing the quarantine state: the disk is not responding");
        }
    }

    /// Logs each distinct error once per controller instead of once per attempt.
    fn log_error(&mut self, route: &Route, error: &SessionError) {
        let text = format!("{route}: {error}");
        if !self.logged_errors.contains(&text) {
            tracing::warn!(controller = %route, reason = %error, "no session with this controller; retrying");
            self.logged_errors.push_str(&text);
        }
        if self.logged_errors.len() > 4096 {
            self.logged_errors.clear();
        }
    }

    async fn update_controllers(&mut self, controllers: Vec<String>) {
        if let Some(pending_write) = self.dialer.session_started(controllers) {
            let written = tokio::task::spawn_blocking(move || pending_write.write());
            // If the disk hangs, the list is written later, or the next start uses the addresses from the
            // command line.
            if timeout(STORE_TIMEOUT, written).await.is_err() {
                tracing::warn!("timed out storing the controller addresses: the disk is not responding");
            }
        }
    }

    async fn serve(&mut self, mut connection: Connection) -> SessionError {
        let mut heartbeat = tokio::time::interval(connection.heartbeat);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        if let Err(error) = self.resend_pending(&connection, Duration::ZERO).await {
            return error;
        }
        loop {
            let has_capacity = self.pending.len() < MAX_PENDING_REQUESTS;
            let event = tokio::select! {
                received = connection.incoming.message() => match received {
                    Ok(Some(message)) => Event::Received(Box::new(message)),
                    Ok(None) => Event::Failed(SessionError::Ended),
                    Err(status) => Event::Failed(status.into()),
                },
                changed = self.channels.status.changed() => match changed {
                    Ok(()) => Event::StatusChanged,
                    Err(_) => Event::Failed(SessionError::AgentShutdown),
                },
                next_request = self.channels.requests.recv(), if has_capacity => match next_request {
                    Some(request) => Event::Request(request),
                    None => Event::Failed(SessionError::AgentShutdown),
                },
                _ = heartbeat.tick() => Event::Heartbeat,
            };
            let result = match event {
                Event::Failed(error) => return error,
                Event::Received(message) => self.handle_message(*message, &mut connection).await,
                Event::StatusChanged => self.send_status(&mut connection).await,
                Event::Heartbeat => match self.send_status(&mut connection).await {
                    Ok(()) => self.resend_pending(&connection, RESEND_INTERVAL).await,
                    failed => failed,
                },
                Event::Request(request) => self.send_request(&connection, request).await,
            };
            if let Err(error) = result {
                return error;
            }
        }
    }

    async fn send_status(&mut self, connection: &mut Connection) -> Result<(), SessionError> {
        // The first status triggers a change notification.
        let Some(status) = self.channels.status.borrow_and_update().clone() else {
            return Ok(());
        };
        let is_retaining = |update: &proto::TrustUpdate| update.keep;
        let revoked = if self
            .channels
            .trust_updates
            .borrow()
            .as_ref()
            .is_some_and(is_retaining)
        {
            self.trust.trust_bundle().revoked.to_bytes()
        } else {
            Vec::new()
        };
        let digest = self.channels.trust_digest.borrow().clone();
        let message = connection.status.next_message(&status, (digest, revoked));
        send(&connection.outgoing, message).await
    }
}

/// Runs a session on a dedicated thread and runtime until the returned handle is dropped. Its timers and its
/// connection are therefore never blocked by the rest of the agent.
pub fn spawn(session: Session) -> std::io::Result<SessionHandle> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .thread_name("session-disk")
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .build()?;
    let (stop, stopped) = oneshot::channel::<()>();
    std::thread::Builder::new()
        .name("session".to_owned())
        .spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    () = session.run() => {}
                    // The agent dropped the handle.
                    _ = stopped => {}
                }
            });
            // Do not wait for blocking threads: one may be writing to a hung disk.
            runtime.shutdown_background();
        })?;
    Ok(SessionHandle { _stop: stop })
}

/// Handle of a session that runs on its own thread. Dropping it stops the session.
#[derive(Debug)]
pub struct SessionHandle {
    _stop: oneshot::Sender<()>,
}

async fn send(
    outgoing: &mpsc::Sender<proto::FromSatellite>,
    kind: FromSatellite,
) -> Result<(), SessionError> {
    let message = proto::FromSatellite { kind: Some(kind) };
    timeout(RESPONSE_TIMEOUT, outgoing.send(message))
        .await
        .map_err(|_| SessionError::Timeout)?
        .map_err(|_| SessionError::Ended)
}
