//! Life cycle of a volume in two LVM thin pools, as an administrator and a file system see it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, ensure};
use stor_api::objects::{Snapshot, SnapshotCopyState};
use stor_tests::clients::{run_ok, unmount};
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::filesystem::{FileSystem, Kind};
use stor_tests::vm::SNAPSHOTS;
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::device::{Driver, dd_output};
use super::filesystems::grow_under_load;
use super::thin::{
    FIRST, MIB, SECOND, check_replicas_identical, create, create_pool, delete_all, used_bytes, with,
};
use super::thin_changes;

/// Size of each written file in MiB.
const FILE_MIB: u64 = 24;

/// Writes a file of random bytes to the file system, and keeps a copy outside it at `kept`.
fn write(disk: &FileSystem, name: &str, kept: &Path) -> anyhow::Result<()> {
    let (file, count) = (disk.mount_point().join(name), format!("count={FILE_MIB}"));
    run_ok("dd", &["if=/dev/urandom", &dd_output(kept), "bs=1M", &count])?;
    run_ok(
        "dd",
        &[
            &format!("if={}", kept.display()),
            &dd_output(&file),
            "bs=1M",
            "conv=fsync",
        ],
    )
    .map(drop)
}

fn check_same_contents(file: &Path, kept: &Path) -> anyhow::Result<()> {
    ensure!(
        fs::read(file)? == fs::read(kept)?,
        "{} has unexpected contents",
        file.display()
    );
    Ok(())
}

/// Creates the snapshots at one instant. On a busy machine LVM may take longer than writes can be quiesced;
/// the command is then retried.
pub(super) fn snapshot(cluster: &Cluster, names: &[&str]) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("{names:?} is created"), || {
        let (status, stdout, stderr) = cluster.storctl(&[&["snapshot", "create"], names].concat())?;
        if status == 0 {
            return Ok(Ok(()));
        }
        println!("{names:?}: {stdout}{stderr}");
        Ok(Err(stderr))
    })
}

/// Takes snapshots of one volume, and of a group of two, while one of them is written, and prints how long
/// writes were quiesced.
fn measure_quiesce_time(cluster: &Cluster, disk: &FileSystem) -> anyhow::Result<()> {
    let rounds = std::env::var(SNAPSHOTS).map_or(Ok(1), |text| text.parse())?;
    let both = ["db1", "db2"].map(|name| Volume::of(cluster, name));
    both[1].attach_socket()?;
    let (file, stop) = (disk.mount_point().join("load"), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| -> anyhow::Result<()> {
            let file = File::create(&file)?;
            for at in (0..).map(|number: u64| number % 256) {
                file.write_all_at(&[0x1f; 16 << 10], at << 14)?;
                file.sync_data()?;
                if stop.load(Ordering::Relaxed) {
                    break;
                }
            }
            Ok(())
        });
        let measured = [&["db1@held"][..], &["db1@held", "db2@held"]]
            .into_iter()
            .try_for_each(|names| {
                let mut quiesce_ms = Vec::new();
                for _ in 0..rounds {
                    let snapshot_count =
                        |volume: &Volume<'_>| Ok(volume.attachment(CLIENT)?.counters.snapshots);
                    let before: Vec<_> = both.iter().map(snapshot_count).collect::<anyhow::Result<_>>()?;
                    snapshot(cluster, names)?;
                    for ((volume, name), before) in both.iter().zip(names).zip(before) {
                        wait::until(wait::LONG, "the engine has reported the snapshot", || {
                            Ok(snapshot_count(volume)? > before)
                        })?;
                        quiesce_ms.push(volume.attachment(CLIENT)?.counters.held_last_us / 1000);
                        cluster.storctl_ok(&["snapshot", "delete", name, "--yes"])?;
                    }
                }
                quiesce_ms.sort_unstable();
                let p99 = quiesce_ms.get((quiesce_ms.len() * 99).div_ceil(100) - 1);
                println!("writes quiesced for snapshots {names:?}: p99 {p99:?} ms, all {quiesce_ms:?}");
                Ok(())
            });
        stop.store(true, Ordering::Relaxed);
        let written = writer
            .join()
            .map_err(|_| anyhow::anyhow!("the writer panicked"))?;
        measured.and(written)
    })?;
    fs::remove_file(file)?;
    both[1].detach(CLIENT)
}

