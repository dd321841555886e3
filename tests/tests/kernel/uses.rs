//! What is rarer with a device of nbd or ublk: it is zeroed, only read, or its engine fails.

use std::fs::File;
use std::io::Write as _;

use anyhow::ensure;
use stor_api::objects::{AttachmentSpec, AttachmentState};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::{self, SIZE, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::device::{Driver, NODES};

pub(crate) fn it_fails_is_zeroed_and_only_read(driver: Driver, cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "db1", SIZE, &NODES)?;
    a_failed_one_is_detached_without_force(driver, cluster, volume)?;

    let device = volume.attach(CLIENT, driver.transport(), false)?.device;
    run_ok("blkdiscard", &["--zeroout", "--force", &device])?;
    volume.detach(CLIENT)?;

    let wish = AttachmentSpec {
        read_only: true,
        ..volume::wish(CLIENT, driver.transport(), false)
    };
    cluster.run(cluster.client().attach(volume.name, &wish))?;
    let device = volume.wait_attached(CLIENT)?.device;
    let written = File::options()
        .write(true)
        .open(&device)
        .and_then(|mut open| open.write_all(&[1; 4096]));
    ensure!(written.is_err(), "{device} takes writes");
    run_ok("cmp", &["--bytes", &SIZE.to_string(), &device, "/dev/zero"])?;
    driver.leaves_nothing(volume, &device)
}

/// Its engine refuses even the flush with which a device ends.
fn a_failed_one_is_detached_without_force(
    driver: Driver,
    cluster: &Cluster,
    volume: Volume<'_>,
) -> anyhow::Result<()> {
    let medium = volume.medium(&volume.attach(CLIENT, driver.transport(), false)?)?;
    let writer = Writer::start(&medium, OnLoss::End)?;
    writer.wait_for(100)?;
    cluster.restart_engine_and_replicas(volume, &NODES)?;
    writer.ended()?;
    wait::until(wait::LONG, "the attachment says that it failed", || {
        Ok(volume.attachment(CLIENT)?.state == AttachmentState::Failed)
    })?;
    volume.detach(CLIENT)
}
