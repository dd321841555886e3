//! Uses of a snapshot: restore into a new volume, clone of a clone, and rollback of the source volume.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use anyhow::ensure;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::wait;

use super::consistency::{create_snapshot, delete_all_and_check_no_leaks};

/// Number of blocks written in each pass.
const SLOTS: usize = 512;

#[test]
fn snapshot_can_be_restored_cloned_and_rolled_back() -> anyhow::Result<()> {
    super::with("snapshot_can_be_restored_cloned_and_rolled_back", |cluster| {
        snapshot_lifecycle(cluster)
    })
}

/// Runs the full lifecycle of a snapshot. Works on pools with and without reflink.
pub(super) fn snapshot_lifecycle(cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
    let medium = volume.attach_socket()?;
    let before = volume.fill(&medium, SLOTS)?;
    create_snapshot(cluster, "db1", "before")?;
    // Overwrite every block with a higher write number.
    let mut after = volume.fill(&medium, SLOTS)?;
    let mut connection = medium.open()?;
    for slot in after.slots() {
        let number = after.send(slot)?;
        connection.write(slot * 4096, &stor_tests::block::fill(slot, number))?;
        after.acknowledged(slot, number)?;
    }
    connection.flush()?;
    drop(connection);

    let (status, stdout, stderr) =
        cluster.storctl(&["volume", "create", "db2", "--from-snapshot", "db1@before"])?;
    ensure!(status == 0, "{stdout} {stderr}");
    println!("{stdout}");
    let restored = Volume::of(cluster, "db2");
    let info = restored.wait_in_sync()?;
    ensure!(info.size_bytes == SIZE && info.replicas.len() == 2, "{info:?}");
    restored.verify_replicas(&before)?;
    let other = restored.attach_socket()?;
    restored.verify(&other, &mut before.clone())?;
    // The restored volume is independent: writes to it must not affect the snapshot or the source volume.
    restored.fill(&other, 8)?;
    restored.detach(CLIENT)?;

    let (status, stdout, stderr) = cluster.storctl(&["volume", "create", "db3", "--from-volume", "db1"])?;
    ensure!(status == 0, "{stdout} {stderr}");
    let clone = Volume::of(cluster, "db3");
    clone.wait_in_sync()?;
    clone.verify_replicas(&after)?;
    let (status, stdout, stderr) = cluster.storctl(&["volume", "create", "db4", "--from-volume", "db3"])?;
    ensure!(status == 0, "cannot clone a detached clone: {stdout} {stderr}");
    let second_clone = Volume::of(cluster, "db4");
    second_clone.wait_in_sync()?;
    second_clone.verify_replicas(&after)?;

    let (status, _, stderr) = cluster.storctl(&["snapshot", "rollback", "db1@before", "--yes"])?;
    ensure!(status == 4 && stderr.contains("attached"), "{status} {stderr}");
    // Expand the volume after the snapshot, and write to the new range.
    let larger = (2 * SIZE).to_string();
    let (status, stdout, stderr) = cluster.storctl(&["volume", "resize", "db1", &larger])?;
    ensure!(status == 0, "{stdout} {stderr}");
    // The engine receives the new size shortly after the catalogue records it.
    wait::that(wait::LONG, "new connections see the new size", || {
        Ok(medium
            .open()?
            .write(2 * SIZE - 4096, &[7; 4096])
            .map_err(|error| error.to_string()))
    })?;
    volume.detach(CLIENT)?;
    let (status, stdout, stderr) = cluster.storctl(&["snapshot", "rollback", "db1@before", "--yes"])?;
    ensure!(status == 0, "{stdout} {stderr}");
    let info = volume.wait_in_sync()?;
    ensure!(info.size_bytes == 2 * SIZE, "{info:?}");
    volume.check_replicas_identical()?;
    volume.verify_replicas(&before)?;
    let (data, _) = volume.files("s1")?;
    let mut end = [1; 4096];
    File::open(data)?.read_exact_at(&mut end, 2 * SIZE - 4096)?;
    ensure!(
        end == [0; 4096],
        "the range beyond the snapshot's size is not zeroed after the rollback"
    );
    let medium = volume.attach_socket()?;
    volume.verify(&medium, &mut before.clone())?;
    volume.detach(CLIENT)?;

    let (status, _, stderr) = cluster.storctl(&["volume", "delete", "db1", "--yes"])?;
    ensure!(status == 4 && stderr.contains("1 snapshot"), "{status} {stderr}");
    let (status, stdout, _) = cluster.storctl(&["snapshot", "list"])?;
    ensure!(status == 0 && stdout.contains("before"), "{stdout}");
    println!("{stdout}");
    let (status, stdout, _) = cluster.storctl(&["snapshot", "describe", "db1@before"])?;
    ensure!(status == 0, "{stdout}");
    println!("{stdout}");
    let (status, stdout, stderr) = cluster.storctl(&["volume", "delete", "db1", "--snapshots", "--yes"])?;
    ensure!(status == 0, "{stdout} {stderr}");
    // The restored volume depends on neither the snapshot nor the source volume.
    restored.check_replicas_identical()?;
    delete_all_and_check_no_leaks(cluster)
}

#[test]
fn restore_into_another_pool_keeps_requested_min_in_sync() -> anyhow::Result<()> {
    let test = "restore_into_another_pool_keeps_requested_min_in_sync";
    super::with(test, |cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &["s1"])?;
        let mut history = volume.fill(&volume.attach_socket()?, SLOTS)?;
        create_snapshot(cluster, "db1", "first")?;
        volume.detach(CLIENT)?;
        for node in ["s2", "s3"] {
            let dir = cluster.dir().join(format!("other-{node}"));
            std::fs::create_dir(&dir)?;
            cluster.storctl_line(&format!(
                "pool create other --node {node} --dir {}",
                dir.display()
            ))?;
        }
        cluster.storctl_line(
            "volume create db2 --from-snapshot db1@first --pool other --replicas 2 --min-in-sync 2",
        )?;
        let restored = Volume::of(cluster, "db2");
        let info = wait::that(
            wait::LONG,
            "the restored volume has moved out of the snapshot's pool",
            || {
                let info = restored.get()?;
                let moved = info.replicas.iter().all(|one| one.pool == "other" && one.in_sync);
                Ok(if moved { Ok(info) } else { Err(format!("{info:?}")) })
            },
        )?;
        ensure!((info.replicas.len(), info.min_in_sync) == (2, 2), "{info:?}");
        restored.verify(&restored.attach_socket()?, &mut history)?;
        restored.detach(CLIENT)
    })
}
