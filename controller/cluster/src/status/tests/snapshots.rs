//! Snapshots and their copies.

use stor_catalogue::command::Leaving;
use stor_catalogue::snapshot::{Copy, CopyPhase, Snapshot, SnapshotPhase};
use stor_proto::satellite::{SnapshotCopyState, SnapshotCopyStatus};
use stor_replication::ids::SnapshotId;

use super::*;
use crate::placement::evacuation::{Fate, Step};

/// Snapshot db1@a, which s1 has and s2 is to get.
fn held() -> Snapshot {
    let copy = |node: &str, phase| Copy {
        node: node.into(),
        pool: "sp01".into(),
        phase,
    };
    Snapshot {
        id: SnapshotId(Uuid::from_u128(5)),
        volume: id(),
        volume_name: "db1".into(),
        name: "a".into(),
        size: 4096,
        phase: SnapshotPhase::Ready,
        reason: String::new(),
        batch: Uuid::from_u128(6),
        batch_size: 1,
        go: true,
        queued: 1,
        created: String::new(),
        revision: 1,
        clone: None,
        clone_made: false,
        copies: BTreeMap::from([
            (ReplicaId(0), copy("s1", CopyPhase::Ready)),
            (ReplicaId(1), copy("s2", CopyPhase::Creating)),
        ]),
        tenant: None,
    }
}

/// What s2 tells of its copy.
fn told(state: SnapshotCopyState) -> SnapshotCopyStatus {
    SnapshotCopyStatus {
        volume_id: id().to_string(),
        snapshot_id: held().id.to_string(),
        replica: 1,
        state: state.into(),
        ..SnapshotCopyStatus::default()
    }
}

#[test]
fn a_node_that_can_not_be_emptied_says_what_is_in_the_way() {
    let snapshot = held();
    let mut cluster = Cluster::new();
    let mut drained = node_row("s1", Some("0.1.0"));
    drained.leaving = Some(Leaving::Drain);
    let obstacle = |cluster: &Cluster, emptying: &[Step]| {
        let seen = cluster.seen();
        let status = status::status(status::Facts {
            cluster_id: "id".into(),
            controllers: Vec::new(),
            nodes: &[],
            pools: &[],
            rows: &[],
            volumes: &[],
            tombstones: &[],
            snapshots: std::slice::from_ref(&snapshot),
            seen: &seen,
            node_rows: std::slice::from_ref(&drained),
            emptying,
            history: None,
            authority: None,
        });
        let mut checks = status.checks.into_iter();
        checks
            .find(|check| check.code == "NODE_NOT_EMPTIED")
            .map(|check| check.message)
    };
    assert_eq!(obstacle(&cluster, &[]), None, "it is under way");
    cluster.s2.snapshots = vec![SnapshotCopyStatus {
        error: "s1 can't read it".into(),
        ..told(SnapshotCopyState::Failed)
    }];
    assert_eq!(
        obstacle(&cluster, &[]).unwrap(),
        "node s1 is to be emptied, and can't let go of the copy of snapshot db1@a (none can be made on s2: s1 can't read it)"
    );
    let stuck = Step {
        volume: "db1".into(),
        replica: ReplicaId(0),
        node: "s1".into(),
        fate: Fate::Stuck("s3: is full".into()),
    };
    let both = obstacle(&cluster, &[stuck]).unwrap();
    assert!(
        both.contains("the replica of volume db1 (s3: is full); the copy of"),
        "{both}"
    );
}

#[test]
fn what_a_copy_has_to_itself_is_nothing_only_if_its_node_says_so() {
    let mut cluster = Cluster::new();
    let mut own = |own_unknown| {
        cluster.s2.snapshots = vec![SnapshotCopyStatus {
            allocated_bytes: 4096,
            own_unknown,
            ..told(SnapshotCopyState::There)
        }];
        let shown = status::snapshot(&held(), Some(&volume()), &cluster.seen());
        shown
            .copies
            .last()
            .map(|copy| (copy.allocated_bytes, copy.own_bytes))
    };
    assert_eq!(own(false), Some((Some(4096), Some(0))));
    assert_eq!(own(true), Some((Some(4096), None)));
}
