//! Tests of changing a volume's class: the catalogue row and the resulting replica changes.

use stor_decisions::placement::{self, Report, Step, plan_class_change};
use stor_decisions::verdict::Verdict;

use super::*;

pub(super) fn class(replicas: u8, tag: &str) -> StoredClassSpec {
    StoredClassSpec {
        name: "gold".into(),
        replicas,
        pool: None,
        tags: vec![tag.into()],
        transport: None,
        anti_affinity: None,
        affinity: None,
        scrub_days: None,
        sector_size: None,
        timeouts: ClassTimeouts::default(),
        locality: false,
        keep_deleted: None,
        checksums: None,
    }
}

/// Builds a node with one pool for each entry of `tags`, named sp01, sp02 and so on.
pub(super) fn node(name: &str, tags: &[&str]) -> placement::Node {
    let pool = |(number, tag): (usize, &&str)| placement::Pool {
        name: format!("sp0{}", number + 1),
        revision: 7,
        tags: vec![(*tag).into()],
        closed_to: Vec::new(),
        provisioned: 0,
        replicas: 0,
        overprovision_milli: 1_000,
        max_volume: None,
        is_failing: false,
        is_thin: false,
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
        excluded: None,
        properties: BTreeMap::new(),
        pools: tags.iter().enumerate().map(pool).collect(),
    }
}

#[tokio::test]
async fn class_change_updates_the_row_and_plans_replica_changes() {
    let mut c = with_volume().await;
    let change = || {
        Action::ChangeVolumeClass(ChangeVolumeClass {
            name: "v1".into(),
            expect: None,
            class: "gold".into(),
        })
    };
    std::assert_matches!(c.run(change()).await, Err(Rejected::NotFound { .. }));
    c.run(Action::CreateClass(class(2, "fast"))).await.unwrap();
    assert_eq!(c.run(change()).await, Ok(Outcome::Changed));
    assert_eq!(c.run(change()).await, Ok(Outcome::Unchanged));
    let volume = c.volume("v1").await;
    assert_eq!(volume.spec, volume.spec.with_class("gold"));
    let found = stor_catalogue::class::class(&mut c.conn, "gold")
        .await
        .unwrap()
        .unwrap();
    assert_eq!(found.volumes, 1);

    // The volume's replicas are in pool sp01 on s1 and s2.
    let nodes = [
        node("s1", &["slow", "fast"]),
        node("s2", &["fast"]),
        node("s3", &["fast"]),
    ];
    let steps = |replicas, tag| {
        let steps = plan_class_change(
            &volume,
            &class(replicas, tag),
            &volume.row.in_sync().map(|id| (id, Verdict::Good)).collect(),
            &nodes,
        )
        .map_err(|rejection| rejection.possible)?;
        let summary = steps.into_iter().map(|step| match step {
            Step::Place(location, old) => (format!("{} {}", location.node, location.pool), old),
            Step::Remove(old) => ("removed".to_owned(), Some(old)),
        });
        Ok::<_, usize>(summary.collect::<Vec<_>>())
    };
    let moves = || ("s1 sp02".to_owned(), Some(ReplicaId(0)));
    assert_eq!(
        steps(2, "fast"),
        Ok(vec![moves()]),
        "the replica moves to another pool on the same node"
    );
    assert_eq!(steps(3, "fast"), Ok(vec![moves(), ("s3 sp01".to_owned(), None)]));
    assert_eq!(
        steps(1, "fast"),
        Ok(vec![("removed".to_owned(), Some(ReplicaId(0)))])
    );
    assert_eq!(
        steps(1, "slow"),
        Ok(vec![("removed".to_owned(), Some(ReplicaId(1)))])
    );
    assert_eq!(steps(2, "slow"), Err(0), "only one pool has this tag");
    assert_eq!(steps(4, "fast"), Err(0), "only three nodes exist");
}
