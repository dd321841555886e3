//! Tests of restoring a snapshot into a new volume.

use super::fixture::{of, with_snapshot};
use super::*;
use crate::node::NodeKind;
use crate::replica::PlaceReplica;
use crate::snapshot::{DeleteSnapshot, DropSnapshotReplica, Restore, RetryRestore};
use crate::volume::{NewVolume, Placement, VolumePhase};

#[tokio::test]
async fn volume_is_restored_from_a_snapshot() {
    let mut c = with_snapshot().await;
    let id = of(1, 1);
    let restore = |copies: Vec<Option<ReplicaId>>| {
        Action::RestoreSnapshot(Restore {
            new: volume(3),
            snapshot: id,
            sources: copies,
            replaces: Vec::new(),
            transfer: false,
            check: Vec::new(),
        })
    };
    assert!(
        matches!(
            c.run(restore(vec![Some(ReplicaId(1)), None])).await,
            Err(Rejected::PlacementStale { .. })
        ),
        "snapshot replica 1 is on the other node"
    );
    let partial = restore(vec![Some(ReplicaId(0)), None]);
    assert_eq!(c.run(partial.clone()).await, Ok(Outcome::Created));
    assert_eq!(c.run(partial).await, Ok(Outcome::Unchanged));
    let sources = snapshot::sources_on(&mut c.conn, "s1").await.unwrap();
    assert_eq!(
        (sources.len(), sources[0].snapshot, sources[0].replica),
        (1, id, ReplicaId(0))
    );
    assert_eq!(
        snapshot::sources_on(&mut c.conn, "s2").await.unwrap().first(),
        None
    );
    let remove = Action::DeleteSnapshot(DeleteSnapshot {
        snapshot: id,
        expect: None,
    });
    std::assert_matches!(c.run(remove.clone()).await, Err(Rejected::InUse { .. }));
    // The volume does not wait for the second replica, which is resynced in full from the first.
    c.run(observed("s1", 3, 0)).await.unwrap();
    let restored = c.volume("v3").await;
    assert_eq!(restored.phase, VolumePhase::Available);
    assert_eq!(restored.row.in_sync().collect::<Vec<_>>(), [ReplicaId(0)]);
    assert_eq!(
        c.run(remove).await,
        Ok(Outcome::Changed),
        "the restored volume shares the blocks and no longer needs the snapshot"
    );
}

