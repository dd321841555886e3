//! Resizes that cannot be completed.

use std::fs;
use std::os::unix::fs::FileExt as _;

use anyhow::ensure;
use stor_api::objects::NodeState;
use stor_tests::cluster::{self, CLIENT, Cluster, POOL, STORAGE, Setup};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{reflink, skip, wait};

use super::moving::create_movable_volume;

#[test]
fn size_beyond_ext4_limit_is_rejected() -> anyhow::Result<()> {
    if let Some(missing) = reflink::EXT4.missing() {
        skip::skipped("size_beyond_ext4_limit_is_rejected", &missing);
        return Ok(());
    }
    // Large enough that the overprovisioning limit allows 16 TiB.
    let cluster = Cluster::start_prepared(Setup::ONE_CONTROLLER, |dir| {
        reflink::EXT4.mount_with_size(dir, 64 << 30)
    })?;
    for node in STORAGE {
        cluster.storctl_ok(&["pool", "set", POOL, "--node", node, "--overprovision", "1000"])?;
    }
    let volume = Volume::create(&cluster, "db1", SIZE, &["s1", "s2"])?;
    cluster.storctl_ok(&["snapshot", "create", "db1@a"])?;
    for line in [
        "volume resize db1 16Ti",
        "volume create db2 16Ti",
        "volume create db2 16Ti --from-snapshot db1@a",
    ] {
        let words: Vec<&str> = line.split(' ').chain(["--timeout", "30s"]).collect();
        let (status, _, stderr) = cluster.storctl(&words)?;
        ensure!(
            status == 1 && stderr.contains("limits a volume to"),
            "{line}: {status} {stderr}"
        );
    }
    ensure!(volume.get()?.growing_to_bytes.is_none());
    cluster.storctl_ok(&["volume", "resize", "db1", "1Gi"]).map(drop)
}

#[test]
fn resize_is_cancelled_after_one_replica_has_grown() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = create_movable_volume(cluster)?;
        // Detached, so that s2 stays in the in-sync set and the resize waits for it.
        cluster.kill(&["s2"])?;
        cluster.wait_node("s2", NodeState::Offline)?;
        let huge = 64 * SIZE;
        cluster.storctl_ok(&["volume", "resize", "db1", &huge.to_string(), "--no-wait"])?;
        let (grown, _) = volume.files("s1")?;
        wait::until(wait::LONG, "s1 has grown", || {
            Ok(fs::metadata(&grown)?.len() == huge)
        })?;
        cluster.storctl_ok(&["volume", "resize", "db1", &(huge / 2).to_string(), "--no-wait"])?;
        ensure!(volume.get()?.growing_to_bytes == Some(huge / 2));
        cluster.storctl_ok(&["volume", "resize", "db1", "--cancel"])?;
        cluster.start_again(&["s2"])?;
        let info = volume.wait_in_sync()?;
        ensure!(
            (info.size_bytes, info.growing_to_bytes) == (SIZE, None),
            "{info:?}"
        );
        cluster.storctl_ok(&["controller", "fsck"])?;

        // Replicas of different sizes resync in both directions, and the volume can still grow.
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        for node in ["s2", "s1"] {
            cluster.kill(&[node])?;
            volume.wait_membership(node, false)?;
            writer.wait_for(100)?;
            if node == "s1" {
                cluster.storctl_ok(&["volume", "resize", "db1", &(2 * SIZE).to_string()])?;
                wait::that(wait::LONG, "a write to the added range succeeds", || {
                    let written = medium.open()?.write(2 * SIZE - 4096, &[7; 4096]);
                    Ok(written.map_err(|error| error.to_string()))
                })?;
            }
            cluster.start_again(&[node])?;
            volume.wait_in_sync()?;
        }
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)?;
        let mut last = [0; 4096];
        fs::File::open(grown)?.read_exact_at(&mut last, 2 * SIZE - 4096)?;
        ensure!(last == [7; 4096], "s1 missed the write to the added range");
        Ok(())
    })
}
