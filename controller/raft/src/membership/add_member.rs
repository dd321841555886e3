//! Adding a member: identity check, admission checks, and promotion from learner to voter.

use std::collections::BTreeSet;
use std::sync::Arc;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use stor_proto::peer as proto;
use tokio::time::Instant;

use crate::membership::{MEMBERSHIP_TIMEOUT, RETRY_INTERVAL, rejected};
use crate::peer::MemberRecord;
use crate::{Application, MemberInfo, MembershipError, Node, PeerInfo, applied_state};

/// A learner is promoted once it lags by at most this many entries. It receives them before the membership
/// entry.
const MAX_PROMOTION_LAG: u64 = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Learner,
    Voter,
}

/// Returns a rejection reason if, with `new` as an additional voter, the online voters would have no majority
/// without it. `new` counts as a voter before it is fully running, and without a majority the lost members
/// could not be removed. If all voters are online, the risk is unavoidable and is accepted, as when a cluster
/// grows from one controller to two.
fn quorum_loss_on_add(members: &[MemberInfo], new: &PeerInfo) -> Option<String> {
    let voters = || members.iter().filter(|member| member.voter);
    let offline: Vec<String> = voters()
        .filter(|member| member.reachable != Some(true))
        .map(|member| member.peer.to_string())
        .collect();
    let all = voters().count() + 1;
    let online = all - 1 - offline.len();
    (!offline.is_empty() && online * 2 <= all).then(|| {
        format!(
            "until {new} is running, only {online} of {all} controllers would be online, which is not a \
             majority; first remove the offline controllers if they are permanently lost, or bring them \
             back: {}",
            offline.join(", ")
        )
    })
}

impl<A: Application> Node<A> {
    /// Adds a node as a learner, and promotes it to voter once it has almost all of the log. The node must
    /// already be serving and must have started with an empty directory. Does nothing if the node is already
    /// a voter, and resumes an interrupted addition.
    ///
    /// Cancel-safe: a node that is left as a learner is promoted by the next call.
    pub async fn add_member(&self, peer: PeerInfo) -> Result<(), MembershipError> {
        self.require_leadership()?;
        let deadline = Instant::now() + MEMBERSHIP_TIMEOUT;
        let id = peer.id;
        let known = self.check_addable(&peer).await?;
        let record = self.identify(&peer, deadline).await?;
        if known == Some(Role::Voter) {
            return Ok(());
        }
        if let Err(too_old) = self
            .inner
            .channels
            .check_release(&peer.peer_address, &peer.name)
            .await
        {
            return rejected(too_old.to_string());
        }
        if known.is_none() {
            self.reject_if_persistent(|members| quorum_loss_on_add(members, &peer))
                .await?;
        }
        loop {
            let adding = self.inner.raft.add_learner(id, record.clone(), false);
            match tokio::time::timeout_at(deadline, adding).await {
                Ok(Ok(_)) => break,
                Ok(Err(error)) => {
                    self.wait_for_retry("adding the controller", error, deadline)
                        .await?;
                }
                Err(_) => {
                    return Err(MembershipError::Timeout {
                        operation: "adding the controller",
                        limit: MEMBERSHIP_TIMEOUT,
                    });
                }
            }
        }
        self.wait_caught_up(id, deadline).await?;
        match self
            .reject_if_persistent(|members| quorum_loss_on_add(members, &peer))
            .await
        {
            // The node is already a learner, so postpone: a rejected node would delete its directory.
            Err(MembershipError::Rejected { reason }) => return Err(MembershipError::Postponed { reason }),
            other => other?,
        }
        self.change(
            ChangeMembers::AddVoterIds(BTreeSet::from([id])),
            "promoting the controller",
            deadline,
        )
        .await?;
        tracing::info!(member = %peer, id, "member added");
        Ok(())
    }

