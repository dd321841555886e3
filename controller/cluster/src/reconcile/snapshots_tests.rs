use std::sync::Arc;

use stor_catalogue::attachment::{Attachment, Purpose};
use stor_catalogue::replica::ReplicaLocation;
use stor_catalogue::snapshot::{
    DropSnapshotReplica, FailSnapshots, FreezePhase, RebuildSnapshotReplica, SnapshotReplica,
    SnapshotReplicasObserved,
};
use stor_decisions::observed::NodeReport;
use stor_proto::satellite::{EngineStatus, FreezeProgress, FreezeStatus, SnapshotReplicaStatus, Status};
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, SnapshotId, View};
use stor_replication::volume_row::{ReplicaEntry, SyncState, VolumeRow};

use super::*;

fn id(n: u128) -> Uuid {
    Uuid::from_u128(n)
}

/// Snapshot n of volume n, in a group of two.
fn snapshot(n: u128, phase: SnapshotPhase) -> Snapshot {
    let copy = SnapshotReplica {
        node: "s1".into(),
        pool: "sp01".into(),
        phase: SnapshotReplicaPhase::Creating,
        condition: stor_catalogue::checksums::CopyCondition::default(),
    };
    Snapshot {
        id: SnapshotId(id(100 + n)),
        volume: VolumeId(id(n)),
        volume_name: format!("v{n}"),
        phase,
        group: id(7),
        group_size: 2,
        is_group_incomplete: false,
        committed: false,
        queued: 5,
        revision: 5,
        replicas: BTreeMap::from([(ReplicaId(0), copy)]),
        ..crate::samples::snapshot()
    }
}

/// Volume n, attached on k1 under epoch 1.
fn volume(n: u128) -> Volume {
    Volume {
        name: format!("v{n}"),
        attachment: Some(Attachment {
            transport: "socket".into(),
            read_only: false,
            purpose: Purpose::User,
            detaching: false,
            shared: false,
            number: 0,
        }),
        ..crate::samples::volume_of(VolumeRow {
            volume: VolumeId(id(n)),
            size: 4096,
            revision: 3,
            view: View {
                epoch: Epoch(1),
                config: ConfigSeq(0),
            },
            owner: Some("k1".into()),
            clean: false,
            clean_before: true,
            lineage: Lineage(id(9)),
            min_in_sync: 1,
            replicas: BTreeMap::new(),
        })
    }
}

/// k1 reports the stage of each engine, and s1 reports deleted snapshot replicas.
fn observations(now: Instant, stages: [&str; 2], deleted: &[u128]) -> Observations {
    let engines = (1..).zip(stages).map(|(n, stage)| EngineStatus {
        volume_id: id(n).to_string(),
        epoch: 1,
        snapshot_id: id(100 + n).to_string(),
        snapshot_stage: stage.into(),
        ..EngineStatus::default()
    });
    let copies = deleted.iter().map(|n| SnapshotReplicaStatus {
        volume_id: id(*n).to_string(),
        snapshot_id: id(100 + n).to_string(),
        state: SnapshotReplicaState::Deleted.into(),
        ..SnapshotReplicaStatus::default()
    });
    let node_report = |status| Arc::new(NodeReport::new(status, now, String::new()));
    let nodes = [
        (
            "k1".to_owned(),
            node_report(Status {
                engines: engines.collect(),
                ..Status::default()
            }),
        ),
        (
            "s1".to_owned(),
            node_report(Status {
                snapshots: copies.collect(),
                ..Status::default()
            }),
        ),
    ];
    Observations::new(BTreeMap::from(nodes), now)
}

#[test]
fn group_commits_when_every_engine_has_quiesced() {
    let now = Instant::now();
    let both = [1, 2].map(|n| snapshot(n, SnapshotPhase::Creating));
    let attached = [volume(1), volume(2)];
    let decide =
        |stages| SnapshotGroups::default().decide(&both, &attached, &observations(now, stages, &[]), now);
    assert_eq!(decide(["held", "holding"]), []);
    assert_eq!(
        decide(["held", "held"]),
        [Action::CommitSnapshots { group: id(7) }]
    );
    let mut other_epoch = attached.clone();
    other_epoch[1].row.view.epoch = Epoch(2);
    let observed = observations(now, ["held", "held"], &[]);
    let actions = SnapshotGroups::default().decide(&both, &other_epoch, &observed, now);
    assert_eq!(
        actions,
        [],
        "an engine of an older epoch no longer quiesces writes"
    );
}

