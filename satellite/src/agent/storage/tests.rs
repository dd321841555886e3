//! Tests of `Storage` with a real replica server and a pool in a temporary directory.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use stor_replication::ids::{Lineage, SnapshotId};
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_storage::pool::Kind;
use stor_satellite_storage::pool::lvm::{Device, ThinSpec};
use stor_satellite_storage::pool::snapshots::{SnapshotAction, SnapshotScanner, SnapshotTask};
use stor_satellite_storage::pool::store::ReplicaStore;
use tempfile::TempDir;

use super::report::snapshot_replica_status;
use super::*;
use crate::desired::DesiredReplica;
use crate::state_dir::StateDir;

/// Far longer than any step takes, so it is reached only if there is a bug.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

fn paths(directory: &TempDir) -> Paths {
    StateDir::open(&tempfile::tempdir_in(directory).unwrap().keep(), "s1")
        .unwrap()
        .paths()
        .clone()
}

fn desired(pool: &Path, key: Key, action: ReplicaAction) -> Desired {
    let spec = PoolSpec {
        name: "sp01".to_owned(),
        path: pool.to_owned(),
        kind: Kind::File,
    };
    let replica = DesiredReplica {
        volume_name: "db".to_owned(),
        pool: "sp01".to_owned(),
        size: 1 << 20,
        lineage: Lineage::default(),
        action,
        source: None,
        relative: None,
        awaits_data: false,
        serves_early: false,
        terms: stor_replication::pool_queue::Terms::default(),
        format: None,
        checksums: None,
        import: None,
    };
    Desired {
        pools: BTreeMap::from([("sp01".to_owned(), spec)]),
        replicas: BTreeMap::from([(key, replica)]),
        ..Desired::default()
    }
}

#[test]
fn new_request_with_same_disk_names_does_not_match_old_pool() {
    let spec_with_disks = |disks: &[&str]| {
        let device = |path: &&str| Device {
            path: (*path).to_owned(),
            ..Device::default()
        };
        PoolSpec {
            name: "fast".to_owned(),
            path: "/dev/vg/thin".into(),
            kind: Kind::Thin(ThinSpec {
                group: "vg".to_owned(),
                pool: "thin".to_owned(),
                devices: disks.iter().map(device).collect(),
                create: true,
                adopt: false,
            }),
        }
    };
    let directory = TempDir::new_in("/var/tmp").unwrap();
    let mut inventory = Inventory::load(&directory.path().join("known.json")).unwrap();
    inventory
        .record_creation(&spec_with_disks(&["/dev/sdb"]), 7)
        .unwrap();
    assert!(!inventory.matches_request(&spec_with_disks(&["/dev/sdb"]), 9));
    assert!(inventory.matches_request(&spec_with_disks(&[]), 9));
    assert!(
        inventory.matches_request(&spec_with_disks(&["/dev/sdb"]), 0),
        "a restored catalogue"
    );
}

