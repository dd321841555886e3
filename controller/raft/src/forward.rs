//! Forwarding of requests to the leader.

use std::time::Duration;

use stor_proto::peer::{HttpRequest, HttpResponse};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::network::channel::never_sent;
use crate::{Application, Node, PeerInfo};

/// Total timeout of [`Node::forward`], including the wait for a leader.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// gRPC metadata key that a non-leader sets when it rejects a request. It distinguishes that rejection from
/// transport errors.
pub(crate) const NOT_LEADER: &str = "stor-not-leader";

/// An error forwarding a request to the leader.
#[derive(Debug, thiserror::Error)]
pub enum ForwardError {
    /// This node has become the leader and should handle the request itself. Nothing was sent.
    #[error("this controller has become the leader")]
    LocalIsLeader,
    /// No leader accepted the request in time, or no leader can be elected. The request had no effect.
    #[error("cannot reach a leader within {waited:?}; check that a majority of the controllers is running")]
    NoLeader {
        /// The timeout of the request.
        waited: Duration,
    },
    /// The request was sent to the leader, but no response arrived. The outcome is unknown.
    #[error("no response from leader {leader} ({reason}); the request may have been executed")]
    Interrupted {
        /// The leader that the request was sent to.
        leader: PeerInfo,
        /// The reason why no response arrived.
        reason: String,
    },
}

impl ForwardError {
    /// Returns whether the request definitely had no effect, so that it can be retried unchanged.
    pub fn is_safe_to_retry(&self) -> bool {
        match self {
            Self::LocalIsLeader | Self::NoLeader { .. } => true,
            Self::Interrupted { .. } => false,
        }
    }
}

impl<A: Application> Node<A> {
    /// Forwards a request to the current leader and returns its response. Waits for a leader as long as an
    /// election can still succeed, and retries as long as the request definitely was not handled.
    ///
    /// Cancel-safe: a request that was already sent may still be executed.
    pub async fn forward(&self, request: HttpRequest) -> Result<HttpResponse, ForwardError> {
        self.forward_within(request, FORWARD_TIMEOUT).await
    }

    /// Like [`Node::forward`], with the given timeout.
    pub async fn forward_within(
        &self,
        request: HttpRequest,
        limit: Duration,
    ) -> Result<HttpResponse, ForwardError> {
        let deadline = Instant::now() + limit;
        let mut views = self.leadership();
        loop {
            let view = views.borrow_and_update().clone();
            if view.is_self {
                return Err(ForwardError::LocalIsLeader);
            }
            if let Some(leader) = view.leader {
                match self.send(&leader, request.clone(), deadline).await {
                    Ok(response) => return Ok(response),
                    Err(SendError::NotHandled(reason)) => {
                        tracing::debug!(%leader, %reason, "leader did not accept the forwarded request");
                    }
                    Err(SendError::Unknown(reason)) => {
                        return Err(ForwardError::Interrupted { leader, reason });
                    }
                }
            }
            // The request has had no effect so far. Stop if it has timed out or no leader can be elected.
            if Instant::now() >= deadline || self.quorum_lost().is_some() {
                return Err(ForwardError::NoLeader { waited: limit });
            }
            // Wait for a leadership change or the retry interval, whichever comes first.
            let until = deadline.min(Instant::now() + RETRY_INTERVAL);
            if let Ok(Err(_)) = tokio::time::timeout_at(until, views.changed()).await {
                return Err(ForwardError::NoLeader { waited: limit });
            }
        }
    }

    async fn send(
        &self,
        leader: &PeerInfo,
        request: HttpRequest,
        deadline: Instant,
    ) -> Result<HttpResponse, SendError> {
        let mut client = self
            .inner
            .channels
            .client(&leader.peer_address)
            .map_err(|error| SendError::NotHandled(error.to_string()))?;
        // The old leader may hang indefinitely, so fail as soon as another leader is elected.
        let mut views = self.leadership();
        let replaced = views.wait_for(|view| view.leader.as_ref().is_some_and(|other| other.id != leader.id));
        tokio::select! {
            biased;
            response = client.forward(request) => response.map(tonic::Response::into_inner).map_err(|status| classify(&status)),
            _ = replaced => Err(SendError::Unknown("another controller became leader".to_owned())),
            () = tokio::time::sleep_until(deadline) => Err(SendError::Unknown("timed out".to_owned())),
        }
    }
}

enum SendError {
    /// The request definitely was not executed.
    NotHandled(String),
    Unknown(String),
}

fn classify(status: &Status) -> SendError {
    let rejected = status.code() == Code::FailedPrecondition && status.metadata().contains_key(NOT_LEADER);
    let reason = format!("{:?}: {}", status.code(), status.message());
    if rejected || never_sent(status) {
        SendError::NotHandled(reason)
    } else {
        SendError::Unknown(reason)
    }
}
