//! Tests of the satellite's stored desired state. The submodules test the rest of its persistent state.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

mod inventory;
mod state_dir;

use std::fs;
use std::path::Path;

use stor_proto::satellite as proto;
use stor_replication::ids::{ConfigSeq, Epoch, Milestone, ReplicaId, View, VolumeId};
use stor_replication::volume_row::{Change, EjectReason, Rejection, SyncState, decide};
use stor_satellite::desired::volume_row::{self, RowError, Volume};
use stor_satellite::desired::{Accepted, ReplicaAction, Store, StoreError};
use tempfile::TempDir;
use uuid::Uuid;

fn id(number: u128) -> String {
    Uuid::from_u128(number).to_string()
}

fn volume(number: u128, epoch: u64, revision: u64) -> proto::Volume {
    proto::Volume {
        volume_id: id(number),
        name: format!("v{number}"),
        size_bytes: 1 << 20,
        revision,
        epoch,
        config: 3,
        owner: "k1".to_owned(),
        clean: false,
        clean_before: true,
        lineage: id(99),
        min_in_sync: 1,
        members: vec![
            proto::VolumeReplica {
                replica: 0,
                node: "s1".to_owned(),
                address: "10.0.0.1:3371".to_owned(),
                in_sync: true,
                ever_in_sync: true,
                joined_config: 2,
                ..Default::default()
            },
            proto::VolumeReplica {
                replica: 1,
                node: "s2".to_owned(),
                ever_in_sync: true,
                since_config: 3,
                joined_config: 1,
                reason: "unreachable".to_owned(),
                ..Default::default()
            },
        ],
        attach_token: vec![7; 9],
        blank: false,
    }
}

fn key(number: u8, retired: bool) -> proto::SigningKey {
    proto::SigningKey {
        public: vec![number; 32],
        retired,
    }
}

fn engine(number: u128, epoch: u64, revision: u64) -> proto::Engine {
    proto::Engine {
        transport: "socket".to_owned(),
        volume: Some(volume(number, epoch, revision)),
        ..Default::default()
    }
}

fn replica(number: u128) -> proto::Replica {
    proto::Replica {
        volume_id: id(number),
        volume_name: format!("v{number}"),
        replica: 0,
        pool: "sp01".to_owned(),
        size_bytes: 1 << 20,
        lineage: id(99),
        ..Default::default()
    }
}

fn desired(revision: u64) -> proto::Desired {
    proto::Desired {
        revision,
        pools: vec![proto::Pool {
            name: "sp01".to_owned(),
            kind: "file".to_owned(),
            path: "/data".to_owned(),
            ..Default::default()
        }],
        replicas: vec![replica(1)],
        engines: vec![engine(1, 5, 50)],
        keys: vec![key(1, false)],
        ..Default::default()
    }
}

fn accept(store: &mut Store, message: proto::Desired) -> Accepted {
    store.accept::<StoreError>(message, |_| Ok(())).unwrap()
}

fn volume_id(number: u128) -> VolumeId {
    VolumeId(Uuid::from_u128(number))
}

#[test]
fn desired_state_survives_a_restart() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("desired");
    let mut store = Store::load(&path).unwrap();
    assert!(
        store.desired().is_none(),
        "an unknown desired state must differ from an empty one"
    );
    accept(&mut store, desired(10));
    let expected = store.desired().unwrap().clone();
    assert_eq!(expected.revision, 10);
    assert_eq!(expected.pools["sp01"].path, Path::new("/data"));
    assert_eq!(
        expected.replicas[&(volume_id(1), ReplicaId(0))].action,
        ReplicaAction::Serve
    );
    let reloaded = Store::load(&path).unwrap();
    assert_eq!(reloaded.desired(), Some(&expected));
    // A temporary file left by a crash during a replacement is ignored.
    fs::write(directory.path().join("desired.new"), "half").unwrap();
    let mut reloaded = Store::load(&path).unwrap();
    assert_eq!(reloaded.desired(), Some(&expected));
    accept(&mut reloaded, desired(11));
    assert_eq!(Store::load(&path).unwrap().desired().unwrap().revision, 11);
}

#[test]
fn corrupt_file_is_moved_aside_and_never_used() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("desired");
    accept(&mut Store::load(&path).unwrap(), desired(10));
    let intact = fs::read(&path).unwrap();
    let mut corrupted: Vec<Vec<u8>> = (0..intact.len())
        .map(|length| intact[..length].to_vec())
        .collect();
    // Skip the version field. A higher version means a newer release, which another test covers.
    for at in (0..intact.len()).filter(|at| !(8..12).contains(at)) {
        let mut bytes = intact.clone();
        bytes[at] ^= 0x10;
        corrupted.push(bytes);
    }
    corrupted.push([intact.as_slice(), b"x"].concat());
    for bytes in corrupted {
        fs::write(&path, &bytes).unwrap();
        let store = Store::load(&path).unwrap();
        assert!(store.desired().is_none());
        assert!(!path.exists());
        assert_eq!(
            fs::read(directory.path().join("desired.damaged")).unwrap(),
            bytes,
            "the corrupt file must be preserved"
        );
    }
}

