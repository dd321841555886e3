//! Tests of rolling a volume back to a snapshot, and of undoing a rollback.

use super::fixture::back;
use super::fixture::{create_snapshots, of, with_snapshot};
use super::replicas::place_on_s3;
use super::*;
use crate::node::NodeKind;
use crate::replica::RemoveReplica;
use crate::snapshot::{FailSnapshots, RollBack, UndoRollBack};
use crate::volume::VolumePhase;

#[tokio::test]
async fn rollback_creates_new_replicas_with_a_new_lineage() {
    let mut c = with_snapshot().await;
    let roll_back = |expect: u64, copies: &[u32]| {
        Action::RollBack(RollBack {
            volume: id(1),
            snapshot: of(1, 1),
            expect: Epoch(expect),
            lineage: Lineage(Uuid::from_u128(77)),
            sources: copies.iter().copied().map(ReplicaId).collect(),
            keep_previous: false,
            keep_seconds: 0,
            check: Vec::new(),
        })
    };
    assert!(
        matches!(c.run(roll_back(0, &[0, 1])).await, Err(Rejected::State { .. })),
        "the volume was attached after the expected epoch"
    );
    assert!(
        matches!(c.run(roll_back(1, &[])).await, Err(Rejected::State { .. })),
        "no snapshot replica was given"
    );
    assert_eq!(
        c.run(create_snapshots(2, "safety", &[1])).await,
        Ok(Outcome::Created)
    );
    let during_snapshot = c.run(roll_back(1, &[0])).await;
    assert!(
        matches!(during_snapshot, Err(Rejected::State { .. })),
        "the rollback would destroy the data of the pending snapshot: {during_snapshot:?}"
    );
    c.run(Action::FailSnapshots(FailSnapshots {
        group: Uuid::from_u128(2),
        reason: "snapshot was not started".into(),
    }))
    .await
    .unwrap();
    let before = c.volume("v1").await;
    assert_eq!(c.run(roll_back(1, &[0])).await, Ok(Outcome::Changed));
    assert_eq!(c.run(roll_back(1, &[0])).await, Ok(Outcome::Unchanged));
    let after = c.volume("v1").await;
    assert_eq!(after.phase, VolumePhase::Creating);
    assert!(after.row.view.epoch > before.row.view.epoch && after.row.view.config > before.row.view.config);
    assert_eq!(after.row.lineage, Lineage(Uuid::from_u128(77)));
    assert_eq!(
        after.row.replicas.keys().copied().collect::<Vec<_>>(),
        [ReplicaId(2), ReplicaId(3)]
    );
    assert_eq!(after.row.in_sync().collect::<Vec<_>>(), [ReplicaId(2)]);
    assert_eq!(replica::tombstones(&mut c.conn, None).await.unwrap().len(), 2);
    c.run(observed("s1", 1, 2)).await.unwrap();
    assert_eq!(c.volume("v1").await.phase, VolumePhase::Available);
    row(c
        .run(Action::Attach(attach(1, "k1", after.row.view.epoch.0)))
        .await);
    assert!(
        c.run(roll_back(after.row.view.epoch.0 + 1, &[0])).await.is_ok(),
        "repeating a completed rollback must succeed"
    );
    let again = Action::RollBack(RollBack {
        volume: id(1),
        snapshot: of(1, 1),
        expect: Epoch(after.row.view.epoch.0 + 1),
        lineage: Lineage(Uuid::from_u128(78)),
        sources: vec![ReplicaId(0)],
        keep_previous: true,
        keep_seconds: 0,
        check: Vec::new(),
    });
    assert!(
        matches!(c.run(again).await, Err(Rejected::InUse { .. })),
        "an attached volume must not be rolled back"
    );
}

