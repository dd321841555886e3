//! Tells the storage nodes their parts of the limits of tenants and volumes. Without a leader, they keep the last ones.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use stor_catalogue::node::{self, NodeKind};
use stor_decisions::shares::{has_demands, shares};
use stor_proto::satellite::from_controller::Kind;

use super::{Pass, Task, Trigger};
use crate::cluster::Cluster;

pub(super) struct LimitShares;

impl Task for LimitShares {
    fn name(&self) -> &'static str {
        "limit-shares"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(Duration::from_secs(1))
    }

    /// The first node to connect would get all of each limit.
    fn waits_for_nodes(&self) -> bool {
        true
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(async move {
            if !has_demands(&cluster.observed.snapshot()) {
                return Ok(Vec::new());
            }
            let mut view = cluster.local_read_view().await?;
            let nodes = node::nodes(view.rows()).await?.into_iter();
            let storage: BTreeSet<_> = nodes
                .filter(|node| node.kind == NodeKind::Storage)
                .map(|node| node.name)
                .collect();
            for (node, own) in shares(&view.end(), |node| storage.contains(node)) {
                cluster.sessions.send(&node, Kind::Shares(own));
            }
            Ok(Vec::new())
        })
    }
}
