//! Deletion of the nodes that a tenant has scaled away, so that they do not fill its node limit.

use std::sync::Arc;
use std::time::Duration;

use stor_catalogue::node::{self, ExpireNode, Node};
use stor_catalogue::{Action, recovery};

use super::{MAX_PROPOSALS_PER_PASS, Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError};

/// The task that deletes expired nodes.
pub(super) struct NodeExpiry;

impl Task for NodeExpiry {
    fn name(&self) -> &'static str {
        "node-expiry"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(Duration::from_mins(1))
    }

    /// A node that has returned must be able to report first.
    fn waits_for_nodes(&self) -> bool {
        true
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(due(cluster))
    }
}

/// Returns the commands that delete expired nodes.
async fn due(cluster: &Cluster) -> Result<Vec<Action>, ClusterError> {
    let mut view = cluster.local_read_view().await?;
    let mut actions = Vec::new();
    // A restored catalogue may not know a node's attachments.
    if recovery::must_retain(view.rows()).await? {
        return Ok(actions);
    }
    let now = jiff::Timestamp::now();
    for node in node::nodes(view.rows()).await? {
        if let Some(action) = expiry(&node, cluster.policy.node_expiry, now)
            && actions.len() < MAX_PROPOSALS_PER_PASS
            && !view.observations.online(&node.name)
            && view.check(&action).await?.is_ok()
        {
            actions.push(action);
        }
    }
    Ok(actions)
}

fn expiry(node: &Node, limit: Option<Duration>, now: jiff::Timestamp) -> Option<Action> {
    let since = node.offline_since.as_ref().filter(|_| node.can_expire())?;
    let offline = Duration::try_from(now.duration_since(since.timestamp()?)).ok()?;
    (offline >= limit?).then(|| {
        Action::ExpireNode(ExpireNode {
            name: node.name.clone(),
            offline_since: since.clone(),
        })
    })
}

#[cfg(test)]
mod tests {
    use stor_catalogue::node::NodeKind;

    use super::*;
    use crate::reconcile::tests::node_row;

    #[test]
    fn node_expires_after_the_configured_time() {
        let node = Node {
            address: "t.w1".into(),
            kind: NodeKind::Diskless,
            tenant: Some("t".into()),
            rejoins: true,
            offline_since: Some("2026-01-01T00:00:00Z".into()),
            ..node_row("t.w1")
        };
        let day = Some(Duration::from_hours(24));
        let expires = |limit, now: &str| expiry(&node, limit, now.parse().unwrap()).is_some();
        assert!(expires(day, "2026-01-02T00:00:00Z"));
        assert!(!expires(day, "2026-01-01T23:59:59Z") && !expires(day, "2025-01-01T00:00:00Z"));
        assert!(!expires(None, "2027-01-01T00:00:00Z"));
    }
}
