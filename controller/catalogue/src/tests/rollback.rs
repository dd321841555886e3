//! Volumes that go back to a snapshot, and those that can't and are what they were.

use super::fixture::back;
use super::fixture::{ask, of, with_snapshot};
use super::replicas::place;
use super::*;

#[tokio::test]
async fn a_volume_goes_back_with_new_replicas_of_a_new_history() {
    let mut c = with_snapshot().await;
    let back = |expect: u64, copies: &[u32]| {
        Action::RollBack(RollBack {
            volume: id(1),
            snapshot: of(1, 1),
            expect: Epoch(expect),
            lineage: Lineage(Uuid::from_u128(77)),
            copies: copies.iter().copied().map(ReplicaId).collect(),
            keeps: false,
        })
    };
    assert!(c.run(back(0, &[0, 1])).await.is_err(), "somebody had it since");
    assert!(c.run(back(1, &[])).await.is_err(), "nobody has a copy");
    assert_eq!(c.run(ask(2, "safety", &[1])).await, Ok(Outcome::Created));
    let under_way = c.run(back(1, &[0])).await;
    assert!(
        under_way.is_err(),
        "what it is to keep would be gone: {under_way:?}"
    );
    c.run(Action::FailSnapshots {
        batch: Uuid::from_u128(2),
        why: "nobody makes it".into(),
    })
    .await
    .unwrap();
    let before = c.volume("v1").await;
    assert_eq!(c.run(back(1, &[0])).await, Ok(Outcome::Changed));
    assert_eq!(c.run(back(1, &[0])).await, Ok(Outcome::Unchanged));
    let after = c.volume("v1").await;
    assert_eq!(after.phase, VolumePhase::Creating);
    assert!(after.row.view.epoch > before.row.view.epoch && after.row.view.config > before.row.view.config);
    assert_eq!(after.row.lineage, Lineage(Uuid::from_u128(77)));
    assert_eq!(
        after.row.replicas.keys().copied().collect::<Vec<_>>(),
        [ReplicaId(2), ReplicaId(3)]
    );
    assert_eq!(after.row.in_sync().collect::<Vec<_>>(), [ReplicaId(2)]);
    assert_eq!(load::tombstones(&mut c.conn, None).await.unwrap().len(), 2);
    c.run(observed("s1", 1, 2)).await.unwrap();
    assert_eq!(c.volume("v1").await.phase, VolumePhase::Available);
    row(c
        .run(Action::Attach(attach(1, "k1", after.row.view.epoch.0)))
        .await);
    assert!(
        c.run(back(after.row.view.epoch.0 + 1, &[0])).await.is_ok(),
        "done already"
    );
    let again = Action::RollBack(RollBack {
        volume: id(1),
        snapshot: of(1, 1),
        expect: Epoch(after.row.view.epoch.0 + 1),
        lineage: Lineage(Uuid::from_u128(78)),
        copies: vec![ReplicaId(0)],
        keeps: true,
    });
    assert!(
        matches!(c.run(again).await, Err(Refused::InUse { .. })),
        "it is attached"
    );
}

#[tokio::test]
async fn going_back_uses_no_number_of_a_replica_that_left() {
    let mut c = with_snapshot().await;
    c.run(node("s3", NodeKind::Storage)).await.unwrap();
    c.run(Action::CreatePool(pool_wish("s3"))).await.unwrap();
    let revision = c.index;
    row(c.run(place(revision, None)).await);
    let leave = Action::LeaveReplica {
        volume: id(1),
        replica: ReplicaId(2),
    };
    c.run(leave).await.unwrap();
    c.run(gone("s3", 1, 2)).await.unwrap();
    let volume = c.volume("v1").await;
    assert!(!volume.row.replicas.contains_key(&ReplicaId(2)));
    let back = Action::RollBack(RollBack {
        volume: id(1),
        snapshot: of(1, 1),
        expect: volume.row.view.epoch,
        lineage: Lineage(Uuid::from_u128(77)),
        copies: vec![ReplicaId(0)],
        keeps: true,
    });
    assert_eq!(c.run(back).await, Ok(Outcome::Changed));
    let after = c.volume("v1").await;
    assert_eq!(
        after.row.replicas.keys().copied().collect::<Vec<_>>(),
        [ReplicaId(3), ReplicaId(4)]
    );
}

#[tokio::test]
async fn a_volume_that_goes_back_during_a_move_knows_what_replaces_what() {
    let mut c = with_snapshot().await;
    c.run(node("s3", NodeKind::Storage)).await.unwrap();
    c.run(Action::CreatePool(pool_wish("s3"))).await.unwrap();
    let revision = c.index;
    row(c.run(place(revision, Some(1))).await);
    c.run(observed("s3", 1, 2)).await.unwrap();
    let replaces = async |c: &mut Catalogue| {
        let places = c.volume("v1").await.places.into_iter();
        let all = places.filter_map(|(new, place)| Some((new.0, place.replaces?.0)));
        all.collect::<Vec<_>>()
    };
    assert_eq!(replaces(&mut c).await, [(2, 1)]);
    assert_eq!(c.run(back(1, 77, &[0, 1])).await, Ok(Outcome::Changed));
    assert_eq!(replaces(&mut c).await, [(5, 4)]);
    let expect = c.volume("v1").await.row.view.epoch;
    let undo = Action::UndoRollBack {
        volume: id(1),
        expect,
    };
    assert_eq!(c.run(undo).await, Ok(Outcome::Changed));
    assert_eq!(replaces(&mut c).await, [(2, 1)]);
}

#[tokio::test]
async fn a_volume_that_has_grown_goes_back_and_keeps_its_size() {
    let mut c = with_snapshot().await;
    let size = c.volume("v1").await.row.size;
    sqlx::query("UPDATE volumes SET size = size * 2")
        .execute(&mut c.conn)
        .await
        .unwrap();
    let back = |lineage| {
        Action::RollBack(RollBack {
            volume: id(1),
            snapshot: of(1, 1),
            expect: Epoch(1),
            lineage: Lineage(Uuid::from_u128(lineage)),
            copies: vec![ReplicaId(0)],
            keeps: true,
        })
    };
    assert_eq!(c.run(back(77)).await, Ok(Outcome::Changed));
    assert_eq!(c.volume("v1").await.row.size, 2 * size);
}
