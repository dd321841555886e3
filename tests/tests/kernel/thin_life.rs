//! A volume's life in two LVM thin pools, as an administrator and a file system see it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, ensure};
use stor_api::objects::{Snapshot, SnapshotCopyState};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::filesystem::{FileSystem, Kind};
use stor_tests::vm::SNAPSHOTS;
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::device::{Driver, of};
use super::filesystems::grow_under_load;
use super::thin::{FIRST, MIB, SECOND, are_equal, create, make, storctl, take_away, used, with};

/// Of each file that is written.
const FILE: u64 = 24;

/// Writes a file of random bytes into the tree and keeps what it holds outside of it.
fn write(disk: &FileSystem, name: &str, kept: &Path) -> anyhow::Result<()> {
    let (file, count) = (disk.tree().join(name), format!("count={FILE}"));
    run_ok("dd", &["if=/dev/urandom", &of(kept), "bs=1M", &count])?;
    run_ok(
        "dd",
        &[
            &format!("if={}", kept.display()),
            &of(&file),
            "bs=1M",
            "conv=fsync",
        ],
    )
    .map(drop)
}

fn is_same(file: &Path, kept: &Path) -> anyhow::Result<()> {
    ensure!(
        fs::read(file)? == fs::read(kept)?,
        "{} is another",
        file.display()
    );
    Ok(())
}

/// Makes a snapshot of one moment. On a busy machine LVM may take longer than writers are held; then it is asked for again.
fn snapshot(cluster: &Cluster, names: &[&str]) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("{names:?} is made"), || {
        let (status, said, complained) = cluster.storctl(&[&["snapshot", "create"], names].concat())?;
        if status == 0 {
            return Ok(Ok(()));
        }
        println!("{names:?}: {said}{complained}");
        Ok(Err(complained))
    })
}

