use stor_catalogue::class::{ClassTimeouts, StoredClassSpec};
use stor_catalogue::snapshot::{SnapshotReplica, SnapshotReplicaPhase};
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::SyncState;

use super::*;

const GIB: u64 = 1 << 30;

fn pool(name: &str) -> Pool {
    Pool {
        name: name.into(),
        revision: 7,
        tags: Vec::new(),
        closed_to: Vec::new(),
        provisioned: 0,
        replicas: 0,
        overprovision_milli: 2_000,
        max_volume: None,
        is_failing: false,
        is_thin: false,
        report: Report::Space {
            capacity: 100 * GIB,
            free: 80 * GIB,
        },
    }
}

pub(super) fn node(name: &str, properties: &[(&str, &str)]) -> Node {
    Node {
        name: name.into(),
        diskless: false,
        online: true,
        unreachable: false,
        excluded: None,
        properties: properties
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect(),
        pools: vec![pool("sp01")],
    }
}

fn spec_for(replicas: usize) -> PlacementSpec {
    PlacementSpec {
        size: 10 * GIB,
        replicas,
        ..PlacementSpec::default()
    }
}

fn nodes_of(placement: &Placement) -> Vec<&str> {
    placement.locations.iter().map(|p| p.node.as_str()).collect()
}

fn reason<'a>(decisions: &'a [Decision], node: &str) -> &'a str {
    &decisions.iter().find(|v| v.node == node).unwrap().reason
}

#[test]
fn fewer_replicas_rank_first_and_ties_go_by_name() {
    let mut nodes = vec![node("s3", &[]), node("s1", &[]), node("s2", &[])];
    assert_eq!(nodes_of(&place(&spec_for(2), &nodes).unwrap()), ["s1", "s2"]);
    nodes[1].pools[0].replicas = 1;
    let placement = place(&spec_for(2), &nodes).unwrap();
    assert_eq!(nodes_of(&placement), ["s2", "s3"]);
    assert_eq!(
        reason(&placement.decisions, "s1"),
        "not needed: other pools rank higher"
    );
    assert_eq!(reason(&placement.decisions, "s2"), "");
    assert_eq!(placement.locations[0].provision_limit, 200 * GIB);
    assert_eq!(placement.locations[0].pool_revision, 7);
}

#[test]
fn emptier_pools_rank_first() {
    let with = |name, free: u64, replicas| {
        let mut node = node(name, &[("rack", name)]);
        (node.pools[0].report, node.pools[0].replicas) = (
            Report::Space {
                capacity: 100 * GIB,
                free: free * GIB,
            },
            replicas,
        );
        node
    };
    // s1 has the fewest replicas but the least free space. s2 and s3 are almost equally full.
    let nodes = [with("s1", 20, 0), with("s2", 69, 3), with("s3", 66, 2)];
    assert_eq!(nodes_of(&place(&spec_for(2), &nodes).unwrap()), ["s3", "s2"]);
    let together = PlacementSpec {
        together: Some("rack".into()),
        ..spec_for(1)
    };
    assert_eq!(nodes_of(&place(&together, &nodes).unwrap()), ["s3"]);
}

