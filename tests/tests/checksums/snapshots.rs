//! While some snapshot replica has a sector, it is not deleted, and no reader gets a bad copy instead.

use std::fs;
use std::path::PathBuf;

use anyhow::ensure;
use stor_api::objects::NodeState;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::{BOTH, SECTOR, SIZE, flip, snapshot_file, wait_clean, wait_reported, with_damage};
use crate::backups::{Target, back_up, check_replicas, digest, fill, noise};

/// Creates `db1@a` on both nodes. Returns the digest of its content and its two files.
fn with_snapshot(cluster: &Cluster) -> anyhow::Result<(blake3::Hash, [PathBuf; 2])> {
    let volume = Volume::create(cluster, "db1", SIZE, &BOTH)?;
    fill(volume, 8, 1)?;
    let content = digest(&volume.files("s1")?.0)?;
    cluster.storctl_line("snapshot create db1@a")?;
    // The snapshot then has all of its data in its own files.
    fill(volume, 8, 2)?;
    let file = |node| snapshot_file(cluster, "db1", "a", node);
    Ok((content, [file("s1")?, file("s2")?]))
}

/// Returns the digest of the image, and the output.
fn export(cluster: &Cluster, snapshot: &str) -> anyhow::Result<(blake3::Hash, String)> {
    let image = cluster.scratch().join("image.raw");
    let output = cluster.storctl_exits(
        &format!("volume export {snapshot} {} --force", image.display()),
        0,
    )?;
    Ok((digest(&image)?, output))
}

fn check_backup(cluster: &Cluster, content: blake3::Hash) -> anyhow::Result<()> {
    let target = Target::directory()?;
    target.add_to(cluster)?;
    back_up(cluster, "db1@a")?;
    cluster.storctl_line("backup restore db1@a --as restored")?;
    check_replicas(cluster, "restored", content)
}

fn snapshots(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    Ok(cluster
        .storctl_exits("snapshot list -o name", 0)?
        .lines()
        .map(str::to_owned)
        .collect())
}

/// Runs the schedule `h` once, and then has `db1` lose a sector. Returns the snapshot and the digest of its content.
fn lose_sector_after_a_run(cluster: &Cluster, keep: &str) -> anyhow::Result<(String, blake3::Hash)> {
    let volume = Volume::create(cluster, "db1", SIZE, &BOTH)?;
    fill(volume, 1, 1)?;
    let content = digest(&volume.files("s1")?.0)?;
    let create = [
        "schedule",
        "create",
        "h",
        "--cron",
        "0 0 29 2 *",
        "--volume",
        "db1",
        "--keep",
        keep,
    ];
    ensure!(cluster.storctl(&create)?.0 == 0);
    cluster.storctl_line("schedule run h")?;
    let good = snapshots(cluster)?.remove(0);
    fill(volume, 1, 1)?;
    BOTH.iter().try_for_each(|node| flip(&volume.files(node)?.0, 2))?;
    ensure!(
        volume
            .attach_socket()?
            .open()?
            .read(2 * SECTOR, &mut [0; 4096])
            .is_err()
    );
    wait_reported(cluster, "VOLUME_DAMAGED", "volume/db1", true)?;
    Ok((good, content))
}

#[test]
fn a_snapshot_taken_before_the_loss_was_recorded_displaces_no_good_one() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let (good, content) = lose_sector_after_a_run(cluster, "1")?;
        Volume::of(cluster, "db1").detach(CLIENT)?;
        for _ in 0..3 {
            cluster.storctl_line("schedule run h")?;
        }
        ensure!(export(cluster, &good)?.0 == content);
        Ok(())
    })
}

