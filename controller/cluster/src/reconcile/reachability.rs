//! The handover of a leader that others cannot reach. [`stor_decisions::leadership`] has the rule.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use stor_catalogue::node;
use stor_decisions::leadership::{Follower, successor};
use stor_decisions::observed::HEARTBEAT;

use super::{Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError};
use crate::reach;

const PASS_INTERVAL: Duration = Duration::from_millis(400);
/// The followers are asked this often while most nodes report, and in every pass otherwise.
const ROUTINE_INTERVAL: Duration = Duration::from_secs(10);
/// A node that has missed a heartbeat may not reach the leader.
const SUSPECT_AFTER: Duration = HEARTBEAT.saturating_mul(2);
/// The number of consecutive passes that must agree. A leader that was itself stalled has caught up by the second.
const CONFIRMATIONS: u32 = 2;

/// The task that hands over.
#[derive(Debug, Default)]
pub(super) struct Reachability {
    /// The nodes that count. Those of tenants do not, or a tenant could move the leadership.
    nodes: BTreeSet<String>,
    last_routine: Option<Instant>,
    confirmations: u32,
}

impl Task for Reachability {
    fn name(&self) -> &'static str {
        "reachability"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(PASS_INTERVAL)
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(async move { self.check(cluster).await.map(|()| Vec::new()) })
    }
}

impl Reachability {
    /// The nodes that reach this leader without a relay.
    fn served(&self, cluster: &Cluster) -> BTreeSet<String> {
        let observed = cluster
            .observed
            .snapshot()
            .with_leader_uptime(cluster.time_as_leader());
        let reporting = self
            .nodes
            .iter()
            .filter(|node| observed.silence(node) < SUSPECT_AFTER);
        let is_direct = |node: &String| observed.last(node).is_none_or(|report| !report.is_relayed);
        let calling = cluster
            .callers
            .recent()
            .into_iter()
            .filter(|node| self.nodes.contains(node));
        reporting.cloned().chain(calling).filter(is_direct).collect()
    }

    async fn check(&mut self, cluster: &Cluster) -> Result<(), ClusterError> {
        let voters: Vec<_> = cluster
            .raft
            .members()
            .into_iter()
            .filter(|member| member.voter)
            .collect();
        let is_routine = self
            .last_routine
            .is_none_or(|at| at.elapsed() >= ROUTINE_INTERVAL);
        let is_suspect = self.served(cluster).len() * 2 < self.nodes.len();
        if !is_routine && !is_suspect && self.confirmations == 0 && !self.nodes.is_empty() || voters.len() < 2
        {
            return Ok(());
        }
        let all = node::nodes(cluster.local_read_view().await?.rows())
            .await?
            .into_iter();
        self.nodes = all
            .filter(|node| node.tenant.is_none() && node.version.is_some())
            .map(|node| node.name)
            .collect();
        if !is_routine && !is_suspect && self.confirmations == 0 {
            return Ok(());
        }
        self.last_routine = Some(Instant::now());
        let others = voters
            .iter()
            .filter(|member| !member.leader && member.reachable == Some(true));
        let answers =
            join_all(others.map(async |member| Some((member.peer.id, reach::ask(cluster, member).await?))))
                .await;
        let served = self.served(cluster);
        let is_stranded = |node: &String| self.nodes.contains(node) && !served.contains(node);
        let followers: Vec<_> = answers
            .into_iter()
            .flatten()
            .map(|(id, answer)| Follower {
                id,
                reaches_leader: answer.reaches_caller,
                stranded: answer.callers.into_iter().filter(is_stranded).collect(),
            })
            .collect();
        let next = successor(voters.len(), served.len(), &followers);
        self.confirmations = next.map_or(0, |_| self.confirmations + 1);
        if let Some(next) = next.filter(|_| self.confirmations >= CONFIRMATIONS) {
            self.confirmations = 0;
            let address = &cluster.raft.me().peer_address;
            tracing::warn!(
                address,
                "most nodes or controllers cannot connect to this leader, so it hands over; check the firewall and the routes to its address"
            );
            if let Err(error) = cluster.raft.transfer_leader(next).await {
                tracing::warn!(%error, "cannot hand over the leadership");
            }
        }
        Ok(())
    }
}