#[test]
fn every_rule_reports_its_own_reason() {
    type Break = fn(&mut Node, &mut PlacementSpec);
    let table: &[(&str, Break)] = &[
        ("the node is diskless", |n, _| n.diskless = true),
        ("the node has no pool", |n, _| n.pools.clear()),
        ("the node has no pool fast", |_, w| w.pool = Some("fast".into())),
        ("the pool does not have the tag nvme", |_, w| {
            w.tags = vec!["nvme".into()];
        }),
        ("the node has no property zone", |_, w| {
            w.spread = Some("zone".into());
        }),
        ("the node has no property rack", |_, w| {
            w.together = Some("rack".into());
        }),
        ("the node is not connected", |n, _| n.online = false),
        ("the node has not reported the pool yet", |n, _| {
            n.pools[0].report = Report::None;
        }),
        ("the pool is unusable: no such directory", |n, _| {
            n.pools[0].report = Report::Failed("no such directory".into());
        }),
        ("the pool is 95 % full (placement stops at 95 %)", |n, _| {
            n.pools[0].report = Report::Space {
                capacity: 100 * GIB,
                free: 5 * GIB,
            };
        }),
        ("the pool is 100 % full (placement stops at 95 %)", |n, _| {
            n.pools[0].report = Report::Space { capacity: 0, free: 0 };
        }),
        (
            "195.0 GiB are already provisioned and another 10.0 GiB would exceed the overprovisioning \
             limit of 200.0 GiB",
            |n, _| n.pools[0].provisioned = 195 * GIB,
        ),
    ];
    for (expected, break_it) in table {
        let (mut node, mut spec) = (node("s1", &[]), spec_for(1));
        break_it(&mut node, &mut spec);
        let rejection = place(&spec, &[node]).unwrap_err();
        assert_eq!(reason(&rejection.decisions, "s1"), *expected);
        assert_eq!((rejection.wanted, rejection.possible), (1, 0));
    }
}

#[test]
fn pool_rejects_volume_above_its_size_limit() {
    let mut nodes = vec![node("s1", &[]), node("s2", &[])];
    nodes[0].pools[0].max_volume = Some(10 * GIB - 4096);
    nodes[1].pools[0].max_volume = Some(10 * GIB);
    let placement = place(&spec_for(1), &nodes).unwrap();
    assert_eq!(nodes_of(&placement), ["s2"]);
    assert!(reason(&placement.decisions, "s1").contains("limits a volume to"));
}

#[test]
fn volume_may_reach_provisioning_limit_exactly() {
    let mut only = node("s1", &[]);
    only.pools[0].provisioned = 190 * GIB;
    assert!(place(&spec_for(1), &[only]).is_ok());
}

#[test]
fn rejection_lists_all_nodes_including_eligible_ones() {
    let mut offline = node("s2", &[]);
    offline.online = false;
    let rejection = place(&spec_for(2), &[node("s1", &[]), offline]).unwrap_err();
    assert_eq!((rejection.wanted, rejection.possible), (2, 1));
    assert_eq!(
        reason(&rejection.decisions, "s1"),
        "eligible, but there are not enough other eligible nodes"
    );
    assert_eq!(reason(&rejection.decisions, "s2"), "the node is not connected");
    assert!(rejection.decisions.iter().all(|v| !v.chosen));
}

#[test]
fn replicas_use_different_nodes_even_with_two_pools() {
    let mut first = node("s1", &[]);
    first.pools.push(pool("sp02"));
    let rejection = place(&spec_for(2), &[first.clone()]).unwrap_err();
    assert_eq!(rejection.possible, 1);
    let placement = place(&spec_for(2), &[first, node("s2", &[])]).unwrap();
    assert_eq!(nodes_of(&placement), ["s1", "s2"]);
    let second_pool = placement.decisions.iter().find(|v| v.pool == "sp02").unwrap();
    assert_eq!(
        second_pool.reason,
        "another pool of the node holds one of the replicas"
    );
}

#[test]
fn spread_places_one_replica_per_property_value() {
    let nodes = [
        node("s1", &[("zone", "a")]),
        node("s2", &[("zone", "a")]),
        node("s3", &[("zone", "b")]),
    ];
    let spread = PlacementSpec {
        spread: Some("zone".into()),
        ..spec_for(2)
    };
    let placement = place(&spread, &nodes).unwrap();
    assert_eq!(nodes_of(&placement), ["s1", "s3"]);
    assert_eq!(
        reason(&placement.decisions, "s2"),
        "zone=a is already used by node s1"
    );
    let rejection = place(
        &PlacementSpec {
            replicas: 3,
            ..spread
        },
        &nodes,
    )
    .unwrap_err();
    assert_eq!(rejection.possible, 2);
    assert_eq!(
        reason(&rejection.decisions, "s2"),
        "zone=a is already used by node s1"
    );
}

