//! Directories that can't be pools, and a pool that fills up.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use stor_api::client::{Error, Filter};
use stor_api::objects::{Check, PoolState, ReplicaState, VolumeState};
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::history::History;
use stor_tests::medium::Medium;
use stor_tests::volume::Volume;
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{skip, wait};

fn sh(line: &str) -> anyhow::Result<()> {
    let output = Command::new("sh").args(["-c", line]).output()?;
    ensure!(
        output.status.success(),
        "{line}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// A small ext4 file system of its own, unmounted with the cluster's directory.
fn small_disk(cluster: &Cluster, name: &str, mebibytes: u64) -> anyhow::Result<PathBuf> {
    let (image, place) = (
        cluster.scratch().join(format!("{name}.img")),
        cluster.scratch().join(name),
    );
    fs::create_dir(&place)?;
    let (image, mount) = (image.display(), place.display());
    sh(&format!(
        "truncate -s {mebibytes}M {image} && mkfs.ext4 -q -m 0 {image} && mount -o loop {image} {mount}"
    ))?;
    Ok(place)
}

/// Takes all that is left of a small disk, by its file `fill`.
fn fill_up(disk: &Path) -> anyhow::Result<()> {
    sh(&format!(
        "dd if=/dev/zero of={}/fill bs=1M status=none || true",
        disk.display()
    ))
}

/// `pool create` has to fail, say why, and leave nothing.
fn refused(cluster: &Cluster, dir: &Path, says: &[&str]) -> anyhow::Result<()> {
    let before = fs::read_dir(dir).map(Iterator::count).ok();
    let dir_text = dir.display().to_string();
    let (exit, out, said) =
        cluster.storctl(&["pool", "create", "sp02", "--node", "s1", "--dir", &dir_text])?;
    println!(
        "storctl pool create sp02 --node s1 --dir {dir_text}\n{}",
        said.trim_end()
    );
    ensure!(exit != 0 && out.is_empty(), "exit status {exit}: {out}{said}");
    for word in says {
        ensure!(said.contains(word), "it does not say {word:?}: {said}");
    }
    match cluster.run(cluster.client().pool("sp02", "s1")) {
        Err(Error::NotFound { .. }) => {}
        other => bail!("{dir_text} was refused, and there is {other:?}"),
    }
    let after = fs::read_dir(dir).map(Iterator::count).ok();
    ensure!(
        before == after,
        "{before:?} entries in {dir_text} became {after:?}"
    );
    Ok(())
}

#[test]
fn a_directory_that_can_be_no_pool_is_refused_and_left_alone() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let scratch = cluster.scratch();
        refused(cluster, &scratch.join("nowhere"), &["does not exist"])?;
        fs::write(scratch.join("file"), "a file")?;
        refused(cluster, &scratch.join("file"), &["not a directory"])?;
        refused(cluster, Path::new("/etc"), &["of the system", "/srv/stor"])?;
        for node in ["s1", "s2"] {
            let used = cluster.dir().join(node).join("pool");
            refused(cluster, &used, &["sp01", node])?;
        }
        match small_disk(cluster, "small", 64) {
            Err(error) => skip::skipped(
                "pools on full and read-only file systems",
                format_args!("{error:#}"),
            ),
            Ok(disk) => {
                // Full first, then read-only.
                fill_up(&disk)?;
                refused(cluster, &disk, &["full"])?;
                fs::remove_file(disk.join("fill"))?;
                // The refusal is answered before the satellite has given the directory back.
                wait::that(wait::LONG, "no file on it is open for writing", || {
                    let remounted = sh(&format!("mount -o remount,ro {}", disk.display()));
                    Ok(remounted.map_err(|error| error.to_string()))
                })?;
                refused(cluster, &disk, &["read-only"])?;
                sh(&format!("mount -o remount,rw {}", disk.display()))?;
                // Nothing was wrong with the directory itself.
                let dir = disk.display().to_string();
                let (exit, _, said) =
                    cluster.storctl(&["pool", "create", "sp02", "--node", "s1", "--dir", &dir])?;
                ensure!(exit == 0, "{said}");
                let pool = cluster.run(cluster.client().pool("sp02", "s1"))?;
                ensure!(pool.state == PoolState::Ready, "{pool:?}");
                every_disk_under_a_directory(cluster)?;
            }
        }
        cluster.wait_healthy()
    })
}

