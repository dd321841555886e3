//! Flipped bits, holes, swapped sectors and old sectors under `fio --verify`.

use std::fs::File;
use std::path::Path;

use anyhow::ensure;
use rustix::fs::{FallocateFlags, fallocate};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::Volume;
use stor_tests::wait;
use stor_tests::writer::{self, OnLoss, Writer};

use super::{BOTH, SECTOR, TABLE, flip, read, wait_clean, with_damage, write};

/// The first sector of the range of `fio`, after that of the background writer.
const FIRST: u64 = writer::SLOTS as u64;
const SECTORS: u64 = 2048;

/// Writes or verifies the range. Each sector holds its offset and `generation`.
fn fio(cluster: &Cluster, volume: Volume<'_>, mode: &str, generation: u8) -> anyhow::Result<()> {
    let options = format!(
        "--name=verify --ioengine=nbd --uri={} --rw={mode} --bs=4k --iodepth=8 --offset={} --size={} --verify=pattern \
         --verify_pattern=0x{generation:02x}%o --verify_fatal=1 --end_fsync=1 --aux-path={}",
        volume.attachment(CLIENT)?.nbd_uri,
        FIRST * SECTOR,
        SECTORS * SECTOR,
        cluster.scratch().display()
    );
    run_ok("fio", &options.split(' ').collect::<Vec<_>>()).map(drop)
}

/// Damages five sectors from `first`, whose earlier content is `old`.
fn damage(data: &Path, first: u64, old: &[u8]) -> anyhow::Result<()> {
    write(data, first, old)?;
    flip(data, first + 20)?;
    let (a, b) = (read(data, first + 40)?, read(data, first + 41)?);
    write(data, first + 40, &b)?;
    write(data, first + 41, &a)?;
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(fallocate(
        File::options().write(true).open(data)?,
        hole,
        (first + 60) * SECTOR,
        SECTOR,
    )?)
}

/// Calls `before`, damages each replica in other sectors, calls `after`, and verifies the data under load.
fn run(
    before: fn(&Cluster, Volume<'_>) -> anyhow::Result<()>,
    after: fn(&Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", (FIRST + SECTORS) * SECTOR, &BOTH)?;
        volume.attach_socket()?;
        fio(cluster, volume, "randwrite", 1)?;
        let mut targets = Vec::new();
        // Each of them is in another page of the table.
        for (node, first) in [("s1", FIRST + 1), ("s2", FIRST + 1500)] {
            let data = volume.files(node)?.0;
            targets.push((read(&data, first)?, data, first));
        }
        fio(cluster, volume, "randwrite", 2)?;
        before(cluster, volume)?;
        for (old, data, first) in &targets {
            damage(data, *first, old)?;
        }
        after(cluster)?;

        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        for mode in ["randread", "read"] {
            fio(cluster, volume, mode, 2)?;
        }
        // The exit status depends on whether the reads have left anything to repair.
        cluster.storctl(&["volume", "scrub", "db1", "--wait", "--rate", "4Gi"])?;
        volume.check_scrub_is_clean()?;
        wait::until(wait::LONG, "the errors are counted", || {
            // The next engine repairs the regions that a resync's engine left dirty, and may overwrite damage unread.
            // Only the source of the resync is then sure to have met its own.
            let (least, nodes) = if volume.get()?.replicas.len() > 2 {
                (1, &BOTH[..])
            } else {
                (5, &BOTH[1..])
            };
            let describe = |node| cluster.storctl_exits(&format!("pool describe sp01 --node {node}"), 0);
            let pools = nodes.iter().map(describe).collect::<anyhow::Result<String>>()?;
            Ok((least..=5).any(|count| pools.contains(&format!("{count} ({count} repaired)"))))
        })?;
        fio(cluster, volume, "read", 2)?;
        ensure!(fio(cluster, volume, "read", 1).is_err(), "fio does not verify");
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

/// Leaves no checksum in memory.
fn cool(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    volume.detach(CLIENT)?;
    wait_clean(volume)?;
    for node in BOTH {
        cluster.terminate(node)?;
    }
    for node in BOTH {
        cluster.wait_node(node, stor_api::objects::NodeState::Offline)?;
    }
    cluster.start_again(&BOTH)?;
    volume.wait_in_sync().map(drop)
}

#[test]
fn damage_in_hot_regions_never_reaches_the_client() -> anyhow::Result<()> {
    run(|_, _| Ok(()), |_| Ok(()))
}

#[test]
fn damage_in_cold_regions_never_reaches_the_client() -> anyhow::Result<()> {
    run(cool, |_| Ok(()))
}

#[test]
fn damage_under_a_damaged_table_page_never_reaches_the_client() -> anyhow::Result<()> {
    run(cool, |cluster| {
        flip(
            &Volume::of(cluster, "db1").files("s1")?.1,
            TABLE / SECTOR + (FIRST + 1) / 1008,
        )
    })
}

#[test]
fn damage_in_the_source_of_a_resync_is_not_copied() -> anyhow::Result<()> {
    run(cool, |cluster| {
        cluster.storctl_line("pool set sp01 --node s3 --tag for-db1")?;
        cluster.storctl_line("replica add db1 --node s3")?;
        let volume = Volume::of(cluster, "db1");
        volume.wait_in_sync()?;
        let new = volume.files("s3")?.0;
        for (good, first) in [("s2", FIRST + 1), ("s1", FIRST + 1500)] {
            let good = volume.files(good)?.0;
            for sector in first..=first + 60 {
                ensure!(
                    read(&new, sector)? == read(&good, sector)?,
                    "sector {sector} was copied with its damage"
                );
            }
        }
        Ok(())
    })
}
