//! Takes programs into the cluster: whoever comes with a token gets a certificate for the name it was made for.

use std::sync::Arc;

use stor_catalogue::command::By;
use stor_catalogue::{Action, load};
use stor_host::log_limit::SharedLogLimiter;
use stor_pki::{Authority, Believed, Caller, Identity, KeyId, PublicKey, Role, Secret};
use stor_proto::trust as proto;
use stor_proto::trust::members_server::{Members, MembersServer};
use tonic::{Request, Response, Status};

use crate::cluster::{Cluster, Context};
use crate::cluster::{not_leader, trouble};
use crate::credentials::IdentityError;
use crate::security::ca_rotation;

/// The gRPC service.
#[derive(Debug)]
pub struct Service {
    cluster: Arc<Cluster>,
    /// Why somebody was not taken in.
    refused: SharedLogLimiter,
}

impl Service {
    /// The service for a server of tonic.
    pub fn new(cluster: Arc<Cluster>) -> MembersServer<Self> {
        MembersServer::new(Self {
            cluster,
            refused: SharedLogLimiter::default(),
        })
    }

    /// The authority that the catalogue names, and whom else to believe. Only behind a look that has heard all that was agreed
    /// on: a new leader's papers are of before.
    async fn issuing(&self) -> Result<(Arc<Authority>, Believed), Status> {
        let believed = ca_rotation::agreed(&self.cluster).await;
        let believed = believed.map_err(|t| trouble(&self.cluster, &t))?;
        let authority = self.cluster.papers.authority();
        if believed.authorities.first() == Some(authority.certificate()) {
            Ok((authority, believed))
        } else {
            // Whoever asks does so again.
            Err(Status::unavailable(IdentityError::Lacking.to_string()))
        }
    }

    async fn issue(
        &self,
        who: &Identity,
        key: &PublicKey,
        hosts: &[String],
    ) -> Result<Response<proto::Membership>, Status> {
        let (authority, believed) = self.issuing().await?;
        let certificate = authority
            .issue(who, key, hosts)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(proto::Membership {
            certificate: certificate.to_vec(),
            authorities: believed.authorities.iter().map(|one| one.to_vec()).collect(),
            bridge: believed
                .bridge
                .as_ref()
                .map(|one| one.to_vec())
                .unwrap_or_default(),
            revoked: believed.revoked.to_bytes(),
        }))
    }
}

fn key(bytes: &[u8]) -> Result<PublicKey, Status> {
    PublicKey::from_bytes(bytes).ok_or_else(|| Status::invalid_argument("the key is no point of P-256"))
}

#[tonic::async_trait]
impl Members for Service {
    async fn join(
        &self,
        request: Request<proto::JoinRequest>,
    ) -> Result<Response<proto::Membership>, Status> {
        if !self.cluster.leads() {
            return Err(not_leader(&self.cluster));
        }
        let from = request.extensions().get::<Caller>().and_then(Caller::address);
        let request = request.into_inner();
        let role =
            Role::from_word(&request.role).ok_or_else(|| Status::invalid_argument("nobody is that"))?;
        let key = key(&request.key)?;
        let secret =
            Secret::from_bytes(&request.secret).ok_or_else(|| Status::invalid_argument("no secret"))?;
        let who = Identity {
            role,
            name: request.name,
        };
        let kind = match who.role {
            Role::Controller => stor_api::name::Kind::Controller,
            Role::Node => stor_api::name::Kind::Node,
        };
        stor_api::name::check(kind, &who.name)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let by = By {
            who: who.to_string(),
            origin: from.map_or_else(|| "unknown".to_owned(), |from| from.ip().to_string()),
            request: format!("join token {}", request.token),
            tenant: None,
        };
        let action = Action::Join {
            token: request.token,
            secret: secret.hash(),
            role: who.role.word().to_owned(),
            name: who.name.clone(),
            key: key.id().0,
        };
        // First without the log: whoever has no token costs no entry of it.
        let mut look = self
            .cluster
            .look()
            .await
            .map_err(|t| trouble(&self.cluster, &t))?;
        let checked = look.check(&action).await;
        drop(look);
        let done = match checked.map_err(|error| trouble(&self.cluster, &error.into()))? {
            Ok(_) => Context::new(Arc::clone(&self.cluster), by)
                .propose(action)
                .await
                .map_err(|t| trouble(&self.cluster, &t))?,
            refused => refused,
        };
        if let Err(refused) = done {
            if let Some(times) = self.refused.admit(&refused.to_string()) {
                tracing::warn!(%who, ?from, %refused, times, "somebody was not taken into the cluster");
            }
            return Err(Status::permission_denied(refused.to_string()));
        }
        tracing::info!(%who, ?from, "joined the cluster");
        // Whoever had the name before is somebody else now.
        if who.role == Role::Node {
            self.cluster.sessions.close(&who.name);
            self.cluster.observed.duplicates.enroll(&who.name);
        }
        self.issue(&who, &key, &request.hosts).await
    }

