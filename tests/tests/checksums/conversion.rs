//! The setting, and the conversion of existing volumes.

use anyhow::ensure;
use stor_api::objects::ChecksumState;
use stor_tests::cluster::{self, CLIENT};
use stor_tests::volume::{self, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::{BOTH, SIZE, SLOTS, flip, table, wait_clean, with_damage};
use crate::backups::Target;

#[test]
fn setting_comes_from_the_request_the_class_or_the_source() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        cluster.storctl_line("class create plain --checksums off")?;
        for (name, options, state) in [
            ("a", "8Mi", ChecksumState::On),
            ("b", "8Mi --class plain", ChecksumState::Off),
            ("c", "8Mi --class plain --checksums on", ChecksumState::On),
            ("d", "--from-volume a", ChecksumState::On),
            ("e", "--from-volume b", ChecksumState::Off),
        ] {
            cluster.storctl_line(&format!("volume create {name} {options}"))?;
            Volume::of(cluster, name).wait_checksums("has its setting", |status| status.state == state)?;
        }
        ensure!(
            cluster
                .storctl_exits("volume create a 8Mi --checksums off", 4)?
                .contains("checksums are on")
        );

        let (image, target) = (cluster.scratch().join("image"), Target::directory()?);
        std::fs::write(&image, [1; 4096])?;
        target.add_to(cluster)?;
        let image = image.display();
        for (line, name, state) in [
            (&*format!("volume import f {image}"), "f", ChecksumState::On),
            (
                &format!("volume import g {image} --class plain"),
                "g",
                ChecksumState::Off,
            ),
            (
                &format!("volume import h {image} --checksums off"),
                "h",
                ChecksumState::Off,
            ),
            ("backup create h@off", "h", ChecksumState::Off),
            ("backup restore h@off --as i", "i", ChecksumState::On),
            (
                "backup restore h@off --as j --class plain",
                "j",
                ChecksumState::Off,
            ),
            ("volume set a --class plain", "a", ChecksumState::On),
            ("volume set h --checksums on --wait", "h", ChecksumState::On),
            // The snapshot has no checksums, so its data is converted.
            ("volume create k --from-snapshot h@off", "k", ChecksumState::On),
            ("snapshot rollback h@off --yes", "h", ChecksumState::On),
        ] {
            cluster.storctl_line(line)?;
            Volume::of(cluster, name).wait_checksums(line, |status| status.state == state)?;
        }
        Ok(())
    })
}

#[test]
fn attached_volume_is_converted_back_and_forth_under_load() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::without_checksums(cluster, "db1", volume::SIZE, &BOTH)?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        for setting in ["on", "off", "on"] {
            writer.wait_for(300)?;
            cluster.storctl_line(&format!("volume set db1 --checksums {setting} --wait"))?;
        }
        volume.check_scrub_is_clean()?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)?;
        table::check(volume)
    })
}

#[test]
fn detached_conversion_waits_for_an_absent_replica_and_for_a_mismatch() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::without_checksums(cluster, "db1", SIZE, &BOTH)?;
        let history = volume.fill_and_detach(SLOTS)?;
        wait_clean(volume)?;
        cluster.terminate("s2")?;
        cluster.wait_node("s2", stor_api::objects::NodeState::Offline)?;
        flip(&volume.files("s2")?.0, 50)?;
        cluster.storctl_line("volume set db1 --checksums on")?;
        volume.wait_checksums("waits for s2", |status| {
            status.reason.contains("node s2 is offline")
        })?;
        cluster.start_again(&["s2"])?;
        volume.wait_checksums("waits for a choice", |status| status.reason.contains("--prefer"))?;
        cluster.storctl_line("volume scrub db1 --prefer s1 --yes --wait")?;
        cluster.storctl_line("volume set db1 --checksums on --wait")?;
        wait::until(wait::LONG, "the engine has exited", || {
            Ok(volume.engines("s1")?.is_empty() && volume.engines("s2")?.is_empty())
        })?;
        volume.verify_replicas(&history)?;
        table::check(volume)
    })
}
