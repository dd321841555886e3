//! Thin pools and volumes of real sizes, on mapped devices that store almost nothing.

use std::fs;

use anyhow::ensure;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::wait;

use super::thin::{Disk, FIRST, MIB, POOL, data_lv_name, pool, used_bytes, wait_disk, with};
use super::thin_disks::{LUN, create_on_lun, create_single, sh};

const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;

/// Creates [`LUN`] from the lines of a table, which may use `/dev/mapper/nothing`.
fn create_lun(table: &str, settings: &str) -> anyhow::Result<()> {
    let filter = r#"devices { global_filter=["a|/lun$|", "r|.*|"] }"#;
    fs::write("/etc/lvm/lvm.conf", format!("{filter} {settings}"))?;
    let sectors = 1024 * TIB / 512;
    sh(&format!(
        "modprobe -a dm-zero dm-snapshot dm-delay; dmsetup create nothing --table '0 {sectors} zero'; \
         printf '{table}' | dmsetup create lun --uuid mpath-1"
    ))
    .map(drop)
}

fn check_works(test: &str, size: u64, chunk: &str) -> anyhow::Result<()> {
    let table = format!(
        "0 {} snapshot /dev/mapper/nothing {} N 128",
        size / 512,
        Disk::B.path()
    );
    // The zeroes would fill the disk that holds what is written.
    let prepare = || create_lun(&table, "allocation { zero_metadata=0 }");
    with(test, &[600 * MIB], prepare, |cluster| {
        wait_disk(cluster, LUN, str::is_empty)?;
        create_on_lun(cluster, LUN)?;
        ensure!(pool(cluster, "s1")?.capacity_bytes > size / 100 * 99);
        let found = sh(&format!("lvm lvs --noheadings -o chunk_size {}", FIRST.2))?;
        ensure!(found.trim() == chunk, "the chunks have {found}");
        let volume = create_single(cluster, "db", "1Ti")?;
        let mut history = volume.fill_and_detach(256)?;
        cluster.storctl_line("snapshot create db@s")?;
        volume.verify(&volume.attach_socket()?, &mut history)?;
        volume.detach(CLIENT)
    })
}

#[test]
fn pool_of_20_tib_works() -> anyhow::Result<()> {
    check_works("thin_large::pool_of_20_tib_works", 20 * TIB, "512.00k")
}

#[test]
fn pool_of_200_tib_works() -> anyhow::Result<()> {
    check_works("thin_large::pool_of_200_tib_works", 200 * TIB, "4.00m")
}

#[test]
fn pool_is_created_on_a_large_disk_that_zeroes_slowly() -> anyhow::Result<()> {
    // Each write waits for 5 ms. LVM zeroes 1 MiB at a time, so the metadata and its spare take over a minute.
    let (head, all) = (128 * MIB / 512, 1_500_000_000_000 / 512);
    let slow = "delay /dev/mapper/nothing 0 0 /dev/mapper/nothing 0 5";
    let table = format!(
        "0 {head} linear {} 0\\n{head} {} {slow}\\n",
        Disk::B.path(),
        all - head
    );
    with(
        "thin_large::pool_is_created_on_a_large_disk_that_zeroes_slowly",
        &[128 * MIB],
        || create_lun(&table, ""),
        |cluster| {
            wait_disk(cluster, LUN, str::is_empty)?;
            cluster.storctl_line(&format!(
                "pool create {POOL} --node s1 --device {LUN} --timeout 8m"
            ))?;
            ensure!(pool(cluster, "s1")?.capacity_bytes > TIB);
            Ok(())
        },
    )
}

/// Runs a deletion, and waits until the pool has the space back.
fn check_is_emptied(cluster: &Cluster, deletion: &str, count: usize) -> anyhow::Result<()> {
    cluster.storctl_line(deletion)?;
    wait::until(wait::LONG, "the space is free", || {
        Ok(used_bytes(cluster, "s1")? < GIB)
    })?;
    let emptying = "emptying a large thin volume";
    let log = cluster.wait_logged("s1", emptying, count)?;
    ensure!(
        log.matches(emptying).count() == count && !log.contains("cannot empty"),
        "{log}"
    );
    Ok(())
}

#[test]
fn large_snapshot_and_volume_are_emptied_in_steps() -> anyhow::Result<()> {
    // The first chunks and the pool's metadata, which is behind its data, are on a real disk.
    let (disk, real, hollow) = (Disk::B.path(), 400 * MIB / 512, 12 * GIB / 512);
    let table = format!(
        "0 {real} linear {disk} 0\\n{real} {hollow} zero\\n{} {real} linear {disk} {real}\\n",
        real + hollow
    );
    with(
        "thin_large::large_snapshot_and_volume_are_emptied_in_steps",
        &[800 * MIB],
        || create_lun(&table, ""),
        |cluster| {
            wait_disk(cluster, LUN, str::is_empty)?;
            create_on_lun(cluster, LUN)?;
            let volume = create_single(cluster, "big", "9Gi")?;
            let device = format!("/dev/{}/{}", FIRST.group(), data_lv_name(volume, FIRST)?);
            // This allocates every chunk, and leaves the checksums right.
            let fill = format!("blkdiscard --force --zeroout {device}");
            sh(&fill)?;
            cluster.storctl_line("snapshot create big@s")?;
            sh(&format!("blkdiscard --force {device}"))?;
            wait::until(wait::LONG, "the snapshot has the chunks for itself", || {
                let snapshot = cluster.run(cluster.client().snapshot("big", "s"))?;
                Ok(snapshot.copies.iter().any(|copy| copy.own_bytes > Some(8 * GIB)))
            })?;
            check_is_emptied(cluster, "snapshot delete big@s --yes --timeout 5m", 1)?;
            sh(&fill)?;
            wait::until(wait::LONG, "the pool reports the chunks", || {
                Ok(used_bytes(cluster, "s1")? > 8 * GIB)
            })?;
            check_is_emptied(cluster, "volume delete big --yes --timeout 5m", 2)
        },
    )
}
