//! Commands that follow from node reports: replica and pool state, node connections, and forced detaches.

use std::collections::BTreeMap;
use std::time::Duration;

use stor_catalogue::Action;
use stor_catalogue::attachment::Detach;
use stor_catalogue::node::{Node, NodeConnection};
use stor_catalogue::pool::PoolsObserved;
use stor_catalogue::replica::{PendingReplica, ReplicaPhase, ReplicasObserved};
use stor_catalogue::volume::Volume;
use stor_decisions::observed::Observations;
use stor_decisions::offline_use::is_detach_abandoned;
use stor_proto::satellite::ReplicaState;

/// Records replicas whose creation or deletion has finished, with one command per node.
pub(super) fn replicas(moving: &[PendingReplica], observed: &Observations) -> Vec<Action> {
    let mut by_node: BTreeMap<&str, (Vec<_>, Vec<_>)> = BTreeMap::new();
    for replica in moving {
        let Some(report) = observed.replica(&replica.node, replica.volume, replica.replica) else {
            continue;
        };
        let (ready, deleted) = by_node.entry(&replica.node).or_default();
        match (replica.phase, report.state()) {
            (ReplicaPhase::Creating, ReplicaState::Ready) => ready.push((replica.volume, replica.replica)),
            (ReplicaPhase::Deleting, ReplicaState::Deleted) => {
                deleted.push((replica.volume, replica.replica));
            }
            _ => {}
        }
    }
    by_node
        .into_iter()
        .filter(|(_, (ready, deleted))| !ready.is_empty() || !deleted.is_empty())
        .map(|(node, (ready, deleted))| {
            Action::ReplicasObserved(ReplicasObserved {
                node: node.to_owned(),
                ready,
                deleted,
            })
        })
        .collect()
}

/// Records new pools that have become usable, with one command per node. `unready` holds name, node and
/// revision.
pub(super) fn pools(unready: &[(String, String, u64)], observed: &Observations) -> Vec<Action> {
    let mut by_node: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (pool, node, revision) in unready {
        let report = observed
            .node(node)
            .and_then(|node_report| node_report.pools.get(pool));
        if report.is_some_and(|report| report.error.is_empty() && report.revision == *revision) {
            by_node.entry(node).or_default().push(pool.clone());
        }
    }
    by_node
        .into_iter()
        .map(|(node, ready)| {
            Action::PoolsObserved(PoolsObserved {
                node: node.to_owned(),
                ready,
            })
        })
        .collect()
}

/// Records nodes whose connection state has changed. A node is recorded as offline only after all nodes have
/// had time to connect to a new leader, and only if it was online before.
pub(super) fn connections(nodes: &[Node], observed: &Observations, settled: bool) -> Vec<Action> {
    nodes
        .iter()
        .filter_map(|node| {
            let online = observed.online(&node.name);
            let changed = if online {
                node.online != Some(true)
            } else {
                settled && node.online == Some(true)
            };
            changed.then(|| {
                Action::NodeConnection(NodeConnection {
                    name: node.name.clone(),
                    online,
                })
            })
        })
        .collect()
}

/// Forces the detaches whose engine is on a lost node and cannot confirm. The next engine fences the old one.
pub(super) fn lost_owners(
    detaching: &[Volume],
    observed: &Observations,
    leader_uptime: Duration,
) -> Vec<Action> {
    detaching
        .iter()
        // A gateway is fenced by the task for targets.
        .filter(|volume| volume.target.is_none())
        .filter(|volume| {
            volume
                .row
                .owner
                .as_ref()
                .is_some_and(|owner| is_detach_abandoned(volume, owner, observed, leader_uptime))
        })
        .map(|volume| {
            Action::Detach(Detach {
                volume: volume.row.volume,
                expect: volume.row.view.epoch,
                force: true,
            })
        })
        .collect()
}
