//! Resizes that cannot be completed.

use std::fs;
use std::os::unix::fs::FileExt as _;

use anyhow::ensure;
use stor_api::objects::NodeState;
use stor_tests::cluster::{self, CLIENT, Cluster, POOL, STORAGE, Setup};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{reflink, skip, wait};

use super::moving::{ask, on_two};

#[test]
fn a_size_that_ext4_cannot_hold_is_refused() -> anyhow::Result<()> {
    if let Some(missing) = reflink::EXT4.missing() {
        skip::skipped("a_size_that_ext4_cannot_hold_is_refused", &missing);
        return Ok(());
    }
    // Large enough that the over-provisioning limit allows 16 TiB.
    let cluster =
        Cluster::start_prepared(Setup::ONE_CONTROLLER, |dir| reflink::EXT4.mount_of(dir, 64 << 30))?;
    for node in STORAGE {
        ask(
            &cluster,
            &["pool", "set", POOL, "--node", node, "--overprovision", "1000"],
        )?;
    }
    let volume = Volume::create(&cluster, "db1", SIZE, &["s1", "s2"])?;
    ask(&cluster, &["snapshot", "create", "db1@a"])?;
    for line in [
        "volume resize db1 16Ti",
        "volume create db2 16Ti",
        "volume create db2 16Ti --from-snapshot db1@a",
    ] {
        let words: Vec<&str> = line.split(' ').chain(["--timeout", "30s"]).collect();
        let (status, _, why) = cluster.storctl(&words)?;
        ensure!(
            status == 1 && why.contains("limits a volume to"),
            "{line}: {status} {why}"
        );
    }
    ensure!(volume.shown()?.growing_to_bytes.is_none());
    ask(&cluster, &["volume", "resize", "db1", "1Gi"]).map(drop)
}

#[test]
fn a_resize_is_cancelled_after_one_replica_has_grown() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = on_two(cluster)?;
        // Detached, so that s2 stays in the in-sync set and the resize waits for it.
        cluster.kill(&["s2"])?;
        cluster.wait_node("s2", NodeState::Offline)?;
        let huge = 64 * SIZE;
        ask(
            cluster,
            &["volume", "resize", "db1", &huge.to_string(), "--no-wait"],
        )?;
        let (grown, _) = volume.files("s1")?;
        wait::until(wait::LONG, "s1 has grown", || {
            Ok(fs::metadata(&grown)?.len() == huge)
        })?;
        ask(
            cluster,
            &["volume", "resize", "db1", &(huge / 2).to_string(), "--no-wait"],
        )?;
        ensure!(volume.shown()?.growing_to_bytes == Some(huge / 2));
        ask(cluster, &["volume", "resize", "db1", "--cancel"])?;
        cluster.start_again(&["s2"])?;
        let shown = volume.wait_in_sync()?;
        ensure!(
            (shown.size_bytes, shown.growing_to_bytes) == (SIZE, None),
            "{shown:?}"
        );
        ask(cluster, &["controller", "fsck"])?;

        // Replicas of different sizes resync in both directions, and the volume can still grow.
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        for node in ["s2", "s1"] {
            cluster.kill(&[node])?;
            volume.wait_member(node, false)?;
            writer.wait_for(100)?;
            if node == "s1" {
                ask(cluster, &["volume", "resize", "db1", &(2 * SIZE).to_string()])?;
                wait::that(wait::LONG, "the new part takes a write", || {
                    let written = medium.open()?.write(2 * SIZE - 4096, &[7; 4096]);
                    Ok(written.map_err(|error| error.to_string()))
                })?;
            }
            cluster.start_again(&[node])?;
            volume.wait_in_sync()?;
        }
        volume.closes_well(CLIENT, &medium, writer.stop()?)?;
        let mut last = [0; 4096];
        fs::File::open(grown)?.read_exact_at(&mut last, 2 * SIZE - 4096)?;
        ensure!(last == [7; 4096], "s1 missed the write to the new part");
        Ok(())
    })
}
