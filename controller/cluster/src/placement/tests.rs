use stor_catalogue::command::ClassWish;
use stor_catalogue::snapshot::{Copy, CopyPhase};
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::MemberState;

use super::*;

const GIB: u64 = 1 << 30;

fn pool(name: &str) -> Pool {
    Pool {
        name: name.into(),
        revision: 7,
        tags: Vec::new(),
        closed_to: Vec::new(),
        promised: 0,
        replicas: 0,
        overprovision_milli: 2_000,
        max_volume: None,
        report: Report::Space {
            capacity: 100 * GIB,
            free: 80 * GIB,
        },
    }
}

fn node(name: &str, properties: &[(&str, &str)]) -> Node {
    Node {
        name: name.into(),
        diskless: false,
        online: true,
        unreachable: false,
        barred: None,
        properties: properties
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect(),
        pools: vec![pool("sp01")],
    }
}

fn wish(replicas: usize) -> Wish {
    Wish {
        size: 10 * GIB,
        replicas,
        ..Wish::default()
    }
}

fn nodes_of(placement: &Placement) -> Vec<&str> {
    placement.places.iter().map(|p| p.node.as_str()).collect()
}

fn reason<'a>(verdicts: &'a [Verdict], node: &str) -> &'a str {
    &verdicts.iter().find(|v| v.node == node).unwrap().reason
}

#[test]
fn ties_go_by_name_and_fewer_replicas_come_first() {
    let mut nodes = vec![node("s3", &[]), node("s1", &[]), node("s2", &[])];
    assert_eq!(nodes_of(&place(&wish(2), &nodes).unwrap()), ["s1", "s2"]);
    nodes[1].pools[0].replicas = 1;
    let placement = place(&wish(2), &nodes).unwrap();
    assert_eq!(nodes_of(&placement), ["s2", "s3"]);
    assert_eq!(reason(&placement.verdicts, "s1"), "not needed: others come first");
    assert_eq!(reason(&placement.verdicts, "s2"), "");
    assert_eq!(placement.places[0].promise_limit, 200 * GIB);
    assert_eq!(placement.places[0].pool_revision, 7);
}

#[test]
fn pools_fill_up_together() {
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
    // s1 has the fewest replicas, and the least room; s2 and s3 are as full as each other but for a trifle.
    let nodes = [with("s1", 20, 0), with("s2", 69, 3), with("s3", 66, 2)];
    assert_eq!(nodes_of(&place(&wish(2), &nodes).unwrap()), ["s3", "s2"]);
    let together = Wish {
        together: Some("rack".into()),
        ..wish(1)
    };
    assert_eq!(nodes_of(&place(&together, &nodes).unwrap()), ["s3"]);
}

