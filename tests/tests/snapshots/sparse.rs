//! Rebuilds of a large volume with little data. Their cost must follow the data: a resync or a snapshot
//! rebuild that visits the empty space does not finish before the tests' deadline.

use std::time::Instant;

use anyhow::{Context as _, anyhow, ensure};
use stor_tests::cluster::{CLIENT, Cluster, POOL, STORAGE, Setup};
use stor_tests::volume::Volume;
use stor_tests::{reflink, skip};

use super::consistency::create_snapshot;
use super::rebuild::{restore_single_replica, wait_for_snapshot_replicas};

const MIB: usize = 1 << 20;

/// The offsets of the MiBs that hold data.
fn offsets(size: u64) -> [u64; 4] {
    [0, size / 8 + 4096, size / 2, size - MIB as u64]
}

fn fill(volume: Volume<'_>, size: u64, byte: u8) -> anyhow::Result<()> {
    let mut handle = volume.attach_socket()?.open()?;
    for offset in offsets(size) {
        handle
            .write(offset, &vec![byte; MIB])
            .map_err(|error| anyhow!("{error:?}"))?;
    }
    drop(handle);
    volume.detach(CLIENT)
}

fn verify(volume: Volume<'_>, size: u64, byte: u8) -> anyhow::Result<()> {
    let mut handle = volume.attach_socket()?.open()?;
    let data = offsets(size).map(|offset| (offset, byte));
    for (offset, expected) in data.into_iter().chain([(size / 4, 0)]) {
        let mut read = vec![0xff; MIB];
        handle
            .read(offset, &mut read)
            .map_err(|error| anyhow!("{error:?}"))?;
        ensure!(read == vec![expected; MIB], "wrong data at offset {offset}");
    }
    drop(handle);
    volume.detach(CLIENT)
}

/// Moves a volume with 4 MiB of data and a snapshot to another node, and reads both there. `pool` must exist
/// on `nodes`, with a thousandth of twice the volume's size.
pub(crate) fn check_sparse_rebuild(
    cluster: &Cluster,
    pool: &str,
    nodes: &[&str],
    gibibytes: u64,
) -> anyhow::Result<()> {
    for node in nodes {
        cluster.storctl_line(&format!("pool set {pool} --node {node} --overprovision 1000"))?;
    }
    let (name, size) = (format!("v{gibibytes}"), gibibytes << 30);
    cluster.storctl_line(&format!(
        "volume create {name} {gibibytes}Gi --replicas 1 --pool {pool}"
    ))?;
    let volume = Volume::of(cluster, &name);
    let from = volume
        .wait_in_sync()?
        .replicas
        .first()
        .context("no replica")?
        .node
        .clone();
    let to = *nodes
        .iter()
        .find(|node| **node != from)
        .context("no other node")?;
    fill(volume, size, 1)?;
    let start = Instant::now();
    create_snapshot(cluster, &name, "old")?;
    println!("{gibibytes} GiB: the snapshot took {:?}", start.elapsed());
    fill(volume, size, 2)?;

    volume.attach_socket()?;
    let start = Instant::now();
    cluster.storctl_line(&format!("replica add {name} --node {to} --no-wait"))?;
    volume.wait_membership(to, true)?;
    println!("{gibibytes} GiB: the resync took {:?}", start.elapsed());
    let start = Instant::now();
    let mut both = [from.as_str(), to];
    both.sort_unstable();
    wait_for_snapshot_replicas(cluster, &name, "old", &both)?;
    println!("{gibibytes} GiB: the snapshot rebuild took {:?}", start.elapsed());
    volume.detach(CLIENT)?;

    cluster.storctl_line(&format!("replica remove {name} --node {from} --yes"))?;
    wait_for_snapshot_replicas(cluster, &name, "old", &[to])?;
    verify(volume, size, 2)?;
    let restored = format!("{name}-old");
    verify(restore_single_replica(cluster, &name, "old", &restored)?, size, 1)
}

fn check_file_system(test: &str, kind: reflink::Kind) -> anyhow::Result<()> {
    if let Some(missing) = kind.missing() {
        skip::skipped(test, &missing);
        return Ok(());
    }
    let cluster = Cluster::start_prepared(Setup::ONE_CONTROLLER, |dir| kind.mount_with_size(dir, 16 << 30))?;
    let result = [1, 1024]
        .into_iter()
        .try_for_each(|gibibytes| check_sparse_rebuild(&cluster, POOL, &STORAGE, gibibytes));
    result.inspect_err(|_| cluster.keep_logs())
}

#[test]
fn sparse_terabyte_is_rebuilt_with_reflink() -> anyhow::Result<()> {
    check_file_system("sparse_terabyte_is_rebuilt_with_reflink", reflink::XFS)
}

#[test]
fn sparse_terabyte_is_rebuilt_without_reflink() -> anyhow::Result<()> {
    check_file_system("sparse_terabyte_is_rebuilt_without_reflink", reflink::EXT4)
}
