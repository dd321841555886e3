//! Pools on btrfs. Snapshots share blocks as on XFS, and space usage is reported correctly.

use anyhow::ensure;
use stor_api::calls;
use stor_api::objects::Snapshot;
use stor_tests::cluster::{CLIENT, Cluster, POOL, Setup};
use stor_tests::medium::Medium;
use stor_tests::volume::{SIZE, Volume};
use stor_tests::{reflink, wait};

use super::consistency::{compare_replicas, create_snapshot, delete_all_and_check_no_leaks, under_load};

const MIB: usize = 1 << 20;
/// Bytes written to each replica.
const WRITTEN_BYTES: usize = 40 * MIB;
/// Allowance for the space that logs, databases and file system metadata use during the test.
const OVERHEAD_BYTES: usize = 16 * MIB;

/// Fills the first `WRITTEN_BYTES` of the volume with `byte`.
fn write(medium: &Medium, byte: u8) -> anyhow::Result<()> {
    let mut connection = medium.open()?;
    for at in (0..WRITTEN_BYTES).step_by(MIB) {
        connection.write(at as u64, &vec![byte; MIB])?;
    }
    Ok(connection.flush()?)
}

/// Waits until the referenced and exclusive bytes of every snapshot replica are reported and satisfy
/// `accept`.
fn wait_for_usage(cluster: &Cluster, accept: impl Fn(usize, usize) -> bool) -> anyhow::Result<Snapshot> {
    wait::that(
        wait::LONG,
        "the space usage of the snapshot replicas is reported",
        || {
            let snapshot = cluster.run(cluster.client().snapshot("db1", "first"))?;
            let bytes = |reported: Option<u64>| reported.and_then(|reported| usize::try_from(reported).ok());
            let all = snapshot.copies.iter().all(|replica| {
                let space = bytes(replica.allocated_bytes).zip(bytes(replica.own_bytes));
                space.is_some_and(|(all, exclusive)| accept(all, exclusive))
            });
            Ok(if all {
                Ok(snapshot)
            } else {
                Err(format!("{snapshot:?}"))
            })
        },
    )
}

/// Waits until the free space of the pools satisfies `accept`. All pools are on the same file system.
fn wait_for_free_space(cluster: &Cluster, accept: impl Fn(u64) -> bool) -> anyhow::Result<u64> {
    wait::that(wait::LONG, "the pool reports the expected free space", || {
        let free = cluster.run(cluster.client().pool(POOL, "s1"))?.free_bytes;
        Ok(if accept(free) {
            Ok(free)
        } else {
            Err(free.to_string())
        })
    })
}

#[test]
fn btrfs_snapshots_share_blocks_and_report_space_usage() -> anyhow::Result<()> {
    let test = "btrfs_snapshots_share_blocks_and_report_space_usage";
    super::with_file_system(test, Setup::ONE_CONTROLLER, reflink::BTRFS, |cluster| {
        let pool = cluster.run(cluster.client().pool(POOL, "s1"))?;
        ensure!(pool.snapshots == "reflink", "{pool:?}");
        let empty = pool.free_bytes;
        let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let (twice, overhead) = (2 * WRITTEN_BYTES as u64, OVERHEAD_BYTES as u64);
        write(&medium, 1)?;
        let before = wait_for_free_space(cluster, |free| free <= empty - twice + overhead)?;

        create_snapshot(cluster, "db1", "first")?;
        wait_for_usage(cluster, |referenced, exclusive| {
            referenced >= WRITTEN_BYTES && exclusive == 0
        })?;
        let now = wait_for_free_space(cluster, |_| true)?;
        ensure!(
            now + overhead >= before,
            "the snapshot reduced the free space from {before} to {now} bytes"
        );

        write(&medium, 2)?;
        let snapshot = wait_for_usage(cluster, |referenced, exclusive| {
            referenced >= WRITTEN_BYTES && exclusive >= WRITTEN_BYTES
        })?;
        wait_for_free_space(cluster, |free| free <= before - twice + overhead)?;
        let content = compare_replicas(cluster, &snapshot)?;
        let (first, rest) = content.split_at(WRITTEN_BYTES);
        ensure!(first.iter().all(|byte| *byte == 1) && rest.iter().all(|byte| *byte == 0));
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()?;

        cluster.run(cluster.client().send(calls::delete_snapshot("db1", "first")))?;
        wait_for_free_space(cluster, |free| free + overhead >= before)?;
        delete_all_and_check_no_leaks(cluster)?;
        under_load(cluster, 5)
    })
}
