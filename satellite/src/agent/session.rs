//! The session with the leading controller. It identifies the node, reports its status, receives the desired
//! state and carries catalogue requests.
//!
//! Guarantees:
//! * Every status change is sent immediately, and a status message with every heartbeat. After the first, it
//!   has only the changes, if the controller supports that.
//! * Every request is resent on each new session until it gets a response.
//! * The session reconnects indefinitely, because a node without controllers keeps its current state and must
//!   reconnect when they return.
//! * An unresponsive controller is abandoned within three seconds, and another controller is tried first.
//! * The session has its own thread ([`spawn`]), so heartbeats continue while the rest of the agent is
//!   blocked on a disk.

use std::collections::BTreeMap;
use std::time::Duration;

use stor_pki::{Connector, KeyId, Role, Trust};
use stor_proto::Features;
use stor_proto::delta::Mismatch;
use stor_proto::satellite as proto;
use stor_proto::satellite::from_controller::Kind as FromController;
use stor_proto::satellite::from_satellite::Kind as FromSatellite;
use stor_proto::satellite::satellites_client::SatellitesClient;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Streaming};

use super::controller_selection::Dialer;
use super::quarantine::Quarantine;
use super::status::{SharedStatus, StatusSender};
use super::timeline::{TimelineError, TimelinePin};
use crate::catalogue_requests::{PendingRequest, Reply};
use crate::check::Checker;
use crate::desired::volume_row::Volume;

/// Timeout for the TCP connection, which takes about a millisecond on a LAN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for receiving `Welcome`, and for handing a message to the connection. A leader confirms its
/// leadership with the other controllers before it responds, which takes milliseconds. A stopped controller
/// never responds, although its kernel accepts the connection.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Keepalive interval and timeout. A stopped or partitioned controller is detected after their sum, which is
/// about the duration of an election. It is short because a write may be waiting for the controller, while a
/// false alarm only costs a reconnect.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(2));

/// How long the session waits for the controller addresses or the quarantine state to be written to disk.
const STORE_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of blocking threads, which may hang on the disk or on a DNS server.
const MAX_BLOCKING_THREADS: usize = 4;

/// A request without a response is resent on the same session after this time.
const RESEND_INTERVAL: Duration = Duration::from_secs(5);

/// Capacity of the queue of outgoing messages.
const OUTGOING_QUEUE_CAPACITY: usize = 16;

/// Maximum number of outstanding catalogue requests. Further requests wait in their queue.
const MAX_PENDING_REQUESTS: usize = 1024;

/// Valid heartbeat intervals in milliseconds. A value from the controller is clamped to this range.
const HEARTBEAT_RANGE_MS: std::ops::RangeInclusive<u32> = 50..=60_000;

/// The session protocol version that this satellite implements.
pub const PROTOCOL: u32 = 1;

