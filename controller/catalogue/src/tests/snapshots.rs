//! Tests of snapshots: groups succeed or fail as a unit, and a snapshot is removed with its last replica.
//! Also covers quotas and audit log summaries.

use stor_replication::ids::{Milestone, SnapshotId};
use stor_replication::volume_row::SnapshotFailReason;

use super::fixture::{attached, change_of, create_snapshots, of, ready, view, with_snapshot};
use super::*;
use crate::attachment::Detach;
use crate::pool::DeletePool;
use crate::recovery::NewTimeline;
use crate::snapshot::{
    DeleteSnapshot, Restore, SnapshotPhase, SnapshotReplicaPhase, SnapshotReplicasObserved,
};
use crate::tenant::StoredTenantSpec;
use crate::volume::{
    DeferVolumeDeletion, DeleteVolume, ForcedDelete, GrowVolume, ResizeVolume, VolumePhase, unfinished,
};

async fn load_snapshot(c: &mut Catalogue, id: SnapshotId) -> snapshot::Snapshot {
    snapshot::snapshot(&mut c.conn, id).await.unwrap().unwrap()
}

fn snapshot_replica_deleted(id: SnapshotId, node: &str, replica: u32) -> Action {
    Action::SnapshotReplicasObserved(SnapshotReplicasObserved {
        node: node.into(),
        deleted: vec![(id, ReplicaId(replica))],
        created: Vec::new(),
        lost: Vec::new(),
    })
}

#[tokio::test]
async fn snapshot_is_ready_when_current_engine_reports_it() {
    let mut c = attached().await;
    let before = (c.desired("s1").await, c.desired("k1").await);
    assert_eq!(c.run(create_snapshots(1, "a", &[1])).await, Ok(Outcome::Created));
    assert!(c.desired("s1").await > before.0 && c.desired("k1").await > before.1);
    assert_eq!(
        c.run(create_snapshots(2, "a", &[1])).await,
        Ok(Outcome::Unchanged),
        "a repeated request must change nothing"
    );
    let id = of(1, 1);
    assert_eq!(load_snapshot(&mut c, id).await.phase, SnapshotPhase::Creating);
    let old = View {
        epoch: Epoch(0),
        config: ConfigSeq(0),
    };
    assert!(
        matches!(
            c.run(ready(id, 1, old)).await,
            Err(Rejected::View {
                rejection: Rejection::ViewChanged { .. },
                ..
            })
        ),
        "a report from another epoch must be rejected"
    );
    let incomplete = Change::SnapshotReady {
        expect: view(),
        snapshot: id,
        members: vec![ReplicaId(0)],
        copying: Vec::new(),
    };
    assert!(
        matches!(
            c.run(change_of(1, incomplete)).await,
            Err(Rejected::View {
                rejection: Rejection::SnapshotIncomplete { .. },
                ..
            })
        ),
        "a report that omits an in-sync replica must be rejected"
    );
    row(c.run(ready(id, 1, view())).await);
    let created = load_snapshot(&mut c, id).await;
    assert_eq!(created.phase, SnapshotPhase::Ready);
    assert!(
        created
            .replicas
            .values()
            .all(|copy| copy.phase == SnapshotReplicaPhase::Ready)
    );
    row(c.run(ready(id, 1, view())).await);
    let late = Change::SnapshotFailed {
        expect: Epoch(1),
        snapshot: id,
        reason: SnapshotFailReason::TimedOut,
        replica: None,
    };
    assert!(
        matches!(
            c.run(change_of(1, late)).await,
            Err(Rejected::View {
                rejection: Rejection::NoSuchSnapshot { .. },
                ..
            })
        ),
        "a ready snapshot must not become failed"
    );
    assert_eq!(load_snapshot(&mut c, id).await.phase, SnapshotPhase::Ready);
}

