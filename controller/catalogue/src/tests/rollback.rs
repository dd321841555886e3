//! Volumes that go back to a snapshot, and those that can't and are what they were.

use super::replicas::place;
use super::snapshots::{ask, change_of, of, with_snapshot};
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

/// Replicas of v1 that their nodes are told of, and whether they are to remove them.
async fn told(c: &mut Catalogue) -> Vec<(u32, bool)> {
    let (signer, _) = stor_attach_token::Signer::generate().unwrap();
    let mut told = Vec::new();
    for node in ["s1", "s2"] {
        let issuer = stor_cluster::security::attach_tokens::Issuer::new(&signer, node);
        let desired = stor_cluster::session::desired::load(&mut c.conn, node, issuer)
            .await
            .unwrap();
        let replicas = desired.unwrap().replicas;
        told.extend(replicas.iter().map(|one| (one.replica, one.delete)));
    }
    told.sort_unstable();
    told
}

fn back(expect: u64, lineage: u128, copies: &[u32]) -> Action {
    Action::RollBack(RollBack {
        volume: id(1),
        snapshot: of(1, 1),
        expect: Epoch(expect),
        lineage: Lineage(Uuid::from_u128(lineage)),
        copies: copies.iter().copied().map(ReplicaId).collect(),
        keeps: true,
    })
}

#[tokio::test]
async fn what_a_volume_holds_stays_until_what_it_goes_back_to_is_there() {
    let mut c = with_snapshot().await;
    assert_eq!(c.run(back(1, 77, &[0, 1])).await, Ok(Outcome::Changed));
    let both = [(0, false), (1, false), (2, false), (3, false)];
    assert_eq!(told(&mut c).await, both);
    assert!(
        load::moving(&mut c.conn)
            .await
            .unwrap()
            .iter()
            .all(|one| one.replica.0 > 1)
    );
    c.run(observed("s1", 1, 2)).await.unwrap();
    assert_eq!(c.volume("v1").await.phase, VolumePhase::Creating);
    assert_eq!(told(&mut c).await, both, "one of two is not enough");
    // The copy on s2 can't be read: it goes back again, without that one.
    assert_eq!(c.run(back(2, 78, &[0])).await, Ok(Outcome::Changed));
    let again = [
        (0, false),
        (1, false),
        (2, true),
        (3, true),
        (4, false),
        (5, false),
    ];
    assert_eq!(told(&mut c).await, again);
    let before = (c.desired("s1").await, c.desired("s2").await);
    c.run(observed("s1", 1, 4)).await.unwrap();
    assert_eq!(c.volume("v1").await.phase, VolumePhase::Available);
    let old = [(0, true), (1, true), (2, true), (3, true), (4, false), (5, false)];
    assert_eq!(told(&mut c).await, old);
    assert!(c.desired("s1").await > before.0 && c.desired("s2").await > before.1);
    for (node, replica) in [("s1", 0), ("s2", 1), ("s1", 2), ("s2", 3)] {
        assert_eq!(c.run(gone(node, 1, replica)).await, Ok(Outcome::Changed));
    }
    assert!(load::tombstones(&mut c.conn, None).await.unwrap().is_empty());
    let late = Action::UndoRollBack {
        volume: id(1),
        expect: c.volume("v1").await.row.view.epoch,
    };
    assert!(matches!(c.run(late).await, Err(Refused::State { .. })));
}

#[tokio::test]
async fn a_volume_that_can_not_go_back_is_what_it_was() {
    let mut c = with_snapshot().await;
    // One replica is behind, and stays so.
    row(c.run(Action::Attach(attach(1, "k1", 1))).await);
    let view = c.volume("v1").await.row.view;
    let remove = Change::Remove {
        expect: view,
        members: vec![(ReplicaId(1), EjectReason::TimedOut)],
        milestone: Milestone(0),
    };
    row(c.run(change_of(1, remove)).await);
    let ended = Change::Detach {
        expect: view.epoch,
        clean: true,
    };
    row(c.run(change_of(1, ended)).await);
    let was = c.volume("v1").await;
    let undo = |epoch| Action::UndoRollBack {
        volume: id(1),
        expect: Epoch(epoch),
    };
    assert!(
        matches!(c.run(undo(2)).await, Err(Refused::State { .. })),
        "it does not go back"
    );
    assert_eq!(c.run(back(2, 77, &[0, 1])).await, Ok(Outcome::Changed));
    assert_eq!(c.run(back(3, 78, &[1])).await, Ok(Outcome::Changed));
    assert!(
        matches!(c.run(undo(3)).await, Err(Refused::State { .. })),
        "it was changed since"
    );
    assert_eq!(c.run(undo(4)).await, Ok(Outcome::Changed));
    let is = c.volume("v1").await;
    assert!(is.row.view.epoch > Epoch(4) && is.row.view.config > was.row.view.config);
    let expected = stor_replication::volume_row::VolumeRow {
        view: is.row.view,
        revision: is.row.revision,
        ..was.row.clone()
    };
    assert_eq!(
        (&is.row, &is.places, is.phase),
        (&expected, &was.places, was.phase)
    );
    let half = [(0, false), (1, false), (2, true), (3, true), (4, true), (5, true)];
    assert_eq!(told(&mut c).await, half);
    for (node, replica) in [("s1", 2), ("s2", 3), ("s1", 4), ("s2", 5)] {
        c.run(gone(node, 1, replica)).await.unwrap();
    }
    // Their numbers are not given again.
    let next = c.volume("v1").await.row.view.epoch.0;
    assert_eq!(c.run(back(next, 79, &[0, 1])).await, Ok(Outcome::Changed));
    assert!(
        c.volume("v1")
            .await
            .row
            .replicas
            .keys()
            .all(|replica| replica.0 > 5)
    );
}

#[tokio::test]
async fn a_volume_that_is_deleted_on_its_way_back_leaves_nothing() {
    for force in [None, Some(3)] {
        let mut c = with_snapshot().await;
        c.run(back(1, 77, &[0, 1])).await.unwrap();
        c.run(back(2, 78, &[0])).await.unwrap();
        c.run(observed("s2", 1, 5)).await.unwrap();
        sqlx::query("DELETE FROM snapshots")
            .execute(&mut c.conn)
            .await
            .unwrap();
        let delete = Action::DeleteVolume {
            name: "v1".into(),
            expect: None,
            gone: false,
            force: force.map(|epoch| ForcedDelete {
                expect: Epoch(epoch),
                allocated: Vec::new(),
            }),
        };
        assert_eq!(c.run(delete).await, Ok(Outcome::Changed));
        let told = told(&mut c).await;
        assert_eq!(told, [0, 1, 2, 3, 4, 5].map(|replica| (replica, true)));
    }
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
