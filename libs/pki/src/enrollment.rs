//! Coming into a cluster, and getting new certificates from it: the client's side.

use std::collections::BTreeSet;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use stor_proto::trust as proto;
use stor_proto::trust::members_client::MembersClient;
use thiserror::Error;
use tokio::time::{Instant, timeout_at};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::ca::{Authority, AuthorityError};
use crate::connect::Connector;
use crate::credentials::{Credentials, CredentialsError, PrivateKey, TrustError};
use crate::identity::{Identity, Role};
use crate::tls::Trust;
use crate::token::JoinToken;
use crate::trust_bundle::Believed;

/// For one controller to take the connection.
const CONNECT: Duration = Duration::from_secs(2);
/// For one to answer: a change of the catalogue, a certificate.
const ANSWER: Duration = Duration::from_secs(10);
/// Between rounds.
const PAUSE: Duration = Duration::from_millis(200);

/// Not taken in.
#[derive(Debug, Error)]
pub enum JoinError {
    /// For good.
    #[error(
        "the cluster does not take {who} in: {reason}; a new token is made by: {}",
        remedy(who)
    )]
    Refused {
        /// Who asked.
        who: Identity,
        /// Why not.
        reason: String,
    },
    /// No leader answered.
    #[error("no controller of the cluster answers ({})", answers.join("; "))]
    Unreachable {
        /// What each address said last.
        answers: Vec<String>,
    },
    /// What was answered, or what is here.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The same.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// The same.
    #[error(transparent)]
    Trust(#[from] TrustError),
}

fn remedy(who: &Identity) -> String {
    match who.role {
        Role::Node => format!("storctl node token {}", who.name),
        Role::Controller => format!("storctl controller token {}", who.name),
    }
}

/// Joins through any of `controllers` (`host:port`), at most for `limit`. `key` has to be the same when it is repeated.
/// Cancel-safe: repeat it.
pub async fn join(
    controllers: &[String],
    token: &JoinToken,
    who: &Identity,
    key: &PrivateKey,
    hosts: &[String],
    limit: Duration,
) -> Result<Credentials, JoinError> {
    let request = proto::JoinRequest {
        token: token.id.to_string(),
        secret: token.secret.to_bytes(),
        role: who.role.word().to_owned(),
        name: who.name.clone(),
        key: key.public()?.to_bytes(),
        hosts: hosts.to_vec(),
    };
    let connector = Connector::pinned(token.pin)?;
    let answer = ask(controllers, &connector, limit, &Call::Join(request))
        .await
        .map_err(|failed| failed.of(who))?;
    let (certificate, believed) = unpacked(answer);
    Ok(Credentials::new(key, certificate, believed)?)
}

/// The cluster's authority, for a controller that has joined. Cancel-safe.
pub async fn authority(
    controllers: &[String],
    trust: &Trust,
    who: &Identity,
    limit: Duration,
) -> Result<Authority, JoinError> {
    let connector = Connector::to_any(trust, Role::Controller);
    let answer = ask(controllers, &connector, limit, &Call::Authority)
        .await
        .map_err(|failed| failed.of(who))?;
    match answer {
        Answer::Authority(pem) => Ok(Authority::from_pem(&pem)?),
        Answer::Membership(_) => Err(Failed::Refused("it answered something else".to_owned()).of(who)),
    }
}

/// A new certificate for the key that is in use, and the authorities of today. Cancel-safe.
pub async fn renew(
    controllers: &[String],
    trust: &Trust,
    who: &Identity,
    hosts: &[String],
    limit: Duration,
) -> Result<Credentials, JoinError> {
    let credentials = trust.credentials();
    let request = proto::RenewRequest {
        key: credentials.public_key()?.to_bytes(),
        hosts: hosts.to_vec(),
    };
    let connector = Connector::to_any(trust, Role::Controller);
    let answer = ask(controllers, &connector, limit, &Call::Renew(request))
        .await
        .map_err(|failed| failed.of(who))?;
    let (certificate, believed) = unpacked(answer);
    Ok(credentials.renewed(certificate, believed))
}

fn unpacked(answer: Answer) -> (CertificateDer<'static>, Believed) {
    // Something else is no certificate, and refused as such.
    let answer = match answer {
        Answer::Membership(answer) => answer,
        Answer::Authority(_) => proto::Membership::default(),
    };
    let believed = Believed::new(answer.authorities, answer.bridge, &answer.revoked);
    (CertificateDer::from(answer.certificate), believed)
}

enum Failed {
    Refused(String),
    Unreachable(Vec<String>),
}

impl Failed {
    fn of(self, who: &Identity) -> JoinError {
        match self {
            Self::Refused(reason) => JoinError::Refused {
                who: who.clone(),
                reason,
            },
            Self::Unreachable(answers) => JoinError::Unreachable { answers },
        }
    }
}

enum Call {
    Join(proto::JoinRequest),
    Renew(proto::RenewRequest),
    Authority,
}

enum Answer {
    Membership(proto::Membership),
    Authority(String),
}

impl Call {
    async fn make(&self, mut client: MembersClient<Channel>) -> Result<Answer, Status> {
        Ok(match self {
            Self::Join(request) => Answer::Membership(client.join(request.clone()).await?.into_inner()),
            Self::Renew(request) => Answer::Membership(client.renew(request.clone()).await?.into_inner()),
            Self::Authority => {
                let request = proto::AuthorityRequest {};
                Answer::Authority(client.authority(request).await?.into_inner().pem)
            }
        })
    }
}

/// Asks one after the other, and whom they name as their leader, until one answers.
async fn ask(
    controllers: &[String],
    connector: &Connector,
    limit: Duration,
    call: &Call,
) -> Result<Answer, Failed> {
    let deadline = Instant::now() + limit;
    loop {
        let mut answers = Vec::new();
        let mut asked = BTreeSet::new();
        let mut queue: Vec<String> = controllers.iter().rev().cloned().collect();
        while let Some(address) = queue.pop() {
            if !asked.insert(address.clone()) {
                continue;
            }
            let endpoint = match Endpoint::from_shared(format!("https://{}", crate::bare(&address))) {
                Ok(endpoint) => endpoint.connect_timeout(CONNECT),
                Err(error) => return Err(Failed::Refused(format!("{address:?} is no address: {error}"))),
            };
            let client = MembersClient::new(endpoint.connect_with_connector_lazy(connector.clone()));
            let until = deadline.min(Instant::now() + ANSWER);
            let status = match timeout_at(until, call.make(client)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded("no answer"),
            };
            let leader = status
                .metadata()
                .get("stor-leader")
                .and_then(|value| value.to_str().ok());
            if let Some(leader) = leader {
                queue.push(leader.to_owned());
                continue;
            }
            if matches!(status.code(), Code::PermissionDenied | Code::InvalidArgument) {
                return Err(Failed::Refused(status.message().to_owned()));
            }
            answers.push(format!("{address}: {}", deepest(&status)));
        }
        if Instant::now() + PAUSE >= deadline {
            return Err(Failed::Unreachable(answers));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// tonic says "tcp connect error"; what is meant is in the sources.
fn deepest(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        text = error.to_string();
        source = error.source();
    }
    text
}