#[tokio::test]
async fn volume_names_the_snapshot_until_its_rollback_is_complete() {
    let mut c = with_snapshot().await;
    let snapshot = snapshot::snapshot(&mut c.conn, of(1, 1)).await.unwrap();
    let name = snapshot.unwrap().name;
    assert_eq!(c.run(back(1, 77, &[0, 1])).await, Ok(Outcome::Changed));
    c.run(observed("s1", 1, 2)).await.unwrap();
    assert_eq!(c.volume("v1").await.rollback_source, Some(name));
    c.run(observed("s2", 1, 3)).await.unwrap();
    assert_eq!(c.volume("v1").await.rollback_source, None);
}

#[tokio::test]
async fn rollback_does_not_reuse_ids_of_removed_replicas() {
    let mut c = with_snapshot().await;
    c.run(node("s3", NodeKind::Storage)).await.unwrap();
    c.run(Action::CreatePool(pool_spec("s3"))).await.unwrap();
    let revision = c.index;
    row(c.run(place_on_s3(revision, None)).await);
    let leave = Action::RemoveReplica(RemoveReplica {
        volume: id(1),
        replica: ReplicaId(2),
    });
    c.run(leave).await.unwrap();
    c.run(replica_removed("s3", 1, 2)).await.unwrap();
    let volume = c.volume("v1").await;
    assert!(!volume.row.replicas.contains_key(&ReplicaId(2)));
    let roll_back = Action::RollBack(RollBack {
        volume: id(1),
        snapshot: of(1, 1),
        expect: volume.row.view.epoch,
        lineage: Lineage(Uuid::from_u128(77)),
        sources: vec![ReplicaId(0)],
        keep_previous: true,
        keep_seconds: 0,
        check: Vec::new(),
    });
    assert_eq!(c.run(roll_back).await, Ok(Outcome::Changed));
    let after = c.volume("v1").await;
    assert_eq!(
        after.row.replicas.keys().copied().collect::<Vec<_>>(),
        [ReplicaId(3), ReplicaId(4)]
    );
}

#[tokio::test]
async fn rollback_during_a_move_preserves_replica_replacements() {
    let mut c = with_snapshot().await;
    c.run(node("s3", NodeKind::Storage)).await.unwrap();
    c.run(Action::CreatePool(pool_spec("s3"))).await.unwrap();
    let revision = c.index;
    row(c.run(place_on_s3(revision, Some(1))).await);
    c.run(observed("s3", 1, 2)).await.unwrap();
    let replaces = async |c: &mut Catalogue| {
        let locations = c.volume("v1").await.locations.into_iter();
        let all = locations.filter_map(|(new, location)| Some((new.0, location.replaces?.0)));
        all.collect::<Vec<_>>()
    };
    assert_eq!(replaces(&mut c).await, [(2, 1)]);
    assert_eq!(c.run(back(1, 77, &[0, 1])).await, Ok(Outcome::Changed));
    assert_eq!(replaces(&mut c).await, [(5, 4)]);
    let expect = c.volume("v1").await.row.view.epoch;
    let undo = Action::UndoRollBack(UndoRollBack {
        volume: id(1),
        expect,
    });
    assert_eq!(c.run(undo).await, Ok(Outcome::Changed));
    assert_eq!(replaces(&mut c).await, [(2, 1)]);
}

#[tokio::test]
async fn rollback_of_a_grown_volume_keeps_its_size() {
    let mut c = with_snapshot().await;
    let size = c.volume("v1").await.row.size;
    sqlx::query("UPDATE volumes SET size = size * 2")
        .execute(&mut c.conn)
        .await
        .unwrap();
    let roll_back = |lineage| {
        Action::RollBack(RollBack {
            volume: id(1),
            snapshot: of(1, 1),
            expect: Epoch(1),
            lineage: Lineage(Uuid::from_u128(lineage)),
            sources: vec![ReplicaId(0)],
            keep_previous: true,
            keep_seconds: 0,
            check: Vec::new(),
        })
    };
    assert_eq!(c.run(roll_back(77)).await, Ok(Outcome::Changed));
    assert_eq!(c.volume("v1").await.row.size, 2 * size);
}
