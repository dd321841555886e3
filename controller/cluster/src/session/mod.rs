//! Satellite sessions: one gRPC stream per satellite, dialled by the satellite and served only by the leader.
//!
//! ```text
//! Hello ──► known node? ──► Welcome, Desired ──► Status in, changes out, responses to Requests
//! ```
//!
//! A second session of a node replaces the first only if the first is dead (see `admission`). When leadership
//! is lost, all sessions close, so that the satellites dial the new leader. A session holds no durable state
//! and may close at any moment.

mod admission;
mod backup_jobs;
pub mod desired;
pub(crate) mod desired_updates;
mod engine_changes;
mod limits;
pub(crate) mod notify;
mod publisher;
mod relay;
mod request_limit;
mod sharing;
pub(crate) mod snapshot_sources;
mod status;
mod targets;
#[cfg(test)]
mod tests;
mod view_changes;
pub mod wire;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use stor_decisions::observed::HEARTBEAT;
use stor_pki::{Caller, KeyId, Role};
use stor_proto::Features;
use stor_proto::satellite::satellites_server::Satellites;
use stor_proto::satellite::{
    CheckRequest, ChunkRequest, ChunkResponse, ChunksDelivered, FindChangedBlocks, FromController,
    FromSatellite, ProbeRequest, RemoteRequest, ScanRequest, UsageRequest, Welcome, from_controller,
    from_satellite,
};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};

pub use limits::SizeLimitedService;
pub use notify::watch_desired_state;
pub use relay::RelayService;

use self::admission::Peer;
use self::publisher::Publisher;
use self::request_limit::RequestLimit;
use self::status::StatusReceiver;
use crate::cluster::{Claim, Cluster, Liveness, Outgoing, error_status, https, not_leader};
use crate::security::enrollment;
use stor_catalogue::recovery::{self, Timeline};
use stor_host::log_limit::SharedLogLimiter;

/// Capacity of the send queue for one satellite. Desired states are coalesced, so only responses accumulate.
const SEND_QUEUE_CAPACITY: usize = 64;
/// A satellite that does not send its hello, or does not accept a message, within this time is disconnected.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of the check whether the set of controllers has changed.
const CONTROLLERS_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A session without any message for this long is dead: its satellite has stopped or hangs.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Set in the id of a [`FindChangedBlocks`] that is a liveness probe. Satellites of every release respond to
/// that message.
const PROBE_FLAG: u64 = 1 << 63;

/// The gRPC session service. [`SizeLimitedService`] wraps it.
#[derive(Clone, Debug)]
pub struct Service {
    cluster: Arc<Cluster>,
    /// Rate limiter for log messages about closed sessions.
    close_log: Arc<SharedLogLimiter>,
}

#[tonic::async_trait]
impl Satellites for Service {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<FromController, Status>> + Send>>;

