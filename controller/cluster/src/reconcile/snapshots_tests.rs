use std::sync::Arc;

use stor_catalogue::command::Purpose;
use stor_catalogue::row::{Attachment, Place};
use stor_catalogue::snapshot::Copy;
use stor_proto::satellite::{EngineStatus, SnapshotCopyStatus, Status};
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, SnapshotId, View};
use stor_replication::volume_row::{Member, MemberState, VolumeRow};

use super::*;
use crate::observed::Heard;

fn id(n: u128) -> Uuid {
    Uuid::from_u128(n)
}

/// Snapshot n of volume n, of a batch of two.
fn snapshot(n: u128, phase: SnapshotPhase) -> Snapshot {
    let copy = Copy {
        node: "s1".into(),
        pool: "sp01".into(),
        phase: CopyPhase::Creating,
    };
    Snapshot {
        id: SnapshotId(id(100 + n)),
        volume: VolumeId(id(n)),
        volume_name: format!("v{n}"),
        name: "a".into(),
        size: 4096,
        phase,
        reason: String::new(),
        batch: id(7),
        batch_size: 2,
        go: false,
        queued: 5,
        created: String::new(),
        revision: 5,
        clone: None,
        clone_made: false,
        copies: BTreeMap::from([(ReplicaId(0), copy)]),
        tenant: None,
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
        ..crate::tests::volume_of(VolumeRow {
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

/// k1 reports how far each engine is, s1 copies that are gone.
fn seen(now: Instant, stages: [&str; 2], gone: &[u128]) -> Observations {
    let engines = (1..).zip(stages).map(|(n, stage)| EngineStatus {
        volume_id: id(n).to_string(),
        epoch: 1,
        snapshot_id: id(100 + n).to_string(),
        snapshot_stage: stage.into(),
        ..EngineStatus::default()
    });
    let copies = gone.iter().map(|n| SnapshotCopyStatus {
        volume_id: id(*n).to_string(),
        snapshot_id: id(100 + n).to_string(),
        state: SnapshotCopyState::Deleted.into(),
        ..SnapshotCopyStatus::default()
    });
    let heard = |status| Arc::new(Heard::new(status, now, String::new()));
    let nodes = [
        (
            "k1".to_owned(),
            heard(Status {
                engines: engines.collect(),
                ..Status::default()
            }),
        ),
        (
            "s1".to_owned(),
            heard(Status {
                snapshots: copies.collect(),
                ..Status::default()
            }),
        ),
    ];
    Observations::new(BTreeMap::from(nodes), now)
}

#[test]
fn a_batch_goes_on_when_every_engine_holds_its_writes() {
    let now = Instant::now();
    let both = [1, 2].map(|n| snapshot(n, SnapshotPhase::Creating));
    let attached = [volume(1), volume(2)];
    let decide = |stages| Batches::default().decide(&both, &attached, &seen(now, stages, &[]), now);
    assert_eq!(decide(["held", "holding"]), []);
    assert_eq!(decide(["held", "held"]), [Action::GoSnapshots { batch: id(7) }]);
    let mut other_epoch = attached.clone();
    other_epoch[1].row.view.epoch = Epoch(2);
    let seen = seen(now, ["held", "held"], &[]);
    let actions = Batches::default().decide(&both, &other_epoch, &seen, now);
    assert_eq!(actions, [], "an older engine holds nothing any more");
}

#[test]
fn one_that_takes_a_minute_is_given_up_and_says_what_it_waited_for() {
    let (mut batches, start) = (Batches::default(), Instant::now());
    let both = [1, 2].map(|n| snapshot(n, SnapshotPhase::Creating));
    let attached = [volume(1), volume(2)];
    let mut at = |seconds| {
        let now = start + Duration::from_secs(seconds);
        batches.decide(&both, &attached, &seen(now, ["waiting", "held"], &[]), now)
    };
    assert_eq!(at(0), []);
    assert_eq!(at(59), []);
    let why = "the replicas of volume v1 in sync are not all there and equal".to_owned();
    assert_eq!(at(60), [Action::FailSnapshots { batch: id(7), why }]);
}

#[test]
fn copies_that_are_gone_are_struck_off() {
    let now = Instant::now();
    let mut one = snapshot(1, SnapshotPhase::Failed);
    let decide = |one: &Snapshot| {
        let seen = seen(now, ["", ""], &[1]);
        Batches::default().decide(std::slice::from_ref(one), &[], &seen, now)
    };
    assert_eq!(decide(&one), [], "it is not to be removed");
    for copy in one.copies.values_mut() {
        copy.phase = CopyPhase::Deleting;
    }
    let gone = Action::CopiesObserved {
        node: "s1".into(),
        gone: vec![(one.id, ReplicaId(0))],
        made: Vec::new(),
        lost: Vec::new(),
    };
    assert_eq!(decide(&one), [gone]);
}

/// Two snapshots of volume 1, ready, of replica 0 on s1 and replica 1 on s2; what s2 says of its copy of the first.
fn of_two(told: SnapshotCopyState) -> (Vec<Snapshot>, Volume, Observations) {
    let mut volume = volume(1);
    for (replica, node) in [(0, "s1"), (1, "s2")] {
        let member = Member {
            node: node.into(),
            joined: Some(ConfigSeq(0)),
            state: MemberState::InSync,
            leaving: false,
            milestone: Milestone(0),
        };
        let place = Place {
            pool: "sp01".into(),
            phase: ReplicaPhase::Ready,
            replaces: None,
        };
        volume.row.replicas.insert(ReplicaId(replica), member);
        volume.places.insert(ReplicaId(replica), place);
    }
    let ready = |n: u128| {
        let mut one = snapshot(1, SnapshotPhase::Ready);
        one.id = SnapshotId(id(100 + n));
        for copy in one.copies.values_mut() {
            copy.phase = CopyPhase::Ready;
        }
        one
    };
    let mut all = vec![ready(1), ready(2)];
    let making = Copy {
        node: "s2".into(),
        pool: "sp01".into(),
        phase: CopyPhase::Creating,
    };
    all[0].copies.insert(ReplicaId(1), making);
    let report = |n: u128, replica, state: SnapshotCopyState| SnapshotCopyStatus {
        volume_id: id(1).to_string(),
        snapshot_id: id(100 + n).to_string(),
        replica,
        state: state.into(),
        ..SnapshotCopyStatus::default()
    };
    let there = SnapshotCopyState::There;
    let now = Instant::now();
    let heard = |snapshots| {
        let status = Status {
            snapshots,
            ..Status::default()
        };
        Arc::new(Heard::new(status, now, String::new()))
    };
    let nodes = [
        (
            "s1".to_owned(),
            heard(vec![report(1, 0, there), report(2, 0, there)]),
        ),
        ("s2".to_owned(), heard(vec![report(1, 1, told)])),
    ];
    (all, volume, Observations::new(BTreeMap::from(nodes), now))
}

#[test]
fn a_copy_that_can_not_be_made_keeps_no_other_waiting() {
    let decide = |told| {
        let (all, volume, seen) = of_two(told);
        even_out(&all, &[volume], &seen)
    };
    assert_eq!(decide(SnapshotCopyState::Copying), [], "one at a time");
    let next = Action::RecopySnapshot {
        snapshot: SnapshotId(id(102)),
        replica: ReplicaId(1),
    };
    assert_eq!(decide(SnapshotCopyState::Failed), [next]);
}

#[test]
fn a_copy_goes_with_its_replica_only_when_the_others_were_seen() {
    let decide = |told| {
        let (mut all, mut volume, seen) = of_two(told);
        all.truncate(1);
        for copy in all[0].copies.values_mut() {
            copy.phase = CopyPhase::Ready;
        }
        volume.row.replicas.remove(&ReplicaId(0));
        let lost = lost(&all, &seen, Duration::ZERO);
        (even_out(&all, &[volume], &seen), lost)
    };
    let drop = Action::DropCopy {
        snapshot: SnapshotId(id(101)),
        replica: ReplicaId(0),
    };
    assert_eq!(decide(SnapshotCopyState::There), (vec![drop], Vec::new()));
    assert_eq!(decide(SnapshotCopyState::Failed), (Vec::new(), Vec::new()));
    let lost = Action::CopiesObserved {
        node: "s2".into(),
        gone: Vec::new(),
        made: Vec::new(),
        lost: vec![(SnapshotId(id(101)), ReplicaId(1))],
    };
    assert_eq!(decide(SnapshotCopyState::Missing), (Vec::new(), vec![lost]));
}

#[test]
fn a_copy_that_is_being_filled_is_lost_by_silence_only_where_another_is_whole() {
    let lost_of = |told, whole: bool, silent: bool| {
        let (mut all, _, mut seen) = of_two(told);
        all.truncate(1);
        all[0].phase = SnapshotPhase::Taken;
        if !whole {
            for copy in all[0].copies.values_mut() {
                copy.phase = CopyPhase::Creating;
            }
        }
        if silent {
            seen = Observations::new(BTreeMap::new(), Instant::now());
        }
        let actions = lost(&all, &seen, Duration::from_hours(1));
        let nodes = actions.into_iter().map(|action| match action {
            Action::CopiesObserved { node, lost, .. } if lost.len() == 1 => node,
            other => panic!("{other:?}"),
        });
        nodes.collect::<Vec<_>>()
    };
    let nobody = Vec::<String>::new();
    assert_eq!(lost_of(SnapshotCopyState::Copying, false, true), nobody);
    assert_eq!(lost_of(SnapshotCopyState::Copying, true, true), ["s2"]);
    assert_eq!(lost_of(SnapshotCopyState::Copying, true, false), nobody);
    for over in [SnapshotCopyState::Failed, SnapshotCopyState::Missing] {
        assert_eq!(lost_of(over, false, false), ["s2"]);
    }
}
