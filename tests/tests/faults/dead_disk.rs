//! A data disk that dies on a node that stays connected.

use std::fs;

use anyhow::ensure;
use stor_api::objects::{PoolState, SnapshotCopyState};
use stor_tests::cluster::{self, CLIENT, Cluster, POOL};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::moving::{ask, is_on, on_two};

/// Puts an empty directory in the place of the node's pool, and keeps the old one as `dead`.
fn lose_disk(cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    let pool = cluster.dir().join(node).join("pool");
    fs::rename(&pool, pool.with_file_name("dead"))?;
    fs::create_dir(&pool)?;
    Ok(())
}

fn wait_pool(cluster: &Cluster, node: &str, state: PoolState) -> anyhow::Result<()> {
    wait::until(wait::LONG, &format!("the pool of {node} is {state:?}"), || {
        Ok(cluster.run(cluster.client().pool(POOL, node))?.state == state)
    })
}

/// Loses the disk while the satellite is down, so that it keeps no file open.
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
fn a_node_with_a_dead_disk_is_drained() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = on_two(cluster)?;
        let history = volume.fill_and_detach(256)?;
        ask(cluster, &["snapshot", "create", "db1@a"])?;
        restart_without_disk(cluster, "s1")?;
        ask(cluster, &["node", "drain", "s1"])?;
        is_on(&volume, &["s2", "s3"])?;
        wait_snapshot_on(cluster, &["s2", "s3"])?;
        volume.copies_hold(&history)?;
        // The new disk also ends what the node still had to delete from the old one.
        ask(cluster, &["pool", "replace", POOL, "--node", "s1", "--yes"])?;
        cluster.wait_healthy()
    })
}

#[test]
fn replicas_on_a_dead_disk_are_rebuilt_without_a_command() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = on_two(cluster)?;
        let history = volume.fill_and_detach(256)?;
        ask(cluster, &["snapshot", "create", "db1@a"])?;
        restart_without_disk(cluster, "s1")?;
        cluster.kill(&["c1"])?;
        cluster.start_one("c1", &[("STOR_REPLACE_AFTER", "1")])?;
        is_on(&volume, &["s2", "s3"])?;
        wait_snapshot_on(cluster, &["s2", "s3"])?;
        volume.copies_hold(&history)?;
        ask(cluster, &["pool", "replace", POOL, "--node", "s1", "--yes"])?;
        cluster.wait_healthy()
    })
}

#[test]
fn one_command_replaces_a_disk_without_a_spare_node_or_a_restart() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let all = ["s1", "s2", "s3"];
        let idle = Volume::create(cluster, "db1", SIZE, &all)?;
        let history = idle.fill_and_detach(256)?;
        ask(cluster, &["snapshot", "create", "db1@a"])?;
        let used = Volume::create(cluster, "db2", SIZE, &all)?;
        let medium = used.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(100)?;
        let replace = ["pool", "replace", POOL, "--node", "s1", "--yes"];
        let (status, _, why) = cluster.storctl(&replace)?;
        ensure!(status == 4 && why.contains("has not failed"), "{status} {why}");

        lose_disk(cluster, "s1")?;
        wait_pool(cluster, "s1", PoolState::Failed)?;
        let plan = ask(cluster, &[&replace[..], &["--dry-run"]].concat())?;
        ensure!(plan.contains("would rebuild the replica of volume db2"), "{plan}");
        ask(cluster, &replace)?;
        is_on(&idle, &all)?;
        is_on(&used, &all)?;
        wait_snapshot_on(cluster, &all)?;
        cluster.wait_healthy()?;
        idle.copies_hold(&history)?;
        writer.wait_for(100)?;
        used.closes_well(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn the_only_copy_waits_for_its_disk() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &["s1"])?;
        let mut history = volume.fill_and_detach(64)?;
        restart_without_disk(cluster, "s1")?;
        let (status, _, why) = cluster.storctl(&["pool", "replace", POOL, "--node", "s1", "--yes"])?;
        ensure!(
            status == 4 && why.contains("last good copy of volume db1") && why.contains("--force"),
            "{status} {why}"
        );
        let pool = cluster.dir().join("s1/pool");
        fs::rename(pool.with_file_name("dead"), &pool)?;
        wait_pool(cluster, "s1", PoolState::Ready)?;
        volume.holds(&volume.attach_socket()?, &mut history)?;
        volume.detach(CLIENT)
    })
}