    async fn session(
        &self,
        request: Request<Streaming<FromSatellite>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        if let Ok(node) = Caller::require(&request, Role::Node) {
            self.cluster.callers.record(&node.name);
        }
        if !self.cluster.is_leader() {
            return Err(not_leader(&self.cluster));
        }
        let source = request.extensions().get::<Caller>().and_then(Caller::address);
        let peer = Peer {
            who: Caller::require(&request, Role::Node)?.clone(),
            key: Caller::key_of(&request),
            source: source.map(|source| source.ip().to_canonical()),
        };
        let (out, receiver) = mpsc::channel(SEND_QUEUE_CAPACITY);
        let (cluster, close_log) = (Arc::clone(&self.cluster), Arc::clone(&self.close_log));
        tokio::spawn(async move {
            if let Err(status) = run(&cluster, &peer, request.into_inner(), &out).await {
                // Only rejections repeat with every redial, so only they are rate-limited in the log.
                let rejected = matches!(
                    status.code(),
                    Code::NotFound
                        | Code::FailedPrecondition
                        | Code::PermissionDenied
                        | Code::AlreadyExists
                        | Code::Unavailable
                );
                let times = if rejected {
                    close_log.admit(status.message())
                } else {
                    Some(1)
                };
                if let Some(times) = times {
                    tracing::info!(code = ?status.code(), reason = status.message(), times, "satellite session closed");
                }
                // Best effort: the satellite may have disconnected already.
                let _closed = tokio::time::timeout(MESSAGE_TIMEOUT, out.send(Err(status))).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn deliver_chunks(
        &self,
        request: Request<Streaming<ChunkResponse>>,
    ) -> Result<Response<ChunksDelivered>, Status> {
        let node = Caller::require(&request, Role::Node)?.clone();
        let sessions = &self.cluster.sessions;
        // A new key ends the session. So one check, after the session is known, holds for the whole call.
        let session = sessions
            .current(&node.name)
            .ok_or_else(|| Status::failed_precondition("the node has no session"))?;
        enrollment::check_key(&self.cluster, &node, &Caller::key_of(&request)).await?;
        let mut chunks = request.into_inner();
        while let Some(Some(chunk)) = session.ended.run_until_cancelled(chunks.next()).await {
            let chunk = chunk?;
            sessions.complete::<ChunkRequest>(&node.name, chunk.id, chunk);
        }
        Ok(Response::new(ChunksDelivered {}))
    }
}

/// The URLs at which satellites reach the controllers.
fn controllers(cluster: &Cluster) -> Vec<String> {
    let members = cluster.raft.members().into_iter();
    members.map(|member| https(&member.peer.peer_address)).collect()
}

async fn run(
    cluster: &Arc<Cluster>,
    peer: &Peer,
    mut incoming: Streaming<FromSatellite>,
    out: &Outgoing,
) -> Result<(), Status> {
    let first = tokio::time::timeout(MESSAGE_TIMEOUT, incoming.next())
        .await
        .map_err(|_| Status::deadline_exceeded("timed out waiting for the hello message"))?;
    let hello = match first {
        Some(Ok(FromSatellite {
            kind: Some(from_satellite::Kind::Hello(hello)),
        })) => hello,
        Some(Ok(_)) => return Err(Status::invalid_argument("the first message must be a hello")),
        Some(Err(status)) => return Err(status),
        None => return Ok(()),
    };
    let admitted = admission::admit(cluster, &hello, peer, out).await;
    admission::record_outcome(cluster, peer, admitted.as_ref().err());
    let (row, mut claim) = admitted?;
    tracing::info!(node = %hello.node, version = %hello.version, "satellite connected");
    let mut features = Features::shared_with(hello.features);
    if row.tenant.is_some() {
        // The size limit of a whole status bounds the memory that a tenant's node can occupy.
        features = features.without(Features::DELTAS);
    }
    let session = Session {
        cluster,
        node: &hello.node,
        features,
        status: StatusReceiver::new(features, &hello, row.tenant.is_some()),
        is_tenant_node: row.tenant.is_some(),
        out,
        requests: RequestLimit::new(row.tenant.is_some()),
        stuck: CancellationToken::new(),
    };
    session.serve(incoming, &peer.key, &mut claim).await
}

/// Loads the catalogue's timeline. It never changes while a controller runs, because a restore creates a new
/// Raft cluster. The admission has brought the local catalogue up to date.
async fn load_timeline(cluster: &Cluster) -> Result<Timeline, Status> {
    let mut view = cluster
        .local_read_view()
        .await
        .map_err(|t| error_status(cluster, &t))?;
    recovery::timeline(view.rows())
        .await
        .map_err(|e| error_status(cluster, &e.into()))?
        .ok_or_else(|| Status::unavailable("the cluster is still being initialized"))
}

struct Session<'a> {
    cluster: &'a Arc<Cluster>,
    node: &'a str,
    /// The features that both sides support.
    features: Features,
    status: StatusReceiver,
    /// Whether the node belongs to a tenant.
    is_tenant_node: bool,
    out: &'a Outgoing,
    requests: RequestLimit,
    /// Cancelled when sending a response times out.
    stuck: CancellationToken,
}

/// The events that wake a session.
enum Wake {
    Message(Option<Result<Box<FromSatellite>, Status>>),
    Probe,
    Tick,
    NotLeader,
    Replaced,
    Silent,
    HungUp,
    Stuck,
}

impl<'a> Session<'a> {
    async fn serve(
        self,
        incoming: Streaming<FromSatellite>,
        key: &'a KeyId,
        claim: &mut Claim<'_>,
    ) -> Result<(), Status> {
        let timeline = load_timeline(self.cluster).await?;
        let welcome = Welcome {
            controllers: controllers(self.cluster),
            heartbeat_ms: u32::try_from(HEARTBEAT.as_millis()).unwrap_or(u32::MAX),
            generation: timeline.generation,
            timeline: timeline.id.to_string(),
            features: self.features.bits(),
        };
        send(self.out, from_controller::Kind::Welcome(welcome.clone())).await?;
        let changes = Arc::clone(&claim.changes);
        let publisher = Publisher::new(&self, key, timeline.in_recovery);
        tokio::select! {
            ended = self.receive(incoming, welcome, claim) => ended,
            Err(status) = publisher.run(&changes) => Err(status),
        }
    }

    async fn receive(
        mut self,
        mut incoming: Streaming<FromSatellite>,
        mut welcome: Welcome,
        claim: &mut Claim<'_>,
    ) -> Result<(), Status> {
        let mut leadership = self.cluster.raft.leadership();
        let mut time = tokio::time::interval(CONTROLLERS_CHECK_INTERVAL);
        time.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut received = tokio::time::Instant::now();
        loop {
            let wake = tokio::select! {
                biased;
                () = claim.liveness.ended.cancelled() => Wake::Replaced,
                lost = leadership.wait_for(|l| !l.is_self) => { drop(lost); Wake::NotLeader }
                () = self.out.closed() => Wake::HungUp,
                () = self.stuck.cancelled() => Wake::Stuck,
                Ok(()) = claim.probes.changed() => Wake::Probe,
                _ = time.tick() => Wake::Tick,
                // The timeout runs from the last received message. Other wake-ups do not prove that the
                // satellite is alive.
                message = tokio::time::timeout_at(received + IDLE_TIMEOUT, incoming.next()) => {
                    received = tokio::time::Instant::now();
                    message.map_or(Wake::Silent, |message| {
                        Wake::Message(message.map(|received| received.map(Box::new)))
                    })
                }
            };
            // Keep the controller list current: all other controllers may be replaced during one session.
            if matches!(wake, Wake::Tick) && welcome.controllers != controllers(self.cluster) {
                welcome.controllers = controllers(self.cluster);
                send(self.out, from_controller::Kind::Welcome(welcome.clone())).await?;
            }
            match wake {
                Wake::Message(Some(Ok(message))) => self.handle_message(*message, &claim.liveness).await?,
                Wake::Message(Some(Err(status))) => return Err(status),
                Wake::Message(None) | Wake::HungUp => return Ok(()),
                Wake::Tick => {}
                Wake::Probe => {
                    let probe = FindChangedBlocks {
                        id: PROBE_FLAG | *claim.probes.borrow_and_update(),
                        ..FindChangedBlocks::default()
                    };
                    send(self.out, from_controller::Kind::FindChangedBlocks(probe)).await?;
                }
                Wake::NotLeader => return Err(not_leader(self.cluster)),
                Wake::Replaced => {
                    return Err(Status::aborted("the node opened another session or was deleted"));
                }
                Wake::Stuck => return Err(Status::deadline_exceeded("timed out sending to the satellite")),
                Wake::Silent => {
                    return Err(Status::deadline_exceeded(
                        "timed out waiting for a message from the satellite",
                    ));
                }
            }
        }
    }

    async fn handle_message(&mut self, message: FromSatellite, liveness: &Liveness) -> Result<(), Status> {
        liveness.record_message();
        match message.kind {
            Some(from_satellite::Kind::Status(status)) => {
                self.cluster.observed.record(self.node, self.status.whole(status));
                Ok(())
            }
            Some(from_satellite::Kind::StatusDelta(delta)) => {
                self.cluster.observed.record(self.node, self.status.delta(delta)?);
                Ok(())
            }
            Some(from_satellite::Kind::Request(request)) => {
                // No request may be dropped, because the satellite waits for the response as long as the
                // session lasts. At the limit, wait here, which applies backpressure to the satellite.
                let slot = self.requests.admit(tokio::time::Instant::now);
                let Ok(Ok(slot)) = tokio::time::timeout(MESSAGE_TIMEOUT, slot).await else {
                    return Err(Status::resource_exhausted(
                        "timed out waiting for earlier requests to complete",
                    ));
                };
                let (cluster, node) = (Arc::clone(self.cluster), self.node.to_owned());
                let (out, stuck) = (self.out.clone(), self.stuck.clone());
                tokio::spawn(async move {
                    let response = view_changes::handle(&cluster, &node, request).await;
                    let message = FromController {
                        kind: Some(from_controller::Kind::Reply(response)),
                    };
                    if tokio::time::timeout(MESSAGE_TIMEOUT, out.send(Ok(message)))
                        .await
                        .is_err()
                    {
                        stuck.cancel();
                    }
                    slot.release().await;
                });
                Ok(())
            }
            Some(from_satellite::Kind::ChangedBlocks(changed)) if changed.id & PROBE_FLAG != 0 => {
                liveness.record_response(changed.id & !PROBE_FLAG);
                Ok(())
            }
            Some(from_satellite::Kind::ChangedBlocks(one)) => self.complete::<FindChangedBlocks>(one.id, one),
            Some(from_satellite::Kind::RemoteResponse(one)) => self.complete::<RemoteRequest>(one.id, one),
            Some(from_satellite::Kind::CheckResponse(one)) => self.complete::<CheckRequest>(one.id, one),
            Some(from_satellite::Kind::ProbeResponse(one)) => self.complete::<ProbeRequest>(one.id, one),
            Some(from_satellite::Kind::ScanResponse(one)) => self.complete::<ScanRequest>(one.id, one),
            Some(from_satellite::Kind::UsageResponse(one)) => self.complete::<UsageRequest>(one.id, one),
            Some(from_satellite::Kind::ChunkResponse(one)) => self.complete::<ChunkRequest>(one.id, one),
            Some(from_satellite::Kind::Hello(_)) => {
                Err(Status::invalid_argument("unexpected second hello message"))
            }
            // An unknown message from a newer satellite.
            None => Ok(()),
        }
    }

    #[expect(clippy::unnecessary_wraps, reason = "it ends an arm of the dispatch")]
    fn complete<R: crate::cluster::Request>(&self, id: u64, response: R::Response) -> Result<(), Status> {
        self.cluster.sessions.complete::<R>(self.node, id, response);
        Ok(())
    }
}

async fn send(out: &Outgoing, kind: from_controller::Kind) -> Result<(), Status> {
    let message = FromController { kind: Some(kind) };
    match tokio::time::timeout(MESSAGE_TIMEOUT, out.send(Ok(message))).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(Status::cancelled("the satellite closed the connection")),
        Err(_) => Err(Status::deadline_exceeded("timed out sending to the satellite")),
    }
}