/// One that can't be a pool keeps no other from being one, and the same command again makes what was missing.
fn every_disk_under_a_directory(cluster: &Cluster) -> anyhow::Result<()> {
    let dir = cluster.scratch().join("disks");
    fs::create_dir(&dir)?;
    let disks = [
        small_disk(cluster, "disks/SSD_1", 64)?,
        small_disk(cluster, "disks/ssd2", 64)?,
    ];
    let read_only = |wish: &str| sh(&format!("mount -o remount,{wish} {}", disks[1].display()));
    read_only("ro")?;
    wait::that(wait::LONG, "the node tells of both", || {
        let mounts = cluster.run(cluster.client().mounts(&Filter::default()))?;
        let told = |disk: &PathBuf| {
            mounts
                .iter()
                .any(|one| one.node == "s1" && Path::new(&one.path) == disk)
        };
        Ok(if disks.iter().all(told) {
            Ok(())
        } else {
            Err(format!("{mounts:?}"))
        })
    })?;
    let text = dir.display().to_string();
    let discover = || {
        cluster.storctl(&[
            "pool",
            "create",
            "fast",
            "--node",
            "s1",
            "--discover",
            &text,
            "--tag",
            "nvme",
        ])
    };
    let (exit, _, said) = discover()?;
    ensure!(
        exit != 0 && said.contains("1 of 2") && said.contains("read-only"),
        "{exit}: {said}"
    );
    read_only("rw")?;
    let (exit, _, said) = discover()?;
    ensure!(exit == 0, "{exit}: {said}");
    for (name, disk) in ["fast-ssd-1", "fast-ssd2"].iter().zip(&disks) {
        let pool = cluster.run(cluster.client().pool(name, "s1"))?;
        ensure!(
            pool.state == PoolState::Ready && Path::new(&pool.dir) == disk && pool.tags == ["nvme"],
            "{pool:?}"
        );
    }
    Ok(())
}

#[test]
fn a_replica_whose_pool_is_full_is_out_until_there_is_room_and_nothing_is_lost() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let small = match small_disk(cluster, "small", 192) {
            Ok(small) => small,
            Err(error) => {
                skip::skipped("a pool that fills up", format_args!("{error:#}"));
                return Ok(());
            }
        };
        let ballast = small.join("ballast");
        sh(&format!("fallocate -l 120M {}", ballast.display()))?;
        let large = cluster.scratch().join("large");
        fs::create_dir(&large)?;
        for (node, dir) in [("s1", &small), ("s2", &large)] {
            let dir = dir.display().to_string();
            let (exit, _, said) =
                cluster.storctl(&["pool", "create", "sp02", "--node", node, "--dir", &dir])?;
            ensure!(exit == 0, "{said}");
        }
        let (exit, _, said) = cluster.storctl(&[
            "volume",
            "create",
            "db1",
            "128Mi",
            "--pool",
            "sp02",
            "--replicas",
            "2",
        ])?;
        ensure!(exit == 0, "{said}");
        let volume = Volume::of(cluster, "db1");
        let medium = volume.attach_socket()?;
        // 80 MiB: more than the small one has.
        let mut history = volume.fill(&medium, 20 << 10)?;
        let shown = volume.wait_member("s1", false)?;
        let replica = shown.replicas.iter().find(|r| r.node == "s1").unwrap().clone();
        println!("the replica on the full pool: {replica:?}");
        ensure!(replica.state != ReplicaState::InSync, "{replica:?}");
        let status = wait::that(wait::LONG, "the status tells of the full pool", || {
            let (_, out, _) = cluster.storctl(&["status"])?;
            Ok(if out.contains("sp02") && out.contains("full") {
                Ok(out)
            } else {
                Err(out)
            })
        })?;
        println!("{status}");
        volume.holds(&medium, &mut history)?;
        // Enough for a resync to copy a part, were one begun; an attempt that failed is followed by the next after 10 s.
        let copied = || anyhow::Ok(volume.attachment(CLIENT)?.counters.resynced_bytes);
        sh(&format!("truncate -s 116M {}", ballast.display()))?;
        std::thread::sleep(3 * SOME_TRIES);
        ensure!(copied()? == 0, "it is brought up to date without room");
        fs::remove_file(ballast)?;
        volume.wait_in_sync()?;
        wait::until(wait::LONG, "the resync is counted", || Ok(copied()? > 0))?;
        volume.detach(CLIENT)
    })
}

