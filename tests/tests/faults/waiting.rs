//! Faults that make a volume wait without any process dying: the status names each, and there is a way out.

use anyhow::{Context as _, ensure};
use stor_api::objects::{PoolChange, VolumeState};
use stor_tests::cluster::{self, CLIENT, Cluster, POOL, machine_of};
use stor_tests::network::{Cut, DATA_PORT, Network, Traffic};
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, skip, wait};

fn on_machines(what: &str, test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    if let Some(missing) = Network::missing() {
        skip::skipped(what, &missing);
        return Ok(());
    }
    cluster::with_machines(test)
}

#[test]
fn a_blocked_data_port_is_named_and_avoided() -> anyhow::Result<()> {
    on_machines("a blocked data port", |cluster| {
        let network = cluster.network()?;
        // The other nodes get more replicas, so that only the fault speaks against s1.
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        for name in ["db2", "db3"] {
            Volume::create(cluster, name, volume::SIZE, &["s2", "s3"])?;
        }
        network.cut(vec![Cut::between(CLIENT, &machine_of("s1"), Traffic::Data)])?;
        volume.attach_socket()?;
        let check = cluster.wait_check("REPLICA_UNREACHABLE")?;
        let address = format!("{}:{DATA_PORT}", network.address(&machine_of("s1"))?);
        let expected = format!("node {CLIENT} cannot connect to s1 at {address}: connection timed out");
        ensure!(check.message.contains(&expected), "{check:?}");
        let placed = cluster.run(cluster.client().create_volume(&volume::spec("db4", volume::SIZE)))?;
        ensure!(
            placed.replicas.iter().all(|replica| replica.node != "s1"),
            "{placed:?}"
        );

        network.heal_all()?;
        cluster.wait_healthy()?;
        volume.detach(CLIENT)
    })
}

#[test]
fn a_replica_behind_a_link_that_drops_large_packets_is_removed() -> anyhow::Result<()> {
    on_machines("a link with a small MTU", |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        cluster
            .network()?
            .cut(vec![Cut::between(CLIENT, &machine_of("s1"), Traffic::LargeData)])?;
        let history = volume.fill(&medium, 64)?;
        volume.wait_member("s1", false)?;
        let check = cluster.wait_check("REPLICA_STALLED")?;
        ensure!(check.remedy.contains("MTU"), "{check:?}");
        cluster.network()?.heal_all()?;
        volume.closes_well(CLIENT, &medium, history)
    })
}

#[test]
fn a_volume_that_is_suspended_on_a_full_pool_can_be_moved() -> anyhow::Result<()> {
    on_machines("a move off a full pool", |cluster| {
        // The last member fills up while it keeps a map for the other one. A third pool is allowed by its tag.
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let tags = PoolChange {
            tags: Some(vec!["for-db1".to_owned()]),
            overprovision: None,
        };
        cluster.run(cluster.client().change_pool(POOL, "s3", &tags))?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(20)?;
        cluster.fill_disk("s1")?;
        cluster.fill_disk("s2")?;
        let shown = wait::that(wait::LONG, "writes have waited for space for too long", || {
            let shown = volume.shown()?;
            let overdue = shown.reason.contains("I/O on") && shown.reason.contains("is full");
            Ok(if overdue { Ok(shown) } else { Err(shown.reason) })
        })?;
        ensure!(shown.state == VolumeState::Suspended, "{shown:?}");
        let check = cluster.wait_check("WAITING_FOR_SPACE")?;
        ensure!(check.remedy.contains("storctl replica move db1"), "{check:?}");

        let last = shown
            .replicas
            .iter()
            .find(|replica| replica.in_sync)
            .context("none is in sync")?;
        let (code, _, said) = cluster.storctl(&["replica", "move", "db1", "--from", &last.node])?;
        ensure!(code == 0, "{said}");
        writer.wait_for(200)?;
        cluster.free_disk("s1")?;
        cluster.free_disk("s2")?;
        volume.closes_well(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn an_engine_that_hangs_is_reported() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        volume.attach_socket()?;
        let engine = volume.engine(CLIENT)?;
        process::pause(engine, &cluster.dir())?;
        cluster.wait_check("ENGINE_UNRESPONSIVE")?;
        ensure!(volume.shown()?.state == VolumeState::Suspended);
        process::resume(engine, &cluster.dir())?;
        cluster.wait_healthy()?;
        volume.detach(CLIENT)
    })
}
