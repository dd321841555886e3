//! Damage for which a good copy exists, in replicas and in snapshots.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_tests::cluster::{self, CLIENT, Cluster, POOL};
use stor_tests::volume::Volume;
use stor_tests::{process, wait};

use super::{BOTH, SIZE, SLOTS, flip, read, snapshot_file, wait_clean, wait_reported, with_damage};

#[test]
fn damage_on_both_replicas_is_healed_after_an_engine_crash() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &BOTH)?;
        let medium = volume.attach_socket()?;
        let mut history = volume.fill(&medium, SLOTS)?;
        flip(&volume.files("s1")?.0, 64)?;
        flip(&volume.files("s2")?.0, 128)?;
        // The next engine copies this region from one replica to the other.
        medium.open()?.write(0, &read(&volume.files("s1")?.0, 0)?)?;
        let epoch = volume.get()?.epoch;
        process::kill(volume.engine(CLIENT)?, &cluster.dir())?;
        wait::until(wait::LONG, "the engine is replaced", || {
            Ok(volume.get()?.epoch > epoch)
        })?;
        let medium = volume.medium(&volume.wait_attached(CLIENT)?)?;
        volume.verify(&medium, &mut history)?;
        // The exit status depends on whether the reads have left anything to repair.
        cluster.storctl(&["volume", "scrub", "db1", "--wait"])?;
        volume.check_scrub_is_clean()?;
        wait::until(
            wait::LONG,
            "the final check of other tests sees the damage",
            || Ok(!cluster.logged_checksum_errors().is_empty()),
        )?;
        volume.verify_and_detach(CLIENT, &medium, history)
    })
}

#[test]
fn the_node_that_returns_last_from_a_crash_of_both_heals_the_other() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &BOTH)?;
        let medium = volume.attach_socket()?;
        let history = volume.fill(&medium, SLOTS)?;
        wait_clean(volume)?;
        let (data, mut handle) = (volume.files("s1")?.0, medium.open()?);
        let (first, good) = (read(&data, 0)?, read(&data, 64)?);
        // The crash leaves the region of this write unconfirmed.
        handle.write(0, &first)?;
        cluster.kill(&BOTH)?;
        flip(&data, 64)?;
        cluster.start_again(&["s1"])?;
        handle.write(0, &first)?;
        volume.wait_membership("s2", false)?;
        cluster.start_again(&["s2"])?;
        volume.wait_membership("s2", true)?;
        ensure!(read(&data, 64)? == good, "the damage on s1 was not healed");
        drop(handle);
        volume.verify_and_detach(CLIENT, &medium, history)
    })
}

/// Finds a mismatch in `db1`, clones it to `copy`, takes a snapshot, repairs the mismatch and rolls back.
fn clone_and_roll_back(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    volume.fill(&volume.attach_socket()?, SLOTS)?;
    flip(&volume.files("s1")?.0, 100)?;
    cluster.storctl_exits("volume scrub db1 --wait", 1)?;
    for line in [
        "volume clone db1 copy",
        "snapshot create db1@both",
        "volume scrub db1 --prefer s2 --yes --wait",
        "volume scrub db1 --acknowledge",
        "volume detach db1",
        "snapshot rollback db1@both --yes",
    ] {
        cluster.storctl_line(line)?;
    }
    Ok(())
}

#[test]
fn scrub_decides_between_two_replicas_so_that_copies_are_identical() -> anyhow::Result<()> {
    with_damage(|cluster| {
        clone_and_roll_back(cluster, Volume::create(cluster, "db1", SIZE, &BOTH)?)?;
        for volume in ["db1", "copy"].map(|name| Volume::of(cluster, name)) {
            volume.check_scrub_is_clean()?;
            volume.check_replicas_identical()?;
        }
        Ok(())
    })
}

#[test]
fn mismatch_without_checksums_is_reported_for_clone_and_rollback() -> anyhow::Result<()> {
    with_damage(|cluster| {
        clone_and_roll_back(cluster, Volume::without_checksums(cluster, "db1", SIZE, &BOTH)?)?;
        for object in ["volume/db1", "volume/copy"] {
            wait_reported(cluster, "MISMATCH_INHERITED", object, true)?;
            wait_reported(cluster, "SCRUB_FOUND", object, true)?;
        }
        let export = format!("volume export db1@both {}/image", cluster.scratch().display());
        ensure!(cluster.storctl_exits(&export, 0)?.contains("may hold wrong data"));
        cluster.storctl_line("volume scrub copy --acknowledge")?;
        wait_reported(cluster, "MISMATCH_INHERITED", "volume/copy", false)
    })
}

