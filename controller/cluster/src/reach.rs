//! The question that the leader asks a follower to learn who cannot reach it, and the follower's answer.

use std::time::Duration;

use stor_proto::trust::members_client::MembersClient;
use stor_proto::trust::{ReachReply, ReachRequest};
use stor_raft::MemberInfo;
use tokio::time::timeout;

use crate::cluster::Cluster;

/// The time that the leader gets for its own connection and for the answer.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection takes two round trips, and on a full link each of them can take about a second.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// The same while nodes are searching for a leader, because writes may be waiting.
const URGENT_DIAL_TIMEOUT: Duration = Duration::from_millis(300);

/// Returns `None` if the follower does not answer, or is of the previous release.
pub(crate) async fn ask(cluster: &Cluster, follower: &MemberInfo) -> Option<ReachReply> {
    let request = async {
        MembersClient::new(cluster.dial(follower, ASK_TIMEOUT).await?)
            .reach(ReachRequest {})
            .await
    };
    Some(timeout(ASK_TIMEOUT, request).await.ok()?.ok()?.into_inner())
}

/// Opens a new connection to the leader, because a firewall may still let the old ones through.
pub(crate) async fn answer(cluster: &Cluster, leader: &str) -> ReachReply {
    let members = cluster.raft.members();
    let dial = async {
        let leader = members.iter().find(|member| member.peer.name == leader)?;
        timeout(DIAL_TIMEOUT, cluster.dial(leader, DIAL_TIMEOUT))
            .await
            .ok()?
            .ok()
    };
    let is_urgent = async {
        loop {
            tokio::time::sleep(URGENT_DIAL_TIMEOUT).await;
            if !cluster.callers.recent().is_empty() {
                return;
            }
        }
    };
    let reaches_caller = tokio::select! {
        channel = dial => channel.is_some(),
        () = is_urgent => false,
    };
    ReachReply {
        reaches_caller,
        callers: cluster.callers.recent(),
    }
}
