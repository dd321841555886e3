//! The gRPC service that handles RPCs from the other members.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt as _};
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{AppendError, VoteRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use stor_pki::Incoming;
use stor_pki::{Caller, Role};
use stor_proto::peer as proto;
use stor_proto::peer::peer_server::{Peer, PeerServer};
use stor_proto::peer::{HttpRequest, HttpResponse};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tonic::metadata::MetadataValue;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

use crate::forward::NOT_LEADER;
use crate::membership::MembershipError;
use crate::network::channel::{MAX_MESSAGE_BYTES, MAX_RESPONSE_BYTES};
use crate::snapshot::transfer;
use crate::type_config::{TypeConfig, Vote};
use crate::wire;
use crate::{Application, Node, PeerInfo};

/// Handler for the requests that followers forward to this node while it is the leader.
pub trait PeerHandler: Send + Sync + 'static {
    /// Handles the request as if it had been sent to this node directly, but never forwards it again. If
    /// leadership is lost in the meantime, the response reports that.
    ///
    /// Runs in its own task, so that an accepted request completes even if the caller disconnects, and a
    /// panic in the handler does not close the connection.
    fn forward(self: Arc<Self>, request: HttpRequest) -> JoinHandle<HttpResponse>;
}

/// The implementation of the `Peer` gRPC service.
pub(crate) struct PeerService<A: Application> {
    node: Node<A>,
    handler: Arc<dyn PeerHandler>,
}

impl<A: Application> PeerService<A> {
    pub(crate) fn new(node: Node<A>, handler: Arc<dyn PeerHandler>) -> Self {
        Self { node, handler }
    }

    pub(crate) fn into_server(self) -> PeerServer<Self> {
        PeerServer::new(self)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_RESPONSE_BYTES)
    }

    /// Checks that this node is the intended recipient. Another node may have taken over the address, or this
    /// node may have lost its log. In both cases it must not respond in place of the intended member. Nor does it
    /// respond while its disk hangs.
    fn check_addressee(&self, to: Option<&proto::Addressee>) -> Result<(), Status> {
        self.node
            .check_disk()
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let me = self.node.addressee();
        match to {
            Some(to) if *to == me => Ok(()),
            Some(to) if to.id == me.id => Err(Status::not_found(format!(
                "controller {} has lost its Raft log; remove it, then join it again with a new id",
                me.id
            ))),
            _ => Err(Status::not_found(format!(
                "wrong recipient: this controller has id {}",
                me.id
            ))),
        }
    }

    /// Decodes a vote request and records the contact with the candidate.
    fn decode_vote_request(&self, body: &[u8]) -> Result<VoteRequest<TypeConfig>, Status> {
        let request: VoteRequest<TypeConfig> = decode(body)?;
        self.node.inner.contacts.record(request.vote.leader_id.voted_for);
        Ok(request)
    }
}

fn stopped(error: &Fatal<TypeConfig>) -> Status {
    Status::unavailable(format!("this controller has stopped: {error}"))
}

fn raft_stopped(error: &RaftError<TypeConfig>) -> Status {
    Status::unavailable(format!("this controller has stopped: {error}"))
}
fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(body).map_err(|error| Status::invalid_argument(error.to_string()))
}
pub(crate) fn reply<T: Serialize>(value: &T) -> Result<Response<proto::RaftReply>, Status> {
    let body = serde_json::to_vec(value).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Response::new(proto::RaftReply { body }))
}

impl<A: Application> Node<A> {
    pub(crate) fn addressee(&self) -> proto::Addressee {
        proto::Addressee {
            id: self.me().id,
            incarnation: self.inner.incarnation.clone(),
        }
    }

    async fn receive_snapshot(&self, stream: Streaming<proto::SnapshotChunk>) -> Result<Vote, Status> {
        let inner = &self.inner;
        let _receiving = inner
            .receiving
            .try_lock()
            .map_err(|_| Status::resource_exhausted("another snapshot is being received"))?;
        let temp_path = inner.snapshots.temp_path("received");
        let received = transfer::receive(stream, &self.addressee(), &temp_path, A::migrator())
            .await
            .map_err(|error| {
                tracing::warn!(%error, "cannot receive a snapshot");
                Status::aborted(error.to_string())
            })?;
        let response = inner
            .raft
            .install_full_snapshot(received.vote, received.snapshot)
            .await
            .map_err(|error| stopped(&error))?;
        Ok(response.vote)
    }
}

