//! Simultaneous shutdown of storage nodes while a volume is attached on one of them.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::process::Signal;
use stor_tests::cluster::{self, Cluster};
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, wait};

/// Sends SIGINT to a satellite, as Ctrl-C does.
fn interrupt(cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    let pid = cluster
        .pid(node)
        .with_context(|| format!("{node} is not running"))?;
    process::signal(pid, Signal::INT, &cluster.scratch())
}

/// Stops the satellite on the engine's node and checks that writes continue. Once the satellite has exited,
/// the engine has no way to request the ejection of the local replica.
fn check_writes_continue_during_satellite_stop(
    cluster: &Cluster,
    volume: &Volume<'_>,
    writer: &Writer,
) -> anyhow::Result<()> {
    let (engine, before) = (volume.engine("s1")?, volume.get()?);
    cluster.terminate("s1")?;
    writer.wait_for(500)?;
    println!("longest wait {:?}", writer.max_latency());
    cluster.start_again(&["s1"])?;
    // The replica left the in-sync set and has rejoined it.
    let after = volume.wait_in_sync()?;
    ensure!(after.config > before.config, "{before:?}\n{after:?}");
    ensure!(volume.engine("s1")? == engine, "engine {engine} was replaced");
    Ok(())
}

/// A stopping node keeps serving its replicas until the engines that use them have drained, so no replica is
/// ejected because of the shutdown.
#[test]
fn stopping_node_serves_remote_engines_until_they_have_drained() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.medium(&volume.attach("s1", "socket", false)?)?;
        let writer = Writer::start(&medium, OnLoss::End)?;
        writer.wait_for(200)?;
        check_writes_continue_during_satellite_stop(cluster, &volume, &writer)?;
        let before = volume.get()?;
        interrupt(cluster, "s2")?;
        // Shorter than an engine waits for an unreachable replica, but longer than a satellite takes to close
        // one.
        std::thread::sleep(Duration::from_millis(300));
        interrupt(cluster, "s1")?;
        let history = writer.wait_disconnected()?;
        wait::until(wait::LONG, "both satellites have exited", || {
            Ok(cluster.pid("s1").is_none() && cluster.pid("s2").is_none())
        })?;
        let after = volume.get()?;
        ensure!(
            after.config == before.config,
            "the in-sync set was changed: {before:?}\n{after:?}"
        );
        for node in ["s1", "s2"] {
            let log = cluster.log(node);
            ensure!(
                !log.contains("left as after an unclean shutdown"),
                "{node}: {log}"
            );
        }
        cluster.start_again(&["s1", "s2"])?;
        // The status reported before the shutdown remains visible for a while, so wait for a new epoch.
        wait::until(wait::LONG, "the volume has a new engine", || {
            Ok(volume.get()?.epoch > before.epoch)
        })?;
        let medium = volume.medium(&volume.wait_attached("s1")?)?;
        let info = volume.wait_in_sync()?;
        ensure!(info.config == before.config, "{info:?}");
        cluster.wait_healthy()?;
        volume.verify_and_detach("s1", &medium, history)
    })
}
