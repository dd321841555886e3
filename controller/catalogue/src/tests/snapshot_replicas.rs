//= docs/dev/replication.md#S6
//= docs/dev/replication.md#S7
//! Tests of snapshot replicas: a missing one is rebuilt, and a surplus one is kept until every volume replica
//! has its own.

use stor_replication::ids::{Milestone, SnapshotId};

use super::replicas::place_on_s3;
use super::*;
use crate::node::NodeKind;
use crate::pool::DeletePool;
use crate::recovery::{FoundSnapshotReplica, NewTimeline};
use crate::replica::RemoveReplica;
use crate::snapshot::{
    CreateSnapshots, DropSnapshotReplica, NewSnapshot, RebuildSnapshotReplica, Snapshot, SnapshotPhase,
    SnapshotReplicaPhase, SnapshotReplicasObserved,
};

fn snap() -> SnapshotId {
    SnapshotId(Uuid::from_u128(501))
}

fn view(config: u64) -> View {
    View {
        epoch: Epoch(1),
        config: ConfigSeq(config),
    }
}

async fn apply_change(c: &mut Catalogue, requested: Change) {
    row(c.run(change(1, requested, "k1")).await);
}

async fn remove(c: &mut Catalogue, member: u32, config: u64, reason: EjectReason) {
    let members = vec![(ReplicaId(member), reason)];
    let expect = view(config);
    let milestone = Milestone(0);
    apply_change(
        c,
        Change::Remove {
            expect,
            members,
            milestone,
        },
    )
    .await;
}

async fn add(c: &mut Catalogue, member: u32, config: u64) {
    let (expect, member) = (view(config), ReplicaId(member));
    apply_change(
        c,
        Change::Add {
            expect,
            member,
            size: None,
        },
    )
    .await;
}

/// Creates snapshot v1@a on `members`, at membership version `config`.
async fn create_snapshot(c: &mut Catalogue, members: &[u32], config: u64) {
    let create = Action::CreateSnapshots(CreateSnapshots {
        group: Uuid::from_u128(1),
        snapshots: vec![NewSnapshot {
            id: snap(),
            volume: "v1".into(),
            name: "a".into(),
        }],
        freeze: false,
    });
    assert_eq!(c.run(create).await, Ok(Outcome::Created));
    let members = members.iter().copied().map(ReplicaId).collect();
    let (expect, snapshot) = (view(config), snap());
    apply_change(
        c,
        Change::SnapshotReady {
            expect,
            snapshot,
            members,
            copying: Vec::new(),
        },
    )
    .await;
}

async fn load_snapshot(c: &mut Catalogue) -> Snapshot {
    snapshot::snapshot(&mut c.conn, snap()).await.unwrap().unwrap()
}

/// The replica number, node and phase of each snapshot replica.
async fn snapshot_replicas(c: &mut Catalogue) -> Vec<(u32, String, SnapshotReplicaPhase)> {
    let all = load_snapshot(c).await.replicas.into_iter();
    all.map(|(replica, copy)| (replica.0, copy.node, copy.phase))
        .collect()
}

fn at(replica: u32, node: &str, phase: SnapshotReplicaPhase) -> (u32, String, SnapshotReplicaPhase) {
    (replica, node.to_owned(), phase)
}

fn rebuild(replica: u32) -> Action {
    Action::RebuildSnapshotReplica(RebuildSnapshotReplica {
        snapshot: snap(),
        replica: ReplicaId(replica),
    })
}

fn drop_snapshot_replica(replica: u32) -> Action {
    Action::DropSnapshotReplica(DropSnapshotReplica {
        snapshot: snap(),
        replica: ReplicaId(replica),
    })
}

fn report(node: &str, deleted: &[u32], created: &[u32]) -> Action {
    let of = |all: &[u32]| all.iter().map(|replica| (snap(), ReplicaId(*replica))).collect();
    Action::SnapshotReplicasObserved(SnapshotReplicasObserved {
        node: node.into(),
        deleted: of(deleted),
        created: of(created),
        lost: Vec::new(),
    })
}

fn lost(node: &str, replica: u32) -> Action {
    Action::SnapshotReplicasObserved(SnapshotReplicasObserved {
        node: node.into(),
        deleted: Vec::new(),
        created: Vec::new(),
        lost: vec![(snap(), ReplicaId(replica))],
    })
}