#[test]
fn file_from_a_newer_release_is_left_unchanged() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("desired");
    accept(&mut Store::load(&path).unwrap(), desired(10));
    let mut bytes = fs::read(&path).unwrap();
    bytes[8] = 3;
    fs::write(&path, &bytes).unwrap();
    std::assert_matches!(Store::load(&path), Err(StoreError::Newer { version: 3, .. }));
    assert_eq!(fs::read(&path).unwrap(), bytes);
}

#[test]
fn invalid_message_leaves_the_desired_state_unchanged() {
    let directory = TempDir::new().unwrap();
    let mut store = Store::load(&directory.path().join("desired")).unwrap();
    accept(&mut store, desired(10));
    let before = store.desired().cloned();
    let mut bad = vec![desired(11), desired(12), desired(13), desired(14)];
    bad[0].replicas[0].volume_id = "no uuid".to_owned();
    bad[1].pools[0].kind = "floppy".to_owned();
    bad[2].engines[0].volume = None;
    bad[3].engines[0].volume.as_mut().unwrap().members[1].replica = 0;
    for message in bad {
        let rejected = store.accept::<StoreError>(message, |_| Ok(()));
        assert!(matches!(rejected, Err(StoreError::Message(_))), "{rejected:?}");
        assert_eq!(store.desired().cloned(), before);
    }
}

#[test]
fn stale_catalogue_removes_nothing() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("desired");
    let mut store = Store::load(&path).unwrap();
    let mut newest = desired(10);
    newest.replicas = vec![replica(1), replica(2), replica(3)];
    newest.replicas[2].delete = true;
    newest.engines = vec![engine(1, 5, 50), engine(2, 7, 70), engine(4, 1, 1)];
    accept(&mut store, newest);
    let mut older = desired(9);
    older.pools.clear();
    older.replicas = vec![replica(1), replica(5)];
    older.replicas[0].delete = true;
    older.engines = vec![engine(1, 4, 40), engine(4, 1, 1), engine(6, 2, 2)];
    older.engines[1].stop = true;
    let accepted = accept(&mut store, older);
    assert!(accepted.stale);
    assert_eq!(
        accepted.possibly_used,
        [(volume_id(6), Epoch(2))],
        "the epoch may have been used after the backup was taken"
    );
    let now = store.desired().unwrap();
    assert!(now.pools.contains_key("sp01"));
    let actions: Vec<_> = now
        .replicas
        .iter()
        .map(|(key, replica)| (key.0.0.as_u128(), replica.action))
        .collect();
    assert_eq!(
        actions,
        [
            (1, ReplicaAction::Serve),
            (2, ReplicaAction::Serve),
            (3, ReplicaAction::Serve),
            (5, ReplicaAction::Serve)
        ]
    );
    let engines: Vec<_> = now
        .engines
        .iter()
        .map(|(id, engine)| (id.0.as_u128(), engine.volume.row.view.epoch.0, engine.stop))
        .collect();
    assert_eq!(
        engines,
        [(1, 5, false), (2, 7, false), (4, 1, false), (6, 2, false)]
    );
    // The same holds after a restart, until the revision reaches the highest one received earlier.
    let mut store = Store::load(&path).unwrap();
    assert!(
        accept(
            &mut store,
            proto::Desired {
                revision: 9,
                ..Default::default()
            }
        )
        .stale
    );
    assert_eq!(store.desired().unwrap().engines.len(), 4);
    assert!(
        !accept(
            &mut store,
            proto::Desired {
                revision: 10,
                ..Default::default()
            }
        )
        .stale
    );
    assert_eq!(store.desired().unwrap().engines.len(), 0);
}

#[test]
fn node_without_stored_state_trusts_no_epoch() {
    let directory = TempDir::new().unwrap();
    let mut store = Store::load(&directory.path().join("desired")).unwrap();
    let accepted = accept(&mut store, desired(10));
    assert_eq!(accepted.possibly_used, [(volume_id(1), Epoch(5))]);
    let mut next = desired(11);
    next.engines.push(engine(2, 1, 1));
    assert_eq!(accept(&mut store, next).possibly_used, []);
}

#[test]
fn desired_state_is_rejected_if_recording_it_fails() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("desired");
    let mut store = Store::load(&path).unwrap();
    let rejected = store.accept(desired(10), |_| {
        Err(StoreError::Message(RowError::Absent {
            field: "a disk that can be written",
        }))
    });
    assert!(rejected.is_err());
    assert!(store.desired().is_none() && !path.exists());
}

