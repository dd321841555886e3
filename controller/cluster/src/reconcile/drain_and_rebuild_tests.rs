//! Tests for the choice of nodes to evacuate, and for the action on each of their replicas.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use stor_catalogue::Action;
use stor_catalogue::node::{EvacuationMode, Node};
use stor_catalogue::replica::{PlaceReplica, RemoveReplica};
use stor_catalogue::volume::Volume;
use stor_decisions::observed::{OFFLINE_AFTER, Observations};
use stor_decisions::placement;
use stor_decisions::placement::evacuation::{EvacuatedNode, EvacuationAction, nodes, steps};
use stor_decisions::placement::failed_pools::Failures;
use stor_decisions::policy::Policy;
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::SyncState;

use super::drain_and_rebuild::actions;
use super::tests::{SECOND, node_row, observations};
use crate::samples::volume;

fn rows(count: usize) -> Vec<Node> {
    (1..=count).map(|n| node_row(&format!("s{n}"))).collect()
}

fn now() -> jiff::Timestamp {
    "2026-01-01T02:00:00Z".parse().unwrap()
}

/// s1 and s2 are online. All other nodes are offline.
fn two_nodes_online() -> Observations {
    observations(Instant::now(), Vec::new())
}

fn evacuated(node: &str, lost: bool) -> EvacuatedNode {
    EvacuatedNode {
        node: node.into(),
        lost,
    }
}

#[test]
fn drained_and_lost_nodes_are_evacuated() {
    let mut all = rows(2);
    assert_eq!(
        nodes(&all, &two_nodes_online(), Policy::default(), true, now()),
        []
    );
    all[0].evacuation = Some(EvacuationMode::Drain);
    all[1].evacuation = Some(EvacuationMode::Lost);
    assert_eq!(
        nodes(&all, &two_nodes_online(), Policy::default(), false, now()),
        [evacuated("s1", false), evacuated("s2", true)]
    );
}

#[test]
fn node_is_treated_as_lost_after_one_hour_offline() {
    let offline_since = |since: &str, policy: Policy, settled| {
        let mut all = rows(3);
        all[2].offline_since = Some(since.into());
        nodes(&all, &two_nodes_online(), policy, settled, now())
    };
    let policy = Policy::default();
    assert_eq!(offline_since("2026-01-01T01:00:01Z", policy, true), []);
    assert_eq!(
        offline_since("2026-01-01T01:00:00Z", policy, true),
        [evacuated("s3", true)]
    );
    assert_eq!(
        offline_since("2026-01-01T01:00:00Z", policy, false),
        [],
        "a new leader has no reports yet"
    );
    let never = Policy {
        replace_after: None,
        ..policy
    };
    assert_eq!(offline_since("2025-01-01T00:00:00Z", never, true), []);
}

#[test]
fn draining_node_that_stays_offline_is_treated_as_lost() {
    let mut all = rows(3);
    all[2].evacuation = Some(EvacuationMode::Drain);
    assert_eq!(
        nodes(&all, &two_nodes_online(), Policy::default(), true, now()),
        [evacuated("s3", false)]
    );
    all[2].offline_since = Some("2026-01-01T00:00:00Z".into());
    assert_eq!(
        nodes(&all, &two_nodes_online(), Policy::default(), true, now()),
        [evacuated("s3", true)]
    );
}

#[test]
fn nodes_declared_lost_do_not_count_as_offline() {
    let mut all = rows(4);
    for node in &mut all[2..] {
        node.offline_since = Some("2026-01-01T00:00:00Z".into());
    }
    all[2].evacuation = Some(EvacuationMode::Lost);
    assert_eq!(
        nodes(&all, &two_nodes_online(), Policy::default(), true, now()),
        [evacuated("s3", true), evacuated("s4", true)]
    );
}

#[test]
fn no_rebuild_while_too_many_nodes_are_offline() {
    let lost = |offline: usize, all: usize| {
        let mut all = rows(all);
        for node in all.iter_mut().rev().take(offline) {
            node.offline_since = Some("2026-01-01T00:00:00Z".into());
        }
        nodes(&all, &two_nodes_online(), Policy::default(), true, now()).len()
    };
    assert_eq!(lost(1, 3), 1);
    assert_eq!(lost(2, 4), 0, "half of the nodes are offline");
    assert!(!Policy::default().may_replace(3, 6));
    assert!(Policy::default().may_replace(3, 9));
}