#[test]
fn together_picks_emptiest_group_that_fits_all_replicas() {
    let mut nodes = vec![
        node("s1", &[("rack", "a")]),
        node("s2", &[("rack", "b")]),
        node("s3", &[("rack", "b")]),
        node("s4", &[("rack", "c")]),
        node("s5", &[("rack", "c")]),
    ];
    let together = PlacementSpec {
        together: Some("rack".into()),
        ..spec_for(2)
    };
    let placement = place(&together, &nodes).unwrap();
    assert_eq!(nodes_of(&placement), ["s2", "s3"]);
    assert_eq!(
        reason(&placement.decisions, "s1"),
        "all replicas must be in rack=b"
    );
    nodes[2].pools[0].replicas = 5;
    assert_eq!(nodes_of(&place(&together, &nodes).unwrap()), ["s4", "s5"]);

    let near = |rack: &str| PlacementSpec {
        near: [("rack".to_owned(), rack.to_owned())].into(),
        ..together.clone()
    };
    assert_eq!(nodes_of(&place(&near("b"), &nodes).unwrap()), ["s2", "s3"]);
    for unsuitable in ["a", "d"] {
        let elsewhere = place(&near(unsuitable), &nodes).unwrap();
        assert_eq!(
            nodes_of(&elsewhere),
            ["s4", "s5"],
            "rack {unsuitable} cannot hold both replicas"
        );
    }
}

#[test]
fn spread_and_together_can_be_combined() {
    let nodes = [
        node("s1", &[("site", "x"), ("rack", "1")]),
        node("s2", &[("site", "x"), ("rack", "1")]),
        node("s3", &[("site", "y"), ("rack", "1")]),
        node("s4", &[("site", "y"), ("rack", "2")]),
    ];
    let both = PlacementSpec {
        together: Some("site".into()),
        spread: Some("rack".into()),
        ..spec_for(2)
    };
    assert_eq!(nodes_of(&place(&both, &nodes).unwrap()), ["s3", "s4"]);
}

#[test]
fn replicas_are_placed_only_on_requested_nodes() {
    let mut nodes: Vec<Node> = ["s1", "s2", "s3", "s4"].map(|name| node(name, &[])).into();
    let on = |names: &[&str]| PlacementSpec {
        nodes: names.iter().map(|name| (*name).to_owned()).collect(),
        tenant: Some("t".into()),
        ..spec_for(2)
    };
    let placement = place(&on(&["s4", "s2"]), &nodes).unwrap();
    assert_eq!(nodes_of(&placement), ["s2", "s4"]);
    assert_eq!(
        reason(&placement.decisions, "s1"),
        "the node is not one of the requested nodes"
    );

    let copy = SnapshotReplica {
        node: "s1".into(),
        pool: "sp01".into(),
        phase: SnapshotReplicaPhase::Ready,
        condition: stor_catalogue::checksums::CopyCondition::default(),
    };
    let restored = |names| {
        let initial = place_from_snapshot(&on(names), &[(ReplicaId(7), &copy)], &nodes).unwrap();
        let summary = |one: &InitialReplica| match one.replaces {
            Some(old) => format!("{}>{}", initial[old.0 as usize].location.node, one.location.node),
            None => one.location.node.clone(),
        };
        initial.iter().map(summary).collect::<Vec<_>>()
    };
    assert_eq!(restored(&["s1", "s4"]), ["s1", "s4"]);
    assert_eq!(
        restored(&["s3", "s4"]),
        ["s1>s3", "s4", "s1"],
        "the replica on s1 is temporary"
    );

    // To a tenant, a node whose pools are closed to it looks like one that does not exist.
    nodes[0].pools[0].closed_to = vec!["t".into()];
    let rejection = place(&on(&["s1", "s2"]), &nodes).unwrap_err();
    assert_eq!(Err(&rejection), place(&on(&["s9", "s2"]), &nodes).as_ref());
    assert!(rejection.decisions[0].closed_to_tenant);
}

