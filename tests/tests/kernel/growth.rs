//! An nbd device grows while its engine or its agent dies. Linux 6.12 takes no command for any nbd device while one grows, and
//! waits for that one's requests; with 6.1, which does not wait, less can go wrong.

use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, wait};

use super::device::{Driver, NODES};
use super::filesystems::size_of;
use super::thin::storctl;

pub(crate) fn goes_on_whoever_dies(cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "grows", SIZE, &NODES)?;
    let attached = volume.attach(CLIENT, "nbd", false)?;
    let medium = volume.medium(&attached)?;
    let size = |nth: u64| SIZE + (nth << 20);
    let grow = |nth| {
        let size = size(nth).to_string();
        storctl(cluster, &["volume", "resize", volume.name, &size, "--no-wait"]).map(drop)
    };
    let grown = |nth| {
        wait::until(wait::LONG, "the device grows", || {
            Ok(size_of(&attached.device)? == size(nth))
        })
    };
    let engine_dies = || process::kill(volume.engine(CLIENT)?, &cluster.dir());

    let writer = Writer::start(&medium, OnLoss::Fail)?;
    writer.wait_for(50)?;
    cluster.hold_at(CLIENT, "nbd-to-grow", || grow(1), engine_dies)?;
    grown(1)?;
    writer.wait_for(50)?;
    cluster.hold_at(CLIENT, "nbd-growing", || grow(2), || cluster.kill(&[CLIENT]))?;
    cluster.start_again(&[CLIENT])?;
    grown(2)?;
    writer.wait_for(50)?;

    // The one moment in which requests may fail. Nothing hangs for good, and nothing that was acknowledged is lost.
    let writer = Writer::go_on(&medium, OnLoss::End, writer.stop()?)?;
    writer.wait_for(50)?;
    cluster.hold_at(CLIENT, "nbd-growing", || grow(3), engine_dies)?;
    grown(3)?;
    let mut history = writer.stop()?;
    volume.detach(CLIENT)?;
    let attached = volume.attach(CLIENT, "nbd", false)?;
    volume.holds(&volume.medium(&attached)?, &mut history)?;
    Driver::Nbd.leaves_nothing(volume, &attached.device)
}
