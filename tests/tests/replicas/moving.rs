//! Replica moves and volume resizes under continuous writes, while nodes and controllers crash.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, ensure};
use stor_api::objects::NodeState;
use stor_tests::cluster::{self, CLIENT, CONTROLLERS, Cluster};
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, wait};

/// Creates a volume on s1 and s2 that may also be placed on s3.
pub(super) fn create_movable_volume(cluster: &Cluster) -> anyhow::Result<Volume<'_>> {
    let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
    cluster.storctl_ok(&["pool", "set", "sp01", "--node", "s3", "--tag", "for-db1"])?;
    Ok(volume)
}

/// Waits until the volume's replicas are exactly on `nodes` and in sync.
pub(super) fn wait_replicas_on(volume: &Volume<'_>, nodes: &[&str]) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("replicas on {nodes:?}"), || {
        let info = volume.get().map_err(|error| error.to_string());
        Ok(info.and_then(|info| {
            let mut on: Vec<&str> = info.replicas.iter().map(|one| one.node.as_str()).collect();
            on.sort_unstable();
            let all = info.replicas.iter().all(|one| one.in_sync);
            if on == nodes && all {
                Ok(())
            } else {
                Err(format!("{:?}", info.replicas))
            }
        }))
    })
}

/// Waits until the volume's files have been deleted from `node`.
fn wait_files_deleted(cluster: &Cluster, volume: &Volume<'_>, node: &str) -> anyhow::Result<()> {
    let dir = cluster.dir().join(node).join("pool").join(volume.get()?.id);
    wait::until(wait::LONG, &format!("{} is deleted", dir.display()), || {
        Ok(!dir.exists())
    })
}

#[test]
fn replica_move_completes_after_target_and_leader_crash() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = create_movable_volume(cluster)?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;
        let args = [
            "replica",
            "move",
            "db1",
            "--from",
            "s1",
            "--to",
            "s3",
            "--no-wait",
        ];
        cluster.storctl_ok(&args)?;
        // The move must resume from whichever step it has reached.
        cluster.kill(&["s3"])?;
        let leader = cluster.leader()?;
        cluster.kill(&[&leader])?;
        writer.wait_for(100)?;
        cluster.storctl_ok(&["replica", "list", "db1"])?;
        cluster.start_again(&["s3", &leader])?;
        wait_replicas_on(&volume, &["s2", "s3"])?;
        wait_files_deleted(cluster, &volume, "s1")?;
        writer.wait_for(200)?;
        println!("moved: longest wait {:?}", writer.max_latency());
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn node_is_drained_and_used_again() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let used = create_movable_volume(cluster)?;
        let medium = used.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        cluster.storctl_ok(&["volume", "create", "idle", "16Mi", "--replicas", "2"])?;
        writer.wait_for(200)?;
        let plan = cluster.storctl_ok(&["node", "drain", "s1", "--dry-run"])?;
        ensure!(
            plan.contains("move the replica of volume db1 from s1 to s3"),
            "{plan}"
        );
        cluster.storctl_ok(&["node", "drain", "s1"])?;
        wait_replicas_on(&used, &["s2", "s3"])?;
        wait_files_deleted(cluster, &used, "s1")?;
        // No new replica is placed on the drained node, and the error gives the reason.
        let (status, stdout, stderr) =
            cluster.storctl(&["volume", "create", "x3", "16Mi", "--replicas", "3"])?;
        ensure!(
            status != 0 && stderr.contains("being drained"),
            "{stdout}{stderr}"
        );
        cluster.storctl_ok(&["node", "undrain", "s1"])?;
        cluster.storctl_ok(&["volume", "create", "x3", "16Mi", "--replicas", "3"])?;
        used.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn replicas_of_lost_node_are_rebuilt() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let used = create_movable_volume(cluster)?;
        let medium = used.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;
        let (status, _, stderr) = cluster.storctl(&["node", "lost", "s1", "--yes"])?;
        ensure!(status == 4 && stderr.contains("is connected"), "{stderr}");
        cluster.kill(&["s1"])?;
        cluster.wait_node("s1", NodeState::Offline)?;
        // Without confirmation, the command prints its plan and changes nothing.
        let (status, _, stderr) = cluster.storctl(&["node", "lost", "s1"])?;
        let plan = "move the replica of volume db1 from s1 to s3";
        ensure!(
            status == 2 && stderr.contains(plan) && stderr.contains("--yes"),
            "{status} {stderr}"
        );
        ensure!(cluster.run(cluster.client().node("s1"))?.leaving.is_none());
        let (status, _, notes) = cluster.storctl(&["node", "lost", "s1", "--yes"])?;
        ensure!(
            status == 0 && notes.contains(&format!("will {plan}")),
            "{status} {notes}"
        );
        wait_replicas_on(&used, &["s2", "s3"])?;
        cluster.start_again(&["s1"])?;
        wait_files_deleted(cluster, &used, "s1")?;
        writer.wait_for(200)?;

        // Replicas are also rebuilt automatically once a node has been offline for the configured time.
        cluster.storctl_ok(&["node", "undrain", "s1"])?;
        cluster.kill(&CONTROLLERS)?;
        for controller in CONTROLLERS {
            cluster.start_one(controller, &[("STOR_REPLACE_AFTER", "1")])?;
        }
        cluster.wait_healthy()?;
        cluster.kill(&["s3"])?;
        wait_replicas_on(&used, &["s1", "s2"])?;
        cluster.start_again(&["s3"])?;
        wait_files_deleted(cluster, &used, "s3")?;
        writer.wait_for(200)?;
        used.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn replica_of_detached_volume_moves_and_stays_sparse() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = create_movable_volume(cluster)?;
        cluster.storctl_ok(&["replica", "move", "db1", "--from", "s2", "--to", "s3"])?;
        wait_replicas_on(&volume, &["s1", "s3"])?;
        let allocated = |node| -> anyhow::Result<u64> {
            let (data, _) = volume.files(node)?;
            Ok(fs::metadata(&data)
                .with_context(|| data.display().to_string())?
                .blocks()
                * 512)
        };
        let (from, to) = (allocated("s1")?, allocated("s3")?);
        println!("allocated: {from} on s1, {to} on s3 of {} bytes", volume::SIZE);
        ensure!(
            to <= from + (64 << 10),
            "the replica of an empty volume uses {to} bytes"
        );
        volume.check_replicas_identical()
    })
}

