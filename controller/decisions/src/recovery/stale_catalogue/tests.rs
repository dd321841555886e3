//! Tests for the recovery status of rows, and for the row that an adoption produces.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::sync::Arc;
use std::time::Instant;

use stor_catalogue::attachment::{Attachment, Purpose};
use stor_catalogue::replica::ReplicaLocation;
use stor_proto::satellite::{DataFormat, EngineStatus, ReplicaStatus, Status, Stored};
use stor_replication::ids::{Lineage, Milestone};
use stor_replication::volume_row::{ReplicaEntry, SyncState, VolumeRow};
use uuid::Uuid;

use super::*;
use crate::observed::NodeReport;
use crate::recovery::{AdoptError, AdoptionPlan, FormatError, adoption};

const TIMELINE: &str = "h1";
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
        evacuation: None,
        cordoned: false,
        offline_since: None,
        rejoins: false,
        desired: 0,
        revision: 0,
        tenant: None,
    }
}

/// Replicas 0 on s1 and 1 on s2, in sync, at view 5.3, attached on k1.
fn volume() -> Volume {
    let member = |node: &str| ReplicaEntry {
        node: node.into(),
        joined: Some(ConfigSeq(0)),
        state: SyncState::InSync,
        pending_removal: false,
        milestone: Milestone(0),
    };
    let location = || ReplicaLocation {
        pool: "sp01".into(),
        phase: ReplicaPhase::Ready,
        replaces: None,
    };
    Volume {
        locations: [(ReplicaId(0), location()), (ReplicaId(1), location())].into(),
        attachment: Some(Attachment {
            transport: "socket".into(),
            read_only: false,
            purpose: Purpose::User,
            detaching: false,
            shared: false,
            number: 0,
        }),
        maybe_stale: true,
        ..crate::samples::volume_of(VolumeRow {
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
            format: None,
            fence_epoch: fence,
            size_bytes: 8192,
            lineage: Uuid::from_u128(2).to_string(),
            in_sync: in_sync.to_vec(),
            pool: "sp01".into(),
        }),
        ..ReplicaStatus::default()
    }
}

