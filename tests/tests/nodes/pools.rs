//! Directories that are unsuitable for a pool, and pools that run out of space.

use std::collections::BTreeSet;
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

/// Creates and mounts a small ext4 file system. It is unmounted together with the cluster's directory.
fn small_disk(cluster: &Cluster, name: &str, mebibytes: u64) -> anyhow::Result<PathBuf> {
    let (image, mount_point) = (
        cluster.scratch().join(format!("{name}.img")),
        cluster.scratch().join(name),
    );
    fs::create_dir(&mount_point)?;
    let (image, mount) = (image.display(), mount_point.display());
    sh(&format!(
        "truncate -s {mebibytes}M {image} && mkfs.ext4 -q -m 0 {image} && mount -o loop {image} {mount}"
    ))?;
    Ok(mount_point)
}

/// Uses up all free space of a small disk by writing a file named `fill`.
fn fill_up(disk: &Path) -> anyhow::Result<()> {
    sh(&format!(
        "dd if=/dev/zero of={}/fill bs=1M status=none || true",
        disk.display()
    ))
}

/// Checks that `pool create` fails with an error that contains all of `expected`, and leaves nothing behind.
fn check_pool_rejected(cluster: &Cluster, dir: &Path, expected: &[&str]) -> anyhow::Result<()> {
    let entries = || -> Option<BTreeSet<_>> {
        let found = fs::read_dir(dir).ok()?.flatten();
        Some(found.map(|entry| entry.file_name()).collect())
    };
    let before = entries();
    let dir_text = dir.display().to_string();
    let (exit, stdout, stderr) =
        cluster.storctl(&["pool", "create", "sp02", "--node", "s1", "--dir", &dir_text])?;
    println!(
        "storctl pool create sp02 --node s1 --dir {dir_text}\n{}",
        stderr.trim_end()
    );
    ensure!(
        exit != 0 && stdout.is_empty(),
        "exit status {exit}: {stdout}{stderr}"
    );
    for word in expected {
        ensure!(
            stderr.contains(word),
            "the error does not contain {word:?}: {stderr}"
        );
    }
    match cluster.run(cluster.client().pool("sp02", "s1")) {
        Err(Error::NotFound { .. }) => {}
        other => bail!("{dir_text} was rejected, but the pool lookup returned {other:?}"),
    }
    // The satellite releases the directory after the command has returned, and probes it with temporary files.
    wait::that(wait::LONG, &format!("{dir_text} is as before"), || {
        let after = entries();
        Ok(if after == before {
            Ok(())
        } else {
            Err(format!("its entries changed from {before:?} to {after:?}"))
        })
    })
}

#[test]
fn unsuitable_pool_directory_is_rejected_and_unchanged() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let scratch = cluster.scratch();
        check_pool_rejected(cluster, &scratch.join("nowhere"), &["does not exist"])?;
        fs::write(scratch.join("file"), "a file")?;
        check_pool_rejected(cluster, &scratch.join("file"), &["not a directory"])?;
        check_pool_rejected(cluster, Path::new("/etc"), &["system directory", "/srv/stor"])?;
        for node in ["s1", "s2"] {
            let used = cluster.dir().join(node).join("pool");
            check_pool_rejected(cluster, &used, &["sp01", node])?;
        }
        match small_disk(cluster, "small", 64) {
            Err(error) => skip::skipped(
                "pools on full and read-only file systems",
                format_args!("{error:#}"),
            ),
            Ok(disk) => {
                // Full first, then read-only.
                fill_up(&disk)?;
                check_pool_rejected(cluster, &disk, &["full"])?;
                fs::remove_file(disk.join("fill"))?;
                // The command returns its error before the satellite has released the directory.
                wait::that(wait::LONG, "no file on the disk is open for writing", || {
                    let remounted = sh(&format!("mount -o remount,ro {}", disk.display()));
                    Ok(remounted.map_err(|error| error.to_string()))
                })?;
                check_pool_rejected(cluster, &disk, &["read-only"])?;
                sh(&format!("mount -o remount,rw {}", disk.display()))?;
                // The same directory is accepted now that it is writable and has free space.
                let dir = disk.display().to_string();
                let (exit, _, stderr) =
                    cluster.storctl(&["pool", "create", "sp02", "--node", "s1", "--dir", &dir])?;
                ensure!(exit == 0, "{stderr}");
                let pool = cluster.run(cluster.client().pool("sp02", "s1"))?;
                ensure!(pool.state == PoolState::Ready, "{pool:?}");
                discover_pools_under_directory(cluster)?;
            }
        }
        cluster.wait_healthy()
    })
}