    /// Returns the node's current role, if it is a member. Fails if the node must not be added.
    async fn check_addable(&self, peer: &PeerInfo) -> Result<Option<Role>, MembershipError> {
        if let Err(error) = self.inner.channels.client(&peer.peer_address) {
            return rejected(error.to_string());
        }
        for member in self.members() {
            if member.peer == *peer {
                return Ok(Some(if member.voter { Role::Voter } else { Role::Learner }));
            }
            if member.peer.id == peer.id {
                return rejected(format!(
                    "the id {} is already used by controller {}",
                    peer.id, member.peer
                ));
            }
            if member.peer.name == peer.name || member.peer.peer_address == peer.peer_address {
                return rejected(format!(
                    "controller {} already has this name or address; remove it first",
                    member.peer
                ));
            }
        }
        match applied_state::is_former_member(self.reader(), peer.id).await {
            Ok(false) => Ok(None),
            Ok(true) => rejected(format!(
                "the id {} belonged to a controller that was removed; join with an empty directory and a \
                 new id",
                peer.id
            )),
            Err(error) => Err(MembershipError::Stopped {
                reason: error.to_string(),
            }),
        }
    }

    /// Queries the node's identity. The node must be reachable, have the expected id, and, if it is already a
    /// member, still have the same log.
    async fn identify(&self, peer: &PeerInfo, deadline: Instant) -> Result<MemberRecord, MembershipError> {
        let mut client = match self.inner.channels.client(&peer.peer_address) {
            Ok(client) => client,
            Err(error) => return rejected(error.to_string()),
        };
        let identity = loop {
            match tokio::time::timeout_at(deadline, client.identify(proto::Empty {})).await {
                Ok(Ok(identity)) => break identity.into_inner(),
                Ok(Err(status)) if Instant::now() + RETRY_INTERVAL < deadline => {
                    tracing::debug!(member = %peer, %status, "cannot reach the new member yet");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Ok(Err(_)) | Err(_) => {
                    return Err(MembershipError::Timeout {
                        operation: "connecting to the controller",
                        limit: MEMBERSHIP_TIMEOUT,
                    });
                }
            }
        };
        if identity.id != peer.id {
            return rejected(format!(
                "the controller at {} has id {}, expected {}",
                peer.peer_address, identity.id, peer.id
            ));
        }
        let record = MemberRecord {
            peer: peer.clone(),
            incarnation: identity.incarnation,
        };
        let members = Arc::clone(&self.inner.raft.metrics().borrow_watched().membership_config);
        match members.membership().get_node(&peer.id) {
            Some(known) if *known != record => rejected(format!(
                "controller {peer} has lost its Raft log; remove it, then join it again with an empty \
                 directory and a new id"
            )),
            None if identity.initialized => rejected(format!(
                "controller {peer} has the Raft log of another cluster; join it with an empty directory"
            )),
            Some(_) | None => Ok(record),
        }
    }

    async fn wait_caught_up(&self, id: u64, deadline: Instant) -> Result<(), MembershipError> {
        let mut metrics = self.inner.raft.metrics();
        let caught_up = async {
            loop {
                {
                    let now = metrics.borrow_watched();
                    let matched = now
                        .replication
                        .as_ref()
                        .and_then(|all| all.get(&id).copied().flatten());
                    let goal = now
                        .last_log_index
                        .map_or(0, |last| last.saturating_sub(MAX_PROMOTION_LAG));
                    if matched.is_some_and(|matched| matched.index >= goal) {
                        return Ok(());
                    }
                    if now.replication.is_none() {
                        return Err(MembershipError::NotLeader { leader: None });
                    }
                }
                if let Err(error) = metrics.changed().await {
                    return Err(MembershipError::Stopped {
                        reason: error.to_string(),
                    });
                }
            }
        };
        tokio::time::timeout_at(deadline, caught_up)
            .await
            .map_err(|_| MembershipError::Timeout {
                operation: "copying the log to the controller",
                limit: MEMBERSHIP_TIMEOUT,
            })?
    }
}