    async fn authority(
        &self,
        request: Request<proto::AuthorityRequest>,
    ) -> Result<Response<proto::AuthorityReply>, Status> {
        if !self.cluster.leads() {
            return Err(not_leader(&self.cluster));
        }
        let who = Caller::require(&request, Role::Controller)?.clone();
        check_key(&self.cluster, &who, &Caller::key_of(&request)).await?;
        tracing::info!(%who, "the cluster's authority was given to a controller");
        let pem = self.issuing().await?.0.to_pem().to_owned();
        Ok(Response::new(proto::AuthorityReply { pem }))
    }

    async fn succeed(
        &self,
        request: Request<proto::Successor>,
    ) -> Result<Response<proto::Succeeded>, Status> {
        Caller::require(&request, Role::Controller)?;
        let done = ca_rotation::succeed(&self.cluster, request.into_inner()).await;
        done.map(Response::new)
            .map_err(|error| Status::internal(error.to_string()))
    }

    async fn level(
        &self,
        request: Request<proto::LevelRequest>,
    ) -> Result<Response<proto::LevelReply>, Status> {
        Caller::require(&request, Role::Controller)?;
        let newest = stor_catalogue::feature_version::NEWEST;
        Ok(Response::new(proto::LevelReply { newest }))
    }

    async fn space(
        &self,
        request: Request<proto::SpaceRequest>,
    ) -> Result<Response<proto::SpaceReply>, Status> {
        Caller::require(&request, Role::Controller)?;
        crate::state_space::measure(&self.cluster)
            .await
            .map(Response::new)
    }

    async fn renew(
        &self,
        request: Request<proto::RenewRequest>,
    ) -> Result<Response<proto::Membership>, Status> {
        if !self.cluster.leads() {
            return Err(not_leader(&self.cluster));
        }
        let who = Caller::require(&request, Role::Node)?.clone();
        let request = request.into_inner();
        let key = key(&request.key)?;
        check_key(&self.cluster, &who, &key.id()).await?;
        self.issue(&who, &key, &request.hosts).await
    }
}

/// Refuses whoever has another key than the one that joined under the name last.
pub(crate) async fn check_key(cluster: &Cluster, who: &Identity, key: &KeyId) -> Result<(), Status> {
    let mut look = cluster.look().await.map_err(|t| trouble(cluster, &t))?;
    let known = load::identity_key(look.rows(), who.role.word(), &who.name).await;
    let history = load::history(look.rows()).await;
    drop(look);
    let known = known.map_err(|error| trouble(cluster, &error.into()))?;
    let history = history.map_err(|error| trouble(cluster, &error.into()))?;
    if known.as_ref() == Some(&key.0) {
        return Ok(());
    }
    if known.is_none() && history.is_some_and(|history| history.unsettled) {
        // It joined after the backup of which this catalogue was restored: the authority vouches for it.
        let action = Action::RecallMember {
            role: who.role.word().to_owned(),
            name: who.name.clone(),
            key: key.0.clone(),
        };
        return match cluster.propose(action).await.map_err(|t| trouble(cluster, &t))? {
            Ok(_) => Ok(()),
            Err(refused) => Err(Status::permission_denied(refused.to_string())),
        };
    }
    Err(Status::permission_denied(format!(
        "the certificate shown for {who} is not the one it joined with last; let it join again with a new token: storctl \
         {} token {}",
        who.role.word(),
        who.name
    )))
}
