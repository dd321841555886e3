//! Synchronization of the token signing keys that satellites trust. The leader fetches the public key of
//! every controller, when it first sees the controller and then periodically, and records it in the
//! catalogue. The keys of removed controllers are retired.
//!
//! A controller's key is normally recorded before it can become the leader. Otherwise it records the key as
//! its first action, before satellites have connected to it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_attach_token::PublicKey;
use stor_catalogue::Action;
use stor_catalogue::signing_key::{self, AddSigningKey, TokenSigningKey};
use stor_pki::{Caller, Role};
use stor_proto::peer::keys_client::KeysClient;
use stor_proto::peer::keys_server::{Keys, KeysServer};
use stor_proto::peer::{KeyReply, KeyRequest};
use stor_raft::MemberInfo;
use tonic::{Request, Response, Status};

use crate::cluster::{Cluster, ClusterError};

/// Interval at which the key list is compared with the Raft membership.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// A known key is fetched again after this time, because the controller may have lost it and generated a new
/// one.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// A controller that does not respond in this time is retried in the next pass.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The gRPC service that returns this controller's public key.
#[derive(Debug)]
pub struct Service {
    cluster: Arc<Cluster>,
}

impl Service {
    /// Creates the service for a tonic server.
    pub fn new(cluster: Arc<Cluster>) -> KeysServer<Self> {
        KeysServer::new(Self { cluster })
    }
}

#[tonic::async_trait]
impl Keys for Service {
    async fn public_key(&self, request: Request<KeyRequest>) -> Result<Response<KeyReply>, Status> {
        Caller::require(&request, Role::Controller)?;
        let me = self.cluster.raft.me().id;
        let requested = request.into_inner().controller;
        // An address can be taken over by another controller.
        if requested != me {
            return Err(Status::not_found(format!(
                "this is controller {me}, not controller {requested}"
            )));
        }
        let public = self.cluster.signer.public().0.to_vec();
        Ok(Response::new(KeyReply { public }))
    }
}

/// Runs until the Raft node stops. Does work only while this controller is the leader.
pub async fn run(cluster: Arc<Cluster>) {
    let mut leadership = cluster.raft.leadership();
    loop {
        if leadership.wait_for(|view| view.is_self).await.is_err() {
            return;
        }
        let mut last_fetched = LastFetched::default();
        while cluster.is_leader() {
            match sync_keys(&cluster, &mut last_fetched).await {
                Ok(()) | Err(ClusterError::NotLeader) => {}
                Err(error) => tracing::warn!(%error, "cannot update the list of signing keys"),
            }
            // Wake up early if the leadership is lost.
            let lost = leadership.wait_for(|view| !view.is_self);
            if let Ok(Err(_)) = tokio::time::timeout(SYNC_INTERVAL, lost).await {
                return;
            }
        }
    }
}

/// When each controller last returned its key. Holds at most one entry per Raft member.
type LastFetched = std::collections::BTreeMap<u64, Instant>;

async fn sync_keys(cluster: &Arc<Cluster>, last_fetched: &mut LastFetched) -> Result<(), ClusterError> {
    let mut view = cluster.local_read_view().await?;
    let known = signing_key::signing_keys(view.rows()).await?;
    drop(view);
    let (members, me) = (cluster.raft.members(), cluster.raft.me().id);
    last_fetched.retain(|id, _| members.iter().any(|member| member.peer.id == *id));
    for member in &members {
        let id = member.peer.id;
        let listed = active_key(&known, id);
        let key = if id == me {
            Some(cluster.signer.public())
        } else if listed.is_none()
            || last_fetched
                .get(&id)
                .is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL)
        {
            let fetched = fetch_key(cluster, member).await;
            if fetched.is_some() {
                last_fetched.insert(id, Instant::now());
            }
            fetched
        } else {
            None
        };
        if let Some(key) = key.filter(|key| listed != Some(*key)) {
            propose(
                cluster,
                Action::AddSigningKey(AddSigningKey {
                    controller: id,
                    name: member.peer.name.clone(),
                    key,
                }),
            )
            .await?;
        }
    }
    let is_member = |id: u64| members.iter().any(|member| member.peer.id == id);
    let active: std::collections::BTreeSet<u64> = known
        .iter()
        .filter(|one| !one.retired)
        .map(|one| one.controller)
        .collect();
    for controller in active
        .into_iter()
        .filter(|id| !members.is_empty() && !is_member(*id))
    {
        propose(cluster, Action::RetireSigningKeys { controller }).await?;
    }
    Ok(())
}

fn active_key(known: &[TokenSigningKey], controller: u64) -> Option<PublicKey> {
    let mut keys = known
        .iter()
        .filter(|one| one.controller == controller && !one.retired);
    keys.next().map(|one| one.key)
}

async fn propose(cluster: &Cluster, action: Action) -> Result<(), ClusterError> {
    if let Err(refused) = cluster.propose(action).await? {
        tracing::warn!(%refused, "the catalogue rejected a signing key change");
    }
    Ok(())
}

/// Fetches the public key of a controller. Returns `None` if it does not respond with a valid key.
async fn fetch_key(cluster: &Cluster, member: &MemberInfo) -> Option<PublicKey> {
    let call = async {
        let channel = cluster.dial(member, RESPONSE_TIMEOUT).await?;
        let request = KeyRequest {
            controller: member.peer.id,
        };
        let reply = KeysClient::new(channel).public_key(request).await?;
        let public = <[u8; 32]>::try_from(reply.into_inner().public.as_slice());
        public
            .map(PublicKey)
            .map_err(|_| Status::internal("its key is not 32 bytes long"))
    };
    match tokio::time::timeout(RESPONSE_TIMEOUT, call).await {
        Ok(Ok(key)) => Some(key),
        Ok(Err(status)) => {
            tracing::debug!(controller = %member.peer.name, reason = status.message(), "cannot fetch the controller's signing key");
            None
        }
        Err(_) => None,
    }
}
