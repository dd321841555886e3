//! Tests of volume cloning: one request, which any leader can complete.

use stor_replication::ids::SnapshotId;

use super::*;
use crate::replica::ReplicasObserved;
use crate::snapshot::{
    CloneSpec, CloneVolume, DeleteSnapshot, FailClone, NewSnapshot, Restore, Snapshot, SnapshotPhase,
};
use crate::volume::NewVolume;

fn snap(n: u128) -> SnapshotId {
    SnapshotId(Uuid::from_u128(700 + n))
}

/// The n-th request to clone v1 as v`into`.
fn clone(n: u128, into: u128, replicas: Option<u8>) -> Action {
    Action::CloneVolume(CloneVolume {
        group: Uuid::from_u128(800 + n),
        snapshot: NewSnapshot {
            id: snap(n),
            volume: "v1".into(),
            name: format!("clone-v{into}"),
        },
        into: CloneSpec {
            id: VolumeId(Uuid::from_u128(900 + n)),
            name: format!("v{into}"),
            lineage: Lineage(Uuid::from_u128(950 + n)),
            replicas,
            min_in_sync: None,
            size: None,
            class: None,
            pool: None,
            tags: Vec::new(),
            anti_affinity: None,
            properties: [].into(),
            affinity: None,
        },
    })
}

async fn load_snapshot(c: &mut Catalogue, n: u128) -> Option<Snapshot> {
    snapshot::snapshot(&mut c.conn, snap(n)).await.unwrap()
}

async fn ready(c: &mut Catalogue, n: u128) {
    let change = Change::SnapshotReady {
        expect: View {
            epoch: Epoch(1),
            config: ConfigSeq(0),
        },
        snapshot: snap(n),
        members: vec![ReplicaId(0), ReplicaId(1)],
        copying: Vec::new(),
    };
    row(c.run(super::change(1, change, "k1")).await);
}

/// The restore that the leader proposes for the n-th clone request.
fn restore(n: u128, into: u128) -> Action {
    Action::RestoreSnapshot(Restore {
        new: NewVolume {
            id: VolumeId(Uuid::from_u128(900 + n)),
            ..volume(into)
        },
        snapshot: snap(n),
        sources: vec![Some(ReplicaId(0)), Some(ReplicaId(1))],
        replaces: Vec::new(),
        transfer: false,
        check: Vec::new(),
    })
}

fn delete(n: u128) -> Action {
    Action::DeleteSnapshot(DeleteSnapshot {
        snapshot: snap(n),
        expect: None,
    })
}

async fn attached() -> Catalogue {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    c
}

/// Asserts that repeating the clone request changes nothing.
async fn assert_retry_is_noop(c: &mut Catalogue) {
    assert_eq!(c.run(clone(2, 3, None)).await, Ok(Outcome::Unchanged));
    assert!(load_snapshot(c, 2).await.is_none());
}

#[tokio::test]
async fn clone_request_is_idempotent_at_every_step() {
    let mut c = attached().await;
    assert_eq!(c.run(clone(1, 3, None)).await, Ok(Outcome::Created));
    assert_retry_is_noop(&mut c).await;
    std::assert_matches!(c.run(clone(3, 3, Some(1))).await, Err(Rejected::Exists { .. }));
    ready(&mut c, 1).await;
    assert_retry_is_noop(&mut c).await;
    let pending = load_snapshot(&mut c, 1).await.unwrap();
    assert!(pending.clone.is_some() && !pending.clone_created);
    assert_eq!(c.run(restore(1, 3)).await, Ok(Outcome::Created));
    assert_eq!(c.run(restore(1, 3)).await, Ok(Outcome::Unchanged));
    assert_retry_is_noop(&mut c).await;
    assert!(load_snapshot(&mut c, 1).await.unwrap().clone_created);
    assert!(
        matches!(c.run(delete(1)).await, Err(Rejected::InUse { .. })),
        "the clone is still being created from the snapshot"
    );
    for (node, replica) in [("s1", 0), ("s2", 1)] {
        let created = Action::ReplicasObserved(ReplicasObserved {
            node: node.into(),
            ready: vec![(VolumeId(Uuid::from_u128(901)), ReplicaId(replica))],
            deleted: Vec::new(),
        });
        c.run(created).await.unwrap();
    }
    assert_eq!(c.run(delete(1)).await, Ok(Outcome::Changed));
    assert_retry_is_noop(&mut c).await;
    // An existing volume of that name that is not a clone of v1 is a conflict.
    c.run(Action::CreateVolume(volume(4))).await.unwrap();
    std::assert_matches!(c.run(clone(5, 4, None)).await, Err(Rejected::Exists { .. }));
}

#[tokio::test]
async fn failed_clone_records_its_reason_and_can_be_retried() {
    let mut c = attached().await;
    c.run(clone(1, 3, None)).await.unwrap();
    let fail = |n| {
        Action::FailClone(FailClone {
            snapshot: snap(n),
            reason: "no room".into(),
        })
    };
    assert_eq!(
        c.run(fail(1)).await,
        Ok(Outcome::Unchanged),
        "the snapshot is not ready yet"
    );
    ready(&mut c, 1).await;
    assert_eq!(c.run(fail(1)).await, Ok(Outcome::Changed));
    let failed = load_snapshot(&mut c, 1).await.unwrap();
    assert_eq!(
        (failed.phase, failed.reason.as_str()),
        (SnapshotPhase::Failed, "no room")
    );
    std::assert_matches!(c.run(restore(1, 3)).await, Err(Rejected::State { .. }));
    assert_eq!(
        c.run(clone(2, 3, None)).await,
        Ok(Outcome::Created),
        "another attempt"
    );
    ready(&mut c, 2).await;
    c.run(restore(2, 3)).await.unwrap();
    assert_eq!(
        c.run(fail(2)).await,
        Ok(Outcome::Unchanged),
        "the clone was already created"
    );
}