#[test]
fn snapshot_fails_with_reason_after_one_minute() {
    let (mut groups, start) = (SnapshotGroups::default(), Instant::now());
    let both = [1, 2].map(|n| snapshot(n, SnapshotPhase::Creating));
    let attached = [volume(1), volume(2)];
    let mut at = |seconds| {
        let now = start + Duration::from_secs(seconds);
        groups.decide(
            &both,
            &attached,
            &observations(now, ["waiting", "held"], &[]),
            now,
        )
    };
    assert_eq!(at(0), []);
    assert_eq!(at(59), []);
    let reason = "not all in-sync replicas of volume v1 are online and consistent".to_owned();
    assert_eq!(
        at(60),
        [Action::FailSnapshots(FailSnapshots { group: id(7), reason })]
    );
}

#[test]
fn deleted_snapshot_replicas_are_recorded() {
    let now = Instant::now();
    let mut one = snapshot(1, SnapshotPhase::Failed);
    let decide = |one: &Snapshot| {
        let observed = observations(now, ["", ""], &[1]);
        SnapshotGroups::default().decide(std::slice::from_ref(one), &[], &observed, now)
    };
    assert_eq!(
        decide(&one),
        [],
        "the snapshot replica is not marked for deletion"
    );
    for copy in one.replicas.values_mut() {
        copy.phase = SnapshotReplicaPhase::Deleting;
    }
    let expected = Action::SnapshotReplicasObserved(SnapshotReplicasObserved {
        node: "s1".into(),
        deleted: vec![(one.id, ReplicaId(0))],
        created: Vec::new(),
        lost: Vec::new(),
    });
    assert_eq!(decide(&one), [expected]);
}

/// Two ready snapshots of volume 1, which has replica 0 on s1 and replica 1 on s2. `reported` is the state
/// that s2 reports for the first snapshot.
fn two_snapshots(reported: SnapshotReplicaState) -> (Vec<Snapshot>, Volume, Observations) {
    let mut volume = volume(1);
    for (replica, node) in [(0, "s1"), (1, "s2")] {
        let member = ReplicaEntry {
            node: node.into(),
            joined: Some(ConfigSeq(0)),
            state: SyncState::InSync,
            pending_removal: false,
            milestone: Milestone(0),
        };
        let location = ReplicaLocation {
            pool: "sp01".into(),
            phase: ReplicaPhase::Ready,
            replaces: None,
        };
        volume.row.replicas.insert(ReplicaId(replica), member);
        volume.locations.insert(ReplicaId(replica), location);
    }
    let ready = |n: u128| {
        let mut one = snapshot(1, SnapshotPhase::Ready);
        one.id = SnapshotId(id(100 + n));
        for copy in one.replicas.values_mut() {
            copy.phase = SnapshotReplicaPhase::Ready;
        }
        one
    };
    let mut all = vec![ready(1), ready(2)];
    let creating = SnapshotReplica {
        node: "s2".into(),
        pool: "sp01".into(),
        phase: SnapshotReplicaPhase::Creating,
        condition: stor_catalogue::checksums::CopyCondition::default(),
    };
    all[0].replicas.insert(ReplicaId(1), creating);
    let report = |n: u128, replica, state: SnapshotReplicaState| SnapshotReplicaStatus {
        volume_id: id(1).to_string(),
        snapshot_id: id(100 + n).to_string(),
        replica,
        state: state.into(),
        ..SnapshotReplicaStatus::default()
    };
    let present = SnapshotReplicaState::Present;
    let now = Instant::now();
    let node_report = |snapshots| {
        let status = Status {
            snapshots,
            ..Status::default()
        };
        Arc::new(NodeReport::new(status, now, String::new()))
    };
    let nodes = [
        (
            "s1".to_owned(),
            node_report(vec![report(1, 0, present), report(2, 0, present)]),
        ),
        ("s2".to_owned(), node_report(vec![report(1, 1, reported)])),
    ];
    (all, volume, Observations::new(BTreeMap::from(nodes), now))
}

#[test]
fn failing_snapshot_rebuild_does_not_block_others() {
    let decide = |reported| {
        let (all, volume, observed) = two_snapshots(reported);
        reconcile_replicas(&all, &[volume], &observed)
    };
    assert_eq!(
        decide(SnapshotReplicaState::Copying),
        [],
        "one rebuild runs at a time"
    );
    let next = Action::RebuildSnapshotReplica(RebuildSnapshotReplica {
        snapshot: SnapshotId(id(102)),
        replica: ReplicaId(1),
    });
    assert_eq!(decide(SnapshotReplicaState::Failed), [next]);
}

