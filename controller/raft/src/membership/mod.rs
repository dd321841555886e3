//! Who is in the cluster: listing, removing, handing over.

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
use crate::peer::Seat;
use crate::type_config::TypeConfig;
use crate::{Application, Node, PeerInfo};

/// A change of members, including the copy of the catalogue to a new one.
pub(crate) const DEADLINE: Duration = Duration::from_mins(1);
pub(crate) const PAUSE: Duration = Duration::from_millis(100);

/// A member as the asked node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberInfo {
    /// Who it is.
    pub peer: PeerInfo,
    /// Whether it votes; a learner is being filled.
    pub voter: bool,
    /// Whether it leads.
    pub leader: bool,
    /// The last log entry it has; only the leader knows.
    pub matched: Option<u64>,
    /// Whether the leader heard of it within the last election timeout; only the leader knows.
    pub heard: Option<bool>,
}

/// The members were not changed as asked.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// Another node leads. Nothing was done.
    #[error("this controller does not lead{}", leader.as_ref().map_or_else(String::new, |peer| format!("; {peer} does")))]
    NotLeader {
        /// The leader, when known.
        leader: Option<PeerInfo>,
    },
    /// It must not be done. Nothing was done.
    #[error("{reason}")]
    Refused {
        /// Why, and what to do.
        reason: String,
    },
    /// It must not go on now. What was begun stays; asking again continues it.
    #[error("{reason}")]
    Postponed {
        /// Why, and what to do.
        reason: String,
    },
    /// It was not finished in time; asking again continues it.
    #[error("{doing} was not finished within {limit:?}; asking again continues it")]
    Timeout {
        /// What.
        doing: &'static str,
        /// The time.
        limit: Duration,
    },
    /// The node has stopped.
    #[error("this controller has stopped: {reason}")]
    Stopped {
        /// Why.
        reason: String,
    },
}

type WriteError = RaftError<TypeConfig, ClientWriteError<TypeConfig>>;

pub(crate) fn refused<T>(reason: impl Into<String>) -> Result<T, MembershipError> {
    Err(MembershipError::Refused {
        reason: reason.into(),
    })
}

/// Why the voters would decide nothing without `gone`, if so.
fn lacks_majority(members: &[MemberInfo], gone: &PeerInfo) -> Option<String> {
    let rest = || {
        members
            .iter()
            .filter(|other| other.voter && other.peer.id != gone.id)
    };
    let (here, all) = (
        rest().filter(|other| other.heard == Some(true)).count(),
        rest().count(),
    );
    (here * 2 <= all).then(|| {
        format!(
            "without {gone} only {here} of {all} controllers would be reachable, which is no majority; bring another one \
             back first"
        )
    })
}

impl<A: Application> Node<A> {
    /// The members, by id. Complete on the leader; elsewhere without `matched` and `heard`.
    pub fn members(&self) -> Vec<MemberInfo> {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let voters: BTreeSet<u64> = metrics.membership_config.membership().voter_ids().collect();
        let patience = self.inner.options.timing.election_max;
        metrics
            .membership_config
            .membership()
            .nodes()
            .map(|(id, seat)| MemberInfo {
                peer: seat.peer.clone(),
                voter: voters.contains(id),
                leader: metrics.current_leader == Some(*id),
                matched: metrics
                    .replication
                    .as_ref()
                    .and_then(|all| all.get(id).copied().flatten())
                    .map(|matched| matched.index),
                heard: metrics.heartbeat.as_ref().map(|all| {
                    *id == self.me().id
                        || all
                            .get(id)
                            .copied()
                            .flatten()
                            .is_some_and(|heard| heard.elapsed() < patience)
                }),
            })
            .collect()
    }

    /// Refuses what [`Node::remove_member`] would refuse: for whoever has something to do before it. Cancel-safe.
    pub async fn check_removable(&self, id: u64) -> Result<MemberInfo, MembershipError> {
        self.require_leadership()?;
        let members = self.members();
        let Some(member) = members.iter().find(|member| member.peer.id == id) else {
            return refused(format!("there is no controller with id {id}"));
        };
        if member.voter {
            if !members.iter().any(|other| other.voter && other.peer.id != id) {
                return refused("the last controller cannot be removed");
            }
            self.unless(|members| lacks_majority(members, &member.peer))
                .await?;
        }
        Ok(member.clone())
    }