#[test]
fn resize_completes_after_node_engine_and_leader_crash() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = create_movable_volume(cluster)?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Reconnect)?;
        writer.wait_for(200)?;
        let larger = volume::SIZE * 2;
        let size = larger.to_string();
        cluster.kill(&["s2"])?;
        cluster.storctl_ok(&["volume", "resize", "db1", &size, "--no-wait"])?;
        let (leader, engine) = (cluster.leader()?, volume.engine(CLIENT)?);
        cluster.kill(&[&leader])?;
        process::kill(engine, &cluster.dir())?;
        cluster.start_again(&[&leader, "s2"])?;
        cluster.storctl_ok(&["volume", "resize", "db1", &size])?;
        volume.wait_in_sync()?;
        writer.wait_for(100)?;
        // Now nothing delays the resize, so the engine is killed while the replicas grow or while it is
        // notified.
        let larger = larger * 2;
        let size = larger.to_string();
        cluster.storctl_ok(&["volume", "resize", "db1", &size, "--no-wait"])?;
        process::kill(volume.engine(CLIENT)?, &cluster.dir())?;
        cluster.storctl_ok(&["volume", "resize", "db1", &size])?;
        writer.wait_for(100)?;
        ensure!(writer.reconnects() > 0, "no client had to reconnect");
        volume.wait_in_sync()?;
        for node in ["s1", "s2"] {
            let (data, _) = volume.files(node)?;
            ensure!(fs::metadata(&data)?.len() == larger, "{}", data.display());
        }
        let (status, _, stderr) = cluster.storctl(&["volume", "resize", "db1", "1Mi"])?;
        ensure!(status != 0 && stderr.contains("cannot be shrunk"), "{stderr}");
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}
