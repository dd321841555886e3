//! A volume follows another class: its row, and what becomes of its replicas.

use super::*;
use crate::placement::{self, Report, Step, follow};

fn class(replicas: u8, tag: &str) -> ClassWish {
    ClassWish {
        name: "gold".into(),
        replicas,
        pool: None,
        tags: vec![tag.into()],
        transport: None,
        spread: None,
        together: None,
        scrub_days: None,
    }
}

/// A node with one pool for each of `tags`: sp01, sp02.
fn node(name: &str, tags: &[&str]) -> placement::Node {
    let pool = |(number, tag): (usize, &&str)| placement::Pool {
        name: format!("sp0{}", number + 1),
        revision: 7,
        tags: vec![(*tag).into()],
        closed_to: Vec::new(),
        promised: 0,
        replicas: 0,
        overprovision_milli: 1_000,
        max_volume: None,
        report: Report::Space {
            capacity: 100 * GIB,
            free: 90 * GIB,
        },
    };
    placement::Node {
        name: name.into(),
        diskless: false,
        online: true,
        unreachable: false,
        barred: None,
        properties: BTreeMap::new(),
        pools: tags.iter().enumerate().map(pool).collect(),
    }
}

#[tokio::test]
async fn a_volume_follows_another_class() {
    let mut c = with_volume().await;
    let change = || Action::ReclassVolume {
        name: "v1".into(),
        expect: None,
        class: "gold".into(),
    };
    assert!(matches!(c.run(change()).await, Err(Refused::NoSuch { .. })));
    c.run(Action::CreateClass(class(2, "fast"))).await.unwrap();
    assert_eq!(c.run(change()).await, Ok(Outcome::Changed));
    assert_eq!(c.run(change()).await, Ok(Outcome::Unchanged));
    let volume = c.volume("v1").await;
    assert_eq!(volume.wish, volume.wish.of_class("gold"));
    let found = load::class(&mut c.conn, "gold").await.unwrap().unwrap();
    assert_eq!(found.volumes, 1);

    // Its replicas are in sp01 of s1 and s2.
    let nodes = [
        node("s1", &["slow", "fast"]),
        node("s2", &["fast"]),
        node("s3", &["fast"]),
    ];
    let steps = |replicas, tag| {
        let steps = follow(&volume, &class(replicas, tag), &nodes).map_err(|refusal| refusal.possible)?;
        let told = steps.into_iter().map(|step| match step {
            Step::Place(place, old) => (format!("{} {}", place.node, place.pool), old),
            Step::Leave(old) => ("gone".to_owned(), Some(old)),
        });
        Ok::<_, usize>(told.collect::<Vec<_>>())
    };
    let moves = || ("s1 sp02".to_owned(), Some(ReplicaId(0)));
    assert_eq!(
        steps(2, "fast"),
        Ok(vec![moves()]),
        "into another pool of its node"
    );
    assert_eq!(steps(3, "fast"), Ok(vec![moves(), ("s3 sp01".to_owned(), None)]));
    assert_eq!(
        steps(1, "fast"),
        Ok(vec![("gone".to_owned(), Some(ReplicaId(0)))])
    );
    assert_eq!(
        steps(1, "slow"),
        Ok(vec![("gone".to_owned(), Some(ReplicaId(1)))])
    );
    assert_eq!(steps(2, "slow"), Err(0), "there is one such pool");
    assert_eq!(steps(4, "fast"), Err(0), "there are three nodes");
}
