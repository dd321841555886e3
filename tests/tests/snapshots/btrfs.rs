//! Pools on btrfs: copies share their blocks as on XFS, and what is told of space is so.

use anyhow::ensure;
use stor_api::objects::Snapshot;
use stor_tests::cluster::{CLIENT, Cluster, POOL, Setup};
use stor_tests::medium::Medium;
use stor_tests::volume::{SIZE, Volume};
use stor_tests::{reflink, wait};

use super::copies::{equal, make, nothing_leaks, under_load};

const MIB: usize = 1 << 20;
/// Written to each replica.
const WRITTEN: usize = 40 * MIB;
/// What logs, databases and the file system's own trees may take meanwhile.
const OTHERS: usize = 16 * MIB;

/// Writes the same byte everywhere.
fn write(medium: &Medium, byte: u8) -> anyhow::Result<()> {
    let mut open = medium.open()?;
    for at in (0..WRITTEN).step_by(MIB) {
        open.write(at as u64, &vec![byte; MIB])?;
    }
    Ok(open.flush()?)
}

/// Waits until each copy's space is told: all it refers to, and what it has to itself.
fn told(cluster: &Cluster, good: impl Fn(usize, usize) -> bool) -> anyhow::Result<Snapshot> {
    wait::that(wait::LONG, "the copies' space is told", || {
        let one = cluster.run(cluster.client().snapshot("db1", "first"))?;
        let bytes = |told: Option<u64>| told.and_then(|told| usize::try_from(told).ok());
        let all = one.copies.iter().all(|copy| {
            let space = bytes(copy.allocated_bytes).zip(bytes(copy.own_bytes));
            space.is_some_and(|(all, own)| good(all, own))
        });
        Ok(if all { Ok(one) } else { Err(format!("{one:?}")) })
    })
}

/// Waits until the pools, which are all on one file system, have so much free.
fn free(cluster: &Cluster, good: impl Fn(u64) -> bool) -> anyhow::Result<u64> {
    wait::that(wait::LONG, "the pool's free space is told", || {
        let free = cluster.run(cluster.client().pool(POOL, "s1"))?.free_bytes;
        Ok(if good(free) {
            Ok(free)
        } else {
            Err(free.to_string())
        })
    })
}

#[test]
fn copies_on_btrfs_share_blocks_and_their_space_is_told() -> anyhow::Result<()> {
    let test = "copies_on_btrfs_share_blocks_and_their_space_is_told";
    super::with_on(test, Setup::ONE_CONTROLLER, reflink::BTRFS, |cluster| {
        let pool = cluster.run(cluster.client().pool(POOL, "s1"))?;
        ensure!(pool.snapshots == "reflink", "{pool:?}");
        let empty = pool.free_bytes;
        let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let (twice, others) = (2 * WRITTEN as u64, OTHERS as u64);
        write(&medium, 1)?;
        let before = free(cluster, |free| free <= empty - twice + others)?;

        make(cluster, "db1", "first")?;
        told(cluster, |all, own| all >= WRITTEN && own == 0)?;
        let now = free(cluster, |_| true)?;
        ensure!(
            now + others >= before,
            "of {before} bytes free, a snapshot left {now}"
        );

        write(&medium, 2)?;
        let one = told(cluster, |all, own| all >= WRITTEN && own >= WRITTEN)?;
        free(cluster, |free| free <= before - twice + others)?;
        let held = equal(cluster, &one)?;
        let (first, rest) = held.split_at(WRITTEN);
        ensure!(first.iter().all(|byte| *byte == 1) && rest.iter().all(|byte| *byte == 0));
        volume.detach(CLIENT)?;
        volume.copies_are_equal()?;

        cluster.run(cluster.client().delete_snapshot("db1", "first"))?;
        free(cluster, |free| free + others >= before)?;
        nothing_leaks(cluster)?;
        under_load(cluster, 5)
    })
}
