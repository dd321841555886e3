//! The sessions of satellites: one gRPC stream each, dialled by the satellite, served by the leader only.
//!
//! ```text
//! Hello ──► known node? ──► Welcome, Desired ──► Status in, Desired out when it changed, Requests answered
//! ```
//!
//! A second session of a node replaces the first only if that one is dead (see `admission`). When leadership is lost,
//! all sessions end, so that satellites dial the new leader. Nothing in a session is state: it can end at any moment.

mod admission;
pub mod desired;
mod limits;
mod notify;
#[cfg(test)]
mod tests;
mod view_changes;
pub mod wire;

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::Stream;
use stor_attach_token::Seconds;
use stor_pki::{Caller, KeyId, Role};
use stor_proto::Features;
use stor_proto::satellite::satellites_server::Satellites;
use stor_proto::satellite::{
    Believe, Desired, FindChanges, FromController, FromSatellite, Welcome, from_controller, from_satellite,
};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};

pub use limits::Measured;
pub use notify::follow_desired;

use self::admission::Peer;
use crate::cluster::{Claim, Cluster, Liveness, Outgoing, https, not_leader, now, trouble};
use crate::observed::{HEARTBEAT, Heard};
use crate::security::attach_tokens::{self, Issuer};
use crate::security::ca_rotation;
use stor_catalogue::load;
use stor_catalogue::row::History;
use stor_host::log_limit::SharedLogLimiter;

/// Version of the protocol spoken.
const PROTOCOL: u32 = 1;
/// Messages waiting to be sent to one satellite. Desired states are coalesced, so that only answers queue.
const OUTGOING: usize = 64;
/// Requests of one satellite answered at the same time.
const REQUESTS: usize = 256;
/// The same of a tenant's node, which may have so many more only after [`TURN`]: each can be an entry of the log that all controllers
/// write. Enough for as many volumes as such a node has when a storage node dies.
const REQUESTS_OF_A_TENANT: usize = 64;
const TURN: Duration = Duration::from_secs(1);
/// A satellite that does not say hello, or does not take a message, in this time is dropped.
const PATIENCE: Duration = Duration::from_secs(10);
/// Between looks whether the satellite's rights are to be renewed.
const RENEW_LOOK: Duration = Duration::from_secs(5);
/// A session without any message for this long is dead: its satellite is gone or stuck.
const SILENCE: Duration = Duration::from_secs(15);
/// Set in the id of a [`FindChanges`] that is a liveness probe. Satellites of every release answer that message.
const PROBE: u64 = 1 << 63;

/// The gRPC service; see [`Measured`].
#[derive(Clone, Debug)]
pub struct Service {
    cluster: Arc<Cluster>,
    /// Why sessions ended.
    ended: Arc<SharedLogLimiter>,
}

#[tonic::async_trait]
impl Satellites for Service {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<FromController, Status>> + Send>>;

