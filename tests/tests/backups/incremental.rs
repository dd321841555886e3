//! The cost of a backup follows the changes.

use anyhow::ensure;
use stor_tests::cluster::{Cluster, Setup};
use stor_tests::volume::Volume;
use stor_tests::{reflink, skip};

use super::{MIB, Target, back_up, check_replicas, digest, fill, noise, write};

#[test]
fn small_change_in_a_large_volume_is_cheap_on_xfs() -> anyhow::Result<()> {
    if let Some(missing) = reflink::XFS.missing() {
        skip::skipped("small_change_in_a_large_volume_is_cheap_on_xfs", &missing);
        return Ok(());
    }
    let target = Target::directory()?;
    let cluster = Cluster::start_prepared(Setup::ONE_CONTROLLER, |dir| {
        reflink::XFS.mount_with_size(dir, 8 << 30)
    })?;
    target.add_to(&cluster)?;
    let volume = Volume::create(&cluster, "db1", 3 << 30, &["s1"])?;
    check_cost_of_small_changes(&cluster, volume)?;
    cluster.storctl_line("backup restore db1@scattered --remote r --as db2")?;
    check_replicas(&cluster, "db2", digest(&volume.files("s1")?.0)?)
}

/// Writes 2 GiB to `db1`, and backs it up after each of two changes of 1 MiB.
pub(crate) fn check_cost_of_small_changes(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    fill(volume, 2048, 1)?;
    let (read, _) = back_up(cluster, "db1@full")?;
    ensure!(read == 2048 * MIB, "the first backup read {read} bytes");
    for (name, pieces) in [("contiguous", 1), ("scattered", 256)] {
        let writes = (0..pieces).map(|piece| (piece * 8 * MIB + 4096, noise(pieces + piece, MIB / pieces)));
        write(volume, writes)?;
        let (read, uploaded) = back_up(cluster, &format!("db1@{name}"))?;
        println!("{name}: read {read}, uploaded {uploaded}");
        ensure!(
            read.max(uploaded) < 32 * MIB,
            "{name}: read {read}, uploaded {uploaded}"
        );
    }
    Ok(())
}
