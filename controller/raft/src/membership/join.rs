//! The client side of joining a cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use stor_pki::Trust;
use stor_proto::peer as proto;
use tokio::time::Instant;

use crate::PeerInfo;
use crate::network::channel::{Channels, never_sent};
use crate::wire;

/// Total timeout for joining. Transferring a large snapshot can take longer than one attempt by the leader.
const JOIN_TIMEOUT: Duration = Duration::from_mins(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// An error joining a cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The leader rejected the node. Retrying does not help.
    #[error("{by} rejected the request to join: {reason}")]
    Rejected {
        /// The address that rejected the request.
        by: String,
        /// The reason for the rejection.
        reason: String,
    },
    /// No leader added the node within three minutes.
    #[error(
        "cannot join the cluster within {} s ({}); run the command again to continue", limit.as_secs(), responses.join("; ")
    )]
    Unreachable {
        /// The timeout.
        limit: Duration,
        /// The last response from each address.
        responses: Vec<String>,
    },
}

/// Asks the members at `seeds` to add the node `me`, which must be open and serving. Follows redirects to the
/// leader, and returns once the node is a voter.
///
/// Cancel-safe: calling it again resumes the join.
pub async fn join(seeds: &[String], me: &PeerInfo, trust: &Trust) -> Result<(), JoinError> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let channels = Channels::new(trust);
    let mut last_logged = Vec::new();
    loop {
        let mut answers = Vec::new();
        let mut tried = BTreeSet::new();
        let mut queue: Vec<String> = seeds.iter().rev().cloned().collect();
        while let Some(address) = queue.pop() {
            if !tried.insert(address.clone()) {
                continue;
            }
            match request_join(&channels, &address, me, deadline).await {
                JoinOutcome::Joined => return Ok(()),
                JoinOutcome::Rejected(reason) => return Err(JoinError::Rejected { by: address, reason }),
                JoinOutcome::Leader(leader) => queue.push(leader.peer_address),
                JoinOutcome::Retry(reason) => answers.push(format!("{address}: {reason}")),
            }
        }
        if Instant::now() + RETRY_INTERVAL >= deadline {
            return Err(JoinError::Unreachable {
                limit: JOIN_TIMEOUT,
                responses: answers,
            });
        }
        if last_logged != answers {
            tracing::warn!(
                answers = answers.join("; "),
                left_s = deadline.saturating_duration_since(Instant::now()).as_secs(),
                "cannot join the cluster yet; retrying"
            );
            last_logged = answers;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

enum JoinOutcome {
    Joined,
    Rejected(String),
    Leader(PeerInfo),
    Retry(String),
}

async fn request_join(channels: &Channels, address: &str, me: &PeerInfo, deadline: Instant) -> JoinOutcome {
    use proto::join_reply::Outcome;
    let mut client = match channels.client(address) {
        Ok(client) => client,
        Err(error) => return JoinOutcome::Rejected(error.to_string()),
    };
    let request = proto::JoinRequest {
        name: me.name.clone(),
        id: me.id,
        peer_address: me.peer_address.clone(),
        api_address: me.api_address.clone(),
    };
    match tokio::time::timeout_at(deadline, client.join(request)).await {
        Err(_) => JoinOutcome::Retry("timed out".to_owned()),
        Ok(Err(status)) if never_sent(&status) => JoinOutcome::Retry(
            "cannot be reached; check that a controller is running there and that this is its peer address"
                .to_owned(),
        ),
        Ok(Err(status)) => JoinOutcome::Retry(status.message().to_owned()),
        Ok(Ok(reply)) => match reply.into_inner().outcome {
            Some(Outcome::Joined(_)) => JoinOutcome::Joined,
            Some(Outcome::Rejected(reason)) => JoinOutcome::Rejected(reason),
            Some(Outcome::Later(reason)) => JoinOutcome::Retry(reason),
            Some(Outcome::Leader(leader)) => JoinOutcome::Leader(wire::decode_member(leader)),
            None => JoinOutcome::Retry("empty response".to_owned()),
        },
    }
}
