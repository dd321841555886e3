//! Verdicts over reports, and the row that an adoption makes.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::sync::Arc;
use std::time::Instant;

use stor_catalogue::command::Purpose;
use stor_catalogue::row::{Attachment, Place};
use stor_proto::satellite::{EngineStatus, ReplicaStatus, Status, Stored};
use stor_replication::ids::{Lineage, Milestone};
use stor_replication::volume_row::{Member, MemberState, VolumeRow};
use uuid::Uuid;

use super::*;
use crate::observed::Heard;
use crate::recovery::{Adopting, Cannot, adoption};

const HISTORY: &str = "h1";
const ID: VolumeId = VolumeId(Uuid::from_u128(1));

fn node(name: &str) -> Node {
    Node {
        name: name.into(),
        address: "a".into(),
        kind: NodeKind::Storage,
        properties: [].into(),
        data_address: None,
        version: None,
        boot_id: None,
        transports: Vec::new(),
        online: Some(true),
        leaving: None,
        offline_since: None,
        desired: 0,
        revision: 0,
        tenant: None,
    }
}

/// Replicas 0 on s1 and 1 on s2, in sync, at view 5.3, attached on k1.
fn volume() -> Volume {
    let member = |node: &str| Member {
        node: node.into(),
        joined: Some(ConfigSeq(0)),
        state: MemberState::InSync,
        leaving: false,
        milestone: Milestone(0),
    };
    let place = || Place {
        pool: "sp01".into(),
        phase: ReplicaPhase::Ready,
        replaces: None,
    };
    Volume {
        places: [(ReplicaId(0), place()), (ReplicaId(1), place())].into(),
        attachment: Some(Attachment {
            transport: "socket".into(),
            read_only: false,
            purpose: Purpose::User,
            detaching: false,
            shared: false,
            number: 0,
        }),
        doubt: true,
        ..crate::tests::volume_of(VolumeRow {
            volume: ID,
            size: 8192,
            revision: 9,
            view: view(5, 3),
            owner: Some("k1".into()),
            clean: false,
            clean_before: true,
            lineage: Lineage(Uuid::from_u128(2)),
            min_in_sync: 1,
            replicas: [(ReplicaId(0), member("s1")), (ReplicaId(1), member("s2"))].into(),
        })
    }
}

fn view(epoch: u64, config: u64) -> View {
    View {
        epoch: Epoch(epoch),
        config: ConfigSeq(config),
    }
}

fn replica(number: u32, at: View, fence: u64, in_sync: &[u32]) -> ReplicaStatus {
    ReplicaStatus {
        volume_id: ID.to_string(),
        replica: number,
        state: ReplicaState::Ready.into(),
        stored_epoch: at.epoch.0,
        stored_config: at.config.0,
        stored: Some(Stored {
            fence_epoch: fence,
            size_bytes: 8192,
            lineage: Uuid::from_u128(2).to_string(),
            in_sync: in_sync.to_vec(),
            pool: "sp01".into(),
        }),
        ..ReplicaStatus::default()
    }
}

