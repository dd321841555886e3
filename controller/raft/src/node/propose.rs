//! Proposals and linearizable reads on the leader.

use std::time::Duration;

use openraft::LinearizerOption;
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader, LinearizableReadError, RaftError};
use tokio::time::Instant;

use crate::type_config::{Body, TypeConfig};
use crate::{Application, Node, PeerInfo};

/// Default timeout of [`Node::propose`] and [`Node::linearize`]. It is longer than an election takes.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a retry. A new leader needs a few round trips to acquire its lease.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum size of a serialized command, so that an entry always fits in a message.
const MAX_COMMAND_BYTES: usize = 1 << 20;

/// An error proposing a command or making a read linearizable.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader. Nothing was changed.
    #[error("this controller is not the leader{}", leader.as_ref().map_or_else(String::new, |peer| format!("; the leader is {peer}")))]
    NotLeader {
        /// The leader, if known.
        leader: Option<PeerInfo>,
    },
    /// No leader with a majority was available in time. Nothing was changed.
    #[error(
        "no leader with a majority was available within {waited:?}; check that a majority of the \
         controllers is running"
    )]
    NoLeader {
        /// The timeout.
        waited: Duration,
    },
    /// The command was accepted but not acknowledged. It may have been applied, may be applied later, or may
    /// never be applied.
    #[error("the command was sent but not acknowledged ({reason}); it may have been applied")]
    OutcomeUnknown {
        /// The reason why no acknowledgement arrived.
        reason: String,
    },
    /// The node has stopped. A command that was in flight may or may not be applied.
    #[error("this controller has stopped: {reason}")]
    Stopped {
        /// The reason why the node stopped.
        reason: String,
    },
    /// The command is too large. Nothing was changed.
    #[error("the command is too large: {size} bytes, maximum {MAX_COMMAND_BYTES}")]
    TooLarge {
        /// The size of the serialized command in bytes.
        size: usize,
    },
    /// The command could not be encoded as JSON, which is a bug in the application. Nothing was changed.
    #[error("cannot encode the command: {source}")]
    Encoding {
        /// The underlying error.
        source: serde_json::Error,
    },
    /// The command was applied, but its reply could not be decoded. This is a bug in the application.
    #[error("cannot decode the reply: {source}")]
    Decoding {
        /// The underlying error.
        source: serde_json::Error,
    },
}

impl ProposeError {
    /// Returns whether the command definitely was not and will not be applied, so that it can be proposed
    /// again unchanged.
    pub fn is_safe_to_retry(&self) -> bool {
        match self {
            Self::NotLeader { .. }
            | Self::NoLeader { .. }
            | Self::TooLarge { .. }
            | Self::Encoding { .. } => true,
            Self::OutcomeUnknown { .. } | Self::Stopped { .. } | Self::Decoding { .. } => false,
        }
    }
}

/// How to handle a `ForwardToLeader` error from openraft.
pub(crate) enum Route {
    /// No other leader is known. This node may be about to become the leader.
    Retry,
    Redirect(PeerInfo),
}

impl<A: Application> Node<A> {
    /// Proposes a command, and returns its reply once a majority has it on disk and this node has applied it.
    ///
    /// Waits up to 10 s for a leader to be elected. Cancel-safe: a command that was already submitted may
    /// still be applied.
    pub async fn propose(&self, command: A::Command) -> Result<A::Reply, ProposeError> {
        self.propose_within(command, DEFAULT_TIMEOUT).await
    }