#[test]
fn surplus_snapshot_replica_is_deleted_only_when_others_are_present() {
    let decide = |reported| {
        let (mut all, mut volume, observed) = two_snapshots(reported);
        all.truncate(1);
        for copy in all[0].replicas.values_mut() {
            copy.phase = SnapshotReplicaPhase::Ready;
        }
        volume.row.replicas.remove(&ReplicaId(0));
        let lost = lost(&all, &observed, Duration::ZERO);
        (reconcile_replicas(&all, &[volume], &observed), lost)
    };
    let drop = Action::DropSnapshotReplica(DropSnapshotReplica {
        snapshot: SnapshotId(id(101)),
        replica: ReplicaId(0),
    });
    assert_eq!(decide(SnapshotReplicaState::Present), (vec![drop], Vec::new()));
    assert_eq!(decide(SnapshotReplicaState::Failed), (Vec::new(), Vec::new()));
    let lost = Action::SnapshotReplicasObserved(SnapshotReplicasObserved {
        node: "s2".into(),
        deleted: Vec::new(),
        created: Vec::new(),
        lost: vec![(SnapshotId(id(101)), ReplicaId(1))],
    });
    assert_eq!(decide(SnapshotReplicaState::Missing), (Vec::new(), vec![lost]));
}

#[test]
fn silent_snapshot_replica_is_lost_only_if_another_is_complete() {
    let lost_of = |reported, complete: bool, silent: bool| {
        let (mut all, _, mut observed) = two_snapshots(reported);
        all.truncate(1);
        all[0].phase = SnapshotPhase::Taken;
        if !complete {
            for copy in all[0].replicas.values_mut() {
                copy.phase = SnapshotReplicaPhase::Creating;
            }
        }
        if silent {
            observed = Observations::new(BTreeMap::new(), Instant::now());
        }
        let actions = lost(&all, &observed, Duration::from_hours(1));
        let nodes = actions.into_iter().map(|action| match action {
            Action::SnapshotReplicasObserved(SnapshotReplicasObserved { node, lost, .. })
                if lost.len() == 1 =>
            {
                node
            }
            other => panic!("{other:?}"),
        });
        nodes.collect::<Vec<_>>()
    };
    let no_nodes = Vec::<String>::new();
    assert_eq!(lost_of(SnapshotReplicaState::Copying, false, true), no_nodes);
    assert_eq!(lost_of(SnapshotReplicaState::Copying, true, true), ["s2"]);
    assert_eq!(lost_of(SnapshotReplicaState::Copying, true, false), no_nodes);
    for final_state in [SnapshotReplicaState::Failed, SnapshotReplicaState::Missing] {
        assert_eq!(lost_of(final_state, false, false), ["s2"]);
    }
}

#[test]
fn group_is_frozen_together_and_confirmed_only_by_a_thaw() {
    use FreezePhase::{Confirmed, Held, Requested, Skipped};
    use FreezeProgress::{Failed, Frozen, NotMounted, Starting, Thawed};
    let now = Instant::now();
    let advance = |phase, progress: [FreezeProgress; 2]| {
        let group = [1, 2].map(|n| Snapshot {
            freeze: Some(phase),
            ..snapshot(n, SnapshotPhase::Creating)
        });
        let mut volumes = [1, 2].map(volume);
        for volume in &mut volumes {
            volume.attachment.as_mut().unwrap().transport = "nbd".into();
        }
        let freezes = group.iter().zip(progress).map(|(one, progress)| FreezeStatus {
            snapshot_id: one.id.to_string(),
            progress: progress.into(),
            error: String::new(),
        });
        let status = Status {
            freezes: freezes.collect(),
            ..Status::default()
        };
        let report = NodeReport::new(status, now, String::new());
        let observed = Observations::new([("k1".to_owned(), Arc::new(report))].into(), now);
        let phases = freeze::advance(&group.each_ref(), &volumes, &observed);
        phases.map(|all| all.into_iter().map(|(_, phase)| phase).collect::<Vec<_>>())
    };
    for (phase, progress, expected) in [
        (Requested, [Frozen, Starting], Some(vec![])),
        (Requested, [Frozen, NotMounted], Some(vec![Held, Skipped])),
        (Requested, [Starting, Failed], None),
        (Held, [Frozen, Starting], Some(vec![])),
        (Held, [Frozen, Thawed], Some(vec![Confirmed])),
        (Held, [Thawed, Failed], None),
        (Held, [Thawed, NotMounted], None),
    ] {
        assert_eq!(advance(phase, progress).ok(), expected, "{phase:?} {progress:?}");
    }
}

#[test]
fn end_of_a_rebuild_is_noticed_once() {
    let mut rebuilds = Rebuilds::default();
    let pending = [
        snapshot(1, SnapshotPhase::Ready),
        snapshot(2, SnapshotPhase::Ready),
        snapshot(3, SnapshotPhase::Creating),
    ];
    assert!(rebuilds.ended(&pending).is_empty());
    assert_eq!(rebuilds.ended(&pending[..1]), BTreeSet::from([VolumeId(id(2))]));
    assert!(rebuilds.ended(&pending[..1]).is_empty());
}