/// Clients that write have to wait, and it is said for what.
fn waits_for_room(volume: Volume<'_>, writer: &Writer) -> anyhow::Result<()> {
    wait::that(wait::LONG, "every client waits", || {
        writer.healthy()?;
        Ok(writer.has_to_wait(SOME_TRIES).map_err(|error| error.to_string()))
    })?;
    let shown = wait::that(wait::LONG, "the volume says what it waits for", || {
        let shown = volume.shown()?;
        let told = shown.state == VolumeState::Suspended && shown.reason.contains("on node s1 (no-space)");
        Ok(if told {
            Ok(shown)
        } else {
            Err(format!("{shown:?}"))
        })
    })?;
    println!("{}", shown.reason);
    Ok(())
}

/// A full pool is asked for room once a second.
const SOME_TRIES: Duration = Duration::from_secs(4);
/// Written to in no order: 48 MiB, of which each new block takes space.
const WIDE: usize = 12 << 10;

/// A volume in use whose only copy is in a small pool: its disk is given too.
fn with_only_copy(
    what: &str,
    test: impl FnOnce(&Cluster, Volume<'_>, &Medium, &Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let small = match small_disk(cluster, "small", 96) {
            Ok(small) => small,
            Err(error) => {
                skip::skipped(what, format_args!("{error:#}"));
                return Ok(());
            }
        };
        let dir = small.display().to_string();
        let pool = ["pool", "create", "sp02", "--node", "s1", "--dir", &dir];
        let volume = [
            "volume",
            "create",
            "db1",
            "64Mi",
            "--pool",
            "sp02",
            "--replicas",
            "1",
        ];
        for args in [&pool[..], &volume[..]] {
            let (exit, _, said) = cluster.storctl(args)?;
            ensure!(exit == 0, "{said}");
        }
        let volume = Volume::of(cluster, "db1");
        let medium = volume.attach_socket()?;
        test(cluster, volume, &medium, &small)?;
        volume.detach(CLIENT)
    })
}

#[test]
fn writers_wait_for_a_full_pool_that_has_the_only_copy_and_go_on_when_it_has_room() -> anyhow::Result<()> {
    with_only_copy("writers on a full pool", |cluster, volume, medium, small| {
        let writer = Writer::go_on(medium, OnLoss::Fail, History::new(0, WIDE))?;
        writer.wait_for(300)?;

        fill_up(small)?;
        waits_for_room(volume, &writer)?;
        let status = cluster.status()?.context("no controller answers")?;
        let remedy = "make room in pool sp02 on s1";
        let is_told = |check: &Check| check.code == "VOLUME_SUSPENDED" && check.remedy.starts_with(remedy);
        ensure!(status.checks.iter().any(is_told), "{status:?}");
        fs::remove_file(small.join("fill"))?;
        writer.wait_for(300)?;

        // Its satellite begins anew while there is no room.
        fill_up(small)?;
        waits_for_room(volume, &writer)?;
        cluster.kill(&["s1"])?;
        cluster.start_again(&["s1"])?;
        waits_for_room(volume, &writer)?;
        fs::remove_file(small.join("fill"))?;
        writer.wait_for(300)?;
        println!("longest wait {:?}", writer.longest());
        volume.holds(medium, &mut writer.stop()?)
    })
}

#[test]
fn what_a_full_pool_holds_is_read_while_writers_wait() -> anyhow::Result<()> {
    with_only_copy("reads from a full pool", |_, volume, medium, small| {
        let mut history = volume.fill(medium, 256)?;
        fill_up(small)?;
        std::thread::scope(|scope| {
            // Where nothing was written yet.
            let write = scope.spawn(|| -> anyhow::Result<()> {
                let mut open = medium.open()?;
                Ok(open.write(32 << 20, &vec![7; 16 << 20])?)
            });
            let told = wait::until(wait::LONG, "the volume waits for room", || {
                Ok(volume.shown()?.reason.contains("no-space"))
            });
            let read = scope.spawn(|| -> anyhow::Result<()> {
                let mut open = medium.open()?;
                let read = history.check(|offset, into| Ok(open.read(offset, into)?))?;
                println!("{read} blocks were read from the full pool");
                Ok(())
            });
            let in_time = wait::until(wait::LONG, "what is there is read", || Ok(read.is_finished()));
            let early = write.is_finished();
            // Whatever went wrong: with room everybody comes to his end.
            fs::remove_file(small.join("fill"))?;
            let ended = |done: std::thread::Result<anyhow::Result<()>>| {
                done.map_err(|_| anyhow::anyhow!("a client panicked"))?
            };
            ended(write.join()).and(ended(read.join()))?;
            ensure!(!early, "it was written where there is no room");
            told.and(in_time)
        })
    })
}