#[test]
fn restored_volume_starts_at_snapshot_and_moves_to_required_pools() {
    let mut nodes: Vec<Node> = ["s1", "s2", "s3", "s4"].map(|name| node(name, &[])).into();
    for (number, node) in nodes.iter_mut().enumerate() {
        let (tag, replicas) = if number < 2 { ("fast", 5) } else { ("slow", 0) };
        (node.pools[0].tags, node.pools[0].replicas) = (vec![tag.into()], replicas);
    }
    let copies = ["s1", "s2"].map(|node| SnapshotReplica {
        node: node.into(),
        pool: "sp01".into(),
        phase: SnapshotReplicaPhase::Ready,
        condition: stor_catalogue::checksums::CopyCondition::default(),
    });
    let copies: Vec<(ReplicaId, &SnapshotReplica)> = (7..).map(ReplicaId).zip(&copies).collect();
    // For each replica: its node and pool, its source snapshot replica, and the replica that it replaces.
    let placed = |spec: &PlacementSpec, nodes: &[Node]| -> Result<Vec<_>, Rejection> {
        let initial = place_from_snapshot(spec, &copies, nodes)?;
        let one = |one: InitialReplica| {
            let location = format!("{} {}", one.location.node, one.location.pool);
            (
                location,
                one.source.map(|source| source.0),
                one.replaces.map(|old| old.0),
            )
        };
        Ok(initial.into_iter().map(one).collect())
    };
    let at = |location: &str, source, replaces| (location.to_owned(), source, replaces);
    let stays = [at("s1 sp01", Some(7), None), at("s2 sp01", Some(8), None)];
    assert_eq!(
        placed(&spec_for(2), &nodes).unwrap(),
        stays,
        "the pools that hold the snapshot are preferred"
    );
    let slow = |replicas| PlacementSpec {
        tags: vec!["slow".into()],
        ..spec_for(replicas)
    };
    let [first, second] = stays.clone();
    assert_eq!(
        placed(&slow(2), &nodes).unwrap(),
        [
            at("s3 sp01", None, Some(2)),
            at("s4 sp01", None, Some(3)),
            first.clone(),
            second.clone()
        ]
    );

    // The volume moves to another pool of the same node.
    let mut two_pools = nodes.clone();
    two_pools[1].pools.push(pool("sp02"));
    let other = PlacementSpec {
        pool: Some("sp02".into()),
        ..spec_for(1)
    };
    assert_eq!(
        placed(&other, &two_pools).unwrap(),
        [at("s2 sp02", None, Some(1)), second.clone()]
    );

    // With one snapshot replica offline, the volume still gets all its replicas. With both offline, the
    // placement fails.
    nodes[0].online = false;
    assert_eq!(
        placed(&spec_for(2), &nodes).unwrap(),
        [second.clone(), at("s3 sp01", None, None)]
    );
    nodes[1].online = false;
    let rejection = placed(&spec_for(2), &nodes).unwrap_err();
    assert_eq!(reason(&rejection.decisions, "s1"), "the node is not connected");

    // The replica limit is never exceeded, not even temporarily.
    nodes[1].online = true;
    nodes.extend((5..=10).map(|number| node(&format!("t{number}"), &[])));
    for node in nodes.iter_mut().skip(4) {
        node.pools[0].tags = vec!["slow".into()];
    }
    assert_eq!(placed(&slow(7), &nodes).unwrap().len(), 8);
    let rejection = placed(&slow(8), &nodes).unwrap_err();
    assert!(
        reason(&rejection.decisions, "s2").starts_with("a temporary replica would exceed the limit of 8")
    );
}

