//! Tests of backup and restore, and of the locking of restored volumes until all nodes have reported.

use std::path::{Path, PathBuf};

use stor_api::backup;
use stor_api::calls;
use stor_api::client::{Client, Error};
use stor_api::objects::{Health, VolumeAdoption, VolumeState};
use stor_controller::restore::{FailedRestore, restore};
use stor_controller::server::{self, Running};
use stor_controller::settings::{Settings, SettingsError, SetupOptions};
use stor_pki::RevokedKeys;
use stor_proto::satellite::{ReplicaState, ReplicaStatus, Restart, Stored, change_view};
use stor_raft::Timing;

use crate::controllers::{Controller, client, cluster, diskless, local, online, storage, trust, until};
use crate::satellite::Satellite;
use crate::volumes::{on, pair};

async fn back_up(client: &Client, path: &Path) -> backup::Description {
    let mut file = std::fs::File::create(path).unwrap();
    client.backup(false, &mut file).await.unwrap();
    backup::check(path).unwrap()
}

/// Returns setup options for a new controller that reuses the addresses of `old`.
fn setup_options(old: &Controller, name: &str) -> SetupOptions {
    SetupOptions {
        name: name.into(),
        peer_listen: old.peer,
        api_listen: old.running.api(),
        peer_address: None,
        api_address: None,
    }
}

async fn restored(dir: &Path, setup: SetupOptions, file: &Path) -> Running {
    // The CA key is not part of the backup and must be kept separately.
    let ca_file = file.with_file_name("c1").join("authority.pem");
    let (settings, _) = restore(dir, setup, file, Some(&ca_file), false, Timing::default())
        .await
        .unwrap();
    server::start(dir, &settings, Timing::default()).await.unwrap()
}

async fn state(client: &Client, name: &str) -> (VolumeState, String) {
    let volume = client.volume(name).await.unwrap();
    (volume.state, volume.reason)
}

fn code(error: &Error) -> String {
    match error {
        Error::Conflict(problem) => problem.code().to_owned(),
        other => panic!("{other:?}"),
    }
}

/// Waits until the recovery after the restore is complete.
async fn wait_for_recovery(client: &Client) {
    until("the recovery is complete", async || {
        !checks(client).await.contains(&"CATALOGUE_RESTORED".to_owned())
    })
    .await;
}