#[tokio::test]
async fn snapshot_group_is_all_or_nothing() {
    let mut c = attached().await;
    c.run(Action::CreateVolume(volume(2))).await.unwrap();
    for (node, replica) in [("s1", 0), ("s2", 1)] {
        c.run(observed(node, 2, replica)).await.unwrap();
    }
    row(c.run(Action::Attach(attach(2, "k1", 0))).await);
    assert_eq!(
        c.run(create_snapshots(1, "a", &[1, 2])).await,
        Ok(Outcome::Created)
    );
    assert!(load_snapshot(&mut c, of(1, 1)).await.awaits_commit());
    assert!(
        matches!(
            c.run(ready(of(1, 1), 1, view())).await,
            Err(Rejected::View {
                rejection: Rejection::NoSuchSnapshot { .. },
                ..
            })
        ),
        "no snapshot may be taken before all volumes are quiesced"
    );
    let commit = |batch| Action::CommitSnapshots {
        group: Uuid::from_u128(batch),
    };
    assert_eq!(c.run(commit(1)).await, Ok(Outcome::Changed));
    row(c.run(ready(of(1, 1), 1, view())).await);
    assert_eq!(load_snapshot(&mut c, of(1, 1)).await.phase, SnapshotPhase::Taken);
    row(c.run(ready(of(1, 2), 2, view())).await);
    for n in [1, 2] {
        assert_eq!(load_snapshot(&mut c, of(1, n)).await.phase, SnapshotPhase::Ready);
    }
    // If one snapshot of a group fails, the one that was already taken fails too.
    assert_eq!(
        c.run(create_snapshots(2, "b", &[1, 2])).await,
        Ok(Outcome::Created)
    );
    assert_eq!(c.run(commit(2)).await, Ok(Outcome::Changed));
    row(c.run(ready(of(2, 1), 1, view())).await);
    let failed = Change::SnapshotFailed {
        expect: Epoch(1),
        snapshot: of(2, 2),
        reason: SnapshotFailReason::NotSupported,
        replica: Some(ReplicaId(1)),
    };
    row(c.run(change_of(2, failed)).await);
    for n in [1, 2] {
        let aborted = load_snapshot(&mut c, of(2, n)).await;
        assert_eq!(aborted.phase, SnapshotPhase::Failed);
        assert!(
            aborted.reason.contains("node s2") && aborted.reason.contains("reflink"),
            "{}",
            aborted.reason
        );
        assert!(
            aborted
                .replicas
                .values()
                .all(|copy| copy.phase == SnapshotReplicaPhase::Deleting)
        );
    }
    // The name can be used again. The failed snapshot is removed with its last replica.
    assert_eq!(c.run(create_snapshots(3, "b", &[1])).await, Ok(Outcome::Created));
    for (node, replica) in [("s1", 0), ("s2", 1)] {
        c.run(snapshot_replica_deleted(of(2, 1), node, replica))
            .await
            .unwrap();
    }
    assert!(snapshot::snapshot(&mut c.conn, of(2, 1)).await.unwrap().is_none());
    let named = snapshot::snapshot_named(&mut c.conn, "v1", "b").await.unwrap();
    assert_eq!(named.unwrap().id, of(3, 1));
}

#[tokio::test]
async fn volume_is_deletable_after_last_snapshot_replica_is_deleted() {
    let mut c = with_snapshot().await;
    let id = of(1, 1);
    let delete = |name: &str| {
        Action::DeleteVolume(DeleteVolume {
            name: name.into(),
            expect: None,
            absent: false,
            force: None,
        })
    };
    std::assert_matches!(c.run(delete("v1")).await, Err(Rejected::InUse { .. }));
    let remove = Action::DeleteSnapshot(DeleteSnapshot {
        snapshot: id,
        expect: None,
    });
    assert_eq!(c.run(remove.clone()).await, Ok(Outcome::Changed));
    assert_eq!(c.run(remove).await, Ok(Outcome::Unchanged));
    assert_eq!(
        c.run(snapshot_replica_deleted(id, "s2", 0)).await,
        Ok(Outcome::Unchanged),
        "replica 0 is on s1"
    );
    c.run(snapshot_replica_deleted(id, "s1", 0)).await.unwrap();
    assert_eq!(load_snapshot(&mut c, id).await.replicas.len(), 1);
    c.run(snapshot_replica_deleted(id, "s2", 1)).await.unwrap();
    assert!(snapshot::snapshot(&mut c.conn, id).await.unwrap().is_none());
    assert_eq!(c.run(delete("v1")).await, Ok(Outcome::Changed));
}