#[tonic::async_trait]
impl<A: Application> Peer for PeerService<A> {
    async fn append(
        &self,
        request: Request<proto::AppendRequest>,
    ) -> Result<Response<proto::AppendReply>, Status> {
        Caller::require(&request, Role::Controller)?;
        let request = request.into_inner();
        self.check_addressee(request.to.as_ref())?;
        let request =
            wire::decode_append(request).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let inner = &self.node.inner;
        let (leader, last) = (request.vote.leader_id.voted_for, request.last_log_id());
        let response = inner
            .raft
            .append_entries(request)
            .await
            .map_err(|error| raft_stopped(&error))?;
        if !matches!(response, Err(AppendError::HigherVote(_))) {
            inner.contacts.record_leader(leader);
        }
        Ok(Response::new(wire::encode_append_reply(&response, last)))
    }

    async fn raft(&self, request: Request<proto::RaftCall>) -> Result<Response<proto::RaftReply>, Status> {
        Caller::require(&request, Role::Controller)?;
        let proto::RaftCall { method, body, to } = request.into_inner();
        self.check_addressee(to.as_ref())?;
        let raft = &self.node.inner.raft;
        match method.as_str() {
            "vote" => reply(
                &raft
                    .vote(self.decode_vote_request(&body)?)
                    .await
                    .map_err(|error| raft_stopped(&error))?,
            ),
            "pre_vote" => reply(
                &raft
                    .pre_vote(self.decode_vote_request(&body)?)
                    .await
                    .map_err(|error| raft_stopped(&error))?,
            ),
            "transfer_leader" => reply(
                &raft
                    .handle_transfer_leader(decode(&body)?)
                    .await
                    .map_err(|error| stopped(&error))?,
            ),
            other => Err(Status::unimplemented(format!("unknown Raft call `{other}`"))),
        }
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<proto::SnapshotChunk>>,
    ) -> Result<Response<proto::RaftReply>, Status> {
        Caller::require(&request, Role::Controller)?;
        // Use a separate task, so that a broken connection does not leave a partly written temporary file in
        // use.
        let node = self.node.clone();
        let stream = request.into_inner();
        let received = tokio::spawn(async move { node.receive_snapshot(stream).await }).await;
        let vote = received.map_err(|error| Status::internal(error.to_string()))??;
        reply(&vote)
    }

    type CopyCatalogueStream = BoxStream<'static, Result<proto::SnapshotChunk, Status>>;

    async fn copy_catalogue(
        &self,
        request: Request<proto::Addressee>,
    ) -> Result<Response<Self::CopyCatalogueStream>, Status> {
        Caller::require(&request, Role::Controller)?;
        // As above, the temporary file must not outlive its lock.
        let node = self.node.clone();
        let copied = tokio::spawn(async move { node.copy_for(request.into_inner()).await }).await;
        let copied = copied.map_err(|error| Status::internal(error.to_string()))?;
        let chunks = copied.map_err(|error| Status::aborted(error.to_string()))?;
        Ok(Response::new(chunks.map(Ok).boxed()))
    }

    async fn identify(&self, _: Request<proto::Empty>) -> Result<Response<proto::Identity>, Status> {
        let proto::Addressee { id, incarnation } = self.node.addressee();
        let initialized = self.node.is_initialized().await;
        Ok(Response::new(proto::Identity {
            id,
            incarnation,
            initialized,
            process: self.node.inner.process.clone(),
        }))
    }

    async fn announce(
        &self,
        request: Request<proto::Member>,
    ) -> Result<Response<proto::AnnounceReply>, Status> {
        let caller = Caller::require(&request, Role::Controller)?.clone();
        let peer = wire::decode_member(request.into_inner());
        if caller.name != peer.name {
            return Err(Status::permission_denied(format!(
                "{caller} is not authorized to announce the addresses of controller {}",
                peer.name
            )));
        }
        Ok(Response::new(self.node.handle_announcement(peer).await))
    }