#[test]
fn volume_row_is_decoded_with_all_fields() {
    let decoded = Volume::try_from(volume(1, 5, 50)).unwrap();
    let row = &decoded.row;
    assert_eq!(
        row.view,
        View {
            epoch: Epoch(5),
            config: ConfigSeq(3)
        }
    );
    assert_eq!(
        (row.owner.as_deref(), row.clean, row.clean_before, row.min_in_sync),
        (Some("k1"), false, true, 1)
    );
    assert_eq!(decoded.addresses, [(ReplicaId(0), "10.0.0.1:3371".to_owned())]);
    assert_eq!(decoded.attach_token.bytes(), [7; 9]);
    let (one, two) = (&row.replicas[&ReplicaId(0)], &row.replicas[&ReplicaId(1)]);
    assert_eq!((one.joined, one.state), (Some(ConfigSeq(2)), SyncState::InSync));
    let reason = EjectReason::Unreachable;
    assert_eq!(
        (two.joined, two.state),
        (
            Some(ConfigSeq(1)),
            SyncState::Stale {
                since: Some(ConfigSeq(3)),
                reason
            }
        )
    );
    let mut never_synced = volume(1, 5, 50);
    never_synced.members[1].ever_in_sync = false;
    never_synced.members[1].reason = "new".to_owned();
    let never_synced = Volume::try_from(never_synced).unwrap().row.replicas[&ReplicaId(1)].clone();
    assert_eq!(
        (never_synced.joined, never_synced.state),
        (
            None,
            SyncState::Stale {
                since: None,
                reason: EjectReason::New
            }
        )
    );
}

#[test]
fn invalid_volume_row_is_rejected() {
    let corruptions: [fn(&mut proto::Volume); 7] = [
        |volume| volume.volume_id.clear(),
        |volume| volume.lineage = "x".to_owned(),
        |volume| volume.size_bytes = 4095,
        |volume| volume.size_bytes = 0,
        |volume| volume.size_bytes = (64 << 40) + 4096,
        |volume| volume.min_in_sync = 300,
        |volume| volume.members[1].reason = "bored".to_owned(),
    ];
    for (number, corrupt) in corruptions.iter().enumerate() {
        let mut message = volume(1, 1, 1);
        corrupt(&mut message);
        assert!(
            Volume::try_from(message).is_err(),
            "corruption {number} was accepted"
        );
    }
}

#[test]
fn rejection_is_reconstructed_with_all_its_fields() {
    let row = Volume::try_from(volume(1, 5, 50)).unwrap().row;
    let stale = View {
        epoch: Epoch(4),
        config: ConfigSeq(3),
    };
    let changes = [
        Change::Add {
            expect: stale,
            member: ReplicaId(1),
            size: None,
        },
        Change::Add {
            expect: row.view,
            member: ReplicaId(0),
            size: None,
        },
        Change::Remove {
            expect: row.view,
            members: vec![(ReplicaId(0), EjectReason::TimedOut)],
            milestone: Milestone(0),
        },
        Change::Remove {
            expect: row.view,
            members: vec![(ReplicaId(7), EjectReason::TimedOut)],
            milestone: Milestone(0),
        },
        Change::Restart {
            owner: "k2".to_owned(),
            expect: Epoch(5),
        },
    ];
    for change in changes {
        assert_eq!(
            volume_row::rejection(&row, &change),
            decide(&row, &change).unwrap_err()
        );
    }
    // The change was rejected against an earlier row than the one in the response.
    let change = Change::Add {
        expect: row.view,
        member: ReplicaId(1),
        size: None,
    };
    let expected = row.view;
    assert_eq!(
        volume_row::rejection(&row, &change),
        Rejection::ViewChanged {
            expected,
            current: row.view
        }
    );
}

fn keys(store: &Store) -> Vec<(u8, bool)> {
    let keys = store.desired().unwrap().keys.keys();
    keys.iter()
        .map(|trusted| (trusted.key.0[0], trusted.retired))
        .collect()
}

/// A node that starts while no controller is reachable needs the stored keys to verify attach tokens.
#[test]
fn signing_keys_persist_and_stale_catalogue_removes_none() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("desired");
    let mut store = Store::load(&path).unwrap();
    let with = |revision, keys: &[proto::SigningKey]| proto::Desired {
        keys: keys.to_vec(),
        ..desired(revision)
    };
    accept(&mut store, with(10, &[key(1, true), key(2, false)]));
    assert_eq!(keys(&Store::load(&path).unwrap()), [(1, true), (2, false)]);
    assert!(accept(&mut store, with(9, &[key(1, false), key(3, false)])).stale);
    let merged = [(2, false), (1, true), (3, false)];
    assert_eq!(keys(&store), merged);
    assert_eq!(keys(&Store::load(&path).unwrap()), merged);
    assert!(!accept(&mut store, with(11, &[key(3, false)])).stale);
    assert_eq!(keys(&store), [(3, false)]);
    let short = proto::SigningKey {
        public: vec![1; 31],
        retired: false,
    };
    let rejected = store
        .accept::<StoreError>(with(12, &[short]), |_| Ok(()))
        .unwrap_err();
    assert!(rejected.to_string().contains("31 bytes"), "{rejected}");
    assert_eq!(keys(&store), [(3, false)]);
}
