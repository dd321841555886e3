//! Enrollment of nodes and controllers. A caller with a valid join token gets a certificate for the name in
//! that token.

use std::sync::Arc;
use std::time::Instant;

use stor_catalogue::command::By;
use stor_catalogue::enrollment::{self, Join, RecoverEnrollment};
use stor_catalogue::{Action, Outcome, ca, cluster, recovery};
use stor_decisions::observed::duplicates::Machine;
use stor_host::log_limit::SharedLogLimiter;
use stor_pki::{Caller, CertificateAuthority, Identity, KeyId, PublicKey, Role, Secret, TrustBundle};
use stor_proto::trust as proto;
use stor_proto::trust::members_server::{Members, MembersServer};
use tonic::{Request, Response, Status};

use crate::cluster::{Cluster, ClusterError, Context, ReadView};
use crate::cluster::{error_status, not_leader};
use crate::credentials::IdentityError;
use crate::security::ca_rotation;

/// The gRPC enrollment service.
#[derive(Debug)]
pub struct Service {
    cluster: Arc<Cluster>,
    /// Rate limiter for log messages about rejected joins.
    rejection_log: SharedLogLimiter,
}

impl Service {
    /// Creates the service for a tonic server.
    pub fn new(cluster: Arc<Cluster>) -> MembersServer<Self> {
        MembersServer::new(Self {
            cluster,
            rejection_log: SharedLogLimiter::default(),
        })
    }

    /// The issuing CA that the catalogue names, and the trust bundle. Call this only after a linearizable
    /// read, because the credentials of a new leader may be out of date.
    async fn issuing(&self) -> Result<(Arc<CertificateAuthority>, TrustBundle), Status> {
        let trust_bundle = ca_rotation::committed_trust_bundle(&self.cluster).await;
        let trust_bundle = trust_bundle.map_err(|t| error_status(&self.cluster, &t))?;
        let authority = self.cluster.credentials.authority();
        if trust_bundle.ca_certificates.first() == Some(authority.certificate()) {
            Ok((authority, trust_bundle))
        } else {
            // The client retries.
            Err(Status::unavailable(IdentityError::CaKeyMissing.to_string()))
        }
    }

    /// Whether the join would take the name of a live node. A tenant's token fits every name, so unlike a node's own
    /// token it does not show that an administrator wants that.
    async fn is_duplicate(
        &self,
        view: &mut ReadView,
        request: &proto::JoinRequest,
        joiner: &Machine,
    ) -> Result<bool, ClusterError> {
        let (node, duplicates) = (&request.name, &self.cluster.observed.duplicates);
        let token = enrollment::join_token(view.rows(), &request.token).await?;
        let current = enrollment::identity_key(view.rows(), Role::Node.as_str(), node).await?;
        let (Some(current), Some(_)) = (current, token.and_then(|token| token.tenant)) else {
            return Ok(false);
        };
        let is_same_machine =
            PublicKey::from_bytes(request.current_key()).is_some_and(|key| key.id().0 == current);
        let last_report = view.observations.last(node).map(|report| report.at);
        let ran_beside =
            last_report.is_some_and(|at| duplicates.ran_beside(node, joiner, at, Instant::now()));
        Ok(!is_same_machine && (view.observations.online(node) || ran_beside))
    }

    async fn issue(
        &self,
        who: &Identity,
        key: &PublicKey,
        hosts: &[String],
    ) -> Result<Response<proto::Membership>, Status> {
        let (authority, trust_bundle) = self.issuing().await?;
        let certificate = authority
            .issue(who, key, hosts)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(proto::Membership {
            certificate: certificate.to_vec(),
            authorities: trust_bundle
                .ca_certificates
                .iter()
                .map(|one| one.to_vec())
                .collect(),
            cross_certificate: trust_bundle
                .cross_signed
                .as_ref()
                .map_or_default(|one| one.to_vec()),
            revoked: trust_bundle.revoked.to_bytes(),
        }))
    }
}

fn key(bytes: &[u8]) -> Result<PublicKey, Status> {
    PublicKey::from_bytes(bytes)
        .ok_or_else(|| Status::invalid_argument("the key is not a valid P-256 public key"))
}

fn secret(bytes: &[u8]) -> Result<Secret, Status> {
    Secret::from_bytes(bytes)
        .ok_or_else(|| Status::invalid_argument("the join token secret is missing or malformed"))
}

