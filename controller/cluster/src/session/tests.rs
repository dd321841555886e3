use std::collections::BTreeMap;

use stor_catalogue::attachment::{Attachment, Purpose};
use stor_catalogue::pool::{NodePool, PoolKind};
use stor_catalogue::replica::{ReplicaLocation, ReplicaPhase};
use stor_catalogue::volume::Volume;
use stor_proto::satellite::{self as proto, change_view};
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, View, VolumeId};
use stor_replication::volume_row::{Change, EjectReason, Rejection, ReplicaEntry, SyncState, VolumeRow};
use uuid::Uuid;

use super::desired::desired;
use super::wire::{self, Malformed};

fn volume() -> Volume {
    let id = VolumeId(Uuid::from_u128(1));
    let member = |node: &str, state, joined| ReplicaEntry {
        node: node.into(),
        joined,
        state,
        pending_removal: false,
        milestone: Milestone(0),
    };
    let stale = SyncState::Stale {
        since: Some(ConfigSeq(4)),
        reason: EjectReason::CacheLost,
    };
    let location = |phase| ReplicaLocation {
        pool: "sp01".into(),
        phase,
        replaces: None,
    };
    Volume {
        locations: BTreeMap::from([
            (ReplicaId(0), location(ReplicaPhase::Ready)),
            (ReplicaId(1), location(ReplicaPhase::Creating)),
        ]),
        attachment: Some(Attachment {
            transport: "socket".into(),
            read_only: false,
            purpose: Purpose::User,
            detaching: false,
            shared: false,
            number: 0,
        }),
        ..crate::samples::volume_of(VolumeRow {
            volume: id,
            size: 4096,
            revision: 9,
            view: View {
                epoch: Epoch(3),
                config: ConfigSeq(4),
            },
            owner: Some("k1".into()),
            clean: false,
            clean_before: true,
            lineage: Lineage(Uuid::from_u128(2)),
            min_in_sync: 1,
            replicas: BTreeMap::from([
                (ReplicaId(0), member("s1", SyncState::InSync, Some(ConfigSeq(0)))),
                (ReplicaId(1), member("s2", stale, Some(ConfigSeq(2)))),
            ]),
        })
    }
}

fn addresses() -> wire::Addresses {
    BTreeMap::from([("s1".into(), "10.0.0.1:3371".into())])
}

#[test]
fn storage_node_receives_only_its_own_replicas() {
    let volume = volume();
    let state = desired(
        "s1",
        9,
        vec![NodePool {
            replaced: false,
            identity: None,
            extension: None,
            name: "sp01".into(),
            kind: PoolKind::File,
            dir: "/p".into(),
            devices: Vec::new(),
            adopt: false,
            ready: true,
            revision: 2,
        }],
        std::slice::from_ref(&volume),
        &addresses(),
    );
    assert_eq!(
        (
            state.revision,
            state.pools.len(),
            state.replicas.len(),
            state.engines.len()
        ),
        (9, 1, 1, 0)
    );
    assert!(!state.replicas[0].create && !state.replicas[0].delete && !state.replicas[0].in_sync);
    let state = desired("s2", 9, Vec::new(), std::slice::from_ref(&volume), &addresses());
    assert!(state.replicas[0].create, "the replica must be created");
    assert!(
        !state.replicas[0].in_sync,
        "a replica that was ejected before its creation must not start in sync"
    );
    let mut new = volume;
    new.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::InSync;
    let state = desired("s2", 9, Vec::new(), &[new], &addresses());
    assert!(state.replicas[0].create && state.replicas[0].in_sync);
}