    async fn forward(&self, request: Request<HttpRequest>) -> Result<Response<HttpResponse>, Status> {
        Caller::require(&request, Role::Controller)?;
        if !self.node.inner.leadership.borrow().is_self {
            let mut status = Status::failed_precondition("this controller is not the leader");
            status
                .metadata_mut()
                .insert(NOT_LEADER, MetadataValue::from_static("1"));
            return Err(status);
        }
        let handled = Arc::clone(&self.handler).forward(request.into_inner()).await;
        handled
            .map(Response::new)
            .map_err(|error| Status::internal(error.to_string()))
    }

    async fn join(&self, request: Request<proto::JoinRequest>) -> Result<Response<proto::JoinReply>, Status> {
        use proto::join_reply::Outcome;
        let caller = Caller::require(&request, Role::Controller)?.clone();
        let proto::JoinRequest {
            name,
            id,
            peer_address,
            api_address,
        } = request.into_inner();
        if caller.name != name {
            return Err(Status::permission_denied(format!(
                "{caller} is not authorized to join as controller {name}"
            )));
        }
        let peer = PeerInfo {
            id,
            name,
            peer_address,
            api_address,
        };
        let outcome = match self.node.add_member(peer).await {
            Ok(()) => Outcome::Joined(proto::Empty {}),
            Err(MembershipError::NotLeader { leader: Some(leader) }) => {
                Outcome::Leader(wire::encode_member(&leader))
            }
            Err(MembershipError::Rejected { reason }) => Outcome::Rejected(reason),
            Err(
                error @ (MembershipError::NotLeader { leader: None }
                | MembershipError::Postponed { .. }
                | MembershipError::Timeout { .. }
                | MembershipError::Stopped { .. }),
            ) => Outcome::Later(error.to_string()),
        };
        Ok(Response::new(proto::JoinReply {
            outcome: Some(outcome),
        }))
    }
}

/// Time that a stopping server waits for RPCs in progress.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// An error starting or running the peer server.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The listen address could not be bound.
    #[error("cannot listen for other controllers on {address}: {source}")]
    Bind {
        /// The address.
        address: SocketAddr,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The server failed.
    #[error("the peer server for other controllers failed: {0}")]
    Server(#[source] tonic::transport::Error),
}

pub(crate) async fn bind(address: SocketAddr) -> Result<TcpListener, ServeError> {
    TcpListener::bind(address)
        .await
        .map_err(|source| ServeError::Bind { address, source })
}

impl<A: Application> Node<A> {
    /// Listens on the node's peer address and serves the other members until [`Node::shutdown`].
    ///
    /// Not cancel-safe: dropping the future closes the connections. Spawn it as a task.
    pub async fn serve(self, handler: Arc<dyn PeerHandler>) -> Result<(), ServeError> {
        let listener = self.bind().await?;
        self.serve_on(listener, handler).await
    }

    /// Binds the address for [`Node::serve_on`], so that a port conflict is detected before anything else
    /// starts.
    pub async fn bind(&self) -> Result<TcpListener, ServeError> {
        bind(self.inner.options.peer_listen).await
    }

    /// Like [`Node::serve`], on a socket that is already bound.
    pub async fn serve_on(
        self,
        listener: TcpListener,
        handler: Arc<dyn PeerHandler>,
    ) -> Result<(), ServeError> {
        self.serve_with(listener, handler, Routes::default()).await
    }

    /// Like [`Node::serve_on`], and also serves the application's gRPC services on the same port.
    pub async fn serve_with(
        self,
        listener: TcpListener,
        handler: Arc<dyn PeerHandler>,
        others: Routes,
    ) -> Result<(), ServeError> {
        let stop = self.inner.stop.clone();
        let incoming = Incoming::new(listener, self.inner.options.trust.clone());
        let serving = Server::builder()
            .http2_keepalive_interval(Some(Duration::from_secs(5)))
            .http2_keepalive_timeout(Some(Duration::from_secs(5)))
            .add_routes(others.add_service(PeerService::new(self.clone(), handler).into_server()))
            .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
        let drained = async {
            stop.cancelled().await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            result = serving => result.map_err(ServeError::Server),
            () = drained => Ok(()),
            () = self.maintain_addresses() => Ok(()),
        }
    }
}
