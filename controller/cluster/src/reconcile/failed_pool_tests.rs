//! Tests for when and where the replicas of a failed pool are rebuilt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_catalogue::Action;
use stor_catalogue::pool::{PoolCondition, PoolFailure};
use stor_catalogue::volume::Volume;
use stor_decisions::observed::failures::has_failed;
use stor_decisions::observed::{NodeReport, Observations};
use stor_decisions::placement::evacuation::{EvacuatedNode, EvacuationAction, steps};
use stor_decisions::placement::failed_pools::Failures;
use stor_decisions::placement::{self, Report};
use stor_decisions::policy::Policy;
use stor_proto::satellite::{PoolStatus, ReplicaState, ReplicaStatus, Status};
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::SyncState;

use super::drain_and_rebuild::record_failures;
use super::drain_and_rebuild_tests::inventory;
use super::offline_resync::OfflineResync;
use super::tests::node_row;
use crate::samples::volume;

const NODES: [&str; 3] = ["s1", "s2", "s3"];

/// Each node has pool sp01 and one replica of [`volume`]; on the `failed` nodes both are unusable.
fn observations(failed: &[&str]) -> Observations {
    let now = Instant::now();
    let report = |(replica, node): (u32, &str)| {
        let failed = failed.contains(&node);
        let state = if failed {
            ReplicaState::Failed
        } else {
            ReplicaState::Ready
        };
        let status = Status {
            pools: vec![PoolStatus {
                name: "sp01".into(),
                error: if failed { "I/O error" } else { "" }.into(),
                storage_failed: failed,
                capacity_bytes: 1 << 30,
                free_bytes: 1 << 30,
                ..PoolStatus::default()
            }],
            replicas: vec![ReplicaStatus {
                volume_id: volume().row.volume.to_string(),
                replica,
                state: state.into(),
                ..ReplicaStatus::default()
            }],
            ..Status::default()
        };
        (
            node.to_owned(),
            Arc::new(NodeReport::new(status, now, String::new())),
        )
    };
    Observations::new((0..).zip(NODES).map(report).collect(), now)
}

fn conditions(failed: &[&str], since: &str) -> Vec<PoolCondition> {
    let condition = |node: &str| PoolCondition {
        name: "sp01".into(),
        node: node.into(),
        ready: true,
        failed_since: failed.contains(&node).then(|| since.into()),
    };
    NODES.map(condition).to_vec()
}

fn pools(nodes: &[&str]) -> BTreeSet<(String, String)> {
    nodes.iter().map(|node| ((*node).into(), "sp01".into())).collect()
}

/// The failures at 02:00, when the pools of `occupied` hold replicas.
fn failures(failed: &[&str], since: &str, occupied: &[&str]) -> Failures {
    let (conditions, observed) = (conditions(failed, since), observations(failed));
    let mut failures = Failures::find(&conditions, Vec::new(), &observed);
    let (nodes, now) = (NODES.map(node_row), "2026-01-01T02:00:00Z".parse().unwrap());
    failures.schedule(
        &conditions,
        &pools(occupied),
        &nodes,
        &observed,
        Policy::default(),
        now,
    );
    failures
}

const LONG_AGO: &str = "2026-01-01T01:00:00Z";
const RECENTLY: &str = "2026-01-01T01:00:01Z";

fn both_in_sync() -> Volume {
    let mut volume = volume();
    volume.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::InSync;
    volume
}

fn planned_actions(
    evacuated: &[EvacuatedNode],
    failures: &Failures,
    volume: Volume,
    mut nodes: Vec<placement::Node>,
) -> Vec<EvacuationAction> {
    for node in &mut nodes {
        if failures.failed.contains(&(node.name.clone(), "sp01".into())) {
            node.pools[0].report = Report::Failed("I/O error".into());
        }
    }
    let steps = steps(evacuated, failures, &[volume], &BTreeMap::new(), nodes);
    steps.into_iter().map(|step| step.action).collect()
}

#[test]
fn full_pool_is_not_treated_as_failed() {
    let report = |storage_failed, capacity_bytes| PoolStatus {
        error: "unusable".into(),
        storage_failed,
        capacity_bytes,
        ..PoolStatus::default()
    };
    assert!(!has_failed(&report(false, 100)));
    assert!(has_failed(&report(true, 100)));
    assert!(has_failed(&report(false, 0)), "it waits for its predecessor");
}