    async fn session(
        &self,
        request: Request<Streaming<FromSatellite>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        if !self.cluster.leads() {
            return Err(not_leader(&self.cluster));
        }
        let source = request.extensions().get::<Caller>().and_then(Caller::address);
        let peer = Peer {
            who: Caller::require(&request, Role::Node)?.clone(),
            key: Caller::key_of(&request),
            source: source.map(|source| source.ip().to_canonical()),
        };
        let (out, receiver) = mpsc::channel(OUTGOING);
        let (cluster, ended) = (Arc::clone(&self.cluster), Arc::clone(&self.ended));
        tokio::spawn(async move {
            if let Err(status) = run(&cluster, &peer, request.into_inner(), &out).await {
                // Of a node that is refused; others end for reasons of their own.
                let refused = matches!(
                    status.code(),
                    Code::NotFound
                        | Code::FailedPrecondition
                        | Code::PermissionDenied
                        | Code::AlreadyExists
                        | Code::Unavailable
                );
                let times = if refused {
                    ended.admit(status.message())
                } else {
                    Some(1)
                };
                if let Some(times) = times {
                    tracing::info!(code = ?status.code(), reason = status.message(), times, "a satellite's session ended");
                }
                // Best effort: the satellite may be what is gone.
                let _closed = tokio::time::timeout(PATIENCE, out.send(Err(status))).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

/// Where satellites reach the controllers.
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
    let first = tokio::time::timeout(PATIENCE, incoming.next())
        .await
        .map_err(|_| Status::deadline_exceeded("no hello in time"))?;
    let hello = match first {
        Some(Ok(FromSatellite {
            kind: Some(from_satellite::Kind::Hello(hello)),
        })) => hello,
        Some(Ok(_)) => return Err(Status::invalid_argument("the first message must be a hello")),
        Some(Err(status)) => return Err(status),
        None => return Ok(()),
    };
    if hello.protocol != PROTOCOL {
        let message = format!(
            "the satellite speaks protocol {}, this controller {PROTOCOL}; install the same version on both",
            hello.protocol
        );
        return Err(Status::failed_precondition(message));
    }
    let Peer { who, key, .. } = peer;
    if who.name != hello.node {
        return Err(Status::permission_denied(format!(
            "{who} can't speak for node {}",
            hello.node
        )));
    }
    let (row, mut claim) = admission::admit(cluster, &hello, peer, out).await?;
    tracing::info!(node = %hello.node, version = %hello.version, "a satellite is connected");
    let session = Session {
        cluster,
        node: &hello.node,
        key,
        features: Features::shared_with(hello.features),
        foreign: row.tenant.is_some(),
        out,
        requests: Arc::new(Semaphore::new(if row.tenant.is_some() {
            REQUESTS_OF_A_TENANT
        } else {
            REQUESTS
        })),
        stuck: CancellationToken::new(),
        sent: None,
        believe: None,
        keep: false,
        turn: Seconds::default(),
    };
    session.serve(incoming, &mut claim).await
}

/// The history of the catalogue. It never changes while a controller runs: a restore makes another cluster.
async fn history(cluster: &Cluster) -> Result<History, Status> {
    let mut look = cluster.look().await.map_err(|t| trouble(cluster, &t))?;
    load::history(look.rows())
        .await
        .map_err(|e| trouble(cluster, &e.into()))?
        .ok_or_else(|| Status::unavailable("the cluster is just being made"))
}

struct Session<'a> {
    cluster: &'a Arc<Cluster>,
    node: &'a str,
    /// With which it came.
    key: &'a KeyId,
    /// What both sides support.
    features: Features,
    /// It is a tenant's.
    foreign: bool,
    out: &'a Outgoing,
    requests: Arc<Semaphore>,
    /// An answer was not taken.
    stuck: CancellationToken,
    /// What the satellite was last told, without its revision.
    sent: Option<Desired>,
    /// Whom it was last told to believe: a digest, and whether it is to keep what it knows besides.
    believe: Option<(String, bool)>,
    /// The catalogue was restored and may not know all.
    keep: bool,
    /// The turn of the rights it was told.
    turn: Seconds,
}

/// What a session wakes up for.
enum Wake {
    Message(Option<Result<Box<FromSatellite>, Status>>),
    Touched,
    Probe,
    Time,
    Papers,
    NotLeader,
    Replaced,
    Silent,
    HungUp,
    Stuck,
}

impl Session<'_> {
    async fn serve(
        mut self,
        mut incoming: Streaming<FromSatellite>,
        claim: &mut Claim<'_>,
    ) -> Result<(), Status> {
        let mut leadership = self.cluster.raft.leadership();
        let history = history(self.cluster).await?;
        let mut welcome = Welcome {
            controllers: controllers(self.cluster),
            heartbeat_ms: u32::try_from(HEARTBEAT.as_millis()).unwrap_or(u32::MAX),
            generation: history.generation,
            history: history.id.to_string(),
            features: self.features.bits(),
        };
        self.send(from_controller::Kind::Welcome(welcome.clone())).await?;
        let mut papers = self.cluster.papers.changes();
        self.keep = history.unsettled;
        self.send_believe().await?;
        self.send_desired().await?;
        let mut time = tokio::time::interval(RENEW_LOOK);
        time.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut heard = tokio::time::Instant::now();
        loop {
            let wake = tokio::select! {
                biased;
                () = claim.liveness.ended.cancelled() => Wake::Replaced,
                lost = leadership.wait_for(|l| !l.is_self) => { drop(lost); Wake::NotLeader }
                () = self.out.closed() => Wake::HungUp,
                () = self.stuck.cancelled() => Wake::Stuck,
                Ok(()) = claim.probes.changed() => Wake::Probe,
                changed = claim.touched.changed() => if changed.is_ok() { Wake::Touched } else { Wake::Replaced },
                _ = time.tick() => Wake::Time,
                _ = papers.changed() => Wake::Papers,
                // From what was heard last: the other wake-ups are no sign of life.
                message = tokio::time::timeout_at(heard + SILENCE, incoming.next()) => {
                    heard = tokio::time::Instant::now();
                    message.map_or(Wake::Silent, |message| {
                        Wake::Message(message.map(|heard| heard.map(Box::new)))
                    })
                }
            };
            // The session may outlast every controller that was there when it began, but this one.
            if matches!(wake, Wake::Time) && welcome.controllers != controllers(self.cluster) {
                welcome.controllers = controllers(self.cluster);
                self.send(from_controller::Kind::Welcome(welcome.clone())).await?;
            }
            match wake {
                Wake::Message(Some(Ok(message))) => self.hear(*message, &claim.liveness).await?,
                Wake::Message(Some(Err(status))) => return Err(status),
                Wake::Message(None) | Wake::HungUp => return Ok(()),
                Wake::Time if self.turn == attach_tokens::turn(self.node, Seconds::now()) => {}
                Wake::Touched | Wake::Time => {
                    self.send_desired().await?;
                    if self.believe.as_ref().is_none_or(|(_, keep)| *keep != self.keep) {
                        self.send_believe().await?;
                    }
                }
                Wake::Probe => {
                    let probe = FindChanges {
                        id: PROBE | *claim.probes.borrow_and_update(),
                        ..FindChanges::default()
                    };
                    self.send(from_controller::Kind::FindChanges(probe)).await?;
                }
                Wake::Papers => self.send_believe().await?,
                Wake::NotLeader => return Err(not_leader(self.cluster)),
                Wake::Replaced => {
                    return Err(Status::aborted("the node opened another session or was deleted"));
                }
                Wake::Stuck => return Err(Status::deadline_exceeded("the satellite takes no messages")),
                Wake::Silent => {
                    return Err(Status::deadline_exceeded("the satellite was silent for too long"));
                }
            }
        }
    }

    async fn hear(&self, message: FromSatellite, liveness: &Liveness) -> Result<(), Status> {
        liveness.hear();
        match message.kind {
            Some(from_satellite::Kind::Status(mut status)) => {
                // It attaches volumes, and there is nothing else that it could know better than the cluster's own nodes.
                if self.foreign {
                    status = stor_proto::satellite::Status {
                        desired_revision: status.desired_revision,
                        engines: status.engines,
                        ublk_exhausted: status.ublk_exhausted,
                        history: status.history,
                        searched: status.searched,
                        believed: status.believed,
                        state_directory: status.state_directory,
                        ..stor_proto::satellite::Status::default()
                    };
                }
                let heard = Heard {
                    features: self.features,
                    ..Heard::new(status, Instant::now(), now())
                };
                self.cluster.observed.hear(self.node, heard);
                Ok(())
            }
            Some(from_satellite::Kind::Request(request)) => {
                // Each is answered, since the satellite waits for it as long as the session lasts: the next ones
                // wait here, and with them the satellite.
                let permit = Arc::clone(&self.requests).acquire_owned();
                let Ok(Ok(permit)) = tokio::time::timeout(PATIENCE, permit).await else {
                    return Err(Status::resource_exhausted("requests are not answered in time"));
                };
                let (cluster, node) = (Arc::clone(self.cluster), self.node.to_owned());
                let (out, stuck) = (self.out.clone(), self.stuck.clone());
                let turn = self.foreign.then(|| tokio::time::Instant::now() + TURN);
                tokio::spawn(async move {
                    let _permit = permit;
                    let answer = view_changes::answer(&cluster, &node, request).await;
                    let message = FromController {
                        kind: Some(from_controller::Kind::Answer(answer)),
                    };
                    if tokio::time::timeout(PATIENCE, out.send(Ok(message)))
                        .await
                        .is_err()
                    {
                        stuck.cancel();
                    }
                    if let Some(turn) = turn {
                        tokio::time::sleep_until(turn).await;
                    }
                });
                Ok(())
            }
            Some(from_satellite::Kind::Changed(changed)) if changed.id & PROBE != 0 => {
                liveness.answer(changed.id & !PROBE);
                Ok(())
            }
            Some(from_satellite::Kind::Changed(changed)) => {
                self.cluster.sessions.changed(self.node, changed);
                Ok(())
            }
            Some(from_satellite::Kind::Hello(_)) => Err(Status::invalid_argument("hello comes once")),
            // From a newer satellite.
            None => Ok(()),
        }
    }

    /// Tells the satellite whom to believe when that is not what it was told last. Whoever has a key that is worth nothing any
    /// more hears nothing else. The catalogue says it, which had all that was agreed on when the session began: a new leader's
    /// papers are of before.
    async fn send_believe(&mut self) -> Result<(), Status> {
        let believed = ca_rotation::agreed(self.cluster).await;
        let believed = believed.map_err(|t| trouble(self.cluster, &t))?;
        if believed.revoked.contains(self.key) {
            return Err(Status::permission_denied(
                "the node was deleted, or another one has joined under its name",
            ));
        }
        let told = Some((believed.digest(), self.keep));
        if self.believe == told {
            return Ok(());
        }
        self.send(from_controller::Kind::Believe(Believe {
            authorities: believed.authorities.iter().map(|one| one.to_vec()).collect(),
            bridge: believed
                .bridge
                .as_ref()
                .map(|one| one.to_vec())
                .unwrap_or_default(),
            revoked: believed.revoked.to_bytes(),
            keep: self.keep,
        }))
        .await?;
        self.believe = told;
        Ok(())
    }

    /// Sends the node's desired state when it is not what was sent last.
    async fn send_desired(&mut self) -> Result<(), Status> {
        let issuer = Issuer::new(&self.cluster.signer, self.node);
        let mut look = self.cluster.look().await.map_err(|t| trouble(self.cluster, &t))?;
        let loaded = desired::load(look.rows(), self.node, issuer).await;
        drop(look);
        let Some(mut desired) = loaded.map_err(|e| trouble(self.cluster, &e.into()))? else {
            return Err(Status::not_found(format!("node {} was deleted", self.node)));
        };
        desired.plain_data = self.cluster.policy.plain_data;
        let content = Desired {
            revision: 0,
            ..desired.clone()
        };
        self.turn = issuer.turn();
        self.keep = content.keep;
        if self.sent.as_ref() == Some(&content) {
            return Ok(());
        }
        self.send(from_controller::Kind::Desired(desired)).await?;
        self.sent = Some(content);
        Ok(())
    }

    async fn send(&self, kind: from_controller::Kind) -> Result<(), Status> {
        let message = FromController { kind: Some(kind) };
        match tokio::time::timeout(PATIENCE, self.out.send(Ok(message))).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(Status::cancelled("the satellite hung up")),
            Err(_) => Err(Status::deadline_exceeded("the satellite takes no messages")),
        }
    }
}