/// Plans the evacuation of one volume, usually [`volume`] (s1 in sync, s2 stale). s3 has free space.
fn planned(targets: &[EvacuatedNode], volume: &Volume) -> Vec<EvacuationAction> {
    planned_all(targets, std::slice::from_ref(volume))
}

fn planned_all(targets: &[EvacuatedNode], volumes: &[Volume]) -> Vec<EvacuationAction> {
    let steps = steps(
        targets,
        &Failures::default(),
        volumes,
        &BTreeMap::new(),
        inventory(),
    );
    steps.into_iter().map(|step| step.action).collect()
}

/// s1, s2 and s3, each with an empty pool.
pub(super) fn inventory() -> Vec<placement::Node> {
    let node = |name: &str| placement::Node {
        name: name.into(),
        diskless: false,
        online: true,
        unreachable: false,
        excluded: None,
        properties: BTreeMap::new(),
        pools: vec![placement::Pool {
            name: "sp01".into(),
            revision: 1,
            tags: Vec::new(),
            closed_to: Vec::new(),
            provisioned: 0,
            replicas: 0,
            overprovision_milli: 1000,
            max_volume: None,
            is_failing: false,
            is_thin: false,
            report: placement::Report::Space {
                capacity: 8192,
                free: 8192,
            },
        }],
    };
    ["s1", "s2", "s3"].map(node).to_vec()
}

#[test]
fn evacuated_replica_gets_a_replacement() {
    let [EvacuationAction::Replace(action, to, _)] = &planned(&[evacuated("s1", false)], &volume())[..]
    else {
        panic!("not replaced");
    };
    assert_eq!(to, "s3");
    std::assert_matches!(
        **action,
        Action::PlaceReplica(PlaceReplica {
            replaces: Some(ReplicaId(0)),
            ..
        })
    );
}

#[test]
fn drain_sends_clones_to_a_thin_pool_one_at_a_time() {
    let mut first = volume();
    first.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::InSync;
    let mut second = first.clone();
    second.name = "clone".into();
    let planned = |lost, is_thin, second: &Volume| {
        let mut nodes = inventory();
        nodes[2].pools[0].is_thin = is_thin;
        let volumes = [first.clone(), second.clone()];
        let causes = [evacuated("s1", lost)];
        let steps = steps(&causes, &Failures::default(), &volumes, &BTreeMap::new(), nodes);
        actions(steps).len()
    };
    assert_eq!(planned(false, true, &second), 1);
    assert_eq!(planned(true, true, &second), 2, "a rebuild");
    assert_eq!(planned(false, false, &second), 2, "a file pool");
    second.family = uuid::Uuid::max();
    assert_eq!(planned(false, true, &second), 2, "unrelated volumes");
}

#[test]
fn replica_is_not_replaced_twice() {
    let mut moving = volume();
    let mut location = moving.locations[&ReplicaId(1)].clone();
    location.replaces = Some(ReplicaId(0));
    moving.locations.insert(ReplicaId(1), location);
    let outcomes = planned(&[evacuated("s1", false)], &moving);
    assert!(
        matches!(outcomes[..], [EvacuationAction::InProgress(_)]),
        "{outcomes:?}"
    );
    let mut leaving = volume();
    leaving
        .row
        .replicas
        .get_mut(&ReplicaId(0))
        .unwrap()
        .pending_removal = true;
    let outcomes = planned(&[evacuated("s1", false)], &leaving);
    assert!(
        matches!(outcomes[..], [EvacuationAction::PendingRemoval]),
        "{outcomes:?}"
    );
}

#[test]
fn two_replacements_are_not_placed_on_one_node() {
    let outcomes = planned(&[evacuated("s1", false), evacuated("s2", false)], &volume());
    assert!(
        matches!(&outcomes[..], [EvacuationAction::Replace(..), EvacuationAction::Blocked(reason)] if reason.contains("s3: it holds a replica")),
        "{outcomes:?}"
    );
}