/// Waits until the snapshot satisfies `accept`. The timeout is doubled, because exclusive space is measured
/// less often when the measurement is slow.
fn wait_snapshot(
    cluster: &Cluster,
    name: &str,
    accept: impl Fn(&Snapshot) -> bool,
) -> anyhow::Result<Snapshot> {
    wait::that(
        2 * wait::LONG,
        &format!("the replicas of db1@{name} have the expected state"),
        || {
            let one = cluster.run(cluster.client().snapshot("db1", name))?;
            Ok(if accept(&one) {
                Ok(one)
            } else {
                Err(format!("{one:?}"))
            })
        },
    )
}

fn present(one: &Snapshot) -> usize {
    let replicas = one
        .copies
        .iter()
        .filter(|copy| copy.state == SnapshotCopyState::Present);
    replicas.count()
}

#[test]
fn volume_is_snapshotted_cloned_grown_trimmed_and_rolled_back() -> anyhow::Result<()> {
    let test = "thin_life::volume_is_snapshotted_cloned_grown_trimmed_and_rolled_back";
    with(
        test,
        &[768 * MIB, 768 * MIB],
        || run_ok("modprobe", &["nbd"]).map(drop),
        |cluster| {
            create_pool(cluster, FIRST)?;
            create_pool(cluster, SECOND)?;
            let volume = create(cluster, "db1", "128Mi")?;
            let device = volume.attach(CLIENT, "nbd", false)?.device;
            let scratch = cluster.scratch();
            let disk = FileSystem::create(Kind::Ext4, Path::new(&device), scratch.join("tree"))?;
            let (first, second) = (scratch.join("first"), scratch.join("second"));
            write(&disk, "file", &first)?;
            snapshot(cluster, &["db1@one"])?;
            let initial = wait_snapshot(cluster, "one", |one| present(one) == 2)?;
            println!("before the file is overwritten: {:?}", initial.copies);
            write(&disk, "file", &second)?;
            // Once the volume has released the old blocks, they are reported as the snapshot's exclusive
            // space.
            run_ok("fstrim", &[disk.mount_point().to_string_lossy()])?;
            let has_exclusive_space = |one: &Snapshot| {
                one.copies
                    .iter()
                    .all(|copy| copy.own_bytes >= Some(FILE_MIB / 2 * MIB))
            };
            wait_snapshot(cluster, "one", has_exclusive_space)?;

            println!("the snapshot's exclusive space is reported");
            check_clone(cluster, &first)?;
            println!("cloned");
            thin_changes::check_changed_blocks(cluster, "db2")?;
            measure_quiesce_time(cluster, &disk)?;
            check_snapshot_rebuild(cluster, volume, &disk, &second)?;
            println!("a missing snapshot replica was rebuilt");
            check_resize_and_trim(cluster, &device, &disk, &second)?;
            println!("grown and trimmed");

            disk.unmount()?;
            volume.detach(CLIENT)?;
            volume.wait_in_sync()?;
            check_replicas_identical(volume)?;
            cluster.storctl_ok(&["snapshot", "rollback", "db1@one", "--yes"])?;
            volume.attach(CLIENT, "nbd", false)?;
            disk.mount()?;
            check_same_contents(&disk.mount_point().join("file"), &first)?;
            disk.unmount()?;
            disk.check()?;
            volume.detach(CLIENT)?;
            volume.wait_in_sync()?;
            check_replicas_identical(volume)?;
            for name in ["db1@one", "db1@two"] {
                cluster.storctl_ok(&["snapshot", "delete", name, "--yes"])?;
            }
            delete_all(cluster, &["db2", "db1"], &[FIRST, SECOND])
        },
    )
}

