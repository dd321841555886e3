//! Faults that stall a volume although no process crashes. The status reports each one, and each has a
//! remedy.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::objects::{NodeState, PoolChange, VolumeState};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{self, CLIENT, Cluster, POOL, machine_of};
use stor_tests::network::{self, Cut, DATA_PORT, Network, Traffic};
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, reflink, skip, wait};

pub(crate) fn on_machines(
    name: &str,
    test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if let Some(missing) = Network::missing() {
        skip::skipped(name, &missing);
        return Ok(());
    }
    cluster::with_machines(test)
}

#[test]
fn blocked_data_port_is_reported_and_avoided_by_placement() -> anyhow::Result<()> {
    on_machines("a blocked data port", |cluster| {
        let network = cluster.network()?;
        // Give the other nodes more replicas, so that the fault is the only reason not to choose s1.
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
        let placed = cluster.run(
            cluster
                .client()
                .send(calls::create_volume(&volume::spec("db4", volume::SIZE))),
        )?;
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
fn replica_behind_link_that_drops_large_packets_is_ejected() -> anyhow::Result<()> {
    on_machines("a link with a small MTU", |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        cluster.network()?.cut(vec![Cut::between(
            CLIENT,
            &machine_of("s1"),
            Traffic::FullSizeData,
        )])?;
        let history = volume.fill(&medium, 64)?;
        volume.wait_membership("s1", false)?;
        let check = cluster.wait_check("REPLICA_STALLED")?;
        ensure!(check.remedy.contains("MTU"), "{check:?}");
        cluster.network()?.heal_all()?;
        volume.verify_and_detach(CLIENT, &medium, history)
    })
}

#[test]
fn volume_suspended_on_full_pool_can_be_moved() -> anyhow::Result<()> {
    on_machines("a move off a full pool", |cluster| {
        // The last in-sync replica runs out of space while it keeps an out-of-sync map for the other. The tag
        // makes a third pool eligible.
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let tags = PoolChange {
            tags: Some(vec!["for-db1".to_owned()]),
            overprovision: None,
        };
        cluster.run(cluster.client().send(calls::change_pool(POOL, "s3", &tags)))?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(20)?;
        cluster.fill_disk("s1")?;
        cluster.fill_disk("s2")?;
        let info = wait::that(wait::LONG, "writes have waited for space for too long", || {
            let info = volume.get()?;
            let overdue = info.reason.contains("I/O on") && info.reason.contains("is full");
            Ok(if overdue { Ok(info) } else { Err(info.reason) })
        })?;
        ensure!(info.state == VolumeState::Suspended, "{info:?}");
        let check = cluster.wait_check("WAITING_FOR_SPACE")?;
        ensure!(check.remedy.contains("storctl replica move db1"), "{check:?}");

        let last = info
            .replicas
            .iter()
            .find(|replica| replica.in_sync)
            .context("no replica is in sync")?;
        let (code, _, stderr) = cluster.storctl(&["replica", "move", "db1", "--from", &last.node])?;
        ensure!(code == 0, "{stderr}");
        writer.wait_for(200)?;
        cluster.free_disk("s1")?;
        cluster.free_disk("s2")?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn hung_engine_is_reported() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        volume.attach_socket()?;
        let engine = volume.engine(CLIENT)?;
        process::pause(engine, &cluster.dir())?;
        cluster.wait_check("ENGINE_UNRESPONSIVE")?;
        ensure!(volume.get()?.state == VolumeState::Suspended);
        process::resume(engine, &cluster.dir())?;
        cluster.wait_healthy()?;
        volume.detach(CLIENT)
    })
}

/// Prints the stall for the benchmarks. `hung_replica_is_ejected_and_rejoins_when_resumed` does so for SIGSTOP.
#[test]
fn replica_behind_dropped_link_is_ejected() -> anyhow::Result<()> {
    on_machines("a dropped link", |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;
        let cuts = network::both_ways(CLIENT, &machine_of("s2"), Traffic::Data);
        cluster.network()?.cut(cuts)?;
        volume.wait_membership("s2", false)?;
        writer.wait_for(200)?;
        println!("link to s2 dropped: longest wait {:?}", writer.max_latency());
        cluster.network()?.heal_all()?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn silence_timeout_of_a_class_reaches_an_attached_volume() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        cluster.storctl_line("class create patient --silence-timeout=30s --request-timeout=2m")?;
        let volume = Volume::create_with(cluster, "db1", volume::SIZE, &["s1", "s2"], |request| {
            request.class = Some("patient".to_owned());
        })?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;
        let hanging = cluster.pid("s2").context("s2 is not running")?;
        process::pause(hanging, &cluster.dir())?;
        std::thread::sleep(Duration::from_secs(2));
        writer.check_suspended(Duration::from_secs(2))?;
        cluster.storctl_line("class set patient --silence-timeout=")?;
        writer.wait_for(200)?;
        println!(
            "timeout lowered after 4 s: longest wait {:?}",
            writer.max_latency()
        );
        volume.wait_membership("s2", false)?;
        process::resume(hanging, &cluster.dir())?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn delayed_resync_is_reported_and_started_on_request() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        let resync = || cluster.storctl_ok(&["replica", "resync", "db1"]);
        let flap = || {
            cluster.kill(&["s1"])?;
            volume.wait_membership("s1", false)?;
            cluster.start_again(&["s1"])
        };
        // The delay after the seventh failure is longer than any wait of this test.
        for _ in 0..6 {
            flap()?;
            wait::until(wait::LONG, "s1 is in sync", || {
                resync()?;
                Ok(volume.get()?.replicas.iter().all(|replica| replica.in_sync))
            })?;
        }
        flap()?;
        let check = cluster.wait_check("RESYNC_DELAYED")?;
        ensure!(
            check.message.contains("next attempt is in") && check.remedy.contains("replica resync db1"),
            "{check:?}"
        );
        ensure!(resync()?.contains("no longer delayed"));
        volume.wait_in_sync()?;
        ensure!(resync()?.contains("nothing was changed"));
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn leader_that_cannot_be_dialled_hands_over() -> anyhow::Result<()> {
    on_machines("a leader behind a firewall", |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;
        let (network, leader) = (cluster.network()?, cluster.leader()?);
        network.cut(network::isolate(
            &machine_of(&leader),
            &network.machines(),
            Traffic::Inbound,
        ))?;
        cluster.kill(&["s1"])?;
        writer.wait_for(200)?;
        println!(
            "{leader} blocked, s1 down: longest wait {:?}",
            writer.max_latency()
        );
        ensure!(cluster.leader()? != leader, "{leader} still leads");
        network.heal_all()?;
        cluster.start_again(&["s1"])?;
        volume.wait_in_sync()?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn detached_volume_gets_a_snapshot_while_a_node_is_down() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let history = volume.fill_and_detach(64)?;
        cluster.kill(&["s1"])?;
        cluster.storctl_line("snapshot create db1@nightly --timeout 2m")?;
        cluster.start_again(&["s1"])?;
        volume.wait_in_sync()?;
        volume.verify_and_detach(CLIENT, &volume.attach_socket()?, history)
    })
}

#[test]
fn engine_reconnects_to_named_replicas_while_the_dns_is_down() -> anyhow::Result<()> {
    if let Some(missing) = Network::missing() {
        skip::skipped("an outage of the DNS", &missing);
        return Ok(());
    }
    cluster::with_named_machines(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(100)?;
        ensure!(cluster.storctl_line("node describe s1")?.contains("s1.stor.test"));

        cluster.set_dns(false)?;
        for node in ["s1", "s2"] {
            cluster.kill(&[node])?;
            volume.wait_membership(node, false)?;
            cluster.start_again(&[node])?;
            volume.wait_in_sync()?;
            writer.wait_for(100)?;
        }
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn leader_that_only_the_nodes_cannot_dial_hands_over() -> anyhow::Result<()> {
    on_machines("a leader that nodes cannot reach", |cluster| {
        let (network, leader) = (cluster.network()?, cluster.leader()?);
        // The storage nodes share their machines with the controllers.
        cluster.kill(&["s1", "s2", "s3", "k2"])?;
        network.cut(vec![Cut::between(CLIENT, &machine_of(&leader), Traffic::Inbound)])?;
        wait::until(wait::LONG, "another controller leads", || {
            Ok(cluster.leader()? != leader)
        })?;
        cluster.wait_node(CLIENT, NodeState::Online)?;
        network.heal_all()?;
        cluster.start_again(&["s1", "s2", "s3", "k2"])?;
        cluster.wait_healthy()
    })
}

#[test]
fn leader_whose_disk_hangs_is_replaced_and_reported() -> anyhow::Result<()> {
    if let Some(missing) = reflink::EXT4.missing() {
        skip::skipped("a controller whose disk hangs", &missing);
        return Ok(());
    }
    cluster::with_three_controllers(|cluster| {
        let (state, old) = (cluster.dir().join("c1"), cluster.scratch().join("c1"));
        let state_path = state.to_string_lossy();
        cluster.terminate("c1")?;
        fs::rename(&state, &old)?;
        fs::create_dir(&state)?;
        reflink::EXT4.mount_with_size(&state, 256 << 20)?;
        run_ok("cp", &["-aT", &old.to_string_lossy(), &state_path])?;
        cluster.start_again(&["c1"])?;
        cluster.wait_healthy()?;
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        cluster.storctl_line("controller transfer-leader c1")?;

        run_ok("fsfreeze", &["--freeze", &state_path])?;
        let served = cluster
            .kill(&["s2"])
            .and_then(|()| writer.wait_for(100))
            .and_then(|()| cluster.wait_check("CONTROLLER_DOWN"));
        run_ok("fsfreeze", &["--unfreeze", &state_path])?;
        ensure!(served?.objects == ["controller/c1"]);
        cluster.start_again(&["s2"])?;
        cluster.wait_healthy()?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn node_that_cannot_dial_the_leader_reaches_it_through_a_follower() -> anyhow::Result<()> {
    on_machines("a client without a route to the leader", |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;
        let (network, leader) = (cluster.network()?, cluster.leader()?);
        network.cut(vec![Cut::between(CLIENT, &machine_of(&leader), Traffic::Inbound)])?;
        cluster.kill(&["s1"])?;
        writer.wait_for(200)?;
        println!(
            "{leader} blocked for {CLIENT}, s1 down: longest wait {:?}",
            writer.max_latency()
        );
        ensure!(cluster.wait_check("NODE_RELAYED")?.objects == [format!("node/{CLIENT}")]);
        ensure!(cluster.leader()? == leader);
        network.heal_all()?;
        cluster.start_again(&["s1"])?;
        cluster.wait_healthy()?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn controller_serves_while_nobody_reads_its_log() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        let path = cluster.scratch().join("log");
        run_ok("mkfifo", &[&path.to_string_lossy()])?;
        let flags = rustix::fs::OFlags::RDWR | rustix::fs::OFlags::NONBLOCK;
        let pipe = rustix::fs::open(&path, flags, rustix::fs::Mode::empty())?;
        let redirect = format!(r#"setsid sh -c 'exec "$@" 2>{}' - "#, path.display());
        let script = cluster.dir().join("run/c1.start");
        fs::write(
            &script,
            fs::read_to_string(&script)?.replacen("setsid ", &redirect, 1),
        )?;
        cluster.kill(&["c1"])?;
        cluster.start_again(&["c1"])?;
        while rustix::io::write(&pipe, b"\n").is_ok() {}

        cluster.kill(&["s2"])?;
        writer.wait_for(100)?;
        cluster.storctl_line("volume set db1 --property a=b")?;
        cluster.start_again(&["s2"])?;
        cluster.wait_healthy()?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}