/// What the nodes s1 to s3 report; `None`: not connected.
struct World(Vec<(&'static str, Option<Status>)>);

fn world(reports: [Option<Vec<ReplicaStatus>>; 3]) -> World {
    let names = ["s1", "s2", "s3"];
    let status = |replicas| Status {
        replicas,
        history: HISTORY.into(),
        searched: true,
        ..Status::default()
    };
    World(names.into_iter().zip(reports.map(|r| r.map(status))).collect())
}

impl World {
    fn seen(&self) -> Observations {
        let heard = |status: &Status| Arc::new(Heard::new(status.clone(), Instant::now(), String::new()));
        let reports = self
            .0
            .iter()
            .filter_map(|(name, status)| status.as_ref().map(|status| ((*name).to_owned(), heard(status))));
        Observations::new(reports.collect(), Instant::now())
    }

    fn nodes() -> Vec<Node> {
        ["s1", "s2", "s3"].map(node).to_vec()
    }

    fn standing(&self) -> Standing {
        let (nodes, seen) = (Self::nodes(), self.seen());
        standing(&volume(), &Findings::of(&nodes, &seen, HISTORY))
    }

    fn adopt(&self, row: Option<&Volume>) -> Result<Adopting, Cannot> {
        let (nodes, seen) = (Self::nodes(), self.seen());
        adoption(ID, "db1", row, &Findings::of(&nodes, &seen, HISTORY))
    }
}

#[test]
fn a_row_is_right_only_when_every_node_was_heard() {
    let both = [0, 1];
    let same = || {
        [
            Some(vec![replica(0, view(5, 3), 5, &both)]),
            Some(vec![replica(1, view(4, 3), 5, &both)]),
            Some(Vec::new()),
        ]
    };
    assert_eq!(world(same()).standing(), Standing::Right);
    for away in 0..3 {
        let mut reports = same();
        reports[away] = None;
        assert!(
            matches!(world(reports).standing(), Standing::Waits(_)),
            "s{}",
            away + 1
        );
        let mut not_yet = world(same());
        not_yet.0[away].1.as_mut().unwrap().history = "h0".into();
        assert!(matches!(not_yet.standing(), Standing::Waits(_)));
        let mut not_searched = world(same());
        not_searched.0[away].1.as_mut().unwrap().searched = false;
        assert!(matches!(not_searched.standing(), Standing::Waits(_)));
    }
    let mut broken = same();
    broken[1].as_mut().unwrap()[0].state = ReplicaState::Failed.into();
    assert!(matches!(world(broken).standing(), Standing::Waits(_)));
}

#[test]
fn anything_later_locks_the_row() {
    let both = [0, 1];
    let later = [
        replica(0, view(6, 3), 6, &both),
        replica(0, view(5, 4), 5, &[0]),
        // Lower in the order of views, and still a later set.
        replica(0, view(4, 4), 4, &[0]),
        // Promised and nothing stored yet.
        replica(0, view(5, 3), 6, &both),
    ];
    let other = || Some(vec![replica(1, view(5, 3), 5, &both)]);
    for later in later {
        let world = world([Some(vec![later]), other(), Some(Vec::new())]);
        assert!(
            matches!(world.standing(), Standing::Behind(_)),
            "{world:?}",
            world = world.0
        );
    }
    let same = || Some(vec![replica(0, view(5, 3), 5, &both)]);
    let stranger = world([same(), other(), Some(vec![replica(2, view(0, 0), 0, &[])])]);
    assert!(matches!(stranger.standing(), Standing::Behind(_)));
    let mut engine = world([same(), other(), Some(Vec::new())]);
    engine.0[2].1.as_mut().unwrap().engines.push(EngineStatus {
        volume_id: ID.to_string(),
        epoch: 6,
        ..EngineStatus::default()
    });
    assert!(matches!(engine.standing(), Standing::Behind(_)));
    let missing = |number| ReplicaStatus {
        state: ReplicaState::Missing.into(),
        ..replica(number, view(0, 0), 0, &[])
    };
    let one_gone = world([Some(vec![missing(0)]), other(), Some(Vec::new())]);
    assert!(matches!(one_gone.standing(), Standing::Behind(_)));
    let gone = world([Some(vec![missing(0)]), Some(vec![missing(1)]), Some(Vec::new())]);
    assert_eq!(gone.standing(), Standing::Gone);
    let away = world([Some(vec![missing(0)]), Some(vec![missing(1)]), None]);
    assert!(
        matches!(away.standing(), Standing::Waits(_)),
        "s3 may have got them all"
    );
}

#[test]
fn the_highest_view_of_a_member_decides() {
    // Replica 1 left at config 4; what only it promised later decides nothing but the epoch.
    let reports = [
        Some(vec![replica(0, view(7, 4), 7, &[0])]),
        Some(vec![replica(1, view(5, 3), 9, &[0, 1])]),
        Some(Vec::new()),
    ];
    let row = volume();
    let adopting = world(reports).adopt(Some(&row)).unwrap();
    assert_eq!(adopting.risks, Vec::<String>::new());
    let adoption = adopting.adoption;
    assert_eq!(adoption.view, view(10, 5), "above all that was seen");
    assert_eq!(adoption.expect, Some(9));
    let joined: Vec<_> = adoption
        .replicas
        .iter()
        .map(|r| (r.node.as_str(), r.joined))
        .collect();
    assert_eq!(joined, [("s1", Some(ConfigSeq(4))), ("s2", None)]);
    assert_eq!(adoption.owner, None);

    // Without the one that knows, the other must not be taken for right without a word.
    let reports = [
        None,
        Some(vec![replica(1, view(5, 3), 5, &[0, 1])]),
        Some(Vec::new()),
    ];
    let adopting = world(reports).adopt(Some(&row)).unwrap();
    assert!(!adopting.risks.is_empty());
    let joined: Vec<_> = adopting
        .adoption
        .replicas
        .iter()
        .map(|r| (r.node.as_str(), r.joined))
        .collect();
    assert_eq!(
        joined,
        [("s1", Some(ConfigSeq(3))), ("s2", Some(ConfigSeq(3)))],
        "one that is away stays where it was"
    );
}

/// It stores that it is a member before the catalogue is asked to add it. When it dies then, the others go on without it.
#[test]
fn who_was_about_to_join_is_not_in_sync() {
    let joining = || Some(vec![replica(2, view(6, 3), 6, &[0, 1, 2])]);
    let member = |number, epoch| Some(vec![replica(number, view(epoch, 3), 6, &[0, 1])]);
    let joined = |adopting: Adopting| -> Vec<bool> {
        let replicas = adopting.adoption.replicas;
        replicas.iter().map(|replica| replica.joined.is_some()).collect()
    };
    let row = volume();
    let adopting = world([member(0, 6), member(1, 6), joining()])
        .adopt(Some(&row))
        .unwrap();
    assert_eq!(adopting.risks, Vec::<String>::new());
    assert_eq!(joined(adopting), [true, true, false]);
    // The set of a config is one and the same under every epoch.
    let adopting = world([None, member(1, 5), joining()]).adopt(Some(&row)).unwrap();
    assert_eq!(joined(adopting), [true, true, false]);
}

#[test]
fn an_engine_goes_on_where_it_runs_and_an_unknown_volume_gets_a_row() {
    let reports = [
        Some(vec![replica(0, view(7, 4), 7, &[0, 2])]),
        Some(vec![ReplicaStatus {
            state: ReplicaState::Missing.into(),
            ..replica(1, view(0, 0), 0, &[])
        }]),
        Some(vec![replica(2, view(7, 3), 7, &[0, 2])]),
    ];
    let mut world = world(reports);
    world.0[2].1.as_mut().unwrap().engines.push(EngineStatus {
        volume_id: ID.to_string(),
        epoch: 7,
        transport: "fuse".into(),
        read_only: true,
        ..EngineStatus::default()
    });
    let row = volume();
    let known = world.adopt(Some(&row)).unwrap();
    let owner = known.adoption.owner.clone().unwrap();
    assert_eq!(
        (owner.node.as_str(), owner.transport.as_str(), owner.read_only),
        ("s3", "fuse", true)
    );
    let nodes: Vec<&str> = known.adoption.replicas.iter().map(|r| r.node.as_str()).collect();
    assert_eq!(
        nodes,
        ["s1", "s3"],
        "the one that is gone is dropped, the unknown one taken"
    );
    let unknown = world.adopt(None).unwrap();
    assert_eq!(unknown.adoption.expect, None);
    assert_eq!(unknown.adoption.size, 8192);

    let none = world_without_members().adopt(None);
    assert_eq!(none, Err(Cannot::NoMember));
    // A lineage that can't be read is not made up: the replicas would refuse whoever came with another.
    assert_eq!(world_of_the_illegible().adopt(None), Err(Cannot::NoMember));
}

fn world_of_the_illegible() -> World {
    let mut illegible = replica(0, view(7, 4), 7, &[0]);
    illegible.stored.as_mut().unwrap().lineage = "nonsense".into();
    world([Some(vec![illegible]), Some(Vec::new()), Some(Vec::new())])
}

fn world_without_members() -> World {
    world([
        Some(vec![replica(0, view(7, 4), 7, &[])]),
        Some(Vec::new()),
        Some(Vec::new()),
    ])
}

/// An old copy of a disk has the in-sync set that the volume still has.
#[test]
fn an_old_copy_of_a_member_is_not_in_sync() {
    let found = |number, epoch, fence, milestone, size| {
        let mut report = replica(number, view(epoch, 0), fence, &[0, 1]);
        report.state = ReplicaState::Found.into();
        report.found_milestone = Some(milestone);
        report.stored.as_mut().unwrap().size_bytes = size;
        Some(vec![report])
    };
    let adopt = |first, second| {
        let adoption = world([first, second, Some(Vec::new())])
            .adopt(None)
            .unwrap()
            .adoption;
        let in_sync = adoption.replicas.iter().map(|replica| replica.joined.is_some());
        (in_sync.collect::<Vec<_>>(), adoption.size)
    };
    let of_an_older_epoch = adopt(found(0, 2, 2, 4, 4096), found(1, 3, 3, 4, 8192));
    assert_eq!(of_an_older_epoch, (vec![false, true], 8192));
    let of_the_same_epoch = adopt(found(0, 3, 3, 9, 8192), found(1, 3, 3, 4, 8192));
    assert_eq!(of_the_same_epoch, (vec![true, false], 8192));
    let promised = adopt(found(0, 2, 3, 4, 8192), found(1, 3, 3, 4, 8192));
    assert_eq!(promised, (vec![true, true], 8192));
}

#[test]
fn an_unknown_replica_that_cannot_be_read_may_be_the_newest() {
    let unreadable = ReplicaStatus {
        state: ReplicaState::Failed.into(),
        stored: None,
        ..replica(1, view(0, 0), 0, &[])
    };
    let alone = replica(0, view(1, 0), 1, &[0]);
    let world = world([Some(vec![alone]), Some(vec![unreadable]), Some(Vec::new())]);
    assert_eq!(
        world.adopt(None).unwrap().risks,
        ["replica 1 on node s2 can't be read"]
    );
}