#[test]
fn unfinished_replacement_on_evacuated_node_is_abandoned() {
    let mut moving = volume();
    moving.locations.get_mut(&ReplicaId(1)).unwrap().replaces = Some(ReplicaId(0));
    moving.row.replicas.get_mut(&ReplicaId(1)).unwrap().joined = None;
    let both = [evacuated("s1", false), evacuated("s2", true)];
    let everywhere = [&both[..], &[evacuated("s3", false)]].concat();
    let outcomes = planned(&everywhere, &moving);
    assert!(
        matches!(outcomes[..], [_, EvacuationAction::Blocked(_)]),
        "no other location exists: {outcomes:?}"
    );
    let [_, EvacuationAction::Abandon(action)] = &planned(&both, &moving)[..] else {
        panic!("the replacement was not abandoned");
    };
    let removal = Action::RemoveReplica(RemoveReplica {
        volume: moving.row.volume,
        replica: ReplicaId(1),
    });
    assert_eq!(**action, removal);
}

#[test]
fn finished_replacement_does_not_count_as_in_progress() {
    let mut both = volume();
    both.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::InSync;
    both.locations.get_mut(&ReplicaId(1)).unwrap().replaces = Some(ReplicaId(0));
    let outcomes = planned(&[evacuated("s1", false)], &both);
    assert!(
        matches!(outcomes[..], [EvacuationAction::Kept(_)]),
        "{outcomes:?}"
    );
}

#[test]
fn rebuild_needs_an_in_sync_source() {
    let outcomes = planned(&[evacuated("s1", true)], &volume());
    assert!(
        matches!(&outcomes[..], [EvacuationAction::Blocked(reason)] if reason.contains("no other replica")),
        "{outcomes:?}"
    );
    let mut both = volume();
    both.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::InSync;
    std::assert_matches!(
        planned(&[evacuated("s1", true)], &both)[..],
        [EvacuationAction::Replace(..)]
    );
}

#[test]
fn blocked_evacuation_gives_a_reason_for_every_node() {
    let outcomes = planned(&[evacuated("s1", false), evacuated("s3", false)], &volume());
    assert!(
        matches!(&outcomes[..], [EvacuationAction::Blocked(reason)] if reason.contains("s2: it holds a replica") && reason.contains("s3:")),
        "{outcomes:?}"
    );
}

#[test]
fn planned_replacements_reserve_pool_capacity() {
    let mut large = volume();
    large.row.size = 5000;
    let mut other = large.clone();
    other.name = "db2".into();
    let outcomes = planned_all(&[evacuated("s1", false)], &[large, other]);
    assert!(
        matches!(
            outcomes[..],
            [EvacuationAction::Replace(..), EvacuationAction::Blocked(_)]
        ),
        "{outcomes:?}"
    );
}

#[test]
fn concurrent_replacements_are_limited() {
    let step = |n: u32| placement::evacuation::Step {
        volume: format!("v{n}"),
        label: format!("v{n}"),
        replica: ReplicaId(0),
        node: "s1".into(),
        action: if n < 10 {
            EvacuationAction::InProgress(String::new())
        } else {
            let [action] = &planned(&[evacuated("s1", false)], &volume())[..] else {
                panic!("not replaced");
            };
            action.clone()
        },
    };
    assert_eq!(actions((0..100).map(step).collect()).len(), 6);
}

#[test]
fn offline_resync_does_not_wait_for_lost_node() {
    let mut both = volume();
    both.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::InSync;
    both.row.clean = false;
    let start = Instant::now();
    let starts = |lost: bool| {
        let mut resync = super::offline_resync::OfflineResync::default();
        resync.lost_nodes.extend(lost.then(|| "s2".to_owned()));
        let mut all = Vec::new();
        for second in 0..10 {
            let now = start + SECOND * second;
            let observed = super::tests::without(now, "s2");
            all = resync.decide(&[both.clone()], &[], &observed, Duration::from_mins(10), now);
        }
        !all.is_empty()
    };
    assert!(!starts(false), "s2 may reconnect");
    assert!(starts(true));
    assert!(OFFLINE_AFTER > SECOND);
}