async fn checks(client: &Client) -> Vec<String> {
    let status = client.status().await.unwrap();
    status.checks.into_iter().map(|check| check.code).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_from_any_controller_contains_all_acknowledged_changes() {
    let (root, controllers) = cluster(3).await;
    for n in 0..6 {
        let (writer, source) = (&controllers[n % 3], &controllers[(n + 1) % 3]);
        let name = format!("s{n}");
        let node = crate::controllers::node(&name, stor_api::objects::NodeKind::Storage);
        writer.client().send(calls::create_node(&node)).await.unwrap();
        let path = root.path().join("backup");
        let description = back_up(&source.client(), &path).await;
        assert!(description.complete && description.controller == format!("c{}", (n + 1) % 3 + 1));
        assert_eq!(description.controllers, ["c1", "c2", "c3"]);
        let bytes = std::fs::read(&path).unwrap();
        let has = bytes.windows(name.len()).any(|part| part == name.as_bytes());
        assert!(has, "{name} was acknowledged and is not in the backup");
    }
    let entries = controllers
        .iter()
        .flat_map(|c| std::fs::read_dir(&c.dir).unwrap());
    let temp_files = entries.filter(|entry| {
        let name = entry.as_ref().unwrap().file_name();
        name.to_str().unwrap().starts_with("backup-")
    });
    assert_eq!(temp_files.count(), 0, "temporary backup files were not removed");
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_rejects_live_cluster_used_directory_and_corrupt_backup() {
    let (root, controllers) = cluster(1).await;
    let file = root.path().join("backup");
    back_up(&controllers[0].client(), &file).await;
    let dir = root.path().join("new");
    let mut elsewhere = setup_options(&controllers[0], "n1");
    elsewhere.peer_listen = ([127, 0, 0, 1], 1).into();
    let alive = restore(&dir, elsewhere.clone(), &file, None, false, Timing::default())
        .await
        .unwrap_err();
    assert!(
        matches!(&alive, FailedRestore::Alive { names } if names == &["c1"]),
        "{alive}"
    );
    // An interrupted restore cannot be run, only repeated. Repeating it with a different backup is rejected.
    let unfinished = Settings::load(&dir).unwrap_err();
    assert!(
        matches!(unfinished, SettingsError::Incomplete { .. }),
        "{unfinished}"
    );
    let plain = Settings::begin(&dir, elsewhere.clone()).unwrap_err();
    assert!(matches!(plain, SettingsError::Restoring { .. }), "{plain}");
    for leftover in ["log.db", "catalogue.db", "catalogue.restored", "restore.tmp"] {
        std::fs::write(dir.join(leftover), b"half").unwrap();
    }
    let other = root.path().join("other");
    back_up(&controllers[0].client(), &other).await;
    let error = restore(&dir, elsewhere.clone(), &other, None, true, Timing::default())
        .await
        .unwrap_err();
    assert!(
        matches!(error, FailedRestore::Settings(SettingsError::Restoring { .. })),
        "{error}"
    );
    restore(&dir, elsewhere.clone(), &file, None, true, Timing::default())
        .await
        .unwrap();
    let again = restore(&dir, elsewhere.clone(), &file, None, true, Timing::default())
        .await
        .unwrap_err();
    assert!(
        matches!(again, FailedRestore::Settings(SettingsError::Present { .. })),
        "{again}"
    );
    // A directory with existing data is not overwritten.
    std::fs::create_dir(root.path().join("used")).unwrap();
    std::fs::write(root.path().join("used/log.db"), b"x").unwrap();
    let over = restore(
        &root.path().join("used"),
        elsewhere.clone(),
        &file,
        None,
        true,
        Timing::default(),
    )
    .await;
    assert!(
        matches!(over, Err(FailedRestore::Settings(SettingsError::Occupied { .. }))),
        "{over:?}"
    );
    // A corrupt backup is rejected before the directory is created.
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let fresh = root.path().join("fresh");
    let corrupt = restore(&fresh, elsewhere, &file, None, true, Timing::default())
        .await
        .unwrap_err();
    assert!(matches!(corrupt, FailedRestore::Backup(_)), "{corrupt}");
    assert!(!fresh.exists());
    for controller in controllers {
        controller.running.stop().await;
    }
}

/// A cluster that was restored from a backup that contains volume db1.
struct RestoredCluster {
    _root: tempfile::TempDir,
    client: Client,
    satellites: Vec<Satellite>,
    running: Running,
    id: String,
    _k1: Satellite,
}

async fn restored_cluster() -> RestoredCluster {
    let (root, controllers) = cluster(1).await;
    let client = client(&[controllers[0].local()]);
    let satellites = storage(&controllers, 3).await;
    let k1 = diskless(&controllers, "k1").await;
    let id = client.send(calls::create_volume(&pair("db1"))).await.unwrap().id;
    let file: PathBuf = root.path().join("backup");
    back_up(&client, &file).await;
    // No satellite reports a complete pool scan until the test has defined the pools' contents.
    set_scanned(&satellites, false);
    let dir = root.path().join("new");
    let new = setup_options(&controllers[0], "n1");
    for controller in controllers {
        controller.running.stop().await;
    }
    let running = restored(&dir, new, &file).await;
    let client = crate::controllers::client(&[local(&dir)]);
    RestoredCluster {
        _root: root,
        client,
        satellites,
        running,
        id,
        _k1: k1,
    }
}

fn set_scanned(satellites: &[Satellite], searched: bool) {
    for satellite in satellites {
        satellite.state.lock().unwrap().scan_incomplete = !searched;
    }
}

fn node_of(volume: &stor_api::objects::Volume, number: u32) -> usize {
    let node = &volume.replicas.iter().find(|r| r.id == number).unwrap().node;
    node.trim_start_matches('s').parse::<usize>().unwrap() - 1
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_revoked_after_the_backup_is_revoked_again() {
    let (root, controllers) = cluster(1).await;
    let (old_client, peers) = (controllers[0].client(), vec![controllers[0].peer]);
    let satellites = storage(&controllers, 1).await;
    let k1 = crate::controllers::node("k1", stor_api::objects::NodeKind::Diskless);
    old_client.send(calls::create_node(&k1)).await.unwrap();
    let old = trust(&old_client, &peers, "k1").await;
    let file = root.path().join("backup");
    back_up(&old_client, &file).await;
    let new = trust(&old_client, &peers, "k1").await;
    set_scanned(&satellites, false);
    let (dir, setup) = (root.path().join("new"), setup_options(&controllers[0], "n1"));
    for controller in controllers {
        controller.running.stop().await;
    }
    let running = restored(&dir, setup, &file).await;
    let client = client(&[local(&dir)]);
    let is_online = async || online(&client.node("k1").await.unwrap());
    // The backup does not know that the old machine was replaced.
    let machine = Satellite::start("k1", peers.clone(), old.clone());
    until("the old machine is accepted as k1", is_online).await;
    // Another node knows that the old key is revoked.
    let key = old.credentials().public_key().unwrap().id();
    let revoked: RevokedKeys = [key.clone()].into_iter().collect();
    satellites[0].state.lock().unwrap().revoked = revoked.to_bytes();
    until("the old machine is disconnected", async || !is_online().await).await;
    assert!(
        running
            .cluster()
            .credentials
            .issuing()
            .trust_bundle
            .revoked
            .contains(&key)
    );
    let _replacement = Satellite::start("k1", peers, new);
    until("the replacement machine is online", is_online).await;
    drop(machine);
    running.stop().await;
}

/// A CA may have been rotated because its key is compromised.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_rejects_a_ca_that_was_rotated_out() {
    let (root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let file = |name: &str| root.path().join(name);
    let current_ca = controllers[0].dir.join("authority.pem");
    std::fs::copy(&current_ca, file("old.pem")).unwrap();
    back_up(&client, &file("before")).await;
    client.send(calls::succeed_authority()).await.unwrap();
    until("the controller has the new key", async || {
        std::fs::read(&current_ca).unwrap() != std::fs::read(file("old.pem")).unwrap()
    })
    .await;
    let new = client.authority().await.unwrap().fingerprint;
    back_up(&client, &file("during")).await;
    client.send(calls::drop_former_authority(false)).await.unwrap();
    back_up(&client, &file("after")).await;
    std::fs::copy(&current_ca, file("new.pem")).unwrap();
    let setup = setup_options(&controllers[0], "n1");
    for controller in controllers {
        controller.running.stop().await;
    }
    for backup in ["before", "during", "after"] {
        let dir = file(&format!("from-{backup}"));
        let restoring = async |key: &str| {
            let (key, backup) = (file(key), file(backup));
            restore(&dir, setup.clone(), &backup, Some(&key), false, Timing::default()).await
        };
        if backup != "before" {
            let error = restoring("old.pem").await.unwrap_err();
            assert!(matches!(error, FailedRestore::RetiredCa), "{backup}: {error}");
        }
        let (settings, _) = restoring("new.pem").await.unwrap();
        let running = server::start(&dir, &settings, Timing::default()).await.unwrap();
        let now = crate::controllers::client(&[local(&dir)])
            .authority()
            .await
            .unwrap();
        assert_eq!(
            (&now.fingerprint, now.former.is_some()),
            (&new, backup == "during"),
            "{backup}"
        );
        assert_eq!(
            running.cluster().credentials.authority().pin().to_string(),
            new,
            "{backup}"
        );
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn correct_row_is_unlocked_after_all_storage_nodes_report() {
    let RestoredCluster {
        _root,
        client,
        mut satellites,
        running,
        _k1,
        ..
    } = restored_cluster().await;
    // One node without a replica of the volume does not finish its scan. It could have received a replica
    // after the backup.
    let db1 = client.volume("db1").await.unwrap();
    let holders: Vec<usize> = [0, 1].map(|number| node_of(&db1, number)).to_vec();
    let other = (0..3).find(|node| !holders.contains(node)).unwrap();
    for node in holders {
        satellites[node].state.lock().unwrap().scan_incomplete = false;
    }
    until("all storage nodes are online", async || {
        let status = client.status().await.unwrap();
        status.nodes.storage_online == 3
    })
    .await;
    tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    assert_eq!(state(&client, "db1").await.0, VolumeState::CatalogueBehind);
    let error = client.send(calls::attach("db1", &on("k1"))).await.unwrap_err();
    assert_eq!(code(&error), "catalogue-behind");
    let error = client.send(calls::delete_volume("db1", true)).await.unwrap_err();
    assert_eq!(code(&error), "catalogue-behind");
    let error = client
        .send(calls::adopt_volume("db1", &VolumeAdoption::default()))
        .await
        .unwrap_err();
    assert_eq!(
        code(&error),
        "catalogue-behind",
        "adoption requires reports from all nodes"
    );
    assert!(checks(&client).await.contains(&"CATALOGUE_RESTORED".to_owned()));

    satellites[other].state.lock().unwrap().scan_incomplete = false;
    until("the volume is unlocked", async || {
        state(&client, "db1").await.0 == VolumeState::Healthy
    })
    .await;
    wait_for_recovery(&client).await;
    client.send(calls::attach("db1", &on("k1"))).await.unwrap();
    satellites.clear();
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_volume_is_locked_and_adopted_at_highest_view() {
    let RestoredCluster {
        _root,
        client,
        satellites,
        running,
        id,
        _k1,
    } = restored_cluster().await;
    let db1 = client.volume("db1").await.unwrap();
    let holder = node_of(&db1, 0);
    let size = db1.size_bytes;
    let desired = satellites[holder].desired().replicas;
    let lineage = desired
        .iter()
        .find(|replica| replica.volume_id == id)
        .unwrap()
        .lineage
        .clone();
    let replica_status =
        move |volume: &str, number: u32, epoch: u64, config: u64, in_sync: &[u32]| ReplicaStatus {
            volume_id: volume.to_owned(),
            replica: number,
            state: ReplicaState::Found.into(),
            stored_epoch: epoch,
            stored_config: config,
            stored: Some(Stored {
                format: None,
                fence_epoch: epoch,
                size_bytes: size,
                lineage: lineage.clone(),
                in_sync: in_sync.to_vec(),
                pool: "sp01".into(),
            }),
            ..ReplicaStatus::default()
        };
    // The other replica left the in-sync set at membership version 4, and a volume was created after the
    // backup.
    let unknown_id = "0191d5b4-0000-7000-8000-0000000000aa";
    satellites[holder].state.lock().unwrap().extra_replicas = vec![
        replica_status(&id, 0, 7, 4, &[0]),
        replica_status(unknown_id, 0, 2, 1, &[0]),
    ];
    set_scanned(&satellites, true);
    until("both health checks are raised", async || {
        let checks = checks(&client).await;
        checks.contains(&"CATALOGUE_BEHIND".to_owned()) && checks.contains(&"REPLICA_UNKNOWN".to_owned())
    })
    .await;
    assert_eq!(client.status().await.unwrap().health, Health::Err);
    let rejection = client.send(calls::attach("db1", &on("k1"))).await.unwrap_err();
    assert_eq!(code(&rejection), "catalogue-behind");
    // An engine from before the restore keeps its current state: the rejection contains neither an outcome
    // nor a row.
    let restart = change_view::Change::Restart(Restart { expect_epoch: 7 });
    match satellites[holder].change(&id, restart).await.kind {
        Some(stor_proto::satellite::reply::Kind::Rejected(rejection)) => {
            assert_eq!(
                (rejection.code.as_str(), rejection.volume),
                ("catalogue-behind", None)
            );
        }
        other => panic!("{other:?}"),
    }
    until("every node has reported", async || {
        client
            .send(calls::adopt_volume("db1", &VolumeAdoption::default()))
            .await
            .is_ok()
    })
    .await;
    let adopted = client.volume("db1").await.unwrap();
    assert!(adopted.epoch > 7 && adopted.config > 4, "{adopted:?}");
    let in_sync: Vec<u32> = adopted
        .replicas
        .iter()
        .filter(|r| r.in_sync)
        .map(|r| r.id)
        .collect();
    assert_eq!(in_sync, [0], "the in-sync set comes from the highest view");
    let again = client
        .send(calls::adopt_volume("db1", &VolumeAdoption::default()))
        .await
        .unwrap_err();
    assert_eq!(code(&again), "state", "the volume is already adopted");

    let unknown = VolumeAdoption {
        id: Some(unknown_id.to_owned()),
        force: false,
        ..VolumeAdoption::default()
    };
    let taken = client
        .send(calls::adopt_volume("db1", &unknown))
        .await
        .unwrap_err();
    assert_eq!(code(&taken), "exists");
    let named = client.send(calls::adopt_volume("found", &unknown)).await.unwrap();
    assert_eq!((named.id.as_str(), named.size_bytes), (unknown_id, size));
    wait_for_recovery(&client).await;
    drop(satellites);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_deleted_after_backup_is_reported_and_not_recreated() {
    let RestoredCluster {
        _root,
        client,
        satellites,
        running,
        id,
        _k1,
    } = restored_cluster().await;
    let db1 = client.volume("db1").await.unwrap();
    for number in [0, 1] {
        let missing = ReplicaStatus {
            volume_id: id.clone(),
            replica: number,
            state: ReplicaState::Missing.into(),
            ..ReplicaStatus::default()
        };
        satellites[node_of(&db1, number)]
            .state
            .lock()
            .unwrap()
            .extra_replicas = vec![missing];
    }
    set_scanned(&satellites, true);
    until("the missing volume is reported", async || {
        checks(&client).await.contains(&"VOLUME_GONE".to_owned())
    })
    .await;
    let error = client
        .send(calls::adopt_volume("db1", &VolumeAdoption::default()))
        .await
        .unwrap_err();
    assert_eq!(code(&error), "catalogue-behind");
    for satellite in &satellites {
        let creates = satellite.desired().replicas.iter().any(|replica| replica.create);
        assert!(!creates, "the replicas must not be created again");
    }
    client.send(calls::delete_volume("db1", false)).await.unwrap();
    for satellite in &satellites {
        satellite.state.lock().unwrap().extra_replicas.clear();
    }
    until("the volume is deleted", async || {
        client.volume("db1").await.is_err()
    })
    .await;
    drop(satellites);
    running.stop().await;
}