#[test]
fn owner_receives_its_engine() {
    let mut volume = volume();
    let state = desired("k1", 9, Vec::new(), &[volume.clone()], &addresses());
    let engine = &state.engines[0];
    assert!(!engine.stop);
    let row = engine.volume.as_ref().unwrap();
    assert_eq!((row.epoch, row.config, row.owner.as_str()), (3, 4, "k1"));
    assert_eq!(row.members[0].address, "10.0.0.1:3371");
    let stale = &row.members[1];
    assert_eq!(
        (
            stale.in_sync,
            stale.ever_in_sync,
            stale.since_config,
            stale.joined_config
        ),
        (false, true, 4, 2)
    );
    assert_eq!(
        (stale.reason.as_str(), stale.address.as_str()),
        ("cache-lost", "")
    );
    volume.attachment.as_mut().unwrap().detaching = true;
    assert!(desired("k1", 9, Vec::new(), &[volume], &addresses()).engines[0].stop);
}

fn request(change: change_view::Change) -> proto::ChangeView {
    proto::ChangeView {
        volume_id: Uuid::from_u128(1).to_string(),
        change: Some(change),
        lost_offsets: Vec::new(),
    }
}

#[test]
fn view_change_is_attributed_to_session_node() {
    let restart = request(change_view::Change::Restart(proto::Restart { expect_epoch: 3 }));
    let (_, change) = wire::change(&restart, "k1").unwrap();
    assert_eq!(
        change,
        Change::Restart {
            owner: "k1".into(),
            expect: Epoch(3)
        }
    );
}

#[test]
fn eject_reasons_round_trip_and_unknown_ones_are_rejected() {
    use EjectReason::{CacheLost, Disagrees, DiskFailed, New, NoSpace, Operator, TimedOut, Unreachable};
    let remove = |reason: &str| {
        let members = vec![proto::Ejected {
            replica: 1,
            reason: reason.into(),
        }];
        request(change_view::Change::Remove(proto::Remove {
            expect_epoch: 3,
            expect_config: 4,
            members,
            milestone: 0,
        }))
    };
    for reason in [
        New,
        Unreachable,
        TimedOut,
        DiskFailed,
        NoSpace,
        CacheLost,
        Disagrees,
        Operator,
    ] {
        match wire::change(&remove(&reason.to_string()), "k1").unwrap().1 {
            Change::Remove { members, .. } => assert_eq!(members, [(ReplicaId(1), reason)]),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(
        wire::change(&remove("bored"), "k1"),
        Err(Malformed::Reason("bored".into()))
    );
    let nothing = proto::ChangeView {
        volume_id: Uuid::from_u128(1).to_string(),
        change: None,
        lost_offsets: Vec::new(),
    };
    assert_eq!(wire::change(&nothing, "k1"), Err(Malformed::Empty));
    let elsewhere = proto::ChangeView {
        volume_id: "db1".into(),
        ..remove("new")
    };
    assert_eq!(
        wire::change(&elsewhere, "k1"),
        Err(Malformed::VolumeId("db1".into()))
    );
}

#[test]
fn rejection_codes_match_their_json_tags() {
    let rejections = [
        Rejection::Attached { node: "k1".into() },
        Rejection::NotAttached,
        Rejection::NotOwner { owner: "k1".into() },
        Rejection::ViewChanged {
            expected: View::default(),
            current: View::default(),
        },
        Rejection::TooFewInSync { left: 0, min: 1 },
        Rejection::NoSuchReplica {
            replica: ReplicaId(0),
        },
        Rejection::NothingToDo {
            replica: ReplicaId(0),
        },
    ];
    for rejection in rejections {
        let json = serde_json::to_value(&rejection).unwrap();
        assert_eq!(json["refusal"], wire::rejection_code(&rejection));
    }
}

/// Every reconnect could write the registration data to the log again.
#[test]
fn registration_data_is_truncated() {
    let long = "x".repeat(1 << 20);
    let probe = proto::TransportProbe {
        name: long.clone(),
        available: true,
        remedy: long.clone(),
    };
    let registration = wire::registration_data(&proto::Hello {
        protocol: 1,
        node: "k1".into(),
        version: long.clone(),
        boot_id: long.clone(),
        data_address: long,
        transports: vec![probe; 1000],
        ..proto::Hello::default()
    });
    let written = serde_json::to_string(&registration).unwrap().len();
    assert!(written < 16 << 10, "{written} bytes");
}