#[test]
fn failures_and_recoveries_are_recorded_once() {
    let change = |node: &str, failed| {
        Action::PoolFailure(PoolFailure {
            name: "sp01".into(),
            node: node.into(),
            failed,
        })
    };
    let recorded = conditions(&["s1", "s2"], LONG_AGO);
    assert_eq!(
        record_failures(&recorded, &observations(&["s2", "s3"])),
        [change("s1", false), change("s3", true)]
    );
}

#[test]
fn pool_is_rebuilt_after_delay_unless_outage_is_wide() {
    assert_eq!(failures(&["s1"], RECENTLY, &NODES).due, pools(&[]));
    assert_eq!(failures(&["s1"], LONG_AGO, &NODES).due, pools(&["s1"]));
    assert_eq!(failures(&["s1", "s3"], LONG_AGO, &NODES).due, pools(&[]));
    assert_eq!(
        failures(&["s1", "s3"], LONG_AGO, &["s1", "s2"]).due,
        pools(&["s1"]),
        "the pool of s3 was evacuated earlier"
    );
}

#[test]
fn last_good_replica_is_never_replaced() {
    let due = failures(&["s1"], LONG_AGO, &NODES);
    let planned = planned_actions(&[], &due, both_in_sync(), inventory());
    assert!(
        matches!(&planned[..], [EvacuationAction::Replace(_, node, _)] if node == "s3"),
        "{planned:?}"
    );
    let planned = planned_actions(&[], &due, volume(), inventory());
    assert!(
        matches!(planned[..], [EvacuationAction::Blocked(_)]),
        "s2 is stale: {planned:?}"
    );

    let drained = [EvacuatedNode {
        node: "s1".into(),
        lost: false,
    }];
    let both = failures(&["s1", "s2"], RECENTLY, &NODES);
    let planned = planned_actions(&drained, &both, both_in_sync(), inventory());
    assert!(
        matches!(planned[..], [EvacuationAction::Blocked(_)]),
        "s2 has failed too: {planned:?}"
    );
}

#[test]
fn replica_is_rebuilt_on_own_node_without_spare_node() {
    let mut nodes = inventory();
    nodes.pop();
    let mut replaced = Failures::default();
    replaced
        .lost
        .insert((volume().row.volume, ReplicaId(0)), "s1".into());
    let planned = planned_actions(&[], &replaced, both_in_sync(), nodes.clone());
    assert!(
        matches!(&planned[..], [EvacuationAction::Replace(_, node, pool)] if node == "s1" && pool == "sp01"),
        "{planned:?}"
    );

    let mut second = nodes[0].pools[0].clone();
    second.name = "sp02".into();
    nodes[0].pools.push(second);
    let planned = planned_actions(&[], &failures(&["s1"], LONG_AGO, &NODES), both_in_sync(), nodes);
    assert!(
        matches!(&planned[..], [EvacuationAction::Replace(_, node, pool)] if node == "s1" && pool == "sp02"),
        "{planned:?}"
    );
}

#[test]
fn offline_resync_waits_for_unusable_replica_until_it_is_replaced() {
    let engine_node = |replaces: Option<ReplicaId>| {
        let mut volume = both_in_sync();
        let placement = stor_catalogue::volume::Placement {
            node: "s3".into(),
            pool: "sp01".into(),
            pool_revision: 1,
            provision_limit: 0,
        };
        placement::add_planned_replica(&mut volume, &placement, replaces);
        let (mut resync, start, volumes) = (OfflineResync::default(), Instant::now(), [volume]);
        let leader_uptime = Duration::from_mins(10);
        resync.decide(&volumes, &[], &observations(&["s1"]), leader_uptime, start);
        match &resync.decide(
            &volumes,
            &[],
            &observations(&["s1"]),
            leader_uptime,
            start + leader_uptime,
        )[..]
        {
            [Action::Attach(attach)] => Some(attach.node.clone()),
            _ => None,
        }
    };
    assert_eq!(engine_node(None), None);
    assert_eq!(engine_node(Some(ReplicaId(0))).as_deref(), Some("s2"));
}