/// If the placement rules exclude every node that holds a snapshot replica, the volume still starts on one of
/// those nodes and then moves.
#[tokio::test]
async fn restored_volume_moves_off_its_initial_snapshot_replica() {
    let mut c = with_snapshot().await;
    let restore = Action::RestoreSnapshot(Restore {
        new: volume(3),
        snapshot: of(1, 1),
        sources: vec![None, Some(ReplicaId(1))],
        replaces: vec![Some(ReplicaId(1)), None],
        transfer: false,
        check: Vec::new(),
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
    c.remove_replaced("v3").await;
    let restored = c.volume("v3").await.row;
    assert!(
        restored.replicas[&ReplicaId(1)].pending_removal && !restored.replicas[&ReplicaId(0)].pending_removal
    );
}

#[tokio::test]
async fn restored_volume_may_be_larger_but_not_smaller() {
    let mut c = with_snapshot().await;
    let restore = |n, size| {
        Action::RestoreSnapshot(Restore {
            new: NewVolume {
                spec: volume_spec(size),
                ..volume(n)
            },
            snapshot: of(1, 1),
            sources: vec![Some(ReplicaId(0)), Some(ReplicaId(1))],
            replaces: Vec::new(),
            transfer: false,
            check: Vec::new(),
        })
    };
    assert_eq!(c.run(restore(3, 20 * GIB)).await, Ok(Outcome::Created));
    assert_eq!(c.volume("v3").await.row.size, 20 * GIB);
    assert_eq!(c.run(restore(3, 20 * GIB)).await, Ok(Outcome::Unchanged));
    std::assert_matches!(c.run(restore(3, 10 * GIB)).await, Err(Rejected::Exists { .. }));
    std::assert_matches!(c.run(restore(4, GIB)).await, Err(Rejected::PlacementStale { .. }));
}

#[tokio::test]
async fn remote_restore_keeps_snapshot_replica_until_replica_is_created() {
    let mut c = with_snapshot().await;
    c.run(node("s3", NodeKind::Storage)).await.unwrap();
    c.run(Action::CreatePool(pool_spec("s3"))).await.unwrap();
    let placement = Placement {
        node: "s3".into(),
        pool: "sp01".into(),
        pool_revision: c.index,
        provision_limit: u64::MAX,
    };
    for n in [3, 4] {
        let restore = Action::RestoreSnapshot(Restore {
            new: NewVolume {
                placements: vec![placement.clone()],
                ..volume(n)
            },
            snapshot: of(1, 1),
            sources: Vec::new(),
            replaces: Vec::new(),
            transfer: true,
            check: Vec::new(),
        });
        assert_eq!(c.run(restore).await, Ok(Outcome::Created));
    }
    let sources = snapshot::sources_on(&mut c.conn, "s3").await.unwrap();
    let sources: Vec<_> = sources.iter().map(|source| source.replica).collect();
    assert_eq!(
        sources,
        [ReplicaId(2); 2],
        "both restores must use the same snapshot replica"
    );
    let drop_copy = Action::DropSnapshotReplica(DropSnapshotReplica {
        snapshot: of(1, 1),
        replica: ReplicaId(2),
    });
    for n in [3, 4] {
        std::assert_matches!(c.run(drop_copy.clone()).await, Err(Rejected::InUse { .. }));
        c.run(observed("s3", n, 0)).await.unwrap();
    }
    assert_eq!(c.run(drop_copy).await, Ok(Outcome::Changed));
    let add = Action::PlaceReplica(PlaceReplica {
        volume: id(1),
        placement,
        replaces: None,
    });
    c.run(add).await.unwrap();
    let replicas = c.volume("v1").await.row.replicas;
    assert!(
        replicas.contains_key(&ReplicaId(3)),
        "the id of the snapshot replica must not be reused"
    );
}

#[tokio::test]
async fn restore_can_be_retried_only_until_volume_is_available() {
    let mut c = with_snapshot().await;
    let restore = |copies: [Option<u32>; 2], replaces: [Option<u32>; 2]| Restore {
        new: volume(3),
        snapshot: of(1, 1),
        sources: copies.map(|copy| copy.map(ReplicaId)).into(),
        replaces: replaces.map(|old| old.map(ReplicaId)).into(),
        transfer: false,
        check: Vec::new(),
    };
    let retry = |expect| {
        Action::RetryRestore(RetryRestore {
            restore: restore([None, Some(1)], [Some(1), None]),
            expect,
        })
    };
    let first = Action::RestoreSnapshot(restore([Some(0), Some(1)], [None, None]));
    c.run(first).await.unwrap();
    let created = c.index;
    assert_eq!(c.run(retry(created)).await, Ok(Outcome::Changed));
    std::assert_matches!(c.run(retry(created)).await, Err(Rejected::Revision { .. }));
    let placed = c.volume("v3").await;
    assert_eq!(placed.row.in_sync().collect::<Vec<_>>(), [ReplicaId(3)]);
    assert_eq!(placed.locations[&ReplicaId(2)].replaces, Some(ReplicaId(3)));
    assert_eq!(replica::tombstones(&mut c.conn, None).await.unwrap().len(), 2);

    c.run(observed("s2", 3, 3)).await.unwrap();
    let usable = c.volume("v3").await.row.revision;
    std::assert_matches!(c.run(retry(usable)).await, Err(Rejected::State { .. }));
}
