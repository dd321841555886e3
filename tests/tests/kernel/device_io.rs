//! Less common cases for nbd and ublk devices: zeroing, read-only attachment and engine failure.

use std::fs::File;
use std::io::Write as _;

use anyhow::ensure;
use stor_api::calls;
use stor_api::objects::{AttachmentSpec, AttachmentState};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::{self, SIZE, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::device::{Driver, NODES};

pub(crate) fn check_failure_zeroing_and_read_only(driver: Driver, cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "db1", SIZE, &NODES)?;
    failed_attachment_detaches_without_force(driver, cluster, volume)?;

    let device = volume.attach(CLIENT, driver.transport(), false)?.device;
    run_ok("blkdiscard", &["--zeroout", "--force", &device])?;
    volume.detach(CLIENT)?;

    let spec = AttachmentSpec {
        read_only: true,
        ..volume::attachment_spec(CLIENT, driver.transport(), false)
    };
    cluster.run(cluster.client().send(calls::attach(volume.name, &spec)))?;
    let device = volume.wait_attached(CLIENT)?.device;
    let written = File::options()
        .write(true)
        .open(&device)
        .and_then(|mut file| file.write_all(&[1; 4096]));
    ensure!(written.is_err(), "read-only device {device} accepted a write");
    run_ok("cmp", &["--bytes", &SIZE.to_string(), &device, "/dev/zero"])?;
    driver.detach_and_verify(volume, &device)
}

/// Checks the block sizes of a device with 512-byte sectors, and that a write of one sector keeps the others.
pub(crate) fn check_small_sectors(driver: Driver, cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create_with(cluster, "small", SIZE, &NODES, |request| {
        request.sector_size = Some(512);
    })?;
    let attachment = volume.attach(CLIENT, driver.transport(), false)?;
    let sizes = run_ok("blockdev", &["--getss", "--getpbsz", &attachment.device])?;
    // The nbd driver has only one block size.
    let expected = if driver.transport() == "nbd" {
        "512\n512\n"
    } else {
        "512\n4096\n"
    };
    ensure!(sizes == expected, "logical and physical block size: {sizes:?}");
    let mut device = volume.medium(&attachment)?.open()?;
    device.write(0, &[1; 4096])?;
    device.write(512, &[2; 512])?;
    let mut read = [0; 1536];
    device.read(0, &mut read)?;
    ensure!(read == [[1; 512], [2; 512], [1; 512]].as_flattened(), "{read:?}");
    drop(device);
    volume.detach(CLIENT)
}

/// A failed attachment can be detached without force, although its engine rejects even the final flush of the
/// device.
fn failed_attachment_detaches_without_force(
    driver: Driver,
    cluster: &Cluster,
    volume: Volume<'_>,
) -> anyhow::Result<()> {
    let medium = volume.medium(&volume.attach(CLIENT, driver.transport(), false)?)?;
    let writer = Writer::start(&medium, OnLoss::End)?;
    writer.wait_for(100)?;
    cluster.restart_engine_and_replicas(volume, &NODES)?;
    writer.wait_disconnected()?;
    wait::until(wait::LONG, "the attachment is in the failed state", || {
        Ok(volume.attachment(CLIENT)?.state == AttachmentState::Failed)
    })?;
    volume.detach(CLIENT)
}
