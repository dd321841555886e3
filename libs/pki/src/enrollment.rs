//! Enrollment client: joins a cluster and renews certificates.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use stor_host::root_cause;
use stor_proto::trust as proto;
use stor_proto::trust::members_client::MembersClient;
use thiserror::Error;
use tokio::time::{Instant, timeout_at};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::ca::{CaError, CertificateAuthority};
use crate::connect::Connector;
use crate::credentials::{Credentials, CredentialsError, PrivateKey, TrustError};
use crate::identity::{Identity, Role};
use crate::public_key::PublicKey;
use crate::tls::Trust;
use crate::token::JoinToken;
use crate::trust_bundle::TrustBundle;

/// Timeout for connecting to one controller.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for one request, which may commit a catalogue change and issue a certificate.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between rounds over all controllers.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// An error while joining the cluster or renewing a certificate.
#[derive(Debug, Error)]
pub enum JoinError {
    /// The request was rejected permanently.
    #[error(
        "the cluster rejected {identity}: {reason}; create a new join token with: {}",
        join_token_command(identity)
    )]
    Rejected {
        /// The node or controller that sent the request.
        identity: Identity,
        /// The reason for the rejection.
        reason: String,
    },
    /// A controller address is malformed.
    #[error("invalid controller address {address:?}; expected HOST:PORT")]
    Address {
        /// The address as it was specified.
        address: String,
    },
    /// No leader responded in time.
    #[error("cannot reach any controller of the cluster ({})", errors.join("; "))]
    Unreachable {
        /// The last error for each address.
        errors: Vec<String>,
    },
    /// The received or local credentials are invalid.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The received CA certificate or key is invalid.
    #[error(transparent)]
    Authority(#[from] CaError),
    /// The TLS configuration cannot be built.
    #[error(transparent)]
    Trust(#[from] TrustError),
}

fn join_token_command(identity: &Identity) -> String {
    match identity.role {
        Role::Node => format!("storctl node token {}", identity.name),
        Role::Controller => format!("storctl controller token {}", identity.name),
    }
}

/// Joins the cluster through any of `controllers` (`host:port`), retrying for at most `timeout`. Cancel-safe:
/// call it again with the same `key`.
pub async fn join(
    controllers: &[String],
    token: &JoinToken,
    identity: &Identity,
    key: &PrivateKey,
    hosts: &[String],
    timeout: Duration,
) -> Result<Credentials, JoinError> {
    let request = join_request(token, identity, &key.public()?, hosts);
    send_join(controllers, (token, identity, key), request, timeout).await
}

/// Like [`join`], for a node that replaces its key `current`. It may do so while it is online.
pub async fn rejoin(
    controllers: &[String],
    token: &JoinToken,
    identity: &Identity,
    (key, current): (&PrivateKey, &PublicKey),
    timeout: Duration,
) -> Result<Credentials, JoinError> {
    let mut request = join_request(token, identity, &key.public()?, &[]);
    request.current_key = Some(current.to_bytes());
    send_join(controllers, (token, identity, key), request, timeout).await
}

async fn send_join(
    controllers: &[String],
    (token, identity, key): (&JoinToken, &Identity, &PrivateKey),
    request: proto::JoinRequest,
    timeout: Duration,
) -> Result<Credentials, JoinError> {
    let connector = Connector::pinned(token.pin)?;
    let response = call_leader(controllers, &connector, timeout, &Call::Join(request))
        .await
        .map_err(|error| error.into_join_error(identity))?;
    let (certificate, trust_bundle) = unpack_membership(response);
    Ok(Credentials::new(key, certificate, trust_bundle)?)
}

/// Asks the token's cluster about a node's key and about the token. Cancel-safe.
pub async fn enrollment_status(
    controllers: &[String],
    token: &JoinToken,
    identity: &Identity,
    key: &PublicKey,
    timeout: Duration,
) -> Result<proto::EnrollmentStatus, JoinError> {
    let call = Call::CheckEnrollment(join_request(token, identity, key, &[]));
    let response = call_leader(controllers, &Connector::pinned(token.pin)?, timeout, &call).await;
    match response.map_err(|error| error.into_join_error(identity))? {
        Response::Enrollment(status) => Ok(status),
        Response::Membership(_) | Response::Authority(_) => Err(CallError::Rejected(
            "the controller sent an unexpected response".to_owned(),
        )
        .into_join_error(identity)),
    }
}

fn join_request(
    token: &JoinToken,
    identity: &Identity,
    key: &PublicKey,
    hosts: &[String],
) -> proto::JoinRequest {
    proto::JoinRequest {
        token: token.id.to_string(),
        secret: token.secret.to_bytes(),
        role: identity.role.as_str().to_owned(),
        name: identity.name.clone(),
        key: key.to_bytes(),
        hosts: hosts.to_vec(),
        current_key: Some(Vec::new()),
    }
}

/// Fetches the cluster's CA certificate and key, for a controller that has joined. Cancel-safe.
pub async fn fetch_ca(
    controllers: &[String],
    trust: &Trust,
    identity: &Identity,
    timeout: Duration,
) -> Result<CertificateAuthority, JoinError> {
    let connector = Connector::to_any(trust, Role::Controller);
    let response = call_leader(controllers, &connector, timeout, &Call::Authority)
        .await
        .map_err(|error| error.into_join_error(identity))?;
    match response {
        Response::Authority(pem) => Ok(CertificateAuthority::from_pem(&pem)?),
        Response::Membership(_) | Response::Enrollment(_) => Err(CallError::Rejected(
            "the controller sent an unexpected response".to_owned(),
        )
        .into_join_error(identity)),
    }
}

/// Requests a new certificate for the current key, and the current trust bundle. Cancel-safe.
pub async fn renew(
    controllers: &[String],
    trust: &Trust,
    identity: &Identity,
    hosts: &[String],
    timeout: Duration,
) -> Result<Credentials, JoinError> {
    let credentials = trust.credentials();
    let request = proto::RenewRequest {
        key: credentials.public_key()?.to_bytes(),
        hosts: hosts.to_vec(),
    };
    let connector = Connector::to_any(trust, Role::Controller);
    let response = call_leader(controllers, &connector, timeout, &Call::Renew(request))
        .await
        .map_err(|error| error.into_join_error(identity))?;
    let (certificate, trust_bundle) = unpack_membership(response);
    Ok(credentials.renewed(certificate, trust_bundle))
}

fn unpack_membership(response: Response) -> (CertificateDer<'static>, TrustBundle) {
    // An unexpected response yields an empty certificate, which is rejected when it is used.
    let response = match response {
        Response::Membership(response) => response,
        Response::Authority(_) | Response::Enrollment(_) => proto::Membership::default(),
    };
    let trust_bundle = TrustBundle::new(
        response.authorities,
        response.cross_certificate,
        &response.revoked,
    );
    (CertificateDer::from(response.certificate), trust_bundle)
}

enum CallError {
    Address(String),
    Rejected(String),
    Unreachable(Vec<String>),
}

impl CallError {
    fn into_join_error(self, identity: &Identity) -> JoinError {
        match self {
            Self::Address(address) => JoinError::Address { address },
            Self::Rejected(reason) => JoinError::Rejected {
                identity: identity.clone(),
                reason,
            },
            Self::Unreachable(errors) => JoinError::Unreachable { errors },
        }
    }
}

enum Call {
    Join(proto::JoinRequest),
    CheckEnrollment(proto::JoinRequest),
    Renew(proto::RenewRequest),
    Authority,
}

enum Response {
    Membership(proto::Membership),
    Enrollment(proto::EnrollmentStatus),
    Authority(String),
}

impl Call {
    async fn send(&self, mut client: MembersClient<Channel>) -> Result<Response, Status> {
        Ok(match self {
            Self::Join(request) => Response::Membership(client.join(request.clone()).await?.into_inner()),
            Self::CheckEnrollment(request) => {
                Response::Enrollment(client.check_enrollment(request.clone()).await?.into_inner())
            }
            Self::Renew(request) => Response::Membership(client.renew(request.clone()).await?.into_inner()),
            Self::Authority => {
                let request = proto::AuthorityRequest {};
                Response::Authority(client.authority(request).await?.into_inner().pem)
            }
        })
    }
}

/// Tries each controller in turn and follows leader redirects, until the call succeeds, is rejected or times
/// out.
async fn call_leader(
    controllers: &[String],
    connector: &Connector,
    timeout: Duration,
    call: &Call,
) -> Result<Response, CallError> {
    let deadline = Instant::now() + timeout;
    loop {
        let mut errors = Vec::new();
        let mut tried = BTreeSet::new();
        let mut queue: Vec<String> = controllers.iter().rev().cloned().collect();
        while let Some(address) = queue.pop() {
            if !tried.insert(address.clone()) {
                continue;
            }
            let endpoint = Endpoint::from_shared(format!("https://{}", crate::host_and_port(&address)))
                .map_err(|_| CallError::Address(address.clone()))?
                .connect_timeout(CONNECT_TIMEOUT);
            let client = MembersClient::new(endpoint.connect_with_connector_lazy(connector.clone()));
            let until = deadline.min(Instant::now() + REQUEST_TIMEOUT);
            let status = match timeout_at(until, call.send(client)).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded("request timed out"),
            };
            let leader = status
                .metadata()
                .get(stor_proto::LEADER_KEY)
                .and_then(|value| value.to_str().ok());
            if let Some(leader) = leader {
                queue.push(leader.to_owned());
                continue;
            }
            if matches!(status.code(), Code::PermissionDenied | Code::InvalidArgument) {
                return Err(CallError::Rejected(status.message().to_owned()));
            }
            let cause = status
                .source()
                .map_or_else(|| status.message().to_owned(), root_cause);
            errors.push(format!("{address}: {cause}"));
        }
        if Instant::now() + RETRY_INTERVAL >= deadline {
            return Err(CallError::Unreachable(errors));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