    /// Like [`Node::propose`], with the given timeout.
    pub async fn propose_within(
        &self,
        command: A::Command,
        limit: Duration,
    ) -> Result<A::Reply, ProposeError> {
        let body = serde_json::to_vec(&command).map_err(|source| ProposeError::Encoding { source })?;
        if body.len() > MAX_COMMAND_BYTES {
            return Err(ProposeError::TooLarge { size: body.len() });
        }
        let body = Body(body.into());
        let deadline = Instant::now() + limit;
        loop {
            let writing = self.inner.raft.client_write(body.clone());
            let result = tokio::time::timeout_at(deadline, writing).await;
            let error = match result {
                Ok(Ok(response)) => {
                    return serde_json::from_slice(&response.data.0)
                        .map_err(|source| ProposeError::Decoding { source });
                }
                Ok(Err(error)) => error,
                Err(_) => return Err(unknown(format!("no majority acknowledged it within {limit:?}"))),
            };
            match error {
                RaftError::APIError(ClientWriteError::ForwardToLeader(advice)) => {
                    self.wait_or_redirect(&advice, deadline, limit).await?;
                }
                RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
                    return Err(unknown("another controller became leader".to_owned()));
                }
                RaftError::APIError(error) => return Err(unknown(error.to_string())),
                RaftError::Fatal(error) => {
                    return Err(ProposeError::Stopped {
                        reason: error.to_string(),
                    });
                }
            }
        }
    }

    /// Confirms that this node is still the leader and that [`Node::reader`] shows everything acknowledged
    /// before this call. Costs one round trip to a majority, which concurrent callers share. Cancel-safe.
    pub async fn linearize(&self) -> Result<(), ProposeError> {
        self.linearize_within(DEFAULT_TIMEOUT).await
    }

    /// Like [`Node::linearize`], with the given timeout.
    pub async fn linearize_within(&self, limit: Duration) -> Result<(), ProposeError> {
        let deadline = Instant::now() + limit;
        let node = self.clone();
        let round = async move {
            // The caller already timed out while this round was queued.
            if Instant::now() >= deadline {
                return Err(ProposeError::NoLeader { waited: limit });
            }
            // Bound the round, because other callers wait for it to finish.
            let check = tokio::time::timeout_at(deadline, node.confirm_leadership(deadline, limit));
            check
                .await
                .unwrap_or(Err(ProposeError::NoLeader { waited: limit }))
        };
        match tokio::time::timeout_at(deadline, self.inner.leadership_checks.confirm(round)).await {
            Ok(Ok(result)) => result,
            Ok(Err(error)) => Err(ProposeError::Stopped {
                reason: error.to_string(),
            }),
            Err(_) => Err(ProposeError::NoLeader { waited: limit }),
        }
    }

    async fn confirm_leadership(&self, deadline: Instant, limit: Duration) -> Result<(), ProposeError> {
        loop {
            // Require an acknowledgement of a message sent after this point, so that the read does not depend
            // on clocks.
            let option = LinearizerOption::new(Some(Duration::ZERO), true)
                .with_wait_timeout(deadline.saturating_duration_since(Instant::now()));
            let read = match self.inner.raft.get_read_linearizer(option).await {
                Ok(point) => point
                    .await_ready(&self.inner.raft)
                    .await
                    .map_err(RaftError::Fatal),
                Err(error) => Err(error),
            };
            match read {
                Ok(_) => return Ok(()),
                Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(advice))) => {
                    self.wait_or_redirect(&advice, deadline, limit).await?;
                }
                Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                    self.wait_or_redirect(&ForwardToLeader::empty(), deadline, limit)
                        .await?;
                }
                Err(RaftError::Fatal(error)) => {
                    return Err(ProposeError::Stopped {
                        reason: error.to_string(),
                    });
                }
            }
        }
    }

    async fn wait_or_redirect(
        &self,
        advice: &ForwardToLeader<TypeConfig>,
        deadline: Instant,
        limit: Duration,
    ) -> Result<(), ProposeError> {
        match self.route(advice) {
            Route::Redirect(leader) => Err(ProposeError::NotLeader { leader: Some(leader) }),
            Route::Retry if Instant::now() + RETRY_INTERVAL >= deadline => {
                Err(ProposeError::NoLeader { waited: limit })
            }
            Route::Retry => {
                tokio::time::sleep(RETRY_INTERVAL).await;
                Ok(())
            }
        }
    }

    /// Decides between a retry and a redirect. openraft returns `ForwardToLeader` without naming another
    /// leader while this node has no lease: right after an election, during a leadership transfer, and after
    /// late heartbeats.
    pub(crate) fn route(&self, advice: &ForwardToLeader<TypeConfig>) -> Route {
        let elsewhere = advice.leader_id.is_some_and(|id| id != self.me().id);
        match (&advice.leader_node, advice.reason) {
            (Some(leader), ForwardReason::NotLeader) if elsewhere => Route::Redirect(leader.peer.clone()),
            _ => Route::Retry,
        }
    }
}

fn unknown(reason: String) -> ProposeError {
    ProposeError::OutcomeUnknown { reason }
}
