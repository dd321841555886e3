//! Cluster membership: listing and removing members, and transferring leadership.

pub(super) mod add_member;
mod address_change;
pub(super) mod join;
pub(super) mod liveness;

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, Instant as _};
use tokio::time::Instant;

use crate::node::propose::Route;
use crate::peer::MemberRecord;
use crate::type_config::TypeConfig;
use crate::{Application, Node, PeerInfo};

/// Timeout for a membership change, including the transfer of the catalogue to a new member.
pub(crate) const MEMBERSHIP_TIMEOUT: Duration = Duration::from_mins(1);
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The status of a member, as known to the local node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberInfo {
    /// The member's identity and addresses.
    pub peer: PeerInfo,
    /// Whether the member is a voter. A learner is still receiving the log.
    pub voter: bool,
    /// Whether the member is the leader.
    pub leader: bool,
    /// Index of the last log entry replicated to the member. Known only on the leader.
    pub matched: Option<u64>,
    /// Whether the member responded to the leader within the last election timeout. Known only on the leader.
    pub reachable: Option<bool>,
}

/// An error changing the membership or transferring leadership.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// This node is not the leader. Nothing was changed.
    #[error("this controller is not the leader{}", leader.as_ref().map_or_else(String::new, |peer| format!("; the leader is {peer}")))]
    NotLeader {
        /// The leader, if known.
        leader: Option<PeerInfo>,
    },
    /// The change is not allowed. Nothing was changed.
    #[error("{reason}")]
    Rejected {
        /// The reason and a remediation hint.
        reason: String,
    },
    /// The change cannot continue now. Its progress is kept, and a retry resumes it.
    #[error("{reason}")]
    Postponed {
        /// The reason and a remediation hint.
        reason: String,
    },
    /// The change timed out. A retry resumes it.
    #[error("timed out after {limit:?} while {operation}; retry to continue")]
    Timeout {
        /// The step that timed out.
        operation: &'static str,
        /// The timeout.
        limit: Duration,
    },
    /// The node has stopped.
    #[error("this controller has stopped: {reason}")]
    Stopped {
        /// The reason why the node stopped.
        reason: String,
    },
}

type WriteError = RaftError<TypeConfig, ClientWriteError<TypeConfig>>;

pub(crate) fn rejected<T>(reason: impl Into<String>) -> Result<T, MembershipError> {
    Err(MembershipError::Rejected {
        reason: reason.into(),
    })
}

/// Returns a rejection reason if the reachable voters would not be a majority after `removed` is removed.
fn lacks_majority(members: &[MemberInfo], removed: &PeerInfo) -> Option<String> {
    let rest = || {
        members
            .iter()
            .filter(|other| other.voter && other.peer.id != removed.id)
    };
    let (reachable, all) = (
        rest().filter(|other| other.reachable == Some(true)).count(),
        rest().count(),
    );
    (reachable * 2 <= all).then(|| {
        format!(
            "cannot remove controller {removed}: only {reachable} of the remaining {all} controllers are \
             reachable, which is not a majority; bring another controller online first"
        )
    })
}

impl<A: Application> Node<A> {
    /// Returns the members, ordered by id. `matched` and `reachable` are set only on the leader.
    pub fn members(&self) -> Vec<MemberInfo> {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let voters: BTreeSet<u64> = metrics.membership_config.membership().voter_ids().collect();
        let timeout = self.inner.options.timing.election_max;
        metrics
            .membership_config
            .membership()
            .nodes()
            .map(|(id, record)| MemberInfo {
                peer: record.peer.clone(),
                voter: voters.contains(id),
                leader: metrics.current_leader == Some(*id),
                matched: metrics
                    .replication
                    .as_ref()
                    .and_then(|all| all.get(id).copied().flatten())
                    .map(|matched| matched.index),
                reachable: metrics.heartbeat.as_ref().map(|all| {
                    *id == self.me().id
                        || all
                            .get(id)
                            .copied()
                            .flatten()
                            .is_some_and(|last_ack| last_ack.elapsed() < timeout)
                }),
            })
            .collect()
    }

    /// Runs the checks of [`Node::remove_member`] without removing the member, for callers that have work to
    /// do before the removal. Cancel-safe.
    pub async fn check_removable(&self, id: u64) -> Result<MemberInfo, MembershipError> {
        self.require_leadership()?;
        let members = self.members();
        let Some(member) = members.iter().find(|member| member.peer.id == id) else {
            return rejected(format!("controller with id {id} not found"));
        };
        if member.voter {
            if !members.iter().any(|other| other.voter && other.peer.id != id) {
                return rejected("cannot remove the last controller");
            }
            self.reject_if_persistent(|members| lacks_majority(members, &member.peer))
                .await?;
        }
        Ok(member.clone())
    }