#[test]
fn a_schedule_keeps_the_last_snapshot_that_has_a_lost_sector() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let (good, content) = lose_sector_after_a_run(cluster, "2")?;
        wait::until(wait::LONG, "the loss is recorded", || {
            Ok(cluster.storctl_exits("event list", 0)?.contains("sectors-lost"))
        })?;
        Volume::of(cluster, "db1").detach(CLIENT)?;
        for _ in 0..4 {
            cluster.storctl_line("schedule run h")?;
        }
        // The damaged ones displace each other.
        wait::until(wait::LONG, "three snapshots remain", || {
            Ok(snapshots(cluster)?.len() == 3)
        })?;
        let mut damaged = snapshots(cluster)?;
        damaged.retain(|name| *name != good);
        ensure!(damaged.len() == 2, "{good} was pruned");
        wait_reported(
            cluster,
            "SNAPSHOT_DAMAGED",
            &format!("snapshot/{}", damaged[0]),
            true,
        )?;
        let clone = format!("volume create db2 --from-snapshot {}", damaged[0]);
        ensure!(cluster.storctl_exits(&clone, 0)?.contains("has lost sectors"));

        cluster.storctl_line(&format!("snapshot rollback {good} --yes"))?;
        check_replicas(cluster, "db1", content)?;
        wait_reported(cluster, "VOLUME_DAMAGED", "volume/db1", false)?;
        ensure!(
            cluster
                .storctl_exits(&format!("snapshot rollback {} --yes", damaged[0]), 4)?
                .contains("damaged")
        );
        Ok(())
    })
}

#[test]
fn a_snapshot_replica_without_a_table_is_not_trusted_and_gets_one_from_a_scrub() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let (content, [first, second]) = with_snapshot(cluster)?;
        fs::remove_file(first.with_extension("sums"))?;
        flip(&first, 2)?;
        ensure!(export(cluster, "db1@a")?.0 == content, "the export differs");
        check_backup(cluster, content)?;

        let summary = cluster.storctl_exits("volume scrub db1 --wait", 0)?;
        ensure!(!summary.contains("not fully verified"), "{summary}");
        ensure!(digest(&first)? == content);
        // Now only its table can tell which is right.
        flip(&second, 3)?;
        let (image, output) = export(cluster, "db1@a")?;
        ensure!(image == content && !output.contains("warning"), "{output}");
        Ok(())
    })
}

#[test]
fn the_only_verified_snapshot_replica_stays_until_the_other_is_verified() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let (content, [first, second]) = with_snapshot(cluster)?;
        cluster.terminate("s1")?;
        fs::remove_file(first.with_extension("sums"))?;
        flip(&first, 2)?;
        cluster.start_again(&["s1"])?;
        wait::until(wait::LONG, "s1 is back", || {
            Ok(cluster
                .storctl_line("replica remove db1 --node s2 --dry-run")
                .is_ok())
        })?;
        cluster.storctl_line("replica remove db1 --node s2 --yes")?;
        wait::until(wait::LONG, "the surplus snapshot replica is deleted", || {
            Ok(!second.exists())
        })?;
        ensure!(export(cluster, "db1@a")?.0 == content);
        Ok(())
    })
}

#[test]
fn the_last_snapshot_replica_is_read_before_the_other_is_deleted() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let (content, [first, second]) = with_snapshot(cluster)?;
        flip(&first, 2)?;
        cluster.storctl_line("replica remove db1 --node s2 --yes")?;
        wait::until(wait::LONG, "the surplus snapshot replica is deleted", || {
            Ok(!second.exists())
        })?;
        ensure!(export(cluster, "db1@a")?.0 == content);
        Ok(())
    })
}

#[test]
fn a_sector_in_which_snapshot_replicas_differ_is_lost_in_a_clone_until_it_is_chosen() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::without_checksums(cluster, "db1", SIZE, &BOTH)?;
        fill(volume, 1, 1)?;
        let content = digest(&volume.files("s1")?.0)?;
        cluster.storctl_line("snapshot create db1@a")?;
        cluster.storctl_line("volume set db1 --checksums on --wait")?;
        flip(&snapshot_file(cluster, "db1", "a", "s1")?, 5)?;
        for (name, replicas) in [("one", 1), ("two", 2)] {
            cluster.storctl_line(&format!(
                "volume create {name} --from-snapshot db1@a --replicas {replicas}"
            ))?;
            cluster.storctl_exits(&format!("volume scrub {name} --wait"), 1)?;
            let mut handle = Volume::of(cluster, name).attach_socket()?.open()?;
            handle.read(4 * SECTOR, &mut [0; 4096])?;
            ensure!(
                handle.read(5 * SECTOR, &mut [0; 4096]).is_err(),
                "{name} returns the sector"
            );
        }
        cluster.storctl_line("volume scrub two --accept --prefer s2 --yes --wait")?;
        check_replicas(cluster, "two", content)
    })
}

