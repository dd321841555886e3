//! Planned stops, a mistaken detach, and a volume of which only a stale replica is left.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use anyhow::ensure;
use stor_api::objects::NodeState;
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::filesystem::{FileSystem, Kind};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::{skip, wait};

use super::{MIB, fill, noise};
use crate::backups::refused;

#[test]
fn machine_may_stop_only_if_volumes_and_quorum_carry_on() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::create(cluster, "db1", MIB, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        cluster.storctl_line("node ok-to-stop s1")?;
        refused(cluster, "node ok-to-stop k1", "db1 is attached on k1")?;
        refused(cluster, "node ok-to-stop s9", "not found")?;
        // Before the leader has noticed that the node is offline.
        cluster.kill(&["s1"])?;
        refused(cluster, "node ok-to-stop s2", "db1 would be unavailable")?;
        cluster.storctl_line("node ok-to-stop s3")?;
        volume.fill(&medium, 16)?;
        cluster.start_again(&["s1"])?;
        cluster.storctl_line("node ok-to-stop s2 --wait")?;
        ensure!(volume.get()?.replicas.iter().all(|replica| replica.in_sync));

        let leader = cluster.leader()?;
        cluster.storctl_line(&format!("node ok-to-stop {leader} --wait"))?;
        cluster.kill(&[if leader == "c3" { "c2" } else { "c3" }])?;
        refused(
            cluster,
            &format!("node ok-to-stop {leader}"),
            "quorum would be lost",
        )
    })
}

#[test]
fn detach_of_a_mounted_volume_can_be_withdrawn() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        if let Some(missing) = skip::missing_transport(cluster, "s3", "fuse")? {
            skip::skipped("detach_of_a_mounted_volume_can_be_withdrawn", missing);
            return Ok(());
        }
        let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
        let before = volume.attach("s3", "fuse", false)?;
        let files = FileSystem::create(
            Kind::Ext4,
            Path::new(&before.device),
            cluster.scratch().join("mount"),
        )?;
        for withdraw in ["volume attach db1 --node s3", "volume detach db1 --cancel"] {
            refused(cluster, "volume detach db1 --timeout 3s", "--cancel")?;
            wait::until(wait::LONG, "the device is busy", || {
                Ok(!volume.attachment("s3")?.reason.is_empty())
            })?;
            refused(
                cluster,
                "volume attach db1 --node s3 --read-only",
                "it is writable",
            )?;
            cluster.storctl_line(withdraw)?;
            files.unmount()?;
            files.check()?;
            files.mount()?;
            ensure!(volume.wait_attached("s3")?.epoch == before.epoch);
        }
        files.unmount()?;
        volume.detach("s3")
    })
}

/// Attaches `db1` on `s3`, opens its device, and requests a detach. The device must work after `body`.
fn with_blocked_detach(
    test: &str,
    body: impl FnOnce(&Cluster, File) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    cluster::with_failpoints(|cluster| {
        if let Some(missing) = skip::missing_transport(cluster, "s3", "fuse")? {
            skip::skipped(test, missing);
            return Ok(());
        }
        let volume = Volume::create(cluster, "db1", MIB, &["s1", "s2"])?;
        let path = volume.attach("s3", "fuse", false)?.device;
        let device = File::open(&path)?;
        cluster.storctl_line("volume detach db1 --no-wait")?;
        wait::until(wait::LONG, "the device is busy", || {
            Ok(volume.attachment("s3")?.reason.contains("in use"))
        })?;
        body(cluster, device)?;
        ensure!(
            File::open(&path)?.read(&mut [0; 4096])? == 4096,
            "{path} is empty"
        );
        volume.detach("s3")
    })
}

#[test]
fn open_device_outlasts_a_withdrawn_detach() -> anyhow::Result<()> {
    with_blocked_detach("a withdrawn detach", |cluster, device| {
        cluster.storctl_line("volume detach db1 --cancel")?;
        drop(device);
        Ok(())
    })
}

#[test]
fn withdrawal_waits_for_a_removal_in_progress() -> anyhow::Result<()> {
    with_blocked_detach("a withdrawn detach", |cluster, device| {
        let close = || {
            drop(device);
            Ok(())
        };
        let withdraw = || refused(cluster, "volume detach db1 --cancel --timeout 3s", "timed out");
        cluster.pause_at("s3", "device-taken-down", close, withdraw)?;
        cluster.storctl_line("volume attach db1 --node s3").map(drop)
    })
}

/// The engine meets the stale replica before the adoption, so that replica knows that it is out of sync.
#[test]
fn stale_survivor_is_adopted_and_rebuilt_from() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", 4 * MIB, &["s1", "s2"])?;
        cluster.storctl_line("pool set sp01 --node s3 --tag for-db1")?;
        fill(volume, 1, 0)?;
        let medium = volume.attach_socket()?;
        cluster.kill(&["s1"])?;
        volume.fill(&medium, 4)?;
        cluster.kill(&["s2"])?;
        cluster.start_again(&["s1"])?;
        cluster.wait_node("s2", NodeState::Offline)?;
        cluster.wait_node("s1", NodeState::Online)?;
        let adopt = "volume adopt db1 --force --yes";
        refused(cluster, adopt, "storctl node lost s2")?;
        cluster.storctl_line("node lost s2 --yes --no-wait")?;
        refused(cluster, adopt, "attached")?;
        cluster.storctl_line("volume detach db1 --force --yes --no-wait")?;
        refused(cluster, "volume adopt db1", "s1 lacks the writes since 2")?;
        cluster.storctl_line(adopt)?;

        let mut data = noise(1, MIB);
        volume.attach_socket()?.open()?.read(0, &mut data)?;
        ensure!(data == noise(0, MIB));
        volume.wait_in_sync()?;
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()?;
        // The next engine accepts the replica by the usual rules.
        cluster.kill(&["s3"])?;
        volume.attach_socket()?.open()?.read(0, &mut data)?;
        ensure!(data == noise(0, MIB));
        Ok(())
    })
}

#[test]
fn machine_may_not_stop_right_after_its_peer_lost_a_file() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let damaged = Volume::create(cluster, "db1", MIB, &["s1", "s2"])?;
        Volume::create(cluster, "db2", MIB, &["s1", "s2"])?;
        // Without a place for a rebuild, the damage stays.
        cluster.storctl_line("node cordon s1")?;
        cluster.storctl_line("node ok-to-stop s2 --wait")?;
        std::fs::write(damaged.files("s1")?.0, "")?;
        refused(cluster, "node ok-to-stop s2", "db1 would be unavailable")?;
        cluster.storctl_line("volume delete db1 --yes").map(drop)
    })
}

#[test]
fn only_replica_is_usable_when_its_lost_node_returns() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        Volume::create(cluster, "db1", MIB, &["s1"])?;
        cluster.kill(&["s1"])?;
        cluster.wait_check("NODE_OFFLINE")?;
        cluster.storctl_line("node lost s1 --yes --no-wait")?;
        cluster.start_again(&["s1"])?;
        cluster.storctl_line("snapshot create db1@a")?;
        cluster.storctl_line("node undrain s1").map(drop)
    })
}
