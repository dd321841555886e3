//! The wait of a member with an old catalogue, until another one has a converted copy or it is the one to convert.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use stor_pki::{Caller, Incoming, Role};
use stor_proto::peer as proto;
use stor_proto::peer::conversion_client::ConversionClient;
use stor_proto::peer::conversion_server::{Conversion, ConversionServer};
use tonic::transport::Server;
use tonic::{Code, Request, Response, Status};

use super::position::{Choice, Position, choose};
use super::{ConversionError, is_outdated};
use crate::log::file::LogState;
use crate::network::channel::Channels;
use crate::type_config::{LogId, StoredMembership};
use crate::{Application, Options, ServeError, repair, service};

/// Interval between two rounds of questions.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A member that does not respond within this time is asked again in the next round.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Writes a running member's catalogue to `copy` and returns its last entry, or returns `None` if this member must
/// convert its own. The wait has no limit, because an operator may start the controllers hours apart. Cancel-safe.
pub(super) async fn wait_for_copy<A: Application>(
    options: &Options,
    own: &Position,
    log: &LogState,
    copy: &Path,
) -> Result<Option<LogId>, ConversionError> {
    // A cluster's only controller needs no port.
    if matches!(
        choose(&own.membership, std::slice::from_ref(own)),
        Choice::Member(_)
    ) {
        return Ok(None);
    }
    let listener = service::bind(options.peer_listen).await?;
    // Only a server with a shutdown signal closes its connections when it is dropped. A member that has connected
    // early would otherwise never reach Raft here.
    let serving = Server::builder()
        .add_service(ConversionServer::new(own.clone()))
        .serve_with_incoming_shutdown(
            Incoming::new(listener, options.trust.clone()),
            std::future::pending(),
        );
    tokio::select! {
        Err(error) = serving => Err(ServeError::Server(error).into()),
        result = poll::<A>(options, own, log, copy) => result,
    }
}

async fn poll<A: Application>(
    options: &Options,
    own: &Position,
    log: &LogState,
    copy: &Path,
) -> Result<Option<LogId>, ConversionError> {
    let (mut membership, mut logged) = (own.membership.clone(), String::new());
    loop {
        // New connections in each round, because a member that has converted listens anew.
        let channels = Channels::new(&options.trust);
        let addresses = addresses(options, &membership);
        let answers = join_all(addresses.iter().map(|address| ask(&channels, address))).await;
        let (mut positions, mut failures, mut refusal) = (vec![own.clone()], Vec::new(), None);
        for (address, answer) in addresses.iter().zip(answers) {
            match answer {
                Answer::Silent => {}
                Answer::Waiting(position) => positions.push(*position),
                Answer::Running => {
                    let name = label(&membership, address);
                    if let Err(too_old) = channels.check_release(address, &name).await {
                        refusal = Some(ConversionError::TooOld(too_old));
                        continue;
                    }
                    match repair::fetch::<A>(&options.trust, address, (own.id, log), copy).await {
                        Ok(last) => match is_outdated::<A>(copy).await {
                            Ok(false) => return Ok(Some(last)),
                            Ok(true) => refusal = refusal.or(Some(ConversionError::Unfinished(name))),
                            Err(error) => return Err(ConversionError::Storage(error.into())),
                        },
                        Err(error) => failures.push(format!("{name}: {error}")),
                    }
                }
            }
        }
        if let Some(refusal) = refusal {
            return Err(refusal);
        }
        // A member that has missed a change of the membership would otherwise overlook a voter.
        for one in &positions {
            if one.membership.log_id() > membership.log_id() {
                membership = one.membership.clone();
            }
        }
        let reason = match choose(&membership, &positions) {
            _ if !failures.is_empty() => {
                format!("a copy of the converted catalogue ({})", failures.join("; "))
            }
            Choice::Member(peer) if peer.id == own.id => return Ok(None),
            Choice::Member(peer) => format!("controller {peer}, which converts its catalogue"),
            Choice::Nobody => return Err(ConversionError::NoCatalogue),
            Choice::Open(missing) => format!(
                "{}. Start every controller with this release, and name a new address with --seed. If one is lost \
                 for good, start the earlier release again and run storctl controller remove",
                missing
                    .iter()
                    .map(|peer| format!("controller {peer}"))
                    .collect::<Vec<_>>()
                    .join(", ")
            ),
        };
        if reason != logged {
            tracing::warn!("the catalogue of an older release must be converted; waiting for {reason}");
            logged = reason;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn addresses(options: &Options, membership: &StoredMembership) -> BTreeSet<String> {
    let recorded = membership
        .membership()
        .nodes()
        .map(|(_, record)| &record.peer.peer_address);
    let others = recorded
        .chain(&options.seeds)
        .filter(|one| **one != options.peer.peer_address);
    others.cloned().collect()
}

/// Names the controller at an address.
fn label(membership: &StoredMembership, address: &str) -> String {
    let mut members = membership.membership().nodes().map(|(_, record)| &record.peer);
    let found = members.find(|peer| peer.peer_address == address);
    found.map_or_else(|| format!("at {address}"), ToString::to_string)
}

/// What is at an address.
enum Answer {
    Silent,
    Waiting(Box<Position>),
    /// A controller of any release that has started Raft.
    Running,
}

async fn ask(channels: &Channels, address: &str) -> Answer {
    let Ok(mut client) = channels.channel(address).map(ConversionClient::new) else {
        return Answer::Silent;
    };
    match tokio::time::timeout(RESPONSE_TIMEOUT, client.position(proto::Empty {})).await {
        Ok(Ok(reply)) => {
            serde_json::from_slice(&reply.into_inner().body).map_or(Answer::Silent, Answer::Waiting)
        }
        Ok(Err(status)) if status.code() == Code::Unimplemented => Answer::Running,
        Ok(Err(_)) | Err(_) => Answer::Silent,
    }
}

#[tonic::async_trait]
impl Conversion for Position {
    async fn position(&self, request: Request<proto::Empty>) -> Result<Response<proto::RaftReply>, Status> {
        Caller::require(&request, Role::Controller)?;
        service::reply(self)
    }
}
