//! A storage with a real server on a directory.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::path::Path;
use std::time::Duration;

use stor_replication::ids::{Lineage, SnapshotId};
use tempfile::TempDir;

use super::report::copy_status;
use super::*;
use crate::desired::WantedReplica;
use crate::peer_tls::Peers;
use crate::pool::Kind;
use crate::pool::lvm::{Device, Thin, tests as lvm};

/// Far above what anything here takes: reached only by a defect.
const PATIENCE: Duration = Duration::from_secs(30);

fn desired(pool: &Path, key: Key, wish: Wish) -> Desired {
    let spec = PoolSpec {
        name: "sp01".to_owned(),
        path: pool.to_owned(),
        kind: Kind::File,
    };
    let replica = WantedReplica {
        volume_name: "db".to_owned(),
        pool: "sp01".to_owned(),
        size: 1 << 20,
        lineage: Lineage::default(),
        wish,
        source: None,
    };
    Desired {
        pools: BTreeMap::from([("sp01".to_owned(), spec)]),
        replicas: BTreeMap::from([(key, replica)]),
        ..Desired::default()
    }
}

#[test]
fn a_pool_that_is_left_is_not_meant_by_who_names_a_disk_that_is_called_like_its_own() {
    let of = |disks: &[&str]| {
        let device = |path: &&str| Device {
            path: (*path).to_owned(),
            ..Device::default()
        };
        PoolSpec {
            name: "fast".to_owned(),
            path: "/dev/vg/thin".into(),
            kind: Kind::Thin(Thin {
                group: "vg".to_owned(),
                pool: "thin".to_owned(),
                devices: disks.iter().map(device).collect(),
                make: true,
                adopt: false,
            }),
        }
    };
    let directory = TempDir::new_in("/var/tmp").unwrap();
    let mut known = Known::load(&directory.path().join("known.json")).unwrap();
    known.begin(&of(&["/dev/sdb"]), 7).unwrap();
    assert!(!known.is_meant_by(&of(&["/dev/sdb"]), 9));
    assert!(known.is_meant_by(&of(&[]), 9));
    assert!(known.is_meant_by(&of(&["/dev/sdb"]), 0), "a restored catalogue");
}

#[tokio::test]
async fn a_replica_that_may_be_in_the_making_is_not_deleted_yet() {
    let directory = TempDir::new_in("/var/tmp").unwrap();
    let pool = directory.path().join("pool");
    std::fs::create_dir(&pool).unwrap();
    let key = (VolumeId(uuid::Uuid::new_v4()), ReplicaId(1));
    let known = Known::load(&directory.path().join("known.json")).unwrap();
    let server = Server::start("127.0.0.1:0".parse().unwrap(), Peers::default()).unwrap();
    let (done, mut jobs) = mpsc::channel(4);
    let mut storage = Storage::new("s1", "boot", known, Some(server), done);

    storage.set(&desired(&pool, key, Wish::Make { in_sync: true }));
    let prepared = jobs.recv().await.unwrap();
    storage.take(prepared).unwrap();
    assert!(storage.specs.contains_key(&key), "the server was told");
    // Whatever the server has done since, nobody has looked.
    storage.set(&desired(&pool, key, Wish::Delete));
    assert_eq!(storage.work("sp01"), BTreeMap::new());

    let deleted = async {
        while !storage.deleted.contains(&key) {
            storage.look_at_server().unwrap();
            storage.tick();
            if let Ok(Some(done)) = tokio::time::timeout(Duration::from_millis(5), jobs.recv()).await {
                storage.take(done).unwrap();
            }
        }
    };
    tokio::time::timeout(PATIENCE, deleted).await.unwrap();
    assert!(storage.server.as_ref().unwrap().report().is_empty());
    let left = crate::pool::file::replica_files::has_volumes(&pool).unwrap();
    assert!(!left, "files are left of a deleted replica");
}

/// The controllers give up a copy that is told to be missing.
#[test]
fn a_copy_is_missing_only_when_it_was_to_be_kept_before_it_was_looked_for() {
    use proto::SnapshotCopyState as Told;
    let pool = TempDir::new_in("/var/tmp").unwrap();
    let id = uuid::Uuid::new_v4();
    let key = (VolumeId(id), SnapshotId(id), ReplicaId(1));
    let told = |looked: CopyWish| {
        let work = CopyWork {
            wish: looked,
            size: 4096,
        };
        let found =
            crate::snapshot::file_pool::Copies::default().look(pool.path(), &BTreeMap::from([(key, work)]));
        copy_status(key, CopyWish::Keep, &found[&key], None).state()
    };
    assert_eq!(
        told(CopyWish::Make),
        Told::Unspecified,
        "it was made since for all we know"
    );
    assert_eq!(told(CopyWish::Recopy), Told::Unspecified);
    assert_eq!(told(CopyWish::Keep), Told::Missing);
    // Its content is gone: nobody may take it for a volume of zeroes.
    let data = crate::pool::file::replica_files::ReplicaFiles::of(pool.path(), key.0, key.2).data;
    let copy = crate::pool::file::replica_files::snapshot_path(&data, key.1, key.2);
    std::fs::create_dir_all(copy.parent().unwrap()).unwrap();
    std::fs::write(&copy, []).unwrap();
    assert_eq!(told(CopyWish::Keep), Told::Missing);
    std::fs::write(&copy, [0; 512]).unwrap();
    assert_eq!(told(CopyWish::Keep), Told::Missing, "it was cut off");
    std::fs::write(&copy, [0; 4096]).unwrap();
    assert_eq!(told(CopyWish::Keep), Told::There);
}

/// Its satellite ends before it has given the disks back, and the next one is told nothing of the pool.
#[tokio::test]
async fn a_pool_that_never_came_to_be_is_given_up_after_a_restart() {
    let (directory, machine) = (TempDir::new_in("/var/tmp").unwrap(), lvm::Machine::new());
    machine.is_silent();
    let started = async |desired: &Desired| {
        let known = Known::load(&directory.path().join("known.json")).unwrap();
        let (done, mut jobs) = mpsc::channel(4);
        let mut storage = Storage::new("s1", "boot", known, None, done);
        storage.lvm = machine.room(lvm::LIMIT).lvm;
        storage.set(desired);
        assert!(storage.pools.contains_key("sp01"), "nobody looks after it");
        storage.take(jobs.recv().await.unwrap()).unwrap();
        storage
    };
    let wanted = Desired {
        pools: [("sp01".to_owned(), lvm::spec(&lvm::thin()))].into(),
        ..Desired::default()
    };
    started(&wanted).await;
    assert_eq!(started(&Desired::default()).await.left_pools().len(), 1);
    machine.answers();
    assert_eq!(started(&Desired::default()).await.known.pools().count(), 0);
}