#[test]
fn a_backup_takes_each_sector_from_the_replica_that_has_it() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let (content, [first, second]) = with_snapshot(cluster)?;
        flip(&first, 2)?;
        flip(&second, 258)?;
        check_backup(cluster, content)
    })
}

#[test]
fn a_clone_with_one_replica_takes_each_sector_from_the_replica_that_has_it() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let (content, [first, second]) = with_snapshot(cluster)?;
        flip(&first, 2)?;
        flip(&second, 258)?;
        cluster.storctl_line("volume create db2 --from-snapshot db1@a --replicas 1")?;
        check_replicas(cluster, "db2", content)
    })
}

#[test]
fn a_copy_of_a_snapshot_replica_is_no_second_witness() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::without_checksums(cluster, "db1", SIZE, &["s1"])?;
        fill(volume, 2, 1)?;
        cluster.storctl_line("snapshot create db1@a")?;
        cluster.storctl_line("volume set db1 --checksums on --wait")?;
        cluster.storctl_line("pool set sp01 --node s2 --tag for-db1")?;
        cluster.storctl_line("replica add db1 --node s2")?;
        wait::until(wait::LONG, "the snapshot is copied", || {
            Ok(cluster.storctl_exits("snapshot list", 0)?.contains("2/2"))
        })?;
        let summary = cluster.storctl_exits("volume scrub db1 --wait", 0)?;
        ensure!(
            summary.contains("2 snapshot replicas not fully verified"),
            "{summary}"
        );

        let target = Target::directory()?;
        target.add_to(cluster)?;
        for output in [
            export(cluster, "db1@a")?.1,
            cluster.storctl_exits("backup create db1@a", 0)?,
        ] {
            ensure!(output.contains("no checksum could verify"), "{output}");
        }
        Ok(())
    })
}

#[test]
fn a_snapshot_of_unconfirmed_regions_is_not_confirmed_by_its_own_copy() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &BOTH)?;
        wait_clean(volume)?;
        let mut handle = volume.attach_socket()?.open()?;
        handle.write(0, &noise(1, SIZE / 4))?;
        handle.flush()?;
        cluster.kill(&BOTH)?;
        cluster.start_again(&["s2"])?;
        handle.write(SIZE / 2, &[1; 4096])?;
        let created = cluster.storctl_exits("snapshot create db1@a", 0)?;
        ensure!(created.contains("created on s2\n"), "{created}");
        flip(&snapshot_file(cluster, "db1", "a", "s2")?, 2)?;
        cluster.start_again(&["s1"])?;
        wait::until(wait::LONG, "the snapshot is copied", || {
            Ok(cluster.storctl_exits("snapshot list", 0)?.contains("2/2"))
        })?;
        // If the table had been stored before the crash, it shows the damage.
        let (status, summary, _) = cluster.storctl(&["volume", "scrub", "db1", "--wait"])?;
        ensure!(status != 0 || summary.contains("not fully verified"), "{summary}");
        Ok(())
    })
}

#[test]
fn a_rollback_waits_for_the_good_copy_of_a_sector() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let (content, [first, _]) = with_snapshot(cluster)?;
        flip(&first, 2)?;
        cluster.kill(&["s2"])?;
        cluster.wait_node("s2", NodeState::Offline)?;
        cluster.storctl_line("snapshot rollback db1@a --yes --no-wait")?;
        wait_reported(cluster, "SNAPSHOT_DAMAGED", "snapshot/db1@a", true)?;
        cluster.start_again(&["s2"])?;
        cluster.storctl_line("wait volume db1 --for state=healthy")?;
        check_replicas(cluster, "db1", content)
    })
}