#[tokio::test]
async fn deferred_deletion_keeps_volume_until_snapshots_are_deleted() {
    let mut c = with_snapshot().await;
    let retire = || {
        Action::DeferVolumeDeletion(DeferVolumeDeletion {
            name: "v1".into(),
            expect: None,
        })
    };
    let rejected = |reply: Reply| matches!(reply, Err(Rejected::State { .. } | Rejected::InUse { .. }));
    row(c.run(Action::Attach(attach(1, "k1", 1))).await);
    assert!(
        rejected(c.run(retire()).await),
        "deleting an attached volume must be rejected"
    );
    let detach = Change::Detach {
        expect: Epoch(2),
        clean: true,
        milestone: Milestone(0),
    };
    row(c.run(change_of(1, detach)).await);
    assert_eq!(c.run(retire()).await, Ok(Outcome::Changed));
    assert_eq!(c.run(retire()).await, Ok(Outcome::Unchanged));

    assert!(rejected(c.run(Action::Attach(attach(1, "k1", 2))).await));
    assert!(rejected(c.run(create_snapshots(2, "later", &[1])).await));
    assert!(
        rejected(c.run(Action::CreateVolume(volume(1))).await),
        "the name must still be in use"
    );
    let volume = c.volume("v1").await;
    assert_eq!(volume.phase, VolumePhase::Available, "the replicas must be kept");
    assert_eq!(
        unfinished::unfinished(&mut c.conn)
            .await
            .unwrap()
            .ready_for_deletion
            .first(),
        None
    );

    let remove = Action::DeleteSnapshot(DeleteSnapshot {
        snapshot: of(1, 1),
        expect: None,
    });
    c.run(remove).await.unwrap();
    let to_delete = unfinished::unfinished(&mut c.conn)
        .await
        .unwrap()
        .ready_for_deletion;
    assert_eq!(
        to_delete.len(),
        1,
        "the volume must be deletable once it has no snapshots"
    );
    let delete = Action::DeleteVolume(DeleteVolume {
        name: "v1".into(),
        expect: Some(to_delete[0].row.revision),
        absent: false,
        force: None,
    });
    assert_eq!(c.run(delete).await, Ok(Outcome::Changed));
}

#[tokio::test]
async fn catalogue_restore_fails_pending_snapshot_but_keeps_its_replicas() {
    let mut c = attached().await;
    c.run(create_snapshots(1, "a", &[1])).await.unwrap();
    c.run(Action::BeginTimeline(NewTimeline {
        holds_access: false,
        first_number: None,
        holds_requests: true,
        id: Uuid::from_u128(88),
        backup_index: 9,
        backup_at: "2026-01-01T00:00:00Z".into(),
        ca_certificate: String::new(),
    }))
    .await
    .unwrap();
    let kept = load_snapshot(&mut c, of(1, 1)).await;
    assert_eq!(kept.phase, SnapshotPhase::Failed);
    assert!(
        kept.replicas
            .values()
            .all(|copy| copy.phase == SnapshotReplicaPhase::Ready)
    );
}

#[tokio::test]
async fn volume_or_pool_with_snapshots_cannot_be_deleted() {
    let mut c = with_snapshot().await;
    let force = Action::DeleteVolume(DeleteVolume {
        name: "v1".into(),
        expect: None,
        absent: false,
        force: Some(ForcedDelete {
            expect: Epoch(1),
            allocated: Vec::new(),
        }),
    });
    assert!(
        matches!(c.run(force).await, Err(Rejected::InUse { .. })),
        "a forced delete must be rejected too"
    );
    let pool = |force| {
        Action::DeletePool(DeletePool {
            name: "sp01".into(),
            node: "s1".into(),
            expect: None,
            force,
            unusable_reason: None,
        })
    };
    std::assert_matches!(c.run(pool(false)).await, Err(Rejected::InUse { .. }));
}