#[test]
fn every_rule_names_itself() {
    type Break = fn(&mut Node, &mut Wish);
    let table: &[(&str, Break)] = &[
        ("the node is diskless", |n, _| n.diskless = true),
        ("the node has no pool", |n, _| n.pools.clear()),
        ("the node has no pool fast", |_, w| w.pool = Some("fast".into())),
        ("the pool does not carry the tag nvme", |_, w| {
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
        ("the pool can't be used: no such directory", |n, _| {
            n.pools[0].report = Report::Failed("no such directory".into());
        }),
        ("the pool is 95 % full (admission stops at 95 %)", |n, _| {
            n.pools[0].report = Report::Space {
                capacity: 100 * GIB,
                free: 5 * GIB,
            };
        }),
        ("the pool is 100 % full (admission stops at 95 %)", |n, _| {
            n.pools[0].report = Report::Space { capacity: 0, free: 0 };
        }),
        (
            "195.0 GiB are promised already and 10.0 GiB more would pass the over-provisioning limit of 200.0 GiB",
            |n, _| n.pools[0].promised = 195 * GIB,
        ),
    ];
    for (expected, break_it) in table {
        let (mut node, mut wish) = (node("s1", &[]), wish(1));
        break_it(&mut node, &mut wish);
        let refusal = place(&wish, &[node]).unwrap_err();
        assert_eq!(reason(&refusal.verdicts, "s1"), *expected);
        assert_eq!((refusal.wanted, refusal.possible), (1, 0));
    }
}

#[test]
fn a_pool_takes_no_volume_above_its_size_limit() {
    let mut nodes = vec![node("s1", &[]), node("s2", &[])];
    nodes[0].pools[0].max_volume = Some(10 * GIB - 4096);
    nodes[1].pools[0].max_volume = Some(10 * GIB);
    let placement = place(&wish(1), &nodes).unwrap();
    assert_eq!(nodes_of(&placement), ["s2"]);
    assert!(reason(&placement.verdicts, "s1").contains("limits a volume to"));
}

#[test]
fn the_last_promise_fits_exactly() {
    let mut only = node("s1", &[]);
    only.pools[0].promised = 190 * GIB;
    assert!(place(&wish(1), &[only]).is_ok());
}

#[test]
fn a_refusal_names_all_nodes_even_those_that_could() {
    let mut offline = node("s2", &[]);
    offline.online = false;
    let refusal = place(&wish(2), &[node("s1", &[]), offline]).unwrap_err();
    assert_eq!((refusal.wanted, refusal.possible), (2, 1));
    assert_eq!(
        reason(&refusal.verdicts, "s1"),
        "it could hold one, but not enough others can"
    );
    assert_eq!(reason(&refusal.verdicts, "s2"), "the node is not connected");
    assert!(refusal.verdicts.iter().all(|v| !v.chosen));
}

#[test]
fn replicas_are_on_different_nodes_even_with_two_pools_each() {
    let mut first = node("s1", &[]);
    first.pools.push(pool("sp02"));
    let refusal = place(&wish(2), &[first.clone()]).unwrap_err();
    assert_eq!(refusal.possible, 1);
    let placement = place(&wish(2), &[first, node("s2", &[])]).unwrap();
    assert_eq!(nodes_of(&placement), ["s1", "s2"]);
    let second_pool = placement.verdicts.iter().find(|v| v.pool == "sp02").unwrap();
    assert_eq!(
        second_pool.reason,
        "another pool of the node holds one of the replicas"
    );
}

#[test]
fn spread_takes_one_of_each_value() {
    let nodes = [
        node("s1", &[("zone", "a")]),
        node("s2", &[("zone", "a")]),
        node("s3", &[("zone", "b")]),
    ];
    let spread = Wish {
        spread: Some("zone".into()),
        ..wish(2)
    };
    let placement = place(&spread, &nodes).unwrap();
    assert_eq!(nodes_of(&placement), ["s1", "s3"]);
    assert_eq!(reason(&placement.verdicts, "s2"), "zone=a is taken by node s1");
    let refusal = place(
        &Wish {
            replicas: 3,
            ..spread
        },
        &nodes,
    )
    .unwrap_err();
    assert_eq!(refusal.possible, 2);
    assert_eq!(reason(&refusal.verdicts, "s2"), "zone=a is taken by node s1");
}

#[test]
fn together_takes_the_group_that_holds_all_and_is_emptiest() {
    let mut nodes = vec![
        node("s1", &[("rack", "a")]),
        node("s2", &[("rack", "b")]),
        node("s3", &[("rack", "b")]),
        node("s4", &[("rack", "c")]),
        node("s5", &[("rack", "c")]),
    ];
    let together = Wish {
        together: Some("rack".into()),
        ..wish(2)
    };
    let placement = place(&together, &nodes).unwrap();
    assert_eq!(nodes_of(&placement), ["s2", "s3"]);
    assert_eq!(
        reason(&placement.verdicts, "s1"),
        "the replicas stay together in rack=b"
    );
    nodes[2].pools[0].replicas = 5;
    assert_eq!(nodes_of(&place(&together, &nodes).unwrap()), ["s4", "s5"]);

    let near = |rack: &str| Wish {
        near: [("rack".to_owned(), rack.to_owned())].into(),
        ..together.clone()
    };
    assert_eq!(nodes_of(&place(&near("b"), &nodes).unwrap()), ["s2", "s3"]);
    for none in ["a", "d"] {
        let elsewhere = place(&near(none), &nodes).unwrap();
        assert_eq!(nodes_of(&elsewhere), ["s4", "s5"], "{none} can't hold both");
    }
}

#[test]
fn spread_and_together_hold_at_once() {
    let nodes = [
        node("s1", &[("site", "x"), ("rack", "1")]),
        node("s2", &[("site", "x"), ("rack", "1")]),
        node("s3", &[("site", "y"), ("rack", "1")]),
        node("s4", &[("site", "y"), ("rack", "2")]),
    ];
    let both = Wish {
        together: Some("site".into()),
        spread: Some("rack".into()),
        ..wish(2)
    };
    assert_eq!(nodes_of(&place(&both, &nodes).unwrap()), ["s3", "s4"]);
}

#[test]
fn a_volume_begins_at_copies_and_moves_where_its_rules_want_it() {
    let mut nodes: Vec<Node> = ["s1", "s2", "s3", "s4"].map(|name| node(name, &[])).into();
    for (number, node) in nodes.iter_mut().enumerate() {
        let (tag, replicas) = if number < 2 { ("fast", 5) } else { ("slow", 0) };
        (node.pools[0].tags, node.pools[0].replicas) = (vec![tag.into()], replicas);
    }
    let copies = ["s1", "s2"].map(|node| Copy {
        node: node.into(),
        pool: "sp01".into(),
        phase: CopyPhase::Ready,
    });
    let copies: Vec<(ReplicaId, &Copy)> = (7..).map(ReplicaId).zip(&copies).collect();
    // Node and pool, whose copy it begins as, which of them it replaces.
    let told = |wish: &Wish, nodes: &[Node]| -> Result<Vec<_>, Refusal> {
        let begun = begin(wish, &copies, nodes)?;
        let one = |one: Begin| {
            let place = format!("{} {}", one.place.node, one.place.pool);
            (place, one.of.map(|of| of.0), one.replaces.map(|old| old.0))
        };
        Ok(begun.into_iter().map(one).collect())
    };
    let at = |place: &str, of, replaces| (place.to_owned(), of, replaces);
    let stays = [at("s1 sp01", Some(7), None), at("s2 sp01", Some(8), None)];
    assert_eq!(told(&wish(2), &nodes).unwrap(), stays, "where the data is");
    let slow = |replicas| Wish {
        tags: vec!["slow".into()],
        ..wish(replicas)
    };
    let [first, second] = stays.clone();
    assert_eq!(
        told(&slow(2), &nodes).unwrap(),
        [
            at("s3 sp01", None, Some(2)),
            at("s4 sp01", None, Some(3)),
            first.clone(),
            second.clone()
        ]
    );

    // Into another pool of its node.
    let mut beside = nodes.clone();
    beside[1].pools.push(pool("sp02"));
    let other = Wish {
        pool: Some("sp02".into()),
        ..wish(1)
    };
    assert_eq!(
        told(&other, &beside).unwrap(),
        [at("s2 sp02", None, Some(1)), second.clone()]
    );

    // As many as ever while a node is away; none without any copy.
    nodes[0].online = false;
    assert_eq!(
        told(&wish(2), &nodes).unwrap(),
        [second.clone(), at("s3 sp01", None, None)]
    );
    nodes[1].online = false;
    let refusal = told(&wish(2), &nodes).unwrap_err();
    assert_eq!(reason(&refusal.verdicts, "s1"), "the node is not connected");

    // Never more than there may be, not for a moment either.
    nodes[1].online = true;
    nodes.extend((5..=10).map(|number| node(&format!("t{number}"), &[])));
    for node in nodes.iter_mut().skip(4) {
        node.pools[0].tags = vec!["slow".into()];
    }
    assert_eq!(told(&slow(7), &nodes).unwrap().len(), 8);
    let refusal = told(&slow(8), &nodes).unwrap_err();
    assert!(reason(&refusal.verdicts, "s2").starts_with("it would be one replica more than 8"));
}

/// A volume that is to have fewer replicas: of two that have everything the one stays that is there.
#[test]
fn what_can_be_reached_stays() {
    let mut volume = crate::reconcile::tests::volume();
    for member in volume.row.replicas.values_mut() {
        member.state = MemberState::InSync;
    }
    let class = ClassWish {
        name: "single".into(),
        replicas: 1,
        pool: None,
        tags: Vec::new(),
        transport: None,
        spread: None,
        together: None,
        scrub_days: None,
    };
    for away in [0, 1] {
        let mut nodes = vec![node("s1", &[]), node("s2", &[])];
        nodes[away].online = false;
        let gone = ReplicaId(u32::try_from(away).unwrap());
        assert_eq!(follow(&volume, &class, &nodes), Ok(vec![Step::Leave(gone)]));
    }
}

/// The nodes on which a clone of a snapshot on s1 and s2 ends up, and whether it starts from a local copy.
fn clone_on(wish: &Wish, nodes: &[Node]) -> (Vec<String>, bool) {
    let copies = ["s1", "s2"].map(|node| Copy {
        node: node.into(),
        pool: "sp01".into(),
        phase: CopyPhase::Ready,
    });
    let copies = [(ReplicaId(0), &copies[0]), (ReplicaId(1), &copies[1])];
    let begun = begin(wish, &copies, nodes).unwrap();
    let stay = begun.iter().take(wish.replicas);
    let stay = stay.map(|one| one.place.node.clone()).collect();
    (stay, begun.iter().any(|one| one.of.is_some()))
}

#[test]
fn clones_stay_local_at_first_and_then_spread() {
    let nodes = ["s1", "s2", "s3", "s4"].map(|name| node(name, &[]));
    let mut wish = wish(2);
    for count in 0..40 {
        let (on, instant) = clone_on(&wish, &nodes);
        assert!(instant);
        assert!(count >= 4 || on == ["s1", "s2"], "clone {count} is on {on:?}");
        for node in on {
            *wish.clones.entry((node, "sp01".into())).or_default() += 1;
        }
    }
    assert_eq!(wish.clones.values().collect::<Vec<_>>(), [&22, &22, &18, &18]);
}

#[test]
fn a_clone_leaves_a_nearly_full_pool_only_for_an_emptier_one() {
    let mut nodes = ["s1", "s2", "s3"].map(|name| node(name, &[]));
    let nearly_full = Report::Space {
        capacity: 100 * GIB,
        free: 20 * GIB,
    };
    nodes[0].pools[0].report = nearly_full.clone();
    assert_eq!(clone_on(&wish(2), &nodes).0, ["s2", "s3"]);
    for node in &mut nodes {
        node.pools[0].report = nearly_full.clone();
    }
    assert_eq!(clone_on(&wish(2), &nodes).0, ["s1", "s2"]);
}

#[test]
fn clones_that_stay_together_do_not_leave_their_zone() {
    let zones = [("s1", "a"), ("s2", "a"), ("s3", "a"), ("s4", "b"), ("s5", "b")];
    let nodes = zones.map(|(name, zone)| node(name, &[("zone", zone)]));
    let wish = Wish {
        together: Some("zone".into()),
        clones: ["s1", "s2"].map(|node| ((node.into(), "sp01".into()), 9)).into(),
        ..wish(2)
    };
    assert_eq!(clone_on(&wish, &nodes).0, ["s3", "s1"]);
}
