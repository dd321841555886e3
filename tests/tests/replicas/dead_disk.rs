//! Failure of a data disk on a node that stays connected.

use std::fs;

use anyhow::ensure;
use stor_api::objects::{MemberRole, NodeState, PoolState, SnapshotCopyState};
use stor_tests::cluster::{self, CLIENT, Cluster, POOL};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::moving::{create_movable_volume, wait_replicas_on};

/// Replaces the node's pool directory with an empty one, and keeps the old directory as `dead`.
fn lose_disk(cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    let pool = cluster.dir().join(node).join("pool");
    fs::rename(&pool, pool.with_file_name("dead"))?;
    fs::create_dir(&pool)?;
    Ok(())
}

pub(crate) fn wait_pool(cluster: &Cluster, node: &str, state: PoolState) -> anyhow::Result<()> {
    wait::until(wait::LONG, &format!("the pool of {node} is {state:?}"), || {
        Ok(cluster.run(cluster.client().pool(POOL, node))?.state == state)
    })
}

/// Simulates the disk failure while the satellite is down, so that it has no file open.
fn restart_without_disk(cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    cluster.kill(&[node])?;
    lose_disk(cluster, node)?;
    cluster.start_again(&[node])?;
    wait_pool(cluster, node, PoolState::Failed)
}

fn wait_snapshot_on(cluster: &Cluster, nodes: &[&str]) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("db1@a is on {nodes:?}"), || {
        let copies = cluster.run(cluster.client().snapshot("db1", "a"))?.copies;
        let present = copies
            .iter()
            .filter(|copy| copy.state == SnapshotCopyState::Present);
        let mut on: Vec<&str> = present.map(|copy| copy.node.as_str()).collect();
        on.sort_unstable();
        Ok(if on == nodes {
            Ok(())
        } else {
            Err(format!("{copies:?}"))
        })
    })
}

#[test]
fn reinstalled_node_waits_for_its_disk() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &["s1"])?;
        let history = volume.fill_and_detach(64)?;
        wait::until(wait::LONG, "the catalogue has the pool's ID", || {
            Ok(cluster.run(cluster.client().pool(POOL, "s1"))?.id.is_some())
        })?;
        cluster.kill(&["s1"])?;
        let state = cluster.dir().join("s1");
        let (pool, disk) = (state.join("pool"), cluster.dir().join("disk"));
        fs::rename(&pool, &disk)?;
        fs::remove_dir_all(&state)?;
        fs::create_dir_all(&pool)?;
        cluster.wait_node("s1", NodeState::Offline)?;
        cluster.write_token(MemberRole::Node, "s1")?;
        cluster.start_again(&["s1"])?;
        wait_pool(cluster, "s1", PoolState::Failed)?;
        ensure!(
            fs::read_dir(&pool)?.count() == 0,
            "the empty mount point was written to"
        );

        // A disk from an earlier pool with the same name is not the pool's either.
        let marker = fs::read_to_string(disk.join("stor-pool.json"))?;
        let id = cluster
            .run(cluster.client().pool(POOL, "s1"))?
            .id
            .unwrap_or_default();
        fs::write(
            pool.join("stor-pool.json"),
            marker.replace(&id, &uuid::Uuid::new_v4().to_string()),
        )?;
        wait::until(wait::LONG, "the other disk is rejected", || {
            Ok(cluster
                .run(cluster.client().pool(POOL, "s1"))?
                .error
                .contains(&format!("expected {id}")))
        })?;
        fs::remove_dir_all(&pool)?;
        fs::rename(&disk, &pool)?;
        volume.wait_in_sync()?;
        volume.verify_and_detach(CLIENT, &volume.attach_socket()?, history)
    })
}

#[test]
fn node_with_failed_disk_is_drained() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = create_movable_volume(cluster)?;
        let history = volume.fill_and_detach(256)?;
        cluster.storctl_ok(&["snapshot", "create", "db1@a"])?;
        restart_without_disk(cluster, "s1")?;
        cluster.storctl_ok(&["node", "drain", "s1"])?;
        wait_replicas_on(&volume, &["s2", "s3"])?;
        wait_snapshot_on(cluster, &["s2", "s3"])?;
        volume.verify_replicas(&history)?;
        // Replacing the disk also clears the cleanup that was still pending on the old one.
        cluster.storctl_ok(&["pool", "replace", POOL, "--node", "s1", "--yes"])?;
        cluster.wait_healthy()
    })
}

#[test]
fn replicas_on_failed_disk_are_rebuilt_automatically() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = create_movable_volume(cluster)?;
        let history = volume.fill_and_detach(256)?;
        cluster.storctl_ok(&["snapshot", "create", "db1@a"])?;
        restart_without_disk(cluster, "s1")?;
        cluster.kill(&["c1"])?;
        cluster.start_one("c1", &[("STOR_REPLACE_AFTER", "1")])?;
        wait_replicas_on(&volume, &["s2", "s3"])?;
        wait_snapshot_on(cluster, &["s2", "s3"])?;
        volume.verify_replicas(&history)?;
        cluster.storctl_ok(&["pool", "replace", POOL, "--node", "s1", "--yes"])?;
        cluster.wait_healthy()
    })
}

#[test]
fn pool_replace_needs_no_spare_node_or_restart() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let all = ["s1", "s2", "s3"];
        let idle = Volume::create(cluster, "db1", SIZE, &all)?;
        let history = idle.fill_and_detach(256)?;
        cluster.storctl_ok(&["snapshot", "create", "db1@a"])?;
        let used = Volume::create(cluster, "db2", SIZE, &all)?;
        let medium = used.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(100)?;
        let replace = ["pool", "replace", POOL, "--node", "s1", "--yes"];
        let (status, _, stderr) = cluster.storctl(&replace)?;
        ensure!(
            status == 4 && stderr.contains("has not failed"),
            "{status} {stderr}"
        );

        lose_disk(cluster, "s1")?;
        wait_pool(cluster, "s1", PoolState::Failed)?;
        let plan = cluster.storctl_ok(&[&replace[..], &["--dry-run"]].concat())?;
        ensure!(plan.contains("would rebuild the replica of volume db2"), "{plan}");
        cluster.storctl_ok(&replace)?;
        wait_replicas_on(&idle, &all)?;
        wait_replicas_on(&used, &all)?;
        wait_snapshot_on(cluster, &all)?;
        cluster.wait_healthy()?;
        idle.verify_replicas(&history)?;
        writer.wait_for(100)?;
        used.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn last_replica_blocks_pool_replace_and_recovers_with_its_disk() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &["s1"])?;
        let mut history = volume.fill_and_detach(64)?;
        restart_without_disk(cluster, "s1")?;
        let (status, _, stderr) = cluster.storctl(&["pool", "replace", POOL, "--node", "s1", "--yes"])?;
        ensure!(
            status == 4 && stderr.contains("last good replica of volume db1") && stderr.contains("--force"),
            "{status} {stderr}"
        );
        let pool = cluster.dir().join("s1/pool");
        fs::rename(pool.with_file_name("dead"), &pool)?;
        wait_pool(cluster, "s1", PoolState::Ready)?;
        volume.verify(&volume.attach_socket()?, &mut history)?;
        volume.detach(CLIENT)
    })
}
