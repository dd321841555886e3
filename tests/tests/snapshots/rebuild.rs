//! Rebuild of snapshot replicas, for a volume replica that was offline and for one that replaced another.
//! Removing a volume replica must not lose a snapshot.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::objects::{RestoreSpec, Snapshot, SnapshotCopyState};
use stor_tests::cluster::{CLIENT, Cluster, Setup};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::consistency::{compare_replicas, create_snapshot, delete_all_and_check_no_leaks, snapshot_files};

/// Waits until a snapshot has replicas on exactly these nodes.
pub(crate) fn wait_for_snapshot_replicas(
    cluster: &Cluster,
    volume: &str,
    name: &str,
    nodes: &[&str],
) -> anyhow::Result<Snapshot> {
    wait::that(wait::LONG, &format!("{volume}@{name} is on {nodes:?}"), || {
        let snapshot = cluster.run(cluster.client().snapshot(volume, name))?;
        let mut actual: Vec<&str> = snapshot
            .copies
            .iter()
            .map(|replica| replica.node.as_str())
            .collect();
        actual.sort_unstable();
        let all_present = snapshot
            .copies
            .iter()
            .all(|replica| replica.state == SnapshotCopyState::Present);
        Ok(if actual == nodes && all_present && snapshot.reason.is_empty() {
            Ok(snapshot)
        } else {
            Err(format!("{snapshot:?}"))
        })
    })
}

/// Restores a snapshot into a new volume with one replica.
pub(super) fn restore_single_replica<'a>(
    cluster: &'a Cluster,
    source: &str,
    name: &str,
    new_name: &'a str,
) -> anyhow::Result<Volume<'a>> {
    let spec = RestoreSpec {
        name: new_name.to_owned(),
        replicas: Some(1),
        ..RestoreSpec::default()
    };
    cluster.run(cluster.client().send(calls::restore(source, name, &spec)))?;
    let volume = Volume::of(cluster, new_name);
    volume.wait_in_sync()?;
    Ok(volume)
}

#[test]
fn offline_replica_rebuilds_all_missed_snapshots() -> anyhow::Result<()> {
    super::with("offline_replica_rebuilds_all_missed_snapshots", |cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let before = volume.fill(&medium, 256)?;
        cluster.kill(&["s2"])?;
        volume.wait_membership("s2", false)?;
        let snapshot = create_snapshot(cluster, "db1", "first")?;
        ensure!(
            snapshot.wanted_copies == 2 && snapshot.reason.starts_with("1 of 2 replicas hold"),
            "{snapshot:?}"
        );
        // Overwrite the same blocks, so that the second snapshot differs from the first.
        let writer = Writer::resume(&medium, OnLoss::Fail, before.clone())?;
        writer.wait_for(300)?;
        create_snapshot(cluster, "db1", "second")?;
        writer.wait_for(300)?;
        cluster.start_again(&["s2"])?;
        volume.wait_in_sync()?;
        let mut contents = Vec::new();
        for name in ["first", "second"] {
            let snapshot = wait_for_snapshot_replicas(cluster, "db1", name, &["s1", "s2"])?;
            contents.push(compare_replicas(cluster, &snapshot)?);
        }
        ensure!(contents[0] != contents[1], "both snapshots have the same content");
        println!("{}", cluster.storctl_ok(&["snapshot", "list"])?);
        cluster.wait_healthy()?;
        writer.stop()?;
        volume.detach(CLIENT)?;
        // A lost snapshot file is rebuilt, and no other snapshot replica is removed before that.
        let mut paths = snapshot_files(cluster)?;
        paths.retain(|path| path.starts_with(cluster.dir().join("s2")));
        paths.sort();
        let first = paths.first().context("s2 has no snapshot file")?;
        std::fs::remove_file(first)?;
        wait::until(wait::LONG, "the lost snapshot file is rebuilt", || {
            Ok(first.exists())
        })?;
        compare_replicas(
            cluster,
            &wait_for_snapshot_replicas(cluster, "db1", "first", &["s1", "s2"])?,
        )?;
        // A volume that is restored from the rebuilt snapshot replica alone has the original data.
        cluster.kill(&["s1"])?;
        cluster.wait_node("s1", stor_api::objects::NodeState::Offline)?;
        let restored_volume = restore_single_replica(cluster, "db1", "first", "db2")?;
        let (data_file, _) = restored_volume.files("s2")?;
        ensure!(data_file.exists());
        restored_volume.verify_replicas(&before)?;
        cluster.start_again(&["s1"])?;
        cluster.wait_healthy()?;
        cluster.storctl_ok(&["replica", "remove", "db1", "--node", "s1", "--yes"])?;
        for (name, contents) in ["first", "second"].iter().zip(contents) {
            let snapshot = wait_for_snapshot_replicas(cluster, "db1", name, &["s2"])?;
            ensure!(
                compare_replicas(cluster, &snapshot)? == contents,
                "the content of snapshot {name} has changed"
            );
        }
        delete_all_and_check_no_leaks(cluster)
    })
}

