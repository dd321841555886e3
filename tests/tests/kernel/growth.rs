//! Resize of an nbd device while its engine or agent crashes. While one device is resized, Linux 6.12 waits
//! for its requests and accepts no command for any nbd device. Linux 6.1 does not wait, so less can go wrong
//! there.

use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, wait};

use super::device::{Driver, NODES};
use super::filesystems::size_of;

pub(crate) fn check_resize_survives_crashes(cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "grows", SIZE, &NODES)?;
    let attached = volume.attach(CLIENT, "nbd", false)?;
    let medium = volume.medium(&attached)?;
    let size = |nth: u64| SIZE + (nth << 20);
    let grow = |nth| {
        let size = size(nth).to_string();
        cluster
            .storctl_ok(&["volume", "resize", volume.name, &size, "--no-wait"])
            .map(drop)
    };
    let wait_grown = |nth| {
        wait::until(wait::LONG, "the device grows", || {
            Ok(size_of(&attached.device)? == size(nth))
        })
    };
    let kill_engine = || process::kill(volume.engine(CLIENT)?, &cluster.dir());

    let writer = Writer::start(&medium, OnLoss::Fail)?;
    writer.wait_for(50)?;
    cluster.pause_at(CLIENT, "nbd-to-grow", || grow(1), kill_engine)?;
    wait_grown(1)?;
    writer.wait_for(50)?;
    cluster.pause_at(CLIENT, "nbd-growing", || grow(2), || cluster.kill(&[CLIENT]))?;
    cluster.start_again(&[CLIENT])?;
    wait_grown(2)?;
    writer.wait_for(50)?;

    // This is the only point at which requests may fail. Nothing may hang permanently, and no acknowledged
    // write may be lost.
    let writer = Writer::resume(&medium, OnLoss::End, writer.stop()?)?;
    writer.wait_for(50)?;
    cluster.pause_at(CLIENT, "nbd-growing", || grow(3), kill_engine)?;
    wait_grown(3)?;
    let mut history = writer.stop()?;
    volume.detach(CLIENT)?;
    let attached = volume.attach(CLIENT, "nbd", false)?;
    volume.verify(&volume.medium(&attached)?, &mut history)?;
    Driver::Nbd.detach_and_verify(volume, &attached.device)
}