/// A class change reduces the replica count. Of two in-sync replicas, the online one is kept.
#[test]
fn class_change_keeps_the_online_replica() {
    let mut volume = crate::samples::volume();
    for member in volume.row.replicas.values_mut() {
        member.state = SyncState::InSync;
    }
    let class = StoredClassSpec {
        name: "single".into(),
        replicas: 1,
        pool: None,
        tags: Vec::new(),
        transport: None,
        anti_affinity: None,
        affinity: None,
        scrub_days: None,
        sector_size: None,
        timeouts: ClassTimeouts::default(),
        locality: false,
        keep_deleted: None,
        checksums: None,
    };
    for offline_index in [0, 1] {
        let mut nodes = vec![node("s1", &[]), node("s2", &[])];
        nodes[offline_index].online = false;
        let removed = ReplicaId(u32::try_from(offline_index).unwrap());
        assert_eq!(
            plan_class_change(
                &volume,
                &class,
                &volume
                    .row
                    .in_sync()
                    .map(|id| (id, crate::verdict::Verdict::Good))
                    .collect(),
                &nodes
            ),
            Ok(vec![Step::Remove(removed)])
        );
    }
}

/// The nodes on which a clone of a snapshot on s1 and s2 ends up, and whether it starts from a local snapshot
/// replica.
fn clone_on(spec: &PlacementSpec, nodes: &[Node]) -> (Vec<String>, bool) {
    let copies = ["s1", "s2"].map(|node| SnapshotReplica {
        node: node.into(),
        pool: "sp01".into(),
        phase: SnapshotReplicaPhase::Ready,
        condition: stor_catalogue::checksums::CopyCondition::default(),
    });
    let copies = [(ReplicaId(0), &copies[0]), (ReplicaId(1), &copies[1])];
    let initial = place_from_snapshot(spec, &copies, nodes).unwrap();
    let stay = initial.iter().take(spec.replicas);
    let stay = stay.map(|one| one.location.node.clone()).collect();
    (stay, initial.iter().any(|one| one.source.is_some()))
}

#[test]
fn clones_stay_local_at_first_and_then_spread() {
    let nodes = ["s1", "s2", "s3", "s4"].map(|name| node(name, &[]));
    let mut spec = spec_for(2);
    for count in 0..40 {
        let (on, instant) = clone_on(&spec, &nodes);
        assert!(instant);
        assert!(count >= 4 || on == ["s1", "s2"], "clone {count} is on {on:?}");
        for node in on {
            *spec.clones.entry((node, "sp01".into())).or_default() += 1;
        }
    }
    assert_eq!(spec.clones.values().collect::<Vec<_>>(), [&22, &22, &18, &18]);
}

#[test]
fn clone_leaves_nearly_full_pool_only_for_emptier_one() {
    let mut nodes = ["s1", "s2", "s3"].map(|name| node(name, &[]));
    let nearly_full = Report::Space {
        capacity: 100 * GIB,
        free: 20 * GIB,
    };
    nodes[0].pools[0].report = nearly_full.clone();
    assert_eq!(clone_on(&spec_for(2), &nodes).0, ["s2", "s3"]);
    for node in &mut nodes {
        node.pools[0].report = nearly_full.clone();
    }
    assert_eq!(clone_on(&spec_for(2), &nodes).0, ["s1", "s2"]);
}

#[test]
fn clones_with_affinity_stay_in_their_zone() {
    let zones = [("s1", "a"), ("s2", "a"), ("s3", "a"), ("s4", "b"), ("s5", "b")];
    let nodes = zones.map(|(name, zone)| node(name, &[("zone", zone)]));
    let spec = PlacementSpec {
        together: Some("zone".into()),
        clones: ["s1", "s2"].map(|node| ((node.into(), "sp01".into()), 9)).into(),
        ..spec_for(2)
    };
    assert_eq!(clone_on(&spec, &nodes).0, ["s3", "s1"]);
}
