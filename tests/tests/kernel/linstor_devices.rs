//! The devices of LINSTOR's clients on nbd and ublk: the DRBD link, the detection of an open device, and the
//! switchover that follows a live migration.

use std::fs::File;
use std::path::PathBuf;

use anyhow::ensure;
use stor_api::calls;
use stor_api::objects::{AttachmentRole, AttachmentSpec};
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::medium::Medium;
use stor_tests::volume::{self, SIZE, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::device::{Driver, NODES};

const SOURCE: &str = "s1";

#[test]
fn guest_migrates_on_nbd() -> anyhow::Result<()> {
    Driver::Nbd.with("linstor_devices::guest_migrates_on_nbd", |cluster| {
        migrate(Driver::Nbd, cluster)
    })
}

#[test]
fn guest_migrates_on_ublk() -> anyhow::Result<()> {
    Driver::Ublk.with("linstor_devices::guest_migrates_on_ublk", |cluster| {
        migrate(Driver::Ublk, cluster)
    })
}

fn migrate(driver: Driver, cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create_with(cluster, "disk", SIZE, &NODES, |request| {
        request.sector_size = Some(512);
    })?;
    cluster.storctl_line("volume set disk --property stor/drbd-name=Disk")?;
    // LINSTOR's API requests the same, but cannot name a transport.
    let attach = |node| {
        let spec = AttachmentSpec {
            shared: true,
            ..volume::attachment_spec(node, driver.transport(), false)
        };
        cluster.run(cluster.client().send(calls::attach(volume.name, &spec)))?;
        volume.wait_attached(node)
    };
    let source = cluster.dir().join(format!("run/dev/{SOURCE}/drbd/by-res/Disk/0"));
    let target = PathBuf::from("/dev/drbd/by-res/Disk/0");

    attach(SOURCE)?;
    let writer = Writer::start(&Medium::Device(source.clone()), OnLoss::Fail)?;
    wait_open_on(cluster, &[SOURCE])?;
    let device = attach(CLIENT)?.device;
    let incoming = File::open(&target)?;
    wait_open_on(cluster, &[CLIENT, SOURCE])?;
    writer.wait_for(50)?;

    let medium = Medium::Device(target.clone());
    let writer = Writer::resume(&medium, OnLoss::Fail, writer.stop()?)?;
    wait::until(wait::LONG, "the target is the primary", || {
        writer.healthy()?;
        Ok(volume.attachment(CLIENT)?.role == AttachmentRole::Serving)
    })?;
    wait_open_on(cluster, &[CLIENT])?;
    // The switchover ends by giving the source an idle device.
    volume.wait_attached(SOURCE)?;
    cluster.run(cluster.client().send(calls::detach(volume.name, SOURCE, false)))?;
    wait::until(wait::LONG, "the source is detached", || {
        Ok(volume.get()?.attachments.len() == 1)
    })?;
    writer.wait_for(50)?;
    volume.verify(&medium, &mut writer.stop()?)?;

    drop(incoming);
    driver.detach_and_verify(volume, &device)?;
    ensure!(
        !source.is_symlink() && !target.is_symlink(),
        "a DRBD link is left"
    );
    Ok(())
}

fn wait_open_on(cluster: &Cluster, nodes: &[&str]) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("the device is open on {nodes:?}"), || {
        let shown: serde_json::Value =
            serde_json::from_str(&cluster.storctl_line("volume show disk -o json")?)?;
        let open = shown.get("open_on").and_then(|open| open.as_array());
        let mut open: Vec<_> = open
            .into_iter()
            .flatten()
            .filter_map(|node| node.as_str())
            .collect();
        open.sort_unstable();
        Ok((open == nodes).then_some(()).ok_or_else(|| format!("{open:?}")))
    })
}
