//! Rebuilds, scrubs, conversions, imports, exports and NBD clients in LVM thin pools, which must skip unmapped chunks instead of reading them.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use anyhow::ensure;
use serde_json::Value;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::Volume;

use super::thin::{FIRST, MIB, POOL, SECOND, create_pool, with};
use crate::snapshots::sparse::check_sparse_rebuild;

#[test]
fn large_sparse_volume_and_its_snapshot_are_rebuilt() -> anyhow::Result<()> {
    let test = "thin_sparse::large_sparse_volume_and_its_snapshot_are_rebuilt";
    with(
        test,
        &[1024 * MIB; 2],
        || Ok(()),
        |cluster| {
            create_pool(cluster, FIRST)?;
            create_pool(cluster, SECOND)?;
            check_sparse_rebuild(cluster, POOL, &[FIRST.0, SECOND.0], 256)?;
            check_holes_are_skipped(cluster)
        },
    )
}

/// Each step would outlast the test's deadline if it read the holes of this volume.
fn check_holes_are_skipped(cluster: &Cluster) -> anyhow::Result<()> {
    const SIZE: u64 = 256 << 30;
    let [image, copy] = ["image", "copy"].map(|name| cluster.scratch().join(name).display().to_string());
    let offsets = [0, SIZE / 2, SIZE - MIB];
    let file = File::create(&image)?;
    for offset in offsets {
        file.write_all_at(&vec![7; usize::try_from(MIB)?], offset)?;
    }
    cluster.storctl_line(&format!(
        "volume import sparse {image} --pool {POOL} --replicas 1"
    ))?;
    let volume = Volume::of(cluster, "sparse");
    let uri = volume.attach(CLIENT, "socket", false)?.nbd_uri;
    let map: Vec<Value> =
        serde_json::from_str(&run_ok("qemu-img", &["map", "--output=json", "-fraw", &uri])?)?;
    let data = map.iter().filter(|extent| extent["data"] == true);
    let data: Vec<_> = data
        .map(|extent| (extent["start"].as_u64(), extent["length"].as_u64()))
        .collect();
    ensure!(data == offsets.map(|offset| (Some(offset), Some(MIB))), "{map:?}");
    cluster.storctl_line("volume set sparse --checksums off --yes")?;
    cluster.storctl_line("volume set sparse --checksums on --wait --timeout 5m")?;
    cluster.storctl_line("volume scrub sparse --wait --timeout 5m")?;
    volume.detach(CLIENT)?;
    cluster.storctl_line(&format!("volume export sparse {copy}"))?;
    run_ok("qemu-img", &["compare", "-fraw", "-Fraw", &image, &copy]).map(drop)
}