/// Reads the state of a node's key, and checks whether the node could join with the token.
async fn enrollment_status(
    cluster: &Cluster,
    request: proto::JoinRequest,
    secret: Secret,
    key: &KeyId,
) -> Result<proto::EnrollmentStatus, ClusterError> {
    let (mut view, role) = (cluster.read_view().await?, Role::Node.as_str());
    let current = enrollment::identity_key(view.rows(), role, &request.name).await?;
    let is_revoked = ca::is_revoked(view.rows(), &key.0).await?;
    let join = Action::Join(Join {
        token: request.token,
        secret: secret.hash(),
        role: role.to_owned(),
        name: request.name,
        key: key.0.clone(),
    });
    let rejection = view.check(&join).await?.err();
    let token_error = rejection.map_or_default(|one| format!("the cluster rejects the join token: {one}"));
    let is_valid = token_error.is_empty();
    let state = match current {
        Some(current) if is_valid && current == key.0 => proto::KeyState::Current,
        Some(_) if is_valid => proto::KeyState::Replaced,
        _ if is_revoked => proto::KeyState::Revoked,
        _ if is_valid => proto::KeyState::Unknown,
        _ => proto::KeyState::Unspecified,
    };
    let id = cluster::cluster_id(view.rows()).await?.filter(|_| is_valid);
    Ok(proto::EnrollmentStatus {
        token_error,
        cluster: id.map_or_default(|id| id.to_string()),
        key: state.into(),
    })
}

#[tonic::async_trait]
impl Members for Service {
    async fn join(
        &self,
        request: Request<proto::JoinRequest>,
    ) -> Result<Response<proto::Membership>, Status> {
        if !self.cluster.is_leader() {
            return Err(not_leader(&self.cluster));
        }
        let from = request.extensions().get::<Caller>().and_then(Caller::address);
        let request = request.into_inner();
        let role = Role::from_name(&request.role).ok_or_else(|| Status::invalid_argument("unknown role"))?;
        let key = key(&request.key)?;
        let secret = secret(&request.secret)?;
        let who = Identity {
            role,
            name: request.name.clone(),
        };
        let kind = match who.role {
            Role::Controller => stor_api::name::Kind::Controller,
            Role::Node => stor_api::name::Kind::Node,
        };
        stor_api::name::check(kind, &who.name)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let by = By {
            actor: who.to_string(),
            origin: from.map_or_else(|| "unknown".to_owned(), |from| from.ip().to_string()),
            request: format!("join token {}", request.token),
            tenant: None,
        };
        let action = Action::Join(Join {
            token: request.token.clone(),
            secret: secret.hash(),
            role: who.role.as_str().to_owned(),
            name: who.name.clone(),
            key: key.id().0,
        });
        // Check the command before proposing it, so that a caller without a valid token cannot create log
        // entries.
        let mut view = self
            .cluster
            .read_view()
            .await
            .map_err(|t| error_status(&self.cluster, &t))?;
        let checked = view.check(&action).await;
        if matches!(checked, Ok(Ok(Outcome::Changed))) {
            let joiner = Machine {
                source: from.map(|from| from.ip()),
                process: key.id().0,
                ..Machine::default()
            };
            let is_duplicate = self.is_duplicate(&mut view, &request, &joiner).await;
            if is_duplicate.map_err(|error| error_status(&self.cluster, &error))? {
                self.cluster
                    .observed
                    .duplicates
                    .reject(&who.name, &joiner, Instant::now());
                // The caller retries, because the node may be its own dead predecessor.
                return Err(Status::unavailable(format!(
                    "another machine runs as {who}; give each Kubernetes cluster a tenant of its own, or see \
                     NODE_DUPLICATE in `storctl status`"
                )));
            }
        }
        drop(view);
        let done = match checked.map_err(|error| error_status(&self.cluster, &error.into()))? {
            Ok(_) => Context::new(Arc::clone(&self.cluster), by)
                .propose(action)
                .await
                .map_err(|t| error_status(&self.cluster, &t))?,
            refused => refused,
        };
        if let Err(refused) = done {
            if let Some(times) = self.rejection_log.admit(&refused.to_string()) {
                tracing::warn!(%who, ?from, %refused, times, "join request rejected");
            }
            return Err(Status::permission_denied(refused.to_string()));
        }
        tracing::info!(%who, ?from, "joined the cluster");
        // The name now belongs to the new key, so close the session of its previous holder.
        if who.role == Role::Node {
            self.cluster.sessions.close(&who.name);
            self.cluster.observed.duplicates.enroll(&who.name);
        }
        self.issue(&who, &key, &request.hosts).await
    }