/// The reports of the nodes s1 to s3. `None` means that the node is not connected.
struct World(Vec<(&'static str, Option<Status>)>);

fn world(reports: [Option<Vec<ReplicaStatus>>; 3]) -> World {
    let names = ["s1", "s2", "s3"];
    let status = |replicas| Status {
        replicas,
        timeline: TIMELINE.into(),
        searched: true,
        ..Status::default()
    };
    World(names.into_iter().zip(reports.map(|r| r.map(status))).collect())
}

impl World {
    fn observations(&self) -> Observations {
        let node_report =
            |status: &Status| Arc::new(NodeReport::new(status.clone(), Instant::now(), String::new()));
        let reports = self.0.iter().filter_map(|(name, status)| {
            status
                .as_ref()
                .map(|status| ((*name).to_owned(), node_report(status)))
        });
        Observations::new(reports.collect(), Instant::now())
    }

    fn nodes() -> Vec<Node> {
        ["s1", "s2", "s3"].map(node).to_vec()
    }

    fn status(&self) -> RecoveryStatus {
        let (nodes, observed) = (Self::nodes(), self.observations());
        recovery_status(&volume(), &Findings::of(&nodes, &observed, TIMELINE))
    }

    fn adopt(&self, row: Option<&Volume>) -> Result<AdoptionPlan, AdoptError> {
        let (nodes, observed) = (Self::nodes(), self.observations());
        adoption(ID, "db1", row, &Findings::of(&nodes, &observed, TIMELINE))
    }
}

#[test]
fn row_is_verified_only_after_every_node_has_reported() {
    let both = [0, 1];
    let same = || {
        [
            Some(vec![replica(0, view(5, 3), 5, &both)]),
            Some(vec![replica(1, view(4, 3), 5, &both)]),
            Some(Vec::new()),
        ]
    };
    assert_eq!(world(same()).status(), RecoveryStatus::Verified);
    for index in 0..3 {
        let mut reports = same();
        reports[index] = None;
        assert!(
            matches!(world(reports).status(), RecoveryStatus::Pending(_)),
            "s{}",
            index + 1
        );
        let mut not_yet = world(same());
        not_yet.0[index].1.as_mut().unwrap().timeline = "h0".into();
        std::assert_matches!(not_yet.status(), RecoveryStatus::Pending(_));
        let mut not_searched = world(same());
        not_searched.0[index].1.as_mut().unwrap().searched = false;
        std::assert_matches!(not_searched.status(), RecoveryStatus::Pending(_));
    }
    let mut broken = same();
    broken[1].as_mut().unwrap()[0].state = ReplicaState::Failed.into();
    std::assert_matches!(world(broken).status(), RecoveryStatus::Pending(_));
}

#[test]
fn newer_replica_or_engine_locks_the_row() {
    let both = [0, 1];
    let later = [
        replica(0, view(6, 3), 6, &both),
        replica(0, view(5, 4), 5, &[0]),
        // A lower epoch, but a newer in-sync set.
        replica(0, view(4, 4), 4, &[0]),
        // A newer epoch was promised, but no newer view is stored yet.
        replica(0, view(5, 3), 6, &both),
    ];
    let other = || Some(vec![replica(1, view(5, 3), 5, &both)]);
    for later in later {
        let world = world([Some(vec![later]), other(), Some(Vec::new())]);
        assert!(
            matches!(world.status(), RecoveryStatus::Stale(_)),
            "{world:?}",
            world = world.0
        );
    }
    let same = || Some(vec![replica(0, view(5, 3), 5, &both)]);
    let unknown_replica = world([same(), other(), Some(vec![replica(2, view(0, 0), 0, &[])])]);
    std::assert_matches!(unknown_replica.status(), RecoveryStatus::Stale(_));
    let mut engine = world([same(), other(), Some(Vec::new())]);
    engine.0[2].1.as_mut().unwrap().engines.push(EngineStatus {
        volume_id: ID.to_string(),
        epoch: 6,
        ..EngineStatus::default()
    });
    std::assert_matches!(engine.status(), RecoveryStatus::Stale(_));
    let missing = |number| ReplicaStatus {
        state: ReplicaState::Missing.into(),
        ..replica(number, view(0, 0), 0, &[])
    };
    let one_missing = world([Some(vec![missing(0)]), other(), Some(Vec::new())]);
    std::assert_matches!(one_missing.status(), RecoveryStatus::Stale(_));
    let all_missing = world([Some(vec![missing(0)]), Some(vec![missing(1)]), Some(Vec::new())]);
    assert_eq!(all_missing.status(), RecoveryStatus::Deleted);
    let s3_offline = world([Some(vec![missing(0)]), Some(vec![missing(1)]), None]);
    assert!(
        matches!(s3_offline.status(), RecoveryStatus::Pending(_)),
        "all replicas may have moved to s3"
    );
}

#[test]
fn highest_view_of_in_sync_replica_is_authoritative() {
    // Replica 1 left the in-sync set at membership version 4. Its later promise affects only the new epoch.
    let reports = [
        Some(vec![replica(0, view(7, 4), 7, &[0])]),
        Some(vec![replica(1, view(5, 3), 9, &[0, 1])]),
        Some(Vec::new()),
    ];
    let row = volume();
    let plan = world(reports).adopt(Some(&row)).unwrap();
    assert_eq!(plan.risks, Vec::<String>::new());
    let adoption = plan.adoption;
    assert_eq!(
        adoption.view,
        view(10, 5),
        "the view is higher than all reported views"
    );
    assert_eq!(adoption.expect, Some(9));
    let joined: Vec<_> = adoption
        .replicas
        .iter()
        .map(|r| (r.node.as_str(), r.joined))
        .collect();
    assert_eq!(joined, [("s1", Some(ConfigSeq(4))), ("s2", None)]);
    assert_eq!(adoption.owner, None);

    // If the authoritative replica is offline, adopting the other one must be reported as a risk.
    let reports = [
        None,
        Some(vec![replica(1, view(5, 3), 5, &[0, 1])]),
        Some(Vec::new()),
    ];
    let plan = world(reports).adopt(Some(&row)).unwrap();
    assert_ne!(plan.risks.len(), 0);
    let joined: Vec<_> = plan
        .adoption
        .replicas
        .iter()
        .map(|r| (r.node.as_str(), r.joined))
        .collect();
    assert_eq!(
        joined,
        [("s1", Some(ConfigSeq(3))), ("s2", Some(ConfigSeq(3)))],
        "an offline replica keeps its membership"
    );
}

/// A joining replica stores its membership before the catalogue is asked to add it. If it crashes in between,
/// the others continue without it.
#[test]
fn replica_that_was_about_to_join_is_not_in_sync() {
    let joining = || Some(vec![replica(2, view(6, 3), 6, &[0, 1, 2])]);
    let member = |number, epoch| Some(vec![replica(number, view(epoch, 3), 6, &[0, 1])]);
    let joined = |plan: AdoptionPlan| -> Vec<bool> {
        let replicas = plan.adoption.replicas;
        replicas.iter().map(|replica| replica.joined.is_some()).collect()
    };
    let row = volume();
    let plan = world([member(0, 6), member(1, 6), joining()])
        .adopt(Some(&row))
        .unwrap();
    assert_eq!(plan.risks, Vec::<String>::new());
    assert_eq!(joined(plan), [true, true, false]);
    // A membership version identifies the same in-sync set in every epoch.
    let plan = world([None, member(1, 5), joining()]).adopt(Some(&row)).unwrap();
    assert_eq!(joined(plan), [true, true, false]);
}

#[test]
fn adoption_keeps_attachment_and_registers_unknown_volume() {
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
        "the missing replica is removed and the unknown replica is added"
    );
    let unknown = world.adopt(None).unwrap();
    assert_eq!(unknown.adoption.expect, None);
    assert_eq!(unknown.adoption.size, 8192);

    let none = world_without_members().adopt(None);
    assert_eq!(none, Err(AdoptError::NoInSyncReplica));
    // An invalid lineage is not replaced by a new one, because the replicas would reject an engine with
    // another lineage.
    assert_eq!(
        world_with_invalid_lineage().adopt(None),
        Err(AdoptError::NoInSyncReplica)
    );
}

fn world_with_invalid_lineage() -> World {
    let mut invalid = replica(0, view(7, 4), 7, &[0]);
    invalid.stored.as_mut().unwrap().lineage = "nonsense".into();
    world([Some(vec![invalid]), Some(Vec::new()), Some(Vec::new())])
}

fn world_without_members() -> World {
    world([
        Some(vec![replica(0, view(7, 4), 7, &[])]),
        Some(Vec::new()),
        Some(Vec::new()),
    ])
}

/// A rolled-back disk can hold the same in-sync set as the volume's current one.
#[test]
fn rolled_back_replica_is_not_adopted_as_in_sync() {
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
fn unreadable_unknown_replica_is_reported_as_risk() {
    let unreadable = ReplicaStatus {
        state: ReplicaState::Failed.into(),
        stored: None,
        ..replica(1, view(0, 0), 0, &[])
    };
    let alone = replica(0, view(1, 0), 1, &[0]);
    let world = world([Some(vec![alone]), Some(vec![unreadable]), Some(Vec::new())]);
    assert_eq!(
        world.adopt(None).unwrap().risks,
        ["replica 1 on node s2 cannot be read"]
    );
}

#[test]
fn rekey_after_the_backup_locks_the_volume_and_is_adopted() {
    let mut row = volume();
    row.format.wrapped_key = Some("old".into());
    let decide = |keys: [&str; 2], requested: Option<&str>| {
        let [one, two] = [0, 1].map(|number| {
            let mut report = replica(number, view(5, 3), 5, &[0, 1]);
            report.stored.as_mut().unwrap().format = Some(DataFormat {
                sector_size: 4096,
                wrapped_key: keys[number as usize].into(),
            });
            Some(vec![report])
        });
        let world = world([one, two, Some(Vec::new())]);
        let (nodes, observed) = (World::nodes(), world.observations());
        let findings = Findings::of(&nodes, &observed, TIMELINE);
        let is_locked = recovery_status(&row, &findings) != RecoveryStatus::Verified;
        assert_eq!(is_locked, keys != ["old"; 2]);
        let mut plan = world.adopt(Some(&row)).unwrap();
        plan.choose_key(&row, &findings, requested)
            .map(|()| plan.adoption.newer_key)
    };
    assert_eq!(decide(["old", "old"], None), Ok(None));
    assert_eq!(decide(["new", "new"], None), Ok(Some("new".into())));
    assert_eq!(decide(["new", "new"], Some("old")), Ok(None));
    assert_eq!(decide(["old", "new"], Some("new")), Ok(Some("new".into())));
    let both = || "s1: old; s2: new".to_owned();
    assert_eq!(
        decide(["old", "new"], None),
        Err(FormatError::AmbiguousKey(both()))
    );
    assert_eq!(
        decide(["old", "new"], Some("third")),
        Err(FormatError::Contradicted(both()))
    );
}