async fn is_misplaced(c: &mut Catalogue) -> bool {
    let found = snapshot::snapshots(
        &mut c.conn,
        snapshot::SnapshotFilter::Misplaced(&[id(1).to_string()]),
    )
    .await
    .unwrap();
    !found.is_empty()
}

/// v1 attached on k1, and a third node with a pool.
async fn attached() -> Catalogue {
    let mut c = with_volume().await;
    c.run(node("s3", NodeKind::Storage)).await.unwrap();
    c.run(Action::CreatePool(pool_spec("s3"))).await.unwrap();
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    c
}

/// Moves replica 1 to s3, where it becomes replica 2. `config` is the volume's current membership version.
async fn move_replica(c: &mut Catalogue, revision: u64, config: u64) {
    row(c.run(place_on_s3(revision, Some(1))).await);
    c.run(observed("s3", 1, 2)).await.unwrap();
    add(c, 2, config).await;
    c.remove_replaced("v1").await;
    remove(c, 1, config + 1, EjectReason::Operator).await;
}

#[tokio::test]
async fn snapshot_replica_is_rebuilt_after_an_offline_replica_resyncs() {
    use SnapshotReplicaPhase::{Creating, Deleting, Ready};
    let mut c = attached().await;
    remove(&mut c, 1, 0, EjectReason::Unreachable).await;
    create_snapshot(&mut c, &[0], 1).await;
    // The offline replica may hold data from an aborted attempt.
    assert_eq!(
        snapshot_replicas(&mut c).await,
        [at(0, "s1", Ready), at(1, "s2", Deleting)]
    );
    assert_eq!(
        c.run(rebuild(1)).await,
        Ok(Outcome::Unchanged),
        "the leftover must be deleted first"
    );
    c.run(report("s2", &[1], &[])).await.unwrap();
    assert_eq!(snapshot_replicas(&mut c).await, [at(0, "s1", Ready)]);
    assert!(!is_misplaced(&mut c).await);
    assert!(
        matches!(c.run(rebuild(1)).await, Err(Rejected::State { .. })),
        "the replica is not in sync"
    );
    add(&mut c, 1, 1).await;
    assert!(is_misplaced(&mut c).await);
    let before = c.desired("s2").await;
    assert_eq!(c.run(rebuild(1)).await, Ok(Outcome::Changed));
    assert!(c.desired("s2").await > before, "the node's desired state changes");
    assert_eq!(
        snapshot_replicas(&mut c).await,
        [at(0, "s1", Ready), at(1, "s2", Creating)]
    );
    assert_eq!(c.run(rebuild(1)).await, Ok(Outcome::Unchanged));
    std::assert_matches!(c.run(drop_snapshot_replica(1)).await, Err(Rejected::State { .. }));
    assert_eq!(
        c.run(report("s1", &[], &[1])).await,
        Ok(Outcome::Unchanged),
        "a report from another node is ignored"
    );
    assert!(
        is_misplaced(&mut c).await,
        "the rebuild has not been reported yet"
    );
    assert_eq!(c.run(report("s2", &[], &[1])).await, Ok(Outcome::Changed));
    assert_eq!(
        snapshot_replicas(&mut c).await,
        [at(0, "s1", Ready), at(1, "s2", Ready)]
    );
    assert!(!is_misplaced(&mut c).await);
}