/// Builds the engine's report for a copy-on-write snapshot: neither replica's pool supports reflink, so both
/// are still copying.
fn cow_snapshot_started(id: SnapshotId, n: u128) -> Action {
    let change = Change::SnapshotReady {
        expect: view(),
        snapshot: id,
        members: vec![ReplicaId(0), ReplicaId(1)],
        copying: vec![ReplicaId(0), ReplicaId(1)],
    };
    change_of(n, change)
}

fn cow_copy_reported(id: SnapshotId, node: &str, replica: u32, is_complete: bool) -> Action {
    let (mut created, mut lost) = (Vec::new(), Vec::new());
    if is_complete { &mut created } else { &mut lost }.push((id, ReplicaId(replica)));
    Action::SnapshotReplicasObserved(SnapshotReplicasObserved {
        node: node.into(),
        deleted: Vec::new(),
        created,
        lost,
    })
}

#[tokio::test]
async fn cow_snapshot_is_ready_when_every_replica_is_complete() {
    let mut c = attached().await;
    let id = of(1, 1);
    c.run(create_snapshots(1, "a", &[1])).await.unwrap();
    row(c.run(cow_snapshot_started(id, 1)).await);
    assert_eq!(load_snapshot(&mut c, id).await.phase, SnapshotPhase::Taken);
    assert_eq!(
        c.run(cow_copy_reported(id, "s1", 0, true)).await,
        Ok(Outcome::Changed)
    );
    assert_eq!(
        load_snapshot(&mut c, id).await.phase,
        SnapshotPhase::Taken,
        "one complete replica must not make the snapshot ready"
    );
    assert_eq!(
        c.run(cow_copy_reported(id, "s2", 1, true)).await,
        Ok(Outcome::Changed)
    );
    let created = load_snapshot(&mut c, id).await;
    assert_eq!(created.phase, SnapshotPhase::Ready);
    assert!(
        created
            .replicas
            .values()
            .all(|copy| copy.phase == SnapshotReplicaPhase::Ready)
    );
}

#[tokio::test]
async fn cow_snapshot_fails_only_if_no_replica_completes() {
    for other_completes in [true, false] {
        let mut c = attached().await;
        let id = of(1, 1);
        c.run(create_snapshots(1, "a", &[1])).await.unwrap();
        row(c.run(cow_snapshot_started(id, 1)).await);
        c.run(cow_copy_reported(id, "s2", 1, false)).await.unwrap();
        let partial = load_snapshot(&mut c, id).await;
        assert_eq!(
            partial.replicas[&ReplicaId(1)].phase,
            SnapshotReplicaPhase::Deleting
        );
        assert_eq!(partial.phase, SnapshotPhase::Taken);
        c.run(cow_copy_reported(id, "s1", 0, other_completes))
            .await
            .unwrap();
        let finished = load_snapshot(&mut c, id).await;
        if other_completes {
            assert_eq!(
                finished.phase,
                SnapshotPhase::Ready,
                "the snapshot must be ready; its lost replica is rebuilt later"
            );
            c.run(snapshot_replica_deleted(id, "s2", 1)).await.unwrap();
            let volume = c.volume("v1").await;
            assert!(
                load_snapshot(&mut c, id)
                    .await
                    .needs_rebuild(&volume, ReplicaId(1))
            );
        } else {
            assert_eq!(finished.phase, SnapshotPhase::Failed);
            assert!(
                finished.reason.contains("no replica could finish"),
                "{finished:?}"
            );
        }
    }
}