#[test]
fn failing_pool_is_reported_until_cleared_and_the_good_replica_is_kept() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &BOTH)?;
        let history = volume.fill_and_detach(SLOTS)?;
        wait_clean(volume)?;
        for sector in [3, 70, 200] {
            flip(&volume.files("s2")?.0, sector)?;
        }
        cluster.storctl_exits("volume scrub db1 --check --wait", 1)?;
        for line in [
            "replica remove db1 --node s1 --yes",
            "volume set db1 --checksums off",
        ] {
            ensure!(cluster.storctl_exits(line, 4)?.contains("damaged"));
        }
        ensure!(
            cluster
                .storctl_exits("volume scrub db1 --wait", 1)?
                .contains("3 repaired")
        );
        volume.verify_replicas(&history)?;
        wait::until(wait::LONG, "the repairs are counted", || {
            Ok(cluster.storctl_exits("pool list", 0)?.contains("3 (3 repaired)"))
        })?;

        cluster.terminate("s2")?;
        cluster.start_again(&["s2"])?;
        volume.check_scrub_is_clean()?;
        let check = cluster.wait_check("POOL_CHECKSUM_ERRORS")?;
        ensure!(check.message.contains("s2/pool"), "{check:?}");
        cluster.storctl_line(&format!("pool clear-errors {POOL} --node s2"))?;
        cluster.wait_healthy()
    })
}

/// Creates `db1@a` and damages its sector 9 on `s1`. Returns its data files on `s1` and `s2`.
fn damaged_snapshot(cluster: &Cluster) -> anyhow::Result<(PathBuf, PathBuf)> {
    Volume::create(cluster, "db1", SIZE, &BOTH)?.fill_and_detach(SLOTS)?;
    cluster.storctl_line("snapshot create db1@a")?;
    let file = |node| snapshot_file(cluster, "db1", "a", node);
    let (first, second) = (file("s1")?, file("s2")?);
    flip(&first, 9)?;
    Ok((first, second))
}

#[test]
fn scrub_repairs_a_snapshot_and_reports_one_without_a_good_copy() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let (first, second) = damaged_snapshot(cluster)?;
        ensure!(
            cluster
                .storctl_exits("volume scrub db1 --check --wait", 0)?
                .contains("1 snapshot replica repaired")
        );
        ensure!(read(&first, 9)? == read(&second, 9)?);

        flip(&first, 20)?;
        flip(&second, 20)?;
        ensure!(
            cluster
                .storctl_exits("volume scrub db1 --wait", 1)?
                .contains("offset 81920")
        );
        wait_reported(cluster, "SNAPSHOT_DAMAGED", "snapshot/db1@a", true)?;
        cluster.storctl_line("snapshot delete db1@a --yes")?;
        wait_reported(cluster, "SNAPSHOT_DAMAGED", "snapshot/db1@a", false)
    })
}

#[test]
fn repair_of_a_snapshot_is_reported_by_a_slow_leader() -> anyhow::Result<()> {
    cluster::with_failpoints(|cluster| {
        cluster.expect_damage()?;
        let (first, second) = damaged_snapshot(cluster)?;

        let leader = cluster.pid("c1").context("the controller is not running")?;
        cluster.pause_at(
            "s1",
            "snapshot-to-verify",
            || cluster.storctl_line("volume scrub db1").map(drop),
            || process::pause(leader, &cluster.dir()),
        )?;
        wait::until(wait::LONG, "s1 finds the damage", || {
            Ok(!cluster.logged_checksum_errors().is_empty())
        })?;
        // The longest time between two scans of a busy leader.
        thread::sleep(Duration::from_secs(10));
        process::resume(leader, &cluster.dir())?;

        let volume = Volume::of(cluster, "db1");
        volume.wait_checksums("the snapshot is verified", |status| status.snapshots_pending == 0)?;
        ensure!(read(&first, 9)? == read(&second, 9)?);
        let events = cluster.run(cluster.client().events(0))?;
        for kind in ["snapshot-damaged", "snapshot-repaired"] {
            ensure!(events.iter().any(|event| event.kind == kind), "no event {kind}");
        }
        Ok(())
    })
}