    /// Refuses for the reason that is found, if it is still there after a moment: a new leader has not heard everybody yet, nor
    /// has anybody heard who is just starting.
    pub(crate) async fn unless(
        &self,
        reason: impl Fn(&[MemberInfo]) -> Option<String>,
    ) -> Result<(), MembershipError> {
        let until = Instant::now() + self.inner.options.timing.patience();
        loop {
            self.require_leadership()?;
            match reason(&self.members()) {
                None => return Ok(()),
                Some(reason) if Instant::now() >= until => return refused(reason),
                Some(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    /// Removes a member for good. Its id cannot come back. Refused when the rest would have no majority.
    ///
    /// Cancel-safe: asking again continues it.
    pub async fn remove_member(&self, id: u64) -> Result<(), MembershipError> {
        let member = self.check_removable(id).await?;
        let ids = BTreeSet::from([id]);
        // A voter goes from both lists at once, because voters are not retained as learners.
        let change = if member.voter {
            ChangeMembers::RemoveVoters(ids)
        } else {
            ChangeMembers::RemoveNodes(ids)
        };
        self.change(change, "removing the controller", Instant::now() + DEADLINE)
            .await?;
        tracing::info!(member = %member.peer, id, "member removed");
        Ok(())
    }

    /// Refuses what [`Node::transfer_leader`] would refuse: for whoever has something to do before it. Cancel-safe.
    pub async fn check_heir(&self, id: u64) -> Result<(), MembershipError> {
        self.require_leadership()?;
        if id == self.me().id {
            return Ok(());
        }
        let members = self.members();
        let Some(heir) = members.iter().find(|member| member.peer.id == id) else {
            return refused(format!("there is no controller with id {id}"));
        };
        if !heir.voter {
            return refused(format!("{} is still being filled and cannot lead", heir.peer));
        }
        self.unless(|members| {
            let is_heard = |member: &MemberInfo| member.peer.id == id && member.heard == Some(true);
            (!members.iter().any(is_heard)).then(|| format!("{} is not reachable and cannot lead", heir.peer))
        })
        .await
    }

    /// Hands the leadership to another voter and waits until it leads. Cancel-safe.
    pub async fn transfer_leader(&self, id: u64) -> Result<(), MembershipError> {
        self.check_heir(id).await?;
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
                doing: "handing over the leadership",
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
        change: ChangeMembers<u64, Seat>,
        doing: &'static str,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        loop {
            let changing = self.inner.raft.change_membership(change.clone(), false);
            match tokio::time::timeout_at(deadline, changing).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(error)) => self.again(doing, error, deadline).await?,
                Err(_) => {
                    return Err(MembershipError::Timeout {
                        doing,
                        limit: DEADLINE,
                    });
                }
            }
        }
    }

    /// Pauses if trying again may help.
    pub(crate) async fn again(
        &self,
        doing: &'static str,
        error: WriteError,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        match error {
            RaftError::APIError(
                ClientWriteError::ForwardToLeader(advice) | ClientWriteError::LogEntryDiscarded(advice),
            ) => {
                if let Route::Elsewhere(leader) = self.route(&advice) {
                    return Err(MembershipError::NotLeader { leader: Some(leader) });
                }
            }
            // Another change is under way, or the leader is new.
            RaftError::APIError(
                ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
                )
                | ClientWriteError::PreconditionFailed(_),
            ) => {}
            RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
                return refused(error.to_string());
            }
            RaftError::Fatal(error) => {
                return Err(MembershipError::Stopped {
                    reason: error.to_string(),
                });
            }
        }
        if Instant::now() + PAUSE >= deadline {
            return Err(MembershipError::Timeout {
                doing,
                limit: DEADLINE,
            });
        }
        tokio::time::sleep(PAUSE).await;
        Ok(())
    }
}