#[test]
fn snapshot_rebuild_is_atomic_under_crashes() -> anyhow::Result<()> {
    let name = "snapshot_rebuild_is_atomic_under_crashes";
    super::with_setup(name, Setup::THREE_CONTROLLERS, |cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Reconnect)?;
        writer.wait_for(200)?;
        cluster.kill(&["s2"])?;
        volume.wait_membership("s2", false)?;
        for name in ["a", "b", "c"] {
            create_snapshot(cluster, "db1", name)?;
            writer.wait_for(200)?;
        }
        cluster.start_again(&["s2"])?;
        volume.wait_in_sync()?;
        for (round, delay) in [0_u64, 50, 100, 200, 400, 800].into_iter().enumerate() {
            std::thread::sleep(Duration::from_millis(delay));
            let victim = match round % 3 {
                0 => "s2".to_owned(),
                1 => "s1".to_owned(),
                _ => cluster.leader()?,
            };
            cluster.kill(&[&victim])?;
            for name in ["a", "b", "c"] {
                let result = cluster.run(cluster.client().snapshot("db1", name));
                let has_both_replicas = |snapshot: &Snapshot| {
                    let is_complete = |replica: &&stor_api::objects::SnapshotCopy| {
                        matches!(
                            replica.state,
                            SnapshotCopyState::Present | SnapshotCopyState::Offline
                        )
                    };
                    snapshot.copies.iter().filter(is_complete).count() == 2
                        && !snapshot.reason.contains("hold it")
                };
                if let Some(snapshot) = result.ok().filter(has_both_replicas) {
                    compare_replicas(cluster, &snapshot)
                        .with_context(|| format!("snapshot {name} is reported as complete"))?;
                }
            }
            cluster.start_again(&[&victim])?;
        }
        for name in ["a", "b", "c"] {
            let snapshot = wait_for_snapshot_replicas(cluster, "db1", name, &["s1", "s2"])?;
            compare_replicas(cluster, &snapshot)?;
        }
        let remaining = snapshot_files(cluster)?;
        ensure!(remaining.len() == 6, "{remaining:?}");
        volume.wait_attached(CLIENT)?;
        volume.wait_in_sync()?;
        let history = writer.stop()?;
        volume.verify_and_detach(CLIENT, &medium, history)?;
        delete_all_and_check_no_leaks(cluster)
    })
}

#[test]
fn snapshots_follow_moved_replica_and_last_one_is_preserved() -> anyhow::Result<()> {
    let name = "snapshots_follow_moved_replica_and_last_one_is_preserved";
    super::with_setup(name, Setup::THREE_CONTROLLERS, |cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
        cluster.storctl_ok(&["pool", "set", "sp01", "--node", "s3", "--tag", "for-db1"])?;
        let medium = volume.attach_socket()?;
        let before = volume.fill(&medium, 128)?;
        create_snapshot(cluster, "db1", "a")?;
        let writer = Writer::resume(&medium, OnLoss::Fail, before.clone())?;
        writer.wait_for(200)?;
        create_snapshot(cluster, "db1", "b")?;
        cluster.storctl_ok(&[
            "replica",
            "move",
            "db1",
            "--from",
            "s1",
            "--to",
            "s3",
            "--no-wait",
        ])?;
        cluster.kill(&["s3"])?;
        let leader = cluster.leader()?;
        cluster.kill(&[&leader])?;
        cluster.start_again(&["s3", &leader])?;
        for name in ["a", "b"] {
            let snapshot = wait_for_snapshot_replicas(cluster, "db1", name, &["s2", "s3"])?;
            compare_replicas(cluster, &snapshot)?;
        }
        let remaining = snapshot_files(cluster)?;
        let on_s1 = cluster.dir().join("s1");
        ensure!(
            !remaining.iter().any(|path| path.starts_with(&on_s1)),
            "{remaining:?}"
        );
        writer.wait_for(100)?;
        writer.stop()?;
        volume.detach(CLIENT)?;
        // Reduce the volume to one replica. Any snapshots that it lacks are rebuilt before those of the other
        // replica are deleted.
        cluster.storctl_ok(&["replica", "remove", "db1", "--node", "s3", "--yes"])?;
        let snapshot = wait_for_snapshot_replicas(cluster, "db1", "a", &["s2"])?;
        compare_replicas(cluster, &snapshot)?;
        // Move the remaining replica, which holds the last snapshot replicas.
        let plan = cluster.storctl_ok(&["node", "drain", "s2", "--dry-run"])?;
        ensure!(plan.contains("replica of snapshot db1@a on s2"), "{plan}");
        let (status, _, stderr) = cluster.storctl(&["pool", "delete", "sp01", "--node", "s2", "--yes"])?;
        ensure!(
            status != 0,
            "a pool with the last snapshot replicas was deleted: {stderr}"
        );
        cluster.storctl_ok(&["pool", "set", "sp01", "--node", "s1", "--tag", "for-db1"])?;
        cluster.storctl_ok(&["node", "drain", "s2"])?;
        let snapshot = cluster.run(cluster.client().snapshot("db1", "a"))?;
        ensure!(
            snapshot.copies.len() == 1 && snapshot.copies[0].node != "s2",
            "{snapshot:?}"
        );
        let restored_volume = restore_single_replica(cluster, "db1", "a", "db2")?;
        restored_volume.verify_replicas(&before)?;
        cluster.storctl_ok(&["node", "undrain", "s2"])?;
        cluster.wait_healthy()?;
        delete_all_and_check_no_leaks(cluster)
    })
}