#[tokio::test]
async fn old_snapshot_replica_stays_until_every_replica_has_one() {
    use SnapshotReplicaPhase::{Creating, Deleting, Ready};
    let mut c = attached().await;
    let revision = c.index - 1;
    create_snapshot(&mut c, &[0, 1], 0).await;
    move_replica(&mut c, revision, 0).await;
    let old = [at(0, "s1", Ready), at(1, "s2", Ready)];
    assert_eq!(
        snapshot_replicas(&mut c).await,
        old,
        "a snapshot replica outlives its volume replica"
    );
    for replica in [0, 1] {
        let rejected = c.run(drop_snapshot_replica(replica)).await;
        assert!(
            matches!(rejected, Err(Rejected::State { .. })),
            "{replica}: {rejected:?}"
        );
    }
    assert_eq!(c.run(rebuild(2)).await, Ok(Outcome::Changed));
    assert!(
        matches!(c.run(drop_snapshot_replica(1)).await, Err(Rejected::State { .. })),
        "the rebuild is not complete"
    );
    c.run(report("s3", &[], &[2])).await.unwrap();
    assert!(is_misplaced(&mut c).await);
    assert_eq!(c.run(drop_snapshot_replica(1)).await, Ok(Outcome::Changed));
    assert!(
        matches!(c.run(drop_snapshot_replica(0)).await, Err(Rejected::State { .. })),
        "its volume replica still exists"
    );
    assert_eq!(
        snapshot_replicas(&mut c).await,
        [at(0, "s1", Ready), at(1, "s2", Deleting), at(2, "s3", Ready)]
    );
    c.run(report("s2", &[1], &[])).await.unwrap();
    assert_eq!(
        snapshot_replicas(&mut c).await,
        [at(0, "s1", Ready), at(2, "s3", Ready)]
    );
    assert!(!is_misplaced(&mut c).await);
    // An incomplete snapshot replica can be dropped as soon as its volume replica is removed.
    remove(&mut c, 2, 2, EjectReason::Unreachable).await;
    let drop = Action::RemoveReplica(RemoveReplica {
        volume: id(1),
        replica: ReplicaId(2),
    });
    row(c.run(drop).await);
    sqlx::query("UPDATE snapshot_copies SET phase = 'creating' WHERE replica = 2")
        .execute(&mut c.conn)
        .await
        .unwrap();
    assert_eq!(snapshot_replicas(&mut c).await[1], at(2, "s3", Creating));
    assert_eq!(c.run(drop_snapshot_replica(2)).await, Ok(Outcome::Changed));
}

#[tokio::test]
async fn lost_snapshot_replica_is_removed_and_rebuilt() {
    use SnapshotReplicaPhase::{Creating, Deleting, Ready};
    let mut c = attached().await;
    c.init(Uuid::from_u128(5)).await;
    create_snapshot(&mut c, &[0, 1], 0).await;
    assert_eq!(
        c.run(lost("s1", 1)).await,
        Ok(Outcome::Unchanged),
        "a report from another node is ignored"
    );
    assert_eq!(c.run(lost("s2", 1)).await, Ok(Outcome::Changed));
    assert_eq!(
        snapshot_replicas(&mut c).await,
        [at(0, "s1", Ready), at(1, "s2", Deleting)]
    );
    c.run(report("s2", &[1], &[])).await.unwrap();
    assert_eq!(snapshot_replicas(&mut c).await, [at(0, "s1", Ready)]);
    // The volume replica next to the last snapshot replica leaves the in-sync set. The remaining one has
    // none.
    remove(&mut c, 0, 0, EjectReason::Operator).await;
    let rejected = c.run(drop_snapshot_replica(0)).await;
    assert!(matches!(rejected, Err(Rejected::State { .. })), "{rejected:?}");
    assert!(is_misplaced(&mut c).await);
    assert_eq!(c.run(rebuild(1)).await, Ok(Outcome::Changed));
    assert_eq!(
        snapshot_replicas(&mut c).await,
        [at(0, "s1", Ready), at(1, "s2", Creating)]
    );
    assert_eq!(
        c.run(lost("s2", 1)).await,
        Ok(Outcome::Unchanged),
        "a late report is ignored"
    );
    c.run(report("s2", &[], &[1])).await.unwrap();
    assert_eq!(
        snapshot_replicas(&mut c).await,
        [at(0, "s1", Ready), at(1, "s2", Ready)]
    );
}

#[tokio::test]
async fn snapshot_fails_when_its_last_replica_is_lost() {
    let mut c = attached().await;
    create_snapshot(&mut c, &[0, 1], 0).await;
    for (node, replica) in [("s1", 0), ("s2", 1)] {
        assert_eq!(load_snapshot(&mut c).await.phase, SnapshotPhase::Ready);
        assert_eq!(c.run(lost(node, replica)).await, Ok(Outcome::Changed));
    }
    let failed = load_snapshot(&mut c).await;
    assert_eq!(failed.phase, SnapshotPhase::Failed);
    assert!(failed.reason.contains("missing"), "{failed:?}");
}