    async fn check_enrollment(
        &self,
        request: Request<proto::JoinRequest>,
    ) -> Result<Response<proto::EnrollmentStatus>, Status> {
        if !self.cluster.is_leader() {
            return Err(not_leader(&self.cluster));
        }
        let request = request.into_inner();
        let (key, secret) = (key(&request.key)?.id(), secret(&request.secret)?);
        let status = enrollment_status(&self.cluster, request, secret, &key).await;
        status
            .map(Response::new)
            .map_err(|error| error_status(&self.cluster, &error))
    }

    async fn authority(
        &self,
        request: Request<proto::AuthorityRequest>,
    ) -> Result<Response<proto::AuthorityReply>, Status> {
        if !self.cluster.is_leader() {
            return Err(not_leader(&self.cluster));
        }
        let who = Caller::require(&request, Role::Controller)?.clone();
        check_key(&self.cluster, &who, &Caller::key_of(&request)).await?;
        tracing::info!(%who, "sent the cluster's CA key to a controller");
        let pem = self.issuing().await?.0.to_pem().to_owned();
        Ok(Response::new(proto::AuthorityReply { pem }))
    }

    async fn succeed(
        &self,
        request: Request<proto::Successor>,
    ) -> Result<Response<proto::RotationReply>, Status> {
        Caller::require(&request, Role::Controller)?;
        let done = ca_rotation::receive_key(&self.cluster, request.into_inner()).await;
        done.map(Response::new)
            .map_err(|error| Status::internal(error.to_string()))
    }

    async fn level(
        &self,
        request: Request<proto::LevelRequest>,
    ) -> Result<Response<proto::LevelReply>, Status> {
        Caller::require(&request, Role::Controller)?;
        let newest = stor_catalogue::feature_version::NEWEST;
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Response::new(proto::LevelReply { newest, version }))
    }

    async fn reach(
        &self,
        request: Request<proto::ReachRequest>,
    ) -> Result<Response<proto::ReachReply>, Status> {
        let leader = Caller::require(&request, Role::Controller)?;
        Ok(Response::new(
            crate::reach::answer(&self.cluster, &leader.name).await,
        ))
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
        if !self.cluster.is_leader() {
            return Err(not_leader(&self.cluster));
        }
        let who = Caller::require(&request, Role::Node)?.clone();
        let request = request.into_inner();
        let key = key(&request.key)?;
        check_key(&self.cluster, &who, &key.id()).await?;
        self.issue(&who, &key, &request.hosts).await
    }
}

/// Rejects a caller whose key is not the one that last joined under its name.
pub(crate) async fn check_key(cluster: &Cluster, who: &Identity, key: &KeyId) -> Result<(), Status> {
    let mut view = cluster
        .session_read_view()
        .await
        .map_err(|t| error_status(cluster, &t))?;
    let known = enrollment::identity_key(view.rows(), who.role.as_str(), &who.name).await;
    let timeline = recovery::timeline(view.rows()).await;
    drop(view);
    let known = known.map_err(|error| error_status(cluster, &error.into()))?;
    let timeline = timeline.map_err(|error| error_status(cluster, &error.into()))?;
    if known.as_ref() == Some(&key.0) {
        return Ok(());
    }
    if known.is_none() && timeline.is_some_and(|timeline| timeline.in_recovery) {
        // The member joined after the backup from which this catalogue was restored. Its certificate from the
        // cluster's CA is sufficient proof.
        let action = Action::RecoverEnrollment(RecoverEnrollment {
            role: who.role.as_str().to_owned(),
            name: who.name.clone(),
            key: key.0.clone(),
        });
        return match cluster
            .propose(action)
            .await
            .map_err(|t| error_status(cluster, &t))?
        {
            Ok(_) => Ok(()),
            Err(refused) => Err(Status::permission_denied(refused.to_string())),
        };
    }
    Err(Status::permission_denied(format!(
        "the certificate presented for {who} is not the one from its latest join; join again with a new \
         token: storctl {} token {}",
        who.role.as_str(),
        who.name
    )))
}
