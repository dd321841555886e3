//! Tests of the replicas that a change of the replica count adds and removes.

use stor_catalogue::volume::Volume;
use stor_decisions::placement::{Node, Step, add_planned_replica, plan_replica_count};
use stor_decisions::verdict::Verdict;
use stor_replication::volume_row::SyncState;

use super::class_change::{class, node};
use super::*;

/// Adds a replica in pool sp01 of `node`.
fn add(volume: &mut Volume, node: &str, replaces: Option<u32>, in_sync: bool) {
    let placement = Placement {
        node: node.into(),
        pool: "sp01".into(),
        pool_revision: 7,
        provision_limit: 0,
    };
    add_planned_replica(volume, &placement, replaces.map(ReplicaId));
    if in_sync {
        volume.row.replicas.values_mut().next_back().unwrap().state = SyncState::InSync;
    }
}

fn four_nodes() -> [Node; 4] {
    ["s1", "s2", "s3", "s4"].map(|name| node(name, &["fast"]))
}

/// Summarizes the plan, as in "+s3" or "-s1 -s2".
fn steps(volume: &Volume, count: usize, nodes: &[Node]) -> String {
    let online = |id: &ReplicaId| {
        nodes
            .iter()
            .any(|node| node.online && node.name == volume.row.replicas[id].node)
    };
    let usable = volume
        .row
        .in_sync()
        .filter(online)
        .map(|id| (id, Verdict::Good))
        .collect();
    let steps = plan_replica_count(volume, None, count, &usable, nodes).unwrap();
    let summary = steps.iter().map(|step| match step {
        Step::Place(placement, _) => format!("+{}", placement.node),
        Step::Remove(id) => format!("-{}", volume.row.replicas[id].node),
    });
    summary.collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn least_useful_replica_is_removed_first() {
    let mut volume = with_volume().await.volume("v1").await;
    add(&mut volume, "s3", None, true);
    let mut nodes = four_nodes();
    assert_eq!(steps(&volume, 2, &nodes), "-s3");
    volume.row.owner = Some("s3".into());
    assert_eq!(steps(&volume, 1, &nodes), "-s1 -s2", "the local replica stays");
    nodes[0].excluded = Some("the node is cordoned".into());
    assert_eq!(steps(&volume, 2, &nodes), "-s1");
    volume.spec.anti_affinity = Some("zone".into());
    for (node, zone) in nodes.iter_mut().zip(["a", "b", "b", "c"]) {
        node.properties.insert("zone".into(), zone.into());
    }
    assert_eq!(steps(&volume, 2, &nodes), "-s2", "two zones remain");
    nodes[2].online = false;
    assert_eq!(steps(&volume, 2, &nodes), "-s3");
    add(&mut volume, "s4", None, false);
    assert_eq!(steps(&volume, 3, &nodes), "-s4");
}

#[tokio::test]
async fn move_in_progress_counts_as_one_replica() {
    let mut volume = with_volume().await.volume("v1").await;
    add(&mut volume, "s3", Some(0), false);
    let nodes = four_nodes();
    assert_eq!(steps(&volume, 2, &nodes), "");
    assert_eq!(steps(&volume, 3, &nodes), "+s4");
    assert_eq!(steps(&volume, 1, &nodes), "-s1 -s3");
}

#[tokio::test]
async fn new_replicas_follow_the_pinned_class() {
    let mut volume = with_volume().await.volume("v1").await;
    let mut nodes = four_nodes();
    nodes[2] = node("s3", &["slow"]);
    volume.pinned_class = Some(class(2, "fast"));
    assert_eq!(steps(&volume, 3, &nodes), "+s4");
    let changed = class(2, "slow");
    let rejection = plan_replica_count(&volume, Some(&changed), 4, &[].into(), &nodes).unwrap_err();
    assert_eq!((rejection.possible, rejection.wanted), (3, 4));
    assert_eq!(
        rejection.decisions[2].reason,
        "the pool does not have the tag fast"
    );
}
