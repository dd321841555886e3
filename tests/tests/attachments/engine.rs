//! Engine crashes under load. The next engine has a higher epoch, and clients continue.

use std::path::Path;

use anyhow::{Context as _, ensure};
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, skip, wait};

/// Number of consecutive engine kills.
const KILLS: usize = 3;

/// Kills the engine and waits for the next one.
pub(super) fn kill_engine(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    let before = (volume.engine(CLIENT)?, volume.attachment(CLIENT)?);
    process::kill(before.0, &cluster.dir())?;
    wait::that(wait::LONG, "the next engine is serving", || {
        let now = volume.wait_attached(CLIENT)?;
        Ok(if now.epoch > before.1.epoch {
            Ok(())
        } else {
            Err(format!("{now:?}"))
        })
    })?;
    ensure!(
        volume.engine(CLIENT)? != before.0,
        "the killed engine is still running"
    );
    let now = volume.attachment(CLIENT)?;
    ensure!(
        (&now.nbd_uri, &now.device) == (&before.1.nbd_uri, &before.1.device),
        "{:?} became {now:?}",
        before.1
    );
    Ok(())
}

#[test]
fn socket_clients_reconnect_after_engine_is_killed() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Reconnect)?;
        for _ in 0..KILLS {
            writer.wait_for(300)?;
            kill_engine(cluster, volume)?;
        }
        writer.wait_for(300)?;
        ensure!(writer.reconnects() > 0, "no client had to reconnect");
        println!("longest wait {:?}", writer.max_latency());
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn device_survives_engine_kill_without_io_error() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        if let Some(missing) = skip::missing_device_recovery(cluster, CLIENT, "fuse")? {
            skip::skipped("a device whose engine is killed", &missing);
            return Ok(());
        }
        // Use a unique name: all clusters on a machine share one device directory.
        let name = format!("t{}", std::process::id());
        let volume = Volume::create(cluster, &name, volume::SIZE, &["s1", "s2"])?;
        let medium = volume.medium(&volume.attach(CLIENT, "fuse", false)?)?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        for _ in 0..KILLS {
            writer.wait_for(300)?;
            kill_engine(cluster, volume)?;
        }
        writer.wait_for(300)?;
        println!("longest wait {:?}", writer.max_latency());
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn device_survives_agent_kill_then_engine_kill_without_io_error() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        if let Some(missing) = skip::missing_device_recovery(cluster, CLIENT, "fuse")? {
            skip::skipped("a device whose agent and engine are killed", &missing);
            return Ok(());
        }
        let name = format!("t{}", std::process::id());
        let volume = Volume::create(cluster, &name, volume::SIZE, &["s1", "s2"])?;
        let medium = volume.medium(&volume.attach(CLIENT, "fuse", false)?)?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(300)?;
        cluster.kill(&[CLIENT])?;
        writer.wait_for(300)?;
        cluster.start_again(&[CLIENT])?;
        // Only the engine holds the FUSE connection until it has passed it to the restarted agent.
        wait::until(wait::LONG, "the agent holds the FUSE connection again", || {
            let agent = cluster.pid(CLIENT).context("the agent is not running")?;
            Ok(process::has_open(agent, Path::new("/dev/fuse")))
        })?;
        kill_engine(cluster, volume)?;
        writer.wait_for(300)?;
        println!("longest wait {:?}", writer.max_latency());
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}
