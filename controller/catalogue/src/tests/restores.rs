//! Volumes that begin as a snapshot.

use super::fixture::{of, with_snapshot};
use super::*;
use crate::snapshot;

#[tokio::test]
async fn a_volume_begins_as_a_snapshot() {
    let mut c = with_snapshot().await;
    let id = of(1, 1);
    let restore = |copies: Vec<Option<ReplicaId>>| {
        Action::RestoreSnapshot(Restore {
            new: volume(3),
            snapshot: id,
            copies,
            replaces: Vec::new(),
            transfer: false,
        })
    };
    assert!(
        matches!(
            c.run(restore(vec![Some(ReplicaId(1)), None])).await,
            Err(Refused::PlacementStale { .. })
        ),
        "that copy is on the other node"
    );
    let some = restore(vec![Some(ReplicaId(0)), None]);
    assert_eq!(c.run(some.clone()).await, Ok(Outcome::Created));
    assert_eq!(c.run(some).await, Ok(Outcome::Unchanged));
    let sources = snapshot::sources_on(&mut c.conn, "s1").await.unwrap();
    assert_eq!(
        (sources.len(), sources[0].snapshot, sources[0].replica),
        (1, id, ReplicaId(0))
    );
    assert!(snapshot::sources_on(&mut c.conn, "s2").await.unwrap().is_empty());
    let remove = Action::DeleteSnapshot {
        snapshot: id,
        expect: None,
    };
    assert!(matches!(c.run(remove.clone()).await, Err(Refused::InUse { .. })));
    // The one that gets everything from the first is not waited for.
    c.run(observed("s1", 3, 0)).await.unwrap();
    let made = c.volume("v3").await;
    assert_eq!(made.phase, VolumePhase::Available);
    assert_eq!(made.row.in_sync().collect::<Vec<_>>(), [ReplicaId(0)]);
    assert_eq!(
        c.run(remove).await,
        Ok(Outcome::Changed),
        "it shares blocks and needs no snapshot"
    );
}

/// Where its rules want none of the copies, it begins at one all the same.
#[tokio::test]
async fn a_volume_of_a_snapshot_leaves_the_copy_it_began_as() {
    let mut c = with_snapshot().await;
    let restore = Action::RestoreSnapshot(Restore {
        new: volume(3),
        snapshot: of(1, 1),
        copies: vec![None, Some(ReplicaId(1))],
        replaces: vec![Some(ReplicaId(1)), None],
        transfer: false,
    });
    assert_eq!(c.run(restore).await, Ok(Outcome::Created));
    c.run(observed("s2", 3, 1)).await.unwrap();
    c.run(observed("s1", 3, 0)).await.unwrap();
    assert_eq!(c.volume("v3").await.row.in_sync().count(), 1);
    let view = row(c.run(Action::Attach(attach(3, "k1", 0))).await).view;
    let caught_up = Change::Add {
        expect: view,
        member: ReplicaId(0),
        size: None,
    };
    row(c.run(change(3, caught_up, "k1")).await);
    let made = c.volume("v3").await.row;
    assert!(made.replicas[&ReplicaId(1)].leaving && !made.replicas[&ReplicaId(0)].leaving);
}

#[tokio::test]
async fn a_volume_of_a_snapshot_may_be_larger_and_not_smaller() {
    let mut c = with_snapshot().await;
    let restore = |n, size| {
        Action::RestoreSnapshot(Restore {
            new: NewVolume {
                wish: wish(size),
                ..volume(n)
            },
            snapshot: of(1, 1),
            copies: vec![Some(ReplicaId(0)), Some(ReplicaId(1))],
            replaces: Vec::new(),
            transfer: false,
        })
    };
    assert_eq!(c.run(restore(3, 20 * GIB)).await, Ok(Outcome::Created));
    assert_eq!(c.volume("v3").await.row.size, 20 * GIB);
    assert_eq!(c.run(restore(3, 20 * GIB)).await, Ok(Outcome::Unchanged));
    assert!(matches!(
        c.run(restore(3, 10 * GIB)).await,
        Err(Refused::Exists { .. })
    ));
    assert!(matches!(
        c.run(restore(4, GIB)).await,
        Err(Refused::PlacementStale { .. })
    ));
}

#[tokio::test]
async fn a_restore_elsewhere_keeps_a_copy_there_until_its_replica_is_created() {
    let mut c = with_snapshot().await;
    c.run(node("s3", NodeKind::Storage)).await.unwrap();
    c.run(Action::CreatePool(pool_wish("s3"))).await.unwrap();
    let placement = Placement {
        node: "s3".into(),
        pool: "sp01".into(),
        pool_revision: c.index,
        promise_limit: u64::MAX,
    };
    for n in [3, 4] {
        let restore = Action::RestoreSnapshot(Restore {
            new: NewVolume {
                placements: vec![placement.clone()],
                ..volume(n)
            },
            snapshot: of(1, 1),
            copies: Vec::new(),
            replaces: Vec::new(),
            transfer: true,
        });
        assert_eq!(c.run(restore).await, Ok(Outcome::Created));
    }
    let sources = snapshot::sources_on(&mut c.conn, "s3").await.unwrap();
    let sources: Vec<_> = sources.iter().map(|source| source.replica).collect();
    assert_eq!(sources, [ReplicaId(2); 2], "one copy serves both");
    let drop_copy = Action::DropCopy {
        snapshot: of(1, 1),
        replica: ReplicaId(2),
    };
    for n in [3, 4] {
        assert!(matches!(
            c.run(drop_copy.clone()).await,
            Err(Refused::InUse { .. })
        ));
        c.run(observed("s3", n, 0)).await.unwrap();
    }
    assert_eq!(c.run(drop_copy).await, Ok(Outcome::Changed));
    let add = Action::PlaceReplica {
        volume: id(1),
        placement,
        replaces: None,
    };
    c.run(add).await.unwrap();
    let replicas = c.volume("v1").await.row.replicas;
    assert!(
        replicas.contains_key(&ReplicaId(3)),
        "the copy's number is not reused"
    );
}

#[tokio::test]
async fn a_restore_is_placed_again_only_until_the_volume_is_usable() {
    let mut c = with_snapshot().await;
    let restore = |copies: [Option<u32>; 2], replaces: [Option<u32>; 2]| Restore {
        new: volume(3),
        snapshot: of(1, 1),
        copies: copies.map(|copy| copy.map(ReplicaId)).into(),
        replaces: replaces.map(|old| old.map(ReplicaId)).into(),
        transfer: false,
    };
    let retry = |expect| Action::RetryRestore {
        restore: restore([None, Some(1)], [Some(1), None]),
        expect,
    };
    let first = Action::RestoreSnapshot(restore([Some(0), Some(1)], [None, None]));
    c.run(first).await.unwrap();
    let created = c.index;
    assert_eq!(c.run(retry(created)).await, Ok(Outcome::Changed));
    assert!(matches!(
        c.run(retry(created)).await,
        Err(Refused::Revision { .. })
    ));
    let placed = c.volume("v3").await;
    assert_eq!(placed.row.in_sync().collect::<Vec<_>>(), [ReplicaId(3)]);
    assert_eq!(placed.places[&ReplicaId(2)].replaces, Some(ReplicaId(3)));
    assert_eq!(load::tombstones(&mut c.conn, None).await.unwrap().len(), 2);

    c.run(observed("s2", 3, 3)).await.unwrap();
    let usable = c.volume("v3").await.row.revision;
    assert!(matches!(c.run(retry(usable)).await, Err(Refused::State { .. })));
}
