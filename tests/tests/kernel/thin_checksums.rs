//! Checksums in LVM thin pools: conversion, growth, damage under `fio --verify`, a snapshot and its clone.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::thin::{self, FIRST, MIB, POOL, PoolLocation, SECOND, data_lv_name};
use super::thin_life::snapshot;
use crate::snapshots::damage::flip;

/// Writes the first 8 MiB with the pattern of `pass`, or verifies them.
fn fio(cluster: &Cluster, name: &str, mode: &str, pass: u32) -> anyhow::Result<()> {
    let volume = Volume::of(cluster, name);
    let uri = volume.attach(CLIENT, "socket", false)?.nbd_uri;
    let args = format!(
        "--name=checksums --ioengine=nbd --uri={uri} --rw={mode} --bs=64k --iodepth=4 --size=8M --verify=pattern \
         --verify_pattern=%o{pass:#010x} --verify_fatal=1 --verify_state_save=0"
    );
    run_ok("fio", &args.split(' ').collect::<Vec<_>>()).with_context(|| format!("{mode} of {name}"))?;
    volume.detach(CLIENT)
}

fn device(volume: Volume<'_>, location: PoolLocation) -> anyhow::Result<PathBuf> {
    Ok(Path::new("/dev")
        .join(location.group())
        .join(data_lv_name(volume, location)?))
}

/// Reads from the disk, because the page cache does not see the satellite's writes.
fn sector(path: &Path, offset: u64) -> anyhow::Result<[u8; 4096]> {
    run_ok("blockdev", &["--flushbufs", &path.to_string_lossy()])?;
    let mut bytes = [0; 4096];
    File::open(path)?.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

/// Puts back the `old` sector at `start`. After it, swaps two sectors, flips a bit and unmaps a chunk.
fn damage(path: &Path, start: u64, old: &[u8]) -> anyhow::Result<()> {
    let (one, other) = (start + MIB, start + 2 * MIB);
    let swapped = (sector(path, other)?, sector(path, one)?);
    let file = File::options().write(true).open(path)?;
    file.write_all_at(old, start)?;
    file.write_all_at(&swapped.0, one)?;
    file.write_all_at(&swapped.1, other)?;
    flip(path, start + MIB / 2)?;
    let (hole, path) = ((start + 3 * MIB).to_string(), path.to_string_lossy());
    run_ok(
        "blkdiscard",
        &["--force", "--offset", &hole, "--length", "65536", &path],
    )
    .map(drop)
}

fn check_snapshot_and_clone(cluster: &Cluster) -> anyhow::Result<()> {
    snapshot(cluster, &["db1@s"])?;
    let id = cluster
        .run(cluster.client().snapshot("db1", "s"))?
        .id
        .replace('-', "");
    let mut damaged = Vec::new();
    for (location, offset) in [(FIRST, MIB / 4), (SECOND, 5 * MIB / 4)] {
        let data = device(Volume::of(cluster, "db1"), location)?.with_extension("");
        let path = PathBuf::from(data.to_string_lossy().replace(".r", &format!(".s{id}.r")));
        ensure!(fs::exists(path.with_added_extension("sums"))?);
        let good = sector(&path, offset)?;
        flip(&path, offset)?;
        damaged.push((path, offset, good));
    }
    cluster.storctl_line("volume create db2 --from-snapshot db1@s")?;
    fio(cluster, "db2", "read", 2)?;
    cluster.storctl(&["volume", "scrub", "db1", "--wait"])?;
    for (path, offset, good) in damaged {
        wait::until(wait::LONG, "the snapshot replica is repaired", || {
            Ok(sector(&path, offset)? == good)
        })?;
    }
    cluster.storctl_line("snapshot delete db1@s --yes").map(drop)
}

/// Damages the end of a volume that has outgrown its metadata volume.
fn check_growth(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    cluster.storctl_line("volume resize db1 5Gi")?;
    let (last, mut actual) = ((5 << 30) - 8192, [0; 8192]);
    crate::backups::write(volume, [(last, vec![7; 8192])].into_iter())?;
    flip(&device(volume, FIRST)?, last)?;
    flip(&device(volume, SECOND)?, last + 4096)?;
    volume.attach_socket()?.open()?.read(last, &mut actual)?;
    ensure!(actual == [7; 8192]);
    volume.detach(CLIENT)
}

#[test]
fn damage_in_thin_volumes_never_reaches_the_client() -> anyhow::Result<()> {
    let body = |cluster: &mut Cluster| {
        cluster.expect_damage()?;
        thin::create_pool(cluster, FIRST)?;
        thin::create_pool(cluster, SECOND)?;
        cluster.storctl_line(&format!(
            "volume create db1 8Mi --pool {POOL} --replicas 2 --checksums off"
        ))?;
        let volume = Volume::of(cluster, "db1");
        fio(cluster, "db1", "write", 1)?;
        volume.attach_socket()?;
        cluster.storctl_line("volume set db1 --checksums on")?;
        wait::until(wait::LONG, "both replicas are converted", || {
            Ok([FIRST, SECOND]
                .iter()
                .all(|pool| cluster.log(pool.0).contains("mode=On")))
        })?;
        volume.detach(CLIENT)?;

        // Each replica gets damage in its own half, so it does not matter which one is read.
        let (first, second) = (device(volume, FIRST)?, device(volume, SECOND)?);
        let old = (sector(&first, 0)?, sector(&second, 4 * MIB)?);
        fio(cluster, "db1", "write", 2)?;
        damage(&first, 0, &old.0)?;
        damage(&second, 4 * MIB, &old.1)?;
        fio(cluster, "db1", "read", 2)?;

        check_snapshot_and_clone(cluster)?;
        check_growth(cluster, volume)?;
        thin::delete_all(cluster, &["db1", "db2"], &[FIRST, SECOND])
    };
    thin::with(
        "thin_checksums::damage_in_thin_volumes_never_reaches_the_client",
        &[6 << 30, 6 << 30],
        || Ok(()),
        body,
    )
}