/// The reason why a session ended or could not be established.
#[derive(Debug, Error)]
enum SessionError {
    #[error("invalid controller address {address:?}: {source}")]
    Address {
        address: String,
        source: tonic::transport::Error,
    },
    #[error("cannot connect: {0}")]
    Connect(String),
    #[error("no response within {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
    #[error("the controller is not the leader")]
    NotLeader { leader: Option<String> },
    #[error("{}", rejection_message(.0))]
    Rejected(Box<tonic::Status>),
    #[error("the controller closed the session")]
    Ended,
    #[error("the controller's first message was not Welcome")]
    NoWelcome,
    #[error("{0}")]
    Timeline(TimelineError),
    #[error(transparent)]
    Mismatch(#[from] Mismatch),
    #[error("the agent is shutting down")]
    AgentShutdown,
}

impl SessionError {
    /// Whether the controller timed out, because it hangs or its packets are lost. A refused connection or a
    /// rejection counts as a response.
    fn is_timeout(&self) -> bool {
        match self {
            Self::Timeout => true,
            Self::Rejected(status) => is_connection_timeout(status.as_ref()),
            Self::Address { .. }
            | Self::Connect(_)
            | Self::NotLeader { .. }
            | Self::Ended
            | Self::NoWelcome
            | Self::Timeline(_)
            | Self::Mismatch(_)
            | Self::AgentShutdown => false,
        }
    }
}

/// Whether the connection itself reported a timeout: the HTTP/2 keepalive or the kernel.
fn is_connection_timeout(error: &(dyn std::error::Error + 'static)) -> bool {
    let io = error.downcast_ref::<std::io::Error>();
    let io = io.or_else(|| error.downcast_ref().and_then(h2::Error::get_io));
    io.is_some_and(|io| io.kind() == std::io::ErrorKind::TimedOut)
        || error.downcast_ref().is_some_and(hyper::Error::is_timeout)
        || error.source().is_some_and(is_connection_timeout)
}

impl From<tonic::Status> for SessionError {
    fn from(status: tonic::Status) -> Self {
        if status.code() != Code::FailedPrecondition {
            return Self::Rejected(Box::new(status));
        }
        let leader = status
            .metadata()
            .get("stor-leader")
            .and_then(|value| value.to_str().ok());
        match leader {
            Some(leader) => Self::NotLeader {
                leader: Some(leader.to_owned()),
            },
            // A controller also uses this code to reject the node permanently. Only that case has a message.
            None if status.message().is_empty() => Self::NotLeader { leader: None },
            None => Self::Rejected(Box::new(status)),
        }
    }
}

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
    Chunk(proto::ChunkRequest, mpsc::Sender<proto::FromSatellite>),
    /// Probe the replicas of a volume, and send the response to this channel.
    Probe(proto::ProbeRequest, mpsc::Sender<proto::FromSatellite>),
    /// Start the delayed resyncs of a volume.
    ResyncNow(proto::ResyncNow),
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

#[derive(Debug)]
struct Open {
    request: PendingRequest,
    sent_at: Instant,
}

struct Connection {
    outgoing: mpsc::Sender<proto::FromSatellite>,
    incoming: Streaming<proto::FromController>,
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
        loop {
            let next = self.dialer.choose();
            tokio::time::sleep(next.delay).await;
            let key = self.trust.credentials().public_key().ok().map(|key| key.id());
            let rejected_key = self.quarantine.as_ref().and_then(Quarantine::key);
            self.hello.duplicate = rejected_key.is_some() && rejected_key == key.as_ref();
            let error = match self.connect(&next.address).await {
                Ok(connection) => {
                    self.set_quarantine(None).await;
                    tracing::info!(controller = %next.address, "session with the leading controller established");
                    self.logged_errors.clear();
                    self.is_established.send_replace(true);
                    let error = self.serve(connection).await;
                    self.is_established.send_replace(false);
                    error
                }
                Err(error) => error,
            };
            match &error {
                SessionError::AgentShutdown => return,
                SessionError::NotLeader { leader: Some(leader) } if *leader != next.address => {
                    self.dialer.set_leader_hint(leader.clone());
                    continue;
                }
                SessionError::Rejected(status) if status.code() == Code::AlreadyExists => {
                    self.set_quarantine(key).await;
                    self.dialer.failed();
                }
                error if error.is_timeout() => self.dialer.mark_unresponsive(&next.address),
                _ => self.dialer.failed(),
            }
            self.log_error(&next.address, &error);
        }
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
    fn log_error(&mut self, address: &str, error: &SessionError) {
        let text = format!("{address}: {error}");
        if !self.logged_errors.contains(&text) {
            tracing::warn!(controller = %address, reason = %error, "no session with this controller; retrying");
            self.logged_errors.push_str(&text);
        }
        if self.logged_errors.len() > 4096 {
            self.logged_errors.clear();
        }
    }

    async fn connect(&mut self, address: &str) -> Result<Connection, SessionError> {
        let channel = self.dial(address).await?;
        let mut client =
            SatellitesClient::new(channel).max_decoding_message_size(stor_proto::MAX_SESSION_MESSAGE_BYTES);
        let (outgoing, queue) = mpsc::channel(OUTGOING_QUEUE_CAPACITY);
        // Queue the hello first, because a controller may not respond to the call until it has read it. The
        // queue is empty, so this does not block.
        send(&outgoing, FromSatellite::Hello(self.hello.clone())).await?;
        let mut incoming = timeout(RESPONSE_TIMEOUT, client.session(ReceiverStream::new(queue)))
            .await
            .map_err(|_| SessionError::Timeout)??
            .into_inner();
        let first = timeout(RESPONSE_TIMEOUT, incoming.message())
            .await
            .map_err(|_| SessionError::Timeout)??
            .ok_or(SessionError::Ended)?;
        let Some(FromController::Welcome(welcome)) = first.kind else {
            return Err(SessionError::NoWelcome);
        };
        // Check the timeline before sending status or requests: this controller may belong to an abandoned
        // catalogue.
        if let Some(pin) = &mut self.pin {
            pin.admit(&welcome.timeline, welcome.generation)
                .map_err(SessionError::Timeline)?;
        }
        self.update_controllers(welcome.controllers).await;
        let heartbeat = welcome
            .heartbeat_ms
            .clamp(*HEARTBEAT_RANGE_MS.start(), *HEARTBEAT_RANGE_MS.end());
        Ok(Connection {
            outgoing,
            incoming,
            heartbeat: Duration::from_millis(heartbeat.into()),
            status: StatusSender::new(Features::shared_with(welcome.features).contains(Features::DELTAS)),
            revision: None,
        })
    }

    async fn dial(&self, address: &str) -> Result<Channel, SessionError> {
        let endpoint = endpoint(address).map_err(|source| SessionError::Address {
            address: address.to_owned(),
            source,
        })?;
        let connecting = endpoint.connect_with_connector(self.connector.clone());
        timeout(CONNECT_TIMEOUT, connecting)
            .await
            .map_err(|_| SessionError::Timeout)?
            .map_err(|error| SessionError::Connect(root_cause(&error)))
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

    async fn send_request(
        &mut self,
        connection: &Connection,
        request: PendingRequest,
    ) -> Result<(), SessionError> {
        // The request was cancelled while no session was open. A replica removal that is no longer needed
        // must not be carried out.
        if request.reply.is_closed() {
            return Ok(());
        }
        let id = self.next_id;
        self.next_id += 1;
        let message = match request.message(id) {
            Ok(message) => message,
            Err(error) => {
                // The requester gets no response, as if the controller were unresponsive, but this is a local
                // error.
                tracing::error!(volume = %request.volume, %error, "cannot encode a catalogue request");
                return Ok(());
            }
        };
        let sent_at = Instant::now();
        self.pending.insert(id, Open { request, sent_at });
        send(&connection.outgoing, FromSatellite::Request(message)).await
    }

    /// Resends the requests that have waited for at least `age`, and drops those that were cancelled.
    async fn resend_pending(&mut self, connection: &Connection, age: Duration) -> Result<(), SessionError> {
        self.pending
            .retain(|_, pending| !pending.request.reply.is_closed());
        let now = Instant::now();
        for (id, pending) in &mut self.pending {
            if now.duration_since(pending.sent_at) < age {
                continue;
            }
            // A request that cannot be encoded was already dropped on the first attempt.
            if let Ok(message) = pending.request.message(*id) {
                pending.sent_at = now;
                send(&connection.outgoing, FromSatellite::Request(message)).await?;
            }
        }
        Ok(())
    }

    async fn handle_message(
        &mut self,
        message: proto::FromController,
        connection: &mut Connection,
    ) -> Result<(), SessionError> {
        match message.kind {
            Some(FromController::Welcome(welcome)) => {
                self.update_controllers(welcome.controllers).await;
                Ok(())
            }
            Some(FromController::Desired(desired)) => {
                connection.revision = Some(desired.revision);
                self.forward_desired(DesiredUpdate::Whole(desired)).await
            }
            Some(FromController::DesiredDelta(delta)) => {
                connection.revision = Some(delta.check(connection.revision.ok_or(Mismatch)?)?.revision);
                self.forward_desired(DesiredUpdate::Delta(delta)).await
            }
            Some(FromController::Reply(response)) => self.handle_response(&response),
            Some(FromController::TrustUpdate(update)) => {
                self.channels.trust_updates.send_replace(Some(update));
                Ok(())
            }
            Some(FromController::RemoveOrphans(remove)) => {
                self.forward_command(Command::Remove(remove)).await
            }
            Some(FromController::FindChangedBlocks(find)) => {
                let command = Command::FindChanges(find, connection.outgoing.clone());
                self.forward_command(command).await
            }
            Some(FromController::ChunkRequest(request)) => {
                self.forward_command(Command::Chunk(request, connection.outgoing.clone()))
                    .await
            }
            Some(FromController::ProbeRequest(request)) => {
                self.forward_command(Command::Probe(request, connection.outgoing.clone()))
                    .await
            }
            Some(FromController::ResyncNow(request)) => {
                self.forward_command(Command::ResyncNow(request)).await
            }
            Some(FromController::CheckRequest(request)) => {
                if let Some(checker) = &self.checker {
                    checker.spawn(request, connection.outgoing.clone());
                }
                Ok(())
            }
            Some(FromController::BackupJobs(jobs)) => {
                self.forward_command(Command::SetBackupJobs(jobs)).await
            }
            Some(FromController::RemoteRequest(request)) => {
                crate::backup::request::spawn(request, connection.outgoing.clone());
                Ok(())
            }
            // An unknown message from a newer release.
            None => Ok(()),
        }
    }

    async fn forward_desired(&self, update: DesiredUpdate) -> Result<(), SessionError> {
        let sent = self.channels.desired.send(update).await;
        sent.map_err(|_| SessionError::AgentShutdown)
    }

    async fn forward_command(&self, command: Command) -> Result<(), SessionError> {
        self.channels
            .commands
            .send(command)
            .await
            .map_err(|_| SessionError::AgentShutdown)
    }

    fn handle_response(&mut self, response: &proto::Reply) -> Result<(), SessionError> {
        let Some(pending) = self.pending.get(&response.id) else {
            return Ok(());
        };
        let reply = match reply(response.clone()) {
            Some(Ok(reply)) => reply,
            Some(Err(error)) => {
                tracing::error!(volume = %pending.request.volume, %error, "cannot decode the controller's response");
                return Ok(());
            }
            None => return Ok(()),
        };
        if matches!(&reply, Reply::Rejected { code, .. } if code == "not-leader") {
            // This is not a final response: the request stays pending for the next leader.
            return Err(SessionError::NotLeader { leader: None });
        }
        if let Some(Open { request, .. }) = self.pending.remove(&response.id) {
            if let Reply::Rejected { code, message, .. } = &reply {
                tracing::info!(volume = %request.volume, question = ?request.request, code, message, "the catalogue rejected a change");
            }
            // The requester may have stopped waiting, in which case the reply is not needed.
            drop(request.reply.send(reply));
        }
        Ok(())
    }
}

/// Returns the controller's error message, or the description of the status code if the message is empty.
fn rejection_message(status: &tonic::Status) -> String {
    if status.message().is_empty() {
        status.code().to_string()
    } else {
        status.message().to_owned()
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

fn reply(response: proto::Reply) -> Option<Result<Reply, crate::desired::volume_row::RowError>> {
    use proto::reply::Kind;
    let boxed = |volume: proto::Volume| Volume::try_from(volume).map(Box::new);
    Some(match response.kind? {
        Kind::Volume(volume) => boxed(volume).map(Reply::Row),
        Kind::Rejected(rejection) => rejection
            .volume
            .map(boxed)
            .transpose()
            .map(|volume| Reply::Rejected {
                code: rejection.code,
                message: rejection.message,
                volume,
            }),
    })
}

/// Parses a controller address of the form `https://host:port`.
pub fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(address.to_owned())?
        // Longer than the timeout in `dial`, which must expire first so that a timeout can be distinguished
        // from a refused connection.
        .connect_timeout(CONNECT_TIMEOUT * 2)
        .http2_keep_alive_interval(KEEP_ALIVE.0)
        .keep_alive_timeout(KEEP_ALIVE.1)
        .keep_alive_while_idle(true))
}

/// Returns the message of the innermost source error. tonic itself only reports "transport error".
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut last = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        last = inner.to_string();
        source = inner.source();
    }
    last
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

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn only_a_timeout_of_the_connection_marks_a_controller_unresponsive() {
        let is_timeout = |status| SessionError::from(status).is_timeout();
        let from_kernel = |kind| tonic::Status::from_error(Box::new(io::Error::from(kind)));
        assert!(is_timeout(from_kernel(io::ErrorKind::TimedOut)));
        assert!(!is_timeout(from_kernel(io::ErrorKind::ConnectionReset)));
        assert!(!is_timeout(tonic::Status::unavailable("the proposal timed out")));
    }
}