#[tokio::test]
async fn pending_snapshot_is_rejected_after_volume_grows() {
    let mut c = attached().await;
    assert_eq!(c.run(create_snapshots(1, "a", &[1])).await, Ok(Outcome::Created));
    let resize = Action::ResizeVolume(ResizeVolume {
        name: "v1".into(),
        expect: None,
        size: 20 * GIB,
        pools: Vec::new(),
    });
    c.run(resize).await.unwrap();
    let grow = Action::GrowVolume(GrowVolume {
        volume: id(1),
        size: 20 * GIB,
        expect: None,
    });
    row(c.run(grow).await);
    let late = c.run(ready(of(1, 1), 1, view())).await;
    assert!(
        matches!(
            late,
            Err(Rejected::View {
                rejection: Rejection::NoSuchSnapshot { .. },
                ..
            })
        ),
        "the snapshot would be 10 GiB but its replicas larger: {late:?}"
    );
}

#[tokio::test]
async fn tenant_snapshot_quota_is_enforced() {
    let mut c = cluster().await;
    let spec = StoredTenantSpec {
        max_snapshots: Some(2),
        ..tenant("kc1")
    };
    c.run(Action::CreateTenant(spec)).await.unwrap();
    let mut new = volume(1);
    new.spec.tenant = Some("kc1".into());
    c.run(Action::CreateVolume(new)).await.unwrap();
    c.run(observed("s1", 1, 0)).await.unwrap();
    c.run(observed("s2", 1, 1)).await.unwrap();
    assert_eq!(c.run(create_snapshots(1, "a", &[1])).await, Ok(Outcome::Created));
    assert_eq!(c.run(create_snapshots(2, "b", &[1])).await, Ok(Outcome::Created));
    let rejected = c
        .run(create_snapshots(3, "c", &[1]))
        .await
        .unwrap_err()
        .to_string();
    assert!(rejected.contains("2 of 2 snapshots used"), "{rejected}");
    assert_eq!(
        c.run(create_snapshots(2, "b", &[1])).await,
        Ok(Outcome::Unchanged)
    );
}

#[tokio::test]
async fn audit_log_names_the_object_of_each_change() {
    let mut c = with_snapshot().await;
    let unknown = SnapshotId(Uuid::from_u128(9));
    let deletes = |snapshot| {
        Action::DeleteSnapshot(DeleteSnapshot {
            snapshot,
            expect: None,
        })
    };
    let detach = Action::Detach(Detach {
        volume: id(1),
        expect: Epoch(1),
        force: false,
    });
    let restore = Restore {
        new: volume(2),
        snapshot: of(1, 1),
        sources: Vec::new(),
        replaces: Vec::new(),
        transfer: false,
        check: Vec::new(),
    };
    for (action, expected) in [
        (
            create_snapshots(2, "b", &[1, 2]),
            "create-snapshots v1@b v2@b".to_owned(),
        ),
        (deletes(of(1, 1)), "delete-snapshot v1@a".to_owned()),
        (deletes(unknown), format!("delete-snapshot {unknown}")),
        (Action::Attach(attach(1, "k1", 1)), "attach v1 on k1".to_owned()),
        (detach, "detach v1".to_owned()),
        (
            Action::RestoreSnapshot(restore),
            "restore-snapshot v1@a as v2".to_owned(),
        ),
        (
            Action::CreatePool(pool_spec("s1")),
            "create-pool sp01 on s1".to_owned(),
        ),
        (Action::CreateVolume(volume(3)), "create-volume v3".to_owned()),
    ] {
        let summary = audit::Summary::of(&action);
        assert_eq!(summary.change(&mut c.conn).await.unwrap(), expected);
    }
}

#[tokio::test]
async fn new_replica_takes_part_in_a_pending_snapshot() {
    let (mut c, revision) = replicas::with_third_node().await;
    row(c.run(replicas::place_on_s3(revision, Some(0))).await);
    c.run(create_snapshots(1, "a", &[1])).await.unwrap();
    c.run(observed("s3", 1, 2)).await.unwrap();
    let pending = load_snapshot(&mut c, of(1, 1)).await;
    assert_eq!(pending.replicas[&ReplicaId(2)].node, "s3");
}