#[tokio::test]
async fn replica_is_not_deleted_while_it_may_still_be_created() {
    let directory = TempDir::new_in("/var/tmp").unwrap();
    let pool = directory.path().join("pool");
    fs::create_dir(&pool).unwrap();
    let key = (VolumeId(uuid::Uuid::new_v4()), ReplicaId(1));
    let inventory = Inventory::load(&directory.path().join("known.json")).unwrap();
    let server = Server::start("127.0.0.1:0".parse().unwrap(), Peers::default()).unwrap();
    let (done, mut jobs) = mpsc::channel(4);
    let mut storage = Storage::new(&paths(&directory), "boot", inventory, Some(server), done);

    storage.set(&desired(&pool, key, ReplicaAction::Create { in_sync: true }));
    let prepared = jobs.recv().await.unwrap();
    storage.handle_job_result(prepared).unwrap();
    assert!(
        storage.specs.contains_key(&key),
        "the spec was passed to the replica server"
    );
    // The server has not been polled since, so its state is unknown.
    storage.set(&desired(&pool, key, ReplicaAction::Delete));
    assert_eq!(storage.work("sp01", &[key.0].into()), BTreeMap::new());

    let deleted = async {
        while !storage.deleted.contains(&key) {
            storage.poll_server().unwrap();
            storage.tick();
            if let Ok(Some(done)) = tokio::time::timeout(Duration::from_millis(5), jobs.recv()).await {
                storage.handle_job_result(done).unwrap();
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, deleted).await.unwrap();
    assert_eq!(storage.server.as_ref().unwrap().report().first(), None);
    let has_files = stor_satellite_storage::pool::file::replica_files::has_volumes(&pool).unwrap();
    assert!(!has_files, "files of the deleted replica remain");
}

/// A node that was declared lost starts with its saved state, and learns only then what the cluster has given up.
#[tokio::test]
async fn first_job_after_a_whole_desired_state_reports_its_orphans() {
    let directory = TempDir::new_in("/var/tmp").unwrap();
    let pool = directory.path().join("pool");
    fs::create_dir(&pool).unwrap();
    let key = (VolumeId(uuid::Uuid::new_v4()), ReplicaId(1));
    let inventory = Inventory::load(&directory.path().join("known.json")).unwrap();
    let (done, mut jobs) = mpsc::channel(4);
    let mut storage = Storage::new(&paths(&directory), "boot", inventory, None, done);
    let mut orphans_for = async |desired: &Desired| {
        storage.set(desired);
        while storage.pools["sp01"].worker.is_none() {
            storage.handle_job_result(jobs.recv().await.unwrap()).unwrap();
        }
        let orphans = storage.pools["sp01"].working().unwrap().orphans.clone();
        orphans
            .unwrap()
            .into_iter()
            .map(|one| one.name)
            .collect::<Vec<_>>()
    };

    let mut state = desired(&pool, key, ReplicaAction::Serve);
    assert_eq!(orphans_for(&state).await.first(), None);
    let data = format!("{}/r1.data", key.0);
    fs::create_dir_all(pool.join(key.0.to_string())).unwrap();
    fs::write(pool.join(&data), "").unwrap();
    state.replicas.clear();
    assert_eq!(orphans_for(&state).await, [data]);
}

/// Runs jobs and polls until no volume is active. Returns the volumes that the jobs covered.
async fn settle(storage: &mut Storage, jobs: &mut mpsc::Receiver<JobResult>) -> BTreeSet<VolumeId> {
    let mut covered = BTreeSet::new();
    let settled = async {
        while storage.activity.volumes().next().is_some() || storage.pools["sp01"].worker.is_none() {
            storage.poll_server().unwrap();
            if let Ok(Some(done)) = tokio::time::timeout(Duration::from_millis(2), jobs.recv()).await {
                covered.extend(&done.scope.0);
                storage.handle_job_result(done).unwrap();
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, settled).await.unwrap();
    covered
}

#[tokio::test]
async fn change_to_one_volume_checks_and_reports_no_other() {
    let directory = TempDir::new_in("/var/tmp").unwrap();
    let pool = directory.path().join("pool");
    fs::create_dir(&pool).unwrap();
    let inventory = Inventory::load(&directory.path().join("known.json")).unwrap();
    let server = Server::start("127.0.0.1:0".parse().unwrap(), Peers::default()).unwrap();
    let (done, mut jobs) = mpsc::channel(4);
    let mut storage = Storage::new(&paths(&directory), "boot", inventory, Some(server), done);
    let key = |number| (VolumeId(uuid::Uuid::from_u128(number)), ReplicaId(1));
    storage.set(&Desired {
        replicas: BTreeMap::new(),
        ..desired(&pool, key(0), ReplicaAction::Serve)
    });
    settle(&mut storage, &mut jobs).await;

    for key in (1..4).map(key) {
        storage.pools.get_mut("sp01").unwrap().postpone_sweep();
        storage.set_volumes(
            &desired(&pool, key, ReplicaAction::Create { in_sync: true }),
            &[key.0],
        );
        storage.handle_job_result(jobs.recv().await.unwrap()).unwrap();
        let created = async {
            while !storage.inventory.was_created(key.0, key.1) {
                tokio::time::sleep(Duration::from_millis(2)).await;
                storage.poll_server().unwrap();
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, created).await.unwrap();
        storage.set_volumes(&desired(&pool, key, ReplicaAction::Serve), &[key.0]);
        assert_eq!(settle(&mut storage, &mut jobs).await, [key.0].into());
        let reports = storage.take_volume_reports();
        assert_eq!(reports.len(), 1);
        assert_eq!(reports[0].1[0].state(), proto::ReplicaState::Ready);
        assert_eq!(storage.take_volume_reports().first(), None);
    }

    storage.set_volumes(&Desired::default(), &[key(2).0]);
    assert_eq!(settle(&mut storage, &mut jobs).await, [key(2).0].into());
    let served = storage.server.as_ref().unwrap().report();
    let served: BTreeSet<_> = served.iter().map(|report| report.volume).collect();
    assert_eq!(served, [key(1).0, key(3).0].into());
    assert_eq!(storage.expected.replicas, [key(1), key(3)].into());
}

/// The controllers abandon a snapshot replica that is reported as missing.
#[test]
fn snapshot_replica_is_missing_only_if_the_scan_expected_it() {
    use proto::SnapshotReplicaState as Reported;
    let pool = TempDir::new_in("/var/tmp").unwrap();
    let id = uuid::Uuid::new_v4();
    let key = (VolumeId(id), SnapshotId(id), ReplicaId(1));
    let reported_state = |action_at_scan: SnapshotAction| {
        let work = SnapshotTask {
            action: action_at_scan,
            size: 4096,
        };
        let found = SnapshotScanner::default()
            .reconcile(
                &ReplicaStore::directory(pool.path().to_owned()),
                &BTreeMap::from([(key, work)]),
            )
            .unwrap();
        snapshot_replica_status(key, SnapshotAction::Keep, &found[&key], None).state()
    };
    assert_eq!(
        reported_state(SnapshotAction::Create),
        Reported::Unspecified,
        "it may have been created after the scan"
    );
    assert_eq!(reported_state(SnapshotAction::Rebuild), Reported::Unspecified);
    assert_eq!(reported_state(SnapshotAction::Keep), Reported::Missing);
    // An empty file has lost its content and must not be mistaken for a volume of zeroes.
    let data =
        stor_satellite_storage::pool::file::replica_files::ReplicaFiles::of(pool.path(), key.0, key.2).data;
    let copy = stor_satellite_storage::pool::file::replica_files::snapshot_path(&data, key.1, key.2);
    fs::create_dir_all(copy.parent().unwrap()).unwrap();
    fs::write(&copy, []).unwrap();
    assert_eq!(reported_state(SnapshotAction::Keep), Reported::Missing);
    fs::write(&copy, [0; 512]).unwrap();
    assert_eq!(
        reported_state(SnapshotAction::Keep),
        Reported::Missing,
        "the file is truncated"
    );
    fs::write(&copy, [0; 4096]).unwrap();
    assert_eq!(reported_state(SnapshotAction::Keep), Reported::Present);
}

/// The satellite exits before it has released the disks, and the desired state of the next one does not
/// mention the pool.
#[tokio::test]
async fn incompletely_created_pool_is_released_after_a_restart() {
    let (directory, machine) = (TempDir::new_in("/var/tmp").unwrap(), TempDir::new().unwrap());
    // Every LVM command fails until the program is made executable.
    let lvm = machine.path().join("lvm");
    fs::write(&lvm, include_str!("../../../storage/src/pool/lvm/fake-lvm.sh")).unwrap();
    let started = async |desired: &Desired| {
        let inventory = Inventory::load(&directory.path().join("known.json")).unwrap();
        let (done, mut jobs) = mpsc::channel(4);
        let mut storage = Storage::new(&paths(&directory), "boot", inventory, None, done);
        storage.lvm = Lvm::with(lvm.clone(), Duration::from_mins(1));
        storage.set(desired);
        assert!(storage.pools.contains_key("sp01"), "the pool is not tracked");
        storage.handle_job_result(jobs.recv().await.unwrap()).unwrap();
        storage
    };
    let thin = ThinSpec {
        group: "stor-sp01".to_owned(),
        pool: "thin".to_owned(),
        devices: vec![Device {
            path: "/dev/sdb".to_owned(),
            size: 1 << 40,
            model: "M".to_owned(),
            serial: "S1".to_owned(),
            ..Device::default()
        }],
        create: true,
        ..ThinSpec::default()
    };
    let spec = PoolSpec {
        name: "sp01".to_owned(),
        path: "/dev/stor-sp01/thin".into(),
        kind: Kind::Thin(thin),
    };
    let wanted = Desired {
        pools: [("sp01".to_owned(), spec)].into(),
        ..Desired::default()
    };
    started(&wanted).await;
    assert_eq!(started(&Desired::default()).await.unreleased_pools().len(), 1);
    fs::set_permissions(&lvm, fs::Permissions::from_mode(0o755)).unwrap();
    assert_eq!(started(&Desired::default()).await.inventory.pools().count(), 0);
}
