//! Replica failures: replicas that hang, restart without their unflushed writes, or miss the latest writes.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::objects::{AttachmentState, ReplicaState, VolumeState};
use stor_tests::cluster::{self, CLIENT, CONTROLLERS, STORAGE};
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, skip, wait};

#[test]
fn hung_replica_is_ejected_and_rejoins_when_resumed() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;
        let hanging = cluster.pid("s2").context("s2 is not running")?;
        process::pause(hanging, &cluster.dir())?;
        writer.wait_for(200)?;
        println!("s2 hung: longest wait {:?}", writer.max_latency());
        volume.wait_membership("s2", false)?;
        process::resume(hanging, &cluster.dir())?;
        volume.wait_in_sync()?;
        writer.wait_for(200)?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn replica_with_lost_write_cache_is_resynced() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        for (round, node) in ["s2", "s1"].into_iter().enumerate() {
            writer.wait_for(200)?;
            // Restart at once, so that the engine may not eject the replica. Only the replica's own report
            // then shows that it lost writes.
            cluster.kill(&[node])?;
            cluster.start_without_cache(node, &format!("boot-{round}"))?;
            writer.wait_for(200)?;
            println!(
                "{node} lost its write cache: longest wait {:?}",
                writer.max_latency()
            );
            volume.wait_in_sync()?;
        }
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn replica_that_missed_writes_is_never_served_alone() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;
        cluster.kill(&["s2"])?;
        writer.wait_for(200)?;
        volume.wait_membership("s2", false)?;
        let mut history = writer.stop()?;
        volume.detach(CLIENT)?;

        cluster.kill(&["s1"])?;
        cluster.start_again(&["s2"])?;
        let reason = volume.check_not_served(CLIENT, Duration::from_secs(6))?;
        println!("not served: {reason}");
        ensure!(
            reason.contains("s1"),
            "the reason does not name the offline node: {reason}"
        );
        cluster.start_again(&["s1"])?;
        let medium = volume.medium(&volume.attach(CLIENT, "socket", false)?)?;
        volume.verify(&medium, &mut history)?;
        volume.verify_and_detach(CLIENT, &medium, history)
    })
}

#[test]
fn simultaneous_engine_and_replica_crash_loses_no_write() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Reconnect)?;
        writer.wait_for(200)?;
        let engine = volume.engine(CLIENT)?;
        cluster.kill(&["s1"])?;
        process::kill(engine, &cluster.dir())?;
        writer.wait_for(200)?;
        println!("engine and s1 killed: longest wait {:?}", writer.max_latency());
        volume.wait_membership("s1", false)?;
        cluster.start_again(&["s1"])?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

/// With three replicas, every write must reach two. When only one remains, I/O is suspended.
#[test]
fn io_is_suspended_below_min_in_sync() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &STORAGE)?;
        ensure!(volume.get()?.min_in_sync == 2, "{:?}", volume.get()?);
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;
        cluster.kill(&["s3"])?;
        writer.wait_for(200)?;
        volume.wait_membership("s3", false)?;
        println!("s3 off: longest wait {:?}", writer.max_latency());
        cluster.kill(&["s2"])?;
        std::thread::sleep(Duration::from_secs(1));
        writer.check_suspended(Duration::from_secs(4))?;
        let info = volume.get()?;
        println!("s2 and s3 off: {:?} {}", info.state, info.reason);
        ensure!(info.state == VolumeState::Suspended, "{info:?}");
        cluster.start_again(&["s2"])?;
        writer.wait_for(200)?;
        cluster.start_again(&["s3"])?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

