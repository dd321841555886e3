//! Restores and clones that are placed outside the pools of their source snapshot.

use std::fs::{self, File};

use anyhow::ensure;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use stor_api::objects::{PoolState, Volume as ApiVolume};
use stor_tests::cluster::CLIENT;
use stor_tests::history::History;
use stor_tests::volume::Volume;
use stor_tests::{reflink, wait};

use super::consistency::create_snapshot;

/// Waits until no replica of the volume is moving.
pub(super) fn wait_for_moves(volume: &Volume<'_>) -> anyhow::Result<ApiVolume> {
    wait::that(
        wait::LONG,
        &format!("no replica of {} is moving", volume.name),
        || {
            let info = volume.wait_in_sync()?;
            let moving = info
                .replicas
                .iter()
                .any(|one| one.leaving || one.replaces.is_some());
            Ok(if moving {
                Err(format!("{:?}", info.replicas))
            } else {
                Ok(info)
            })
        },
    )
}

/// Creates the image without a placement rule, which its copies would inherit.
fn gold_on_s1(cluster: &stor_tests::cluster::Cluster) -> anyhow::Result<History> {
    for line in [
        "node cordon s2",
        "node cordon s3",
        "volume create gold 16Mi --replicas 1",
        "node uncordon s2",
        "node uncordon s3",
    ] {
        cluster.storctl_line(line)?;
    }
    Volume::of(cluster, "gold").fill_and_detach(256)
}

fn check_content(volume: &Volume<'_>, history: &History) -> anyhow::Result<()> {
    volume.verify(&volume.attach_socket()?, &mut history.clone())?;
    volume.detach(CLIENT)
}

#[test]
fn clones_of_one_image_spread_over_the_cluster() -> anyhow::Result<()> {
    super::with("clones_of_one_image_spread_over_the_cluster", |cluster| {
        let history = gold_on_s1(cluster)?;
        create_snapshot(cluster, "gold", "v1")?;
        let mut nodes = Vec::new();
        for name in ["vm1", "vm2", "vm3", "vm4", "vm5", "vm6"] {
            cluster.storctl_line(&format!("volume create {name} --from-snapshot gold@v1"))?;
            let clone = Volume::of(cluster, name);
            nodes.extend(wait_for_moves(&clone)?.replicas.into_iter().map(|one| one.node));
            clone.verify_replicas(&history)?;
        }
        ensure!(nodes == ["s1", "s1", "s1", "s1", "s2", "s3"], "{nodes:?}");
        Ok(())
    })
}

#[test]
fn a_snapshot_in_a_full_pool_is_restored_on_other_nodes() -> anyhow::Result<()> {
    restore_from_full_pool(true)
}

#[test]
fn a_restore_is_placed_again_when_its_pool_has_just_filled_up() -> anyhow::Result<()> {
    restore_from_full_pool(false)
}

/// `reported`: the restore is requested only after the controller knows that the pool is full.
fn restore_from_full_pool(reported: bool) -> anyhow::Result<()> {
    super::with("restore_from_full_pool", |cluster| {
        let small = cluster.scratch().join("small");
        fs::create_dir(&small)?;
        reflink::XFS.mount_with_size(&small, 320 << 20)?;
        cluster.storctl_line(&format!("pool create small --node s1 --dir {}", small.display()))?;
        // Delete the other pool of s1, so that the data has to cross the network.
        cluster.storctl_line("pool delete sp01 --node s1 --yes")?;
        let history = gold_on_s1(cluster)?;
        create_snapshot(cluster, "gold", "v1")?;
        let space = statvfs(&small)?;
        let filler = File::create(small.join("filler"))?;
        fallocate(
            &filler,
            FallocateFlags::empty(),
            0,
            space.f_bavail * space.f_frsize - (4 << 20),
        )?;
        wait::until(wait::LONG, "the pool is full", || {
            let pool = cluster.run(cluster.client().pool("small", "s1"))?;
            Ok(!reported || pool.state == PoolState::Failed)
        })?;

        cluster.storctl_line("volume create late 32Mi --from-snapshot gold@v1 --replicas 2")?;
        let late = Volume::of(cluster, "late");
        let mut nodes: Vec<String> = wait_for_moves(&late)?
            .replicas
            .into_iter()
            .map(|one| one.node)
            .collect();
        nodes.sort();
        ensure!(nodes == ["s2", "s3"], "{nodes:?}");
        wait::until(
            wait::LONG,
            "the transferred snapshot replicas are deleted",
            || Ok(cluster.run(cluster.client().snapshot("gold", "v1"))?.copies.len() == 1),
        )?;
        late.check_replicas_identical()?;
        check_content(&late, &history)?;
        filler.set_len(0)?;
        cluster.wait_healthy()
    })
}