/// With `--discover`, an unsuitable disk does not prevent pools on the other disks. Repeating the command
/// creates the missing pool.
fn discover_pools_under_directory(cluster: &Cluster) -> anyhow::Result<()> {
    let dir = cluster.scratch().join("disks");
    fs::create_dir(&dir)?;
    let disks = [
        small_disk(cluster, "disks/SSD_1", 64)?,
        small_disk(cluster, "disks/ssd2", 64)?,
    ];
    let remount = |mode: &str| sh(&format!("mount -o remount,{mode} {}", disks[1].display()));
    remount("ro")?;
    wait::that(wait::LONG, "the node reports both mounts", || {
        let mounts = cluster.run(cluster.client().mounts(&Filter::default()))?;
        let is_reported = |disk: &PathBuf| {
            mounts
                .iter()
                .any(|one| one.node == "s1" && Path::new(&one.path) == disk)
        };
        Ok(if disks.iter().all(is_reported) {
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
    let (exit, _, stderr) = discover()?;
    ensure!(
        exit != 0 && stderr.contains("1 of 2") && stderr.contains("read-only"),
        "{exit}: {stderr}"
    );
    remount("rw")?;
    let (exit, _, stderr) = discover()?;
    ensure!(exit == 0, "{exit}: {stderr}");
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
fn replica_in_full_pool_is_resynced_once_space_is_freed() -> anyhow::Result<()> {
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
            let (exit, _, stderr) =
                cluster.storctl(&["pool", "create", "sp02", "--node", node, "--dir", &dir])?;
            ensure!(exit == 0, "{stderr}");
        }
        let (exit, _, stderr) = cluster.storctl(&[
            "volume",
            "create",
            "db1",
            "128Mi",
            "--pool",
            "sp02",
            "--replicas",
            "2",
        ])?;
        ensure!(exit == 0, "{stderr}");
        let volume = Volume::of(cluster, "db1");
        let medium = volume.attach_socket()?;
        // Write 80 MiB, which exceeds the free space of the small pool.
        let mut history = volume.fill(&medium, 20 << 10)?;
        let info = volume.wait_membership("s1", false)?;
        let replica = info.replicas.iter().find(|r| r.node == "s1").unwrap().clone();
        println!("the replica on the full pool: {replica:?}");
        ensure!(replica.state != ReplicaState::InSync, "{replica:?}");
        let status = wait::that(wait::LONG, "the status reports the full pool", || {
            let (_, out, _) = cluster.storctl(&["status"])?;
            Ok(if out.contains("sp02") && out.contains("full") {
                Ok(out)
            } else {
                Err(out)
            })
        })?;
        println!("{status}");
        volume.verify(&medium, &mut history)?;
        // Free enough space for a partial resync, to check that none starts. A failed attempt is retried
        // after 10 s.
        let copied = || anyhow::Ok(volume.attachment(CLIENT)?.counters.resynced_bytes);
        sh(&format!("truncate -s 116M {}", ballast.display()))?;
        std::thread::sleep(3 * SPACE_RETRY_WINDOW);
        ensure!(
            copied()? == 0,
            "a resync started although the pool lacks the space for it"
        );
        fs::remove_file(ballast)?;
        volume.wait_in_sync()?;
        wait::until(wait::LONG, "the resync counter has increased", || {
            Ok(copied()? > 0)
        })?;
        volume.detach(CLIENT)
    })
}

/// Checks that writes are blocked and that the volume reports the lack of space as the reason.
fn check_blocked_on_space(volume: Volume<'_>, writer: &Writer) -> anyhow::Result<()> {
    wait::that(wait::LONG, "all clients are blocked", || {
        writer.healthy()?;
        Ok(writer
            .check_suspended(SPACE_RETRY_WINDOW)
            .map_err(|error| error.to_string()))
    })?;
    let info = wait::that(wait::LONG, "the volume reports why it is suspended", || {
        let info = volume.get()?;
        let reported = info.state == VolumeState::Suspended && info.reason.contains("on node s1 (no-space)");
        Ok(if reported {
            Ok(info)
        } else {
            Err(format!("{info:?}"))
        })
    })?;
    println!("{}", info.reason);
    Ok(())
}

/// Long enough for several retries: a full pool is checked for free space once per second.
const SPACE_RETRY_WINDOW: Duration = Duration::from_secs(4);
/// Size in blocks (48 MiB) of the range that is written in random order. Each first write to a block
/// allocates space.
const WRITE_RANGE_BLOCKS: usize = 12 << 10;

/// Runs a test on an attached volume whose only replica is in a small pool. The test also gets the pool's
/// directory.
fn with_single_replica(
    name: &str,
    test: impl FnOnce(&Cluster, Volume<'_>, &Medium, &Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let small = match small_disk(cluster, "small", 96) {
            Ok(small) => small,
            Err(error) => {
                skip::skipped(name, format_args!("{error:#}"));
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
            let (exit, _, stderr) = cluster.storctl(args)?;
            ensure!(exit == 0, "{stderr}");
        }
        let volume = Volume::of(cluster, "db1");
        let medium = volume.attach_socket()?;
        test(cluster, volume, &medium, &small)?;
        volume.detach(CLIENT)
    })
}

#[test]
fn writes_block_on_full_pool_and_resume_when_space_is_freed() -> anyhow::Result<()> {
    with_single_replica("writers on a full pool", |cluster, volume, medium, small| {
        let writer = Writer::resume(medium, OnLoss::Fail, History::new(0, WRITE_RANGE_BLOCKS))?;
        writer.wait_for(300)?;

        fill_up(small)?;
        check_blocked_on_space(volume, &writer)?;
        let status = cluster.status()?.context("no controller responds")?;
        let remedy = "free space in pool sp02 on s1";
        let is_reported =
            |check: &Check| check.code == "VOLUME_SUSPENDED" && check.remedy.starts_with(remedy);
        ensure!(status.checks.iter().any(is_reported), "{status:?}");
        fs::remove_file(small.join("fill"))?;
        writer.wait_for(300)?;

        // Restart the satellite while the pool is full.
        fill_up(small)?;
        check_blocked_on_space(volume, &writer)?;
        cluster.kill(&["s1"])?;
        cluster.start_again(&["s1"])?;
        check_blocked_on_space(volume, &writer)?;
        fs::remove_file(small.join("fill"))?;
        writer.wait_for(300)?;
        println!("longest wait {:?}", writer.max_latency());
        volume.verify(medium, &mut writer.stop()?)
    })
}

#[test]
fn reads_from_full_pool_succeed_while_writes_are_blocked() -> anyhow::Result<()> {
    with_single_replica("reads from a full pool", |_, volume, medium, small| {
        let mut history = volume.fill(medium, 256)?;
        fill_up(small)?;
        std::thread::scope(|scope| {
            // Write to a range that is not yet allocated.
            let write = scope.spawn(|| -> anyhow::Result<()> {
                let mut connection = medium.open()?;
                Ok(connection.write(32 << 20, &vec![7; 16 << 20])?)
            });
            let suspended = wait::until(wait::LONG, "the volume is waiting for free space", || {
                Ok(volume.get()?.reason.contains("no-space"))
            });
            let read = scope.spawn(|| -> anyhow::Result<()> {
                let mut connection = medium.open()?;
                let read = history.check(|offset, into| Ok(connection.read(offset, into)?))?;
                println!("{read} blocks were read from the full pool");
                Ok(())
            });
            let in_time = wait::until(wait::LONG, "the read of the existing data completes", || {
                Ok(read.is_finished())
            });
            let early = write.is_finished();
            // Free the space even if a check failed, so that both threads can finish.
            fs::remove_file(small.join("fill"))?;
            let thread_result = |joined: std::thread::Result<anyhow::Result<()>>| {
                joined.map_err(|_| anyhow::anyhow!("a client panicked"))?
            };
            thread_result(write.join()).and(thread_result(read.join()))?;
            ensure!(!early, "the write completed although the pool was full");
            suspended.and(in_time)
        })
    })
}