/// Makes snapshots of a volume, and of two at one moment, while one of them is written to, and tells how long writers were held.
fn writers_are_held(cluster: &Cluster, disk: &FileSystem) -> anyhow::Result<()> {
    let rounds = std::env::var(SNAPSHOTS).map_or(Ok(1), |text| text.parse())?;
    let both = ["db1", "db2"].map(|name| Volume::of(cluster, name));
    both[1].attach_socket()?;
    let (file, stop) = (disk.tree().join("load"), AtomicBool::new(false));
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
                let mut held = Vec::new();
                for _ in 0..rounds {
                    let made = |volume: &Volume<'_>| Ok(volume.attachment(CLIENT)?.counters.snapshots);
                    let before: Vec<_> = both.iter().map(made).collect::<anyhow::Result<_>>()?;
                    snapshot(cluster, names)?;
                    for ((volume, name), before) in both.iter().zip(names).zip(before) {
                        wait::until(
                            wait::LONG,
                            "the engine tells of it",
                            || Ok(made(volume)? > before),
                        )?;
                        held.push(volume.attachment(CLIENT)?.counters.held_last_us / 1000);
                        storctl(cluster, &["snapshot", "delete", name, "--yes"])?;
                    }
                }
                held.sort_unstable();
                let p99 = held.get((held.len() * 99).div_ceil(100) - 1);
                println!("writes held for snapshots {names:?}: p99 {p99:?} ms, all {held:?}");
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

/// Waits until a snapshot's copies are as they should be. What they have to themselves is looked at the more seldom the longer that
/// takes.
fn copies(cluster: &Cluster, name: &str, good: impl Fn(&Snapshot) -> bool) -> anyhow::Result<Snapshot> {
    wait::that(2 * wait::LONG, &format!("the copies of db1@{name}"), || {
        let one = cluster.run(cluster.client().snapshot("db1", name))?;
        Ok(if good(&one) {
            Ok(one)
        } else {
            Err(format!("{one:?}"))
        })
    })
}

fn present(one: &Snapshot) -> usize {
    let there = one
        .copies
        .iter()
        .filter(|copy| copy.state == SnapshotCopyState::Present);
    there.count()
}

#[test]
fn a_volume_is_snapshotted_cloned_grown_trimmed_and_rolled_back() -> anyhow::Result<()> {
    let test = "thin_life::a_volume_is_snapshotted_cloned_grown_trimmed_and_rolled_back";
    with(
        test,
        &[768 * MIB, 768 * MIB],
        || run_ok("modprobe", &["nbd"]).map(drop),
        |cluster| {
            make(cluster, FIRST)?;
            make(cluster, SECOND)?;
            let volume = create(cluster, "db1", "128Mi")?;
            let device = volume.attach(CLIENT, "nbd", false)?.device;
            let scratch = cluster.scratch();
            let disk = FileSystem::make(Kind::Ext4, Path::new(&device), scratch.join("tree"))?;
            let (first, second) = (scratch.join("first"), scratch.join("second"));
            write(&disk, "file", &first)?;
            snapshot(cluster, &["db1@one"])?;
            let none = copies(cluster, "one", |one| present(one) == 2)?;
            println!("before the file is written anew: {:?}", none.copies);
            write(&disk, "file", &second)?;
            // What the snapshot alone still holds is told: the volume has given it back.
            run_ok("fstrim", &[disk.tree().to_string_lossy()])?;
            let own = |one: &Snapshot| {
                one.copies
                    .iter()
                    .all(|copy| copy.own_bytes >= Some(FILE / 2 * MIB))
            };
            copies(cluster, "one", own)?;

            println!("what the snapshot has to itself is told");
            a_clone_has_what_was(cluster, &first)?;
            println!("cloned");
            writers_are_held(cluster, &disk)?;
            a_copy_that_is_missing_is_made(cluster, volume, &disk, &second)?;
            println!("a missing copy was made");
            it_grows_and_gives_space_back(cluster, &device, &disk, &second)?;
            println!("grown and trimmed");

            disk.unmount()?;
            volume.detach(CLIENT)?;
            volume.wait_in_sync()?;
            are_equal(volume)?;
            storctl(cluster, &["snapshot", "rollback", "db1@one", "--yes"])?;
            volume.attach(CLIENT, "nbd", false)?;
            disk.mount()?;
            is_same(&disk.tree().join("file"), &first)?;
            disk.unmount()?;
            disk.check()?;
            volume.detach(CLIENT)?;
            volume.wait_in_sync()?;
            are_equal(volume)?;
            for name in ["db1@one", "db1@two"] {
                storctl(cluster, &["snapshot", "delete", name, "--yes"])?;
            }
            take_away(cluster, &["db2", "db1"], &[FIRST, SECOND])
        },
    )
}

/// Mounted beside what it was made of.
fn a_clone_has_what_was(cluster: &Cluster, first: &Path) -> anyhow::Result<()> {
    storctl(
        cluster,
        &["volume", "create", "db2", "--from-snapshot", "db1@one"],
    )?;
    let clone = Volume::of(cluster, "db2");
    clone.wait_in_sync()?;
    let (device, tree) = (
        clone.attach(CLIENT, "nbd", false)?.device,
        cluster.scratch().join("clone"),
    );
    fs::create_dir(&tree)?;
    run_ok("mount", &[&device, tree.to_str().context("a path")?])?;
    is_same(&tree.join("file"), first)?;
    run_ok("umount", &[tree.to_string_lossy()])?;
    clone.detach(CLIENT)
}

/// Made while one node is away, a snapshot has one copy, and gets the other when the node is back.
fn a_copy_that_is_missing_is_made(
    cluster: &Cluster,
    volume: Volume<'_>,
    disk: &FileSystem,
    second: &Path,
) -> anyhow::Result<()> {
    cluster.kill(&["s2"])?;
    fs::copy(second, disk.tree().join("more"))?;
    run_ok("sync", &["-f", disk.tree().to_str().context("a path")?])?;
    volume.wait_member("s2", false)?;
    snapshot(cluster, &["db1@two"])?;
    ensure!(present(&copies(cluster, "two", |one| present(one) > 0)?) == 1);
    cluster.start_again(&["s2"])?;
    volume.wait_in_sync()?;
    copies(cluster, "two", |one| present(one) == 2).map(drop)
}

fn it_grows_and_gives_space_back(
    cluster: &Cluster,
    device: &str,
    disk: &FileSystem,
    second: &Path,
) -> anyhow::Result<()> {
    let tree = disk.tree().to_str().context("a path")?;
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
    let before = [used(cluster, "s1")?, used(cluster, "s2")?];
    let listed_before = listed()?;
    fs::copy(second, disk.tree().join("passing"))?;
    run_ok("sync", &["-f", tree])?;
    let now = || anyhow::Ok([used(cluster, "s1")?, used(cluster, "s2")?]);
    wait::until(wait::LONG, "the pools have the file", || {
        let now = now()?;
        Ok(now
            .iter()
            .zip(before)
            .all(|(now, before)| *now >= before + FILE * 3 / 4 * MIB))
    })?;
    wait::until(wait::LONG, "so does `volume list`", || {
        Ok(listed()? >= listed_before + FILE * 3 / 2 * MIB)
    })?;
    let (full, listed_full) = (now()?, listed()?);
    fs::remove_file(disk.tree().join("passing"))?;
    disk.unmount()?;
    disk.mount()?;
    run_ok("fstrim", &[tree])?;
    // Meanwhile the file system writes what it needs to be larger.
    wait::until(wait::LONG, "the pools have its space back", || {
        Ok(now()?
            .iter()
            .zip(full)
            .all(|(now, full)| now + FILE / 2 * MIB <= full))
    })?;
    wait::until(wait::LONG, "`volume list` shows less", || {
        Ok(listed()? + FILE * MIB <= listed_full)
    })?;
    is_same(&disk.tree().join("file"), second)
}
