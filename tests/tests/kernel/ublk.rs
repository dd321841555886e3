//! Tests of volumes attached as ublk devices. They need a kernel with the ublk driver: `tests/kernels/build
//! uml-6.12`.

use std::path::Path;

use anyhow::ensure;
use stor_api::calls;
use stor_api::objects::AttachmentSpec;
use stor_device::ublk::Control;
use stor_tests::clients::run_ok;
use stor_tests::cluster::CLIENT;
use stor_tests::volume::{self, Volume};
use stor_tests::wait;

use super::device::{self, Driver};
use super::{device_io, filesystems};
use crate::catalogue::restored::check_adoption_in_use;

/// An agent that is killed while it removes a device leaves the device in the stopped state.
#[test]
fn stopped_device_is_recreated_with_new_engine() -> anyhow::Result<()> {
    let test = "ublk::stopped_device_is_recreated_with_new_engine";
    Driver::Ublk.with(test, |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let before = volume.attach(CLIENT, "ublk", false)?;
        let write = |of: &str| run_ok("dd", &["if=/dev/urandom", of, "bs=1M", "count=4", "oflag=direct"]);
        let of = format!("of={}", before.device);
        write(&of)?;
        cluster.kill(&[CLIENT])?;
        let numbers = stor_device::ublk::indexes()?;
        let [index] = numbers.as_slice() else {
            anyhow::bail!("expected exactly one ublk device, found {numbers:?}");
        };
        Control::open()?.stop(*index)?;
        ensure!(!Path::new(&format!("/sys/block/ublkb{index}")).exists());
        cluster.start_again(&[CLIENT])?;
        wait::that(wait::LONG, "a new engine serves a new device", || {
            let now = volume.wait_attached(CLIENT)?;
            Ok(if now.epoch > before.epoch && now.device == before.device {
                Ok(())
            } else {
                Err(format!("{now:?}"))
            })
        })?;
        write(&of)?;
        // If the agent restarted the stopped device, the device would exist briefly and fail all I/O.
        let kernel_log = run_ok("dmesg", &[] as &[&str])?;
        ensure!(!kernel_log.contains("I/O error, dev ublkb"), "{kernel_log}");
        Driver::Ublk.detach_and_verify(volume, &before.device)
    })
}

#[test]
fn file_systems_work_and_detach_cleans_up() -> anyhow::Result<()> {
    Driver::Ublk.with("ublk::file_systems_work_and_detach_cleans_up", |cluster| {
        filesystems::check_file_systems(Driver::Ublk, cluster)
    })
}

#[test]
fn io_continues_when_engine_and_agent_are_killed() -> anyhow::Result<()> {
    let test = "ublk::io_continues_when_engine_and_agent_are_killed";
    Driver::Ublk.with(test, |cluster| {
        device::check_survives_engine_and_agent_crashes(Driver::Ublk, cluster)
    })
}

#[test]
fn io_continues_when_an_engine_dies_before_its_connection() -> anyhow::Result<()> {
    let test = "ublk::io_continues_when_an_engine_dies_before_its_connection";
    device::check_engine_crash_before_connection(Driver::Ublk, test)
}

#[test]
fn io_continues_across_an_engine_handover() -> anyhow::Result<()> {
    Driver::Ublk.with("ublk::io_continues_across_an_engine_handover", |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        crate::attachments::handover::check_upgrade_and_rollback(cluster, volume, "ublk")
    })
}

#[test]
fn agent_crash_at_any_step_leaves_at_most_one_device() -> anyhow::Result<()> {
    let test = "ublk::agent_crash_at_any_step_leaves_at_most_one_device";
    device::check_agent_crash_at_each_step(Driver::Ublk, test)
}

#[test]
fn engine_failure_zeroing_and_read_only_attach_are_handled() -> anyhow::Result<()> {
    Driver::Ublk.with(
        "ublk::engine_failure_zeroing_and_read_only_attach_are_handled",
        |cluster| {
            device_io::check_small_sectors(Driver::Ublk, cluster)?;
            device_io::check_failure_zeroing_and_read_only(Driver::Ublk, cluster)
        },
    )
}

#[test]
fn encrypted_device_with_small_sectors_survives_an_engine_crash() -> anyhow::Result<()> {
    let test = "ublk::encrypted_device_with_small_sectors_survives_an_engine_crash";
    Driver::Ublk.with(test, |cluster| {
        crate::encryption::devices::check_device(cluster, "ublk")
    })
}

#[test]
fn default_device_grows_while_attached() -> anyhow::Result<()> {
    Driver::Ublk.with("ublk::default_device_grows_while_attached", |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let spec = AttachmentSpec {
            transport: None,
            ..volume::attachment_spec(CLIENT, "", false)
        };
        cluster.run(cluster.client().send(calls::attach(volume.name, &spec)))?;
        let attached = volume.wait_attached(CLIENT)?;
        ensure!(
            attached.transport == "nbd" || Control::open()?.can_resize(),
            "{attached:?}"
        );
        let size = 2 * volume::SIZE;
        cluster.storctl_line(&format!("volume resize db1 {size}"))?;
        wait::until(wait::LONG, "the device grows", || {
            Ok(filesystems::size_of(&attached.device)? == size)
        })?;
        volume.detach(CLIENT)
    })
}

#[test]
fn devices_in_use_see_no_error_at_an_adoption() -> anyhow::Result<()> {
    let test = "ublk::devices_in_use_see_no_error_at_an_adoption";
    Driver::Ublk.with(test, |cluster| check_adoption_in_use(cluster, "ublk"))
}