/// A resync completes even if it is repeatedly interrupted at the engine or at the replica.
#[test]
fn interrupted_resync_completes() -> anyhow::Result<()> {
    const VOLUME_SIZE: u64 = 256 << 20;
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", VOLUME_SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        cluster.kill(&["s2"])?;
        let history = volume.fill(&medium, 48 << 10)?;
        volume.wait_membership("s2", false)?;
        let writer = Writer::resume(&medium, OnLoss::Reconnect, history)?;
        for interruption in 0..2 {
            cluster.start_again(&["s2"])?;
            let state = wait::that(wait::LONG, "s2 is resyncing", || {
                let info = volume.get()?;
                let replica = info.replicas.iter().find(|r| r.node == "s2");
                let state = replica.map(|r| r.state);
                Ok(match state {
                    Some(state @ (ReplicaState::Syncing | ReplicaState::InSync)) => Ok(state),
                    other => Err(format!("{other:?}")),
                })
            })?;
            println!("interruption {interruption}: s2 was {state:?}");
            let engine = volume.engine(CLIENT)?;
            process::kill(engine, &cluster.dir())?;
            if interruption == 0 {
                cluster.kill(&["s2"])?;
            }
            writer.wait_for(200)?;
        }
        println!("longest wait {:?}", writer.max_latency());
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn replica_that_kept_its_write_cache_is_authoritative() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        if let Some(missing) = skip::missing_device_recovery(cluster, CLIENT, "fuse")? {
            skip::skipped("a device whose replica lost its cache", &missing);
            return Ok(());
        }
        let name = format!("t{}", std::process::id());
        let volume = Volume::create(cluster, &name, volume::SIZE, &["s1", "s2"])?;
        let medium = volume.medium(&volume.attach(CLIENT, "fuse", false)?)?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(300)?;
        cluster.restart_engine_and_replicas(volume, &["s1"])?;
        writer.wait_for(300)?;
        println!("longest wait {:?}", writer.max_latency());
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

/// If a client survives the loss of its writes, a later flush must not report them as durable. Its device
/// fails until the volume is attached again.
#[test]
fn device_in_use_fails_when_all_replicas_lose_write_cache() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        if let Some(missing) = skip::missing_device_recovery(cluster, CLIENT, "fuse")? {
            skip::skipped("a device whose replicas all lost their caches", &missing);
            return Ok(());
        }
        let name = format!("t{}", std::process::id());
        let volume = Volume::create(cluster, &name, volume::SIZE, &["s1", "s2"])?;
        let medium = volume.medium(&volume.attach(CLIENT, "fuse", false)?)?;
        let writer = Writer::start(&medium, OnLoss::End)?;
        writer.wait_for(300)?;
        cluster.restart_engine_and_replicas(volume, &["s1", "s2"])?;
        // Every request in flight fails, and none is acknowledged.
        let mut history = writer.wait_disconnected()?;
        // The client sees the failure before the API reports it.
        wait::that(wait::LONG, "the attachment is reported as failed", || {
            let attachment = volume.attachment(CLIENT)?;
            println!("{:?}: {}", attachment.state, attachment.reason);
            Ok(if attachment.state == AttachmentState::Failed {
                Ok(())
            } else {
                Err(format!("{attachment:?}"))
            })
        })?;
        volume.detach(CLIENT)?;
        let medium = volume.medium(&volume.attach(CLIENT, "fuse", false)?)?;
        volume.verify(&medium, &mut history)?;
        volume.verify_and_detach(CLIENT, &medium, history)
    })
}

/// The names of all daemons in the cluster.
fn daemons() -> Vec<&'static str> {
    let all = CONTROLLERS.iter().chain(&STORAGE).chain([&CLIENT]);
    all.copied().collect()
}

/// All machines lose power while a device is in use. Its clients are gone too, so the device is available
/// again afterwards, with all flushed data.
#[test]
fn device_returns_after_cluster_wide_power_failure() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        if let Some(missing) = skip::missing_transport(cluster, CLIENT, "fuse")? {
            skip::skipped("a device after a power cut", &missing);
            return Ok(());
        }
        let name = format!("t{}", std::process::id());
        let volume = Volume::create(cluster, &name, volume::SIZE, &["s1", "s2"])?;
        let medium = volume.medium(&volume.attach(CLIENT, "fuse", false)?)?;
        let writer = Writer::start(&medium, OnLoss::End)?;
        writer.wait_for(300)?;
        let engine = volume.engine(CLIENT)?;
        cluster.kill(&daemons())?;
        process::kill(engine, &cluster.dir())?;
        let mut history = writer.wait_disconnected()?;
        cluster.start_again(&CONTROLLERS)?;
        for node in STORAGE {
            // The files lose nothing here: the replicas only report that unflushed writes were lost.
            cluster.start_without_cache(node, "after-the-cut")?;
        }
        cluster.start_again(&[CLIENT])?;
        cluster.wait_healthy()?;
        let medium = volume.medium(&volume.wait_attached(CLIENT)?)?;
        volume.verify(&medium, &mut history)?;
        let writer = Writer::resume(&medium, OnLoss::Fail, history)?;
        writer.wait_for(300)?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn acknowledged_writes_survive_killing_all_processes() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Reconnect)?;
        writer.wait_for(300)?;
        let daemons = daemons();
        let engine = volume.engine(CLIENT)?;
        cluster.kill(&daemons)?;
        process::kill(engine, &cluster.dir())?;
        cluster.start_again(&daemons)?;
        writer.wait_for(300)?;
        println!("all processes restarted: longest wait {:?}", writer.max_latency());
        cluster.wait_healthy()?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}
