//! Tests of the status of snapshots and snapshot replicas.

use stor_catalogue::node::EvacuationMode;
use stor_catalogue::snapshot::{Snapshot, SnapshotReplicaPhase};
use stor_proto::satellite::{SnapshotReplicaState, SnapshotReplicaStatus};

use super::*;
use crate::placement::evacuation::{EvacuationAction, Step};

/// Snapshot db1@a: ready on s1, being created on s2.
fn sample_snapshot() -> Snapshot {
    let mut snapshot = Snapshot {
        volume: id(),
        ..crate::samples::snapshot()
    };
    snapshot.replicas.get_mut(&ReplicaId(1)).unwrap().phase = SnapshotReplicaPhase::Creating;
    snapshot
}

/// The report of s2 for its snapshot replica.
fn replica_report(state: SnapshotReplicaState) -> SnapshotReplicaStatus {
    SnapshotReplicaStatus {
        volume_id: id().to_string(),
        snapshot_id: sample_snapshot().id.to_string(),
        replica: 1,
        state: state.into(),
        ..SnapshotReplicaStatus::default()
    }
}

#[test]
fn blocked_drain_reports_what_blocks_it() {
    let snapshot = sample_snapshot();
    let mut cluster = Cluster::new();
    let mut drained = node_row("s1", Some("0.1.0"));
    drained.evacuation = Some(EvacuationMode::Drain);
    let obstacle = |cluster: &Cluster, evacuation: &[Step]| {
        let observed = cluster.observations();
        let status = status::status(status::StatusInputs {
            backups_ended: &[],
            standbys_left: &[],
            cluster_id: "id".into(),
            controllers: Vec::new(),
            nodes: &[],
            pools: &[],
            rows: &[],
            volumes: &[],
            quiet_volumes: 0,
            tombstones: &[],
            snapshots: std::slice::from_ref(&snapshot),
            schedules: &[],
            targets: &[],
            mirrors: &[],
            mirror_groups: &[],
            damaged_backups: &[],
            webhook_deliveries: &[],
            observed: &observed,
            node_rows: std::slice::from_ref(&drained),
            evacuation,
            timeline: None,
            ca_rotation: None,
            engine_rollout: stor_api::objects::EngineRollout::default(),
            pool_rows: &[],
        });
        let mut checks = status.checks.into_iter();
        checks
            .find(|check| check.code == "NODE_NOT_EMPTIED")
            .map(|check| check.message)
    };
    assert_eq!(obstacle(&cluster, &[]), None, "the drain is in progress");
    cluster.s2.snapshots = vec![SnapshotReplicaStatus {
        error: "s1 cannot read it".into(),
        ..replica_report(SnapshotReplicaState::Failed)
    }];
    assert_eq!(
        obstacle(&cluster, &[]).unwrap(),
        "node s1 still holds snapshot db1@a (cannot rebuild it on s2: s1 cannot read it)"
    );
    let stuck = Step {
        volume: "db1".into(),
        label: "shop/orders (db1)".into(),
        replica: ReplicaId(0),
        node: "s1".into(),
        action: EvacuationAction::Blocked("s3: is full".into()),
    };
    let both = obstacle(&cluster, &[stuck]).unwrap();
    assert!(
        both.contains("the replica of volume shop/orders (db1): s3: is full; snapshot db1@a"),
        "{both}"
    );
}

#[test]
fn exclusive_bytes_are_zero_only_if_reported() {
    let mut cluster = Cluster::new();
    let mut usage = |exclusive_unknown| {
        cluster.s2.snapshots = vec![SnapshotReplicaStatus {
            allocated_bytes: 4096,
            exclusive_unknown,
            ..replica_report(SnapshotReplicaState::Present)
        }];
        let actual = status::snapshot(&sample_snapshot(), Some(&volume()), &cluster.observations());
        actual
            .copies
            .last()
            .map(|copy| (copy.allocated_bytes, copy.own_bytes))
    };
    assert_eq!(usage(false), Some((Some(4096), Some(0))));
    assert_eq!(usage(true), Some((Some(4096), None)));
}