    /// Rejects the operation if `reason` keeps returning a rejection reason for as long as an election can
    /// take. The wait is needed because a new leader has not contacted every member yet, and a member may
    /// still be starting.
    pub(crate) async fn reject_if_persistent(
        &self,
        reason: impl Fn(&[MemberInfo]) -> Option<String>,
    ) -> Result<(), MembershipError> {
        let until = Instant::now() + self.inner.options.timing.max_failover_time();
        loop {
            self.require_leadership()?;
            match reason(&self.members()) {
                None => return Ok(()),
                Some(reason) if Instant::now() >= until => return rejected(reason),
                Some(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Removes a member permanently. Its id cannot be reused. Rejected if the remaining reachable voters
    /// would not be a majority.
    ///
    /// Cancel-safe: calling it again resumes the removal.
    pub async fn remove_member(&self, id: u64) -> Result<(), MembershipError> {
        let member = self.check_removable(id).await?;
        let ids = BTreeSet::from([id]);
        // One change removes a voter completely, because removed voters are not retained as learners.
        let change = if member.voter {
            ChangeMembers::RemoveVoters(ids)
        } else {
            ChangeMembers::RemoveNodes(ids)
        };
        self.change(
            change,
            "removing the controller",
            Instant::now() + MEMBERSHIP_TIMEOUT,
        )
        .await?;
        tracing::info!(member = %member.peer, id, "member removed");
        Ok(())
    }

    /// Runs the checks of [`Node::transfer_leader`] without transferring leadership, for callers that have
    /// work to do before the transfer. Cancel-safe.
    pub async fn check_transfer_target(&self, id: u64) -> Result<(), MembershipError> {
        self.require_leadership()?;
        if id == self.me().id {
            return Ok(());
        }
        let members = self.members();
        let Some(target) = members.iter().find(|member| member.peer.id == id) else {
            return rejected(format!("controller with id {id} not found"));
        };
        if !target.voter {
            return rejected(format!(
                "controller {} cannot become the leader: it is still receiving the log",
                target.peer
            ));
        }
        self.reject_if_persistent(|members| {
            let is_reachable = |member: &MemberInfo| member.peer.id == id && member.reachable == Some(true);
            (!members.iter().any(is_reachable)).then(|| {
                format!(
                    "controller {} cannot become the leader: it is not reachable",
                    target.peer
                )
            })
        })
        .await
    }

    /// Transfers leadership to another voter and waits until that voter is the leader. Cancel-safe.
    pub async fn transfer_leader(&self, id: u64) -> Result<(), MembershipError> {
        self.check_transfer_target(id).await?;
        if id == self.me().id {
            return Ok(());
        }
        let stopped = |reason: String| MembershipError::Stopped { reason };
        self.inner
            .raft
            .trigger()
            .transfer_leader(id)
            .await
            .map_err(|error| stopped(error.to_string()))?;
        let limit = self.inner.options.timing.election_max * 4;
        let mut leadership = self.leadership();
        let done = leadership.wait_for(|view| view.leader.as_ref().is_some_and(|leader| leader.id == id));
        match tokio::time::timeout(limit, done).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(stopped(error.to_string())),
            Err(_) => Err(MembershipError::Timeout {
                operation: "transferring leadership",
                limit,
            }),
        }
    }

    pub(crate) fn require_leadership(&self) -> Result<(), MembershipError> {
        let view = self.inner.leadership.borrow();
        if view.is_self {
            Ok(())
        } else {
            Err(MembershipError::NotLeader {
                leader: view.leader.clone(),
            })
        }
    }

    pub(crate) async fn change(
        &self,
        change: ChangeMembers<u64, MemberRecord>,
        operation: &'static str,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        loop {
            let changing = self.inner.raft.change_membership(change.clone(), false);
            match tokio::time::timeout_at(deadline, changing).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(error)) => self.wait_for_retry(operation, error, deadline).await?,
                Err(_) => {
                    return Err(MembershipError::Timeout {
                        operation,
                        limit: MEMBERSHIP_TIMEOUT,
                    });
                }
            }
        }
    }

    /// Waits for the retry interval if `error` is transient and the deadline allows a retry. Otherwise
    /// returns an error.
    pub(crate) async fn wait_for_retry(
        &self,
        operation: &'static str,
        error: WriteError,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        match error {
            RaftError::APIError(
                ClientWriteError::ForwardToLeader(advice) | ClientWriteError::LogEntryDiscarded(advice),
            ) => {
                if let Route::Redirect(leader) = self.route(&advice) {
                    return Err(MembershipError::NotLeader { leader: Some(leader) });
                }
            }
            // Another change is in progress, or the leader was just elected.
            RaftError::APIError(
                ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
                )
                | ClientWriteError::PreconditionFailed(_),
            ) => {}
            RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
                return rejected(error.to_string());
            }
            RaftError::Fatal(error) => {
                return Err(MembershipError::Stopped {
                    reason: error.to_string(),
                });
            }
        }
        if Instant::now() + RETRY_INTERVAL >= deadline {
            return Err(MembershipError::Timeout {
                operation,
                limit: MEMBERSHIP_TIMEOUT,
            });
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        Ok(())
    }
}