#[tokio::test]
async fn abandoning_the_last_snapshot_replica_needs_force_and_is_reported() {
    let mut c = attached().await;
    let revision = c.index - 1;
    remove(&mut c, 0, 0, EjectReason::Unreachable).await;
    create_snapshot(&mut c, &[1], 1).await;
    c.run(report("s1", &[0], &[])).await.unwrap();
    add(&mut c, 0, 1).await;
    move_replica(&mut c, revision, 2).await;
    c.run(replica_removed("s2", 1, 1)).await.unwrap();
    assert_eq!(
        snapshot_replicas(&mut c).await,
        [at(1, "s2", SnapshotReplicaPhase::Ready)]
    );
    let pool = |force| {
        Action::DeletePool(DeletePool {
            name: "sp01".into(),
            node: "s2".into(),
            expect: None,
            force,
            unusable_reason: None,
        })
    };
    std::assert_matches!(c.run(pool(false)).await, Err(Rejected::InUse { .. }));
    assert_eq!(c.run(pool(true)).await, Ok(Outcome::Changed));
    let lost = load_snapshot(&mut c).await;
    assert_eq!(lost.phase, SnapshotPhase::Failed);
    assert!(
        lost.reason.contains("node s2") && lost.replicas.is_empty(),
        "{lost:?}"
    );
    let events = event::events(&mut c.conn, 0, 1000).await.unwrap();
    assert!(events.iter().any(|event| event.kind == "snapshot-lost"));
    std::assert_matches!(c.run(rebuild(2)).await, Err(Rejected::State { .. }));
}

#[tokio::test]
async fn snapshot_rebuild_may_have_ended_after_the_catalogue_backup() {
    let mut c = attached().await;
    remove(&mut c, 1, 0, EjectReason::Unreachable).await;
    create_snapshot(&mut c, &[0], 1).await;
    c.run(report("s2", &[1], &[])).await.unwrap();
    add(&mut c, 1, 1).await;
    c.run(rebuild(1)).await.unwrap();
    let timeline = NewTimeline {
        holds_access: false,
        first_number: None,
        holds_requests: true,
        id: Uuid::from_u128(88),
        backup_index: 9,
        backup_at: "2026-01-01T00:00:00Z".into(),
        ca_certificate: String::new(),
    };
    c.run(Action::BeginTimeline(timeline)).await.unwrap();
    let kept = load_snapshot(&mut c).await;
    assert_eq!(kept.phase, SnapshotPhase::Ready);
    assert_eq!(kept.replicas[&ReplicaId(1)].phase, SnapshotReplicaPhase::Creating);

    let volumes = vec![(kept.volume, view(2))];
    assert_eq!(
        c.run(Action::MarkVerified { volumes }).await,
        Ok(Outcome::Changed)
    );
    assert_eq!(c.run(lost("s1", 0)).await, Ok(Outcome::Changed));
    let kept = load_snapshot(&mut c).await;
    assert_eq!(kept.phase, SnapshotPhase::Ready);
    assert_eq!(kept.replicas[&ReplicaId(1)].phase, SnapshotReplicaPhase::Ready);
    // The rebuild had not ended after all.
    assert_eq!(c.run(lost("s2", 1)).await, Ok(Outcome::Changed));
    assert_eq!(load_snapshot(&mut c).await.phase, SnapshotPhase::Failed);
}

#[tokio::test]
async fn adoption_records_only_snapshot_replicas_that_a_rebuild_has_made() {
    let mut c = attached().await;
    let revision = c.index - 1;
    move_replica(&mut c, revision, 0).await;
    c.run(replica_removed("s2", 1, 1)).await.unwrap();
    create_snapshot(&mut c, &[0, 2], 2).await;
    let found = |snapshot, replica, pool: &str| FoundSnapshotReplica {
        snapshot,
        replica: ReplicaId(replica),
        node: "s2".into(),
        pool: pool.into(),
    };
    let mut adoption = lock_for_adoption(&mut c).await;
    adoption.snapshot_replicas = vec![
        found(snap(), 7, "sp01"),
        // The catalogue has given up the first number, and knows the second on another node.
        found(snap(), 1, "sp01"),
        found(snap(), 2, "sp01"),
        found(snap(), 8, "unknown"),
        found(SnapshotId(Uuid::from_u128(502)), 9, "sp01"),
    ];
    c.run(Action::AdoptVolume(adoption)).await.unwrap();
    let ready = |(replica, node)| at(replica, node, SnapshotReplicaPhase::Ready);
    assert_eq!(
        snapshot_replicas(&mut c).await,
        [(0, "s1"), (2, "s3"), (7, "s2")].map(ready)
    );
}