/// Mounts a clone alongside its source, and checks that it has the snapshot's data.
fn check_clone(cluster: &Cluster, first: &Path) -> anyhow::Result<()> {
    cluster.storctl_ok(&["volume", "create", "db2", "--from-snapshot", "db1@one"])?;
    let clone = Volume::of(cluster, "db2");
    clone.wait_in_sync()?;
    let (device, tree) = (
        clone.attach(CLIENT, "nbd", false)?.device,
        cluster.scratch().join("clone"),
    );
    fs::create_dir(&tree)?;
    run_ok(
        "mount",
        &[&device, tree.to_str().context("the path is not UTF-8")?],
    )?;
    check_same_contents(&tree.join("file"), first)?;
    unmount(device.as_ref(), &tree)?;
    clone.detach(CLIENT)
}

/// A snapshot taken while one node is offline has one replica, and gets the second when the node reconnects.
fn check_snapshot_rebuild(
    cluster: &Cluster,
    volume: Volume<'_>,
    disk: &FileSystem,
    second: &Path,
) -> anyhow::Result<()> {
    cluster.kill(&["s2"])?;
    fs::copy(second, disk.mount_point().join("more"))?;
    run_ok(
        "sync",
        &[
            "-f",
            disk.mount_point().to_str().context("the path is not UTF-8")?,
        ],
    )?;
    volume.wait_membership("s2", false)?;
    snapshot(cluster, &["db1@two"])?;
    ensure!(present(&wait_snapshot(cluster, "two", |one| present(one) > 0)?) == 1);
    cluster.start_again(&["s2"])?;
    volume.wait_in_sync()?;
    wait_snapshot(cluster, "two", |one| present(one) == 2).map(drop)
}

fn check_resize_and_trim(
    cluster: &Cluster,
    device: &str,
    disk: &FileSystem,
    second: &Path,
) -> anyhow::Result<()> {
    let tree = disk.mount_point().to_str().context("the path is not UTF-8")?;
    let volume = Volume::of(cluster, "db1");
    grow_under_load(Driver::Nbd, cluster, volume, disk, Kind::Ext4, device, 192 * MIB)?;
    let listed = || {
        let db1 = cluster.run(cluster.client().volume("db1"))?;
        anyhow::Ok(
            db1.replicas
                .iter()
                .map(|replica| replica.allocated_bytes)
                .sum::<u64>(),
        )
    };
    let before = [used_bytes(cluster, "s1")?, used_bytes(cluster, "s2")?];
    let listed_before = listed()?;
    fs::copy(second, disk.mount_point().join("passing"))?;
    run_ok("sync", &["-f", tree])?;
    let now = || anyhow::Ok([used_bytes(cluster, "s1")?, used_bytes(cluster, "s2")?]);
    wait::until(wait::LONG, "the pools' usage includes the file", || {
        let now = now()?;
        Ok(now
            .iter()
            .zip(before)
            .all(|(now, before)| *now >= before + FILE_MIB * 3 / 4 * MIB))
    })?;
    wait::until(wait::LONG, "`volume list` includes the file", || {
        Ok(listed()? >= listed_before + FILE_MIB * 3 / 2 * MIB)
    })?;
    let (full, listed_full) = (now()?, listed()?);
    fs::remove_file(disk.mount_point().join("passing"))?;
    disk.unmount()?;
    disk.mount()?;
    run_ok("fstrim", &[tree])?;
    // Expect less than the file's size, because the grown file system is still writing its new metadata.
    wait::until(wait::LONG, "the pools have reclaimed the file's space", || {
        Ok(now()?
            .iter()
            .zip(full)
            .all(|(now, full)| now + FILE_MIB / 2 * MIB <= full))
    })?;
    wait::until(wait::LONG, "`volume list` shows less allocated space", || {
        Ok(listed()? + FILE_MIB * MIB <= listed_full)
    })?;
    check_same_contents(&disk.mount_point().join("file"), second)
}
