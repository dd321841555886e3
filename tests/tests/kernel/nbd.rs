//! Volumes attached through the kernel's nbd driver.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::objects::AttachmentSpec;
use stor_device::nbddev::{self, Control, Device, NewDevice, Timeouts};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, skip, vm, wait};
use stor_transport::nbd::{Command, REQUEST_BYTES, parse_request, simple};
use uuid::Uuid;

use super::device::{self, Driver, run};
use super::{device_io, filesystems, growth};
use crate::catalogue::restored::check_adoption_in_use;

const VM_MEMORY_MIB: u32 = 1536;

/// The modprobe configuration file that prevents the drivers from loading.
const MODULE_BLOCKLIST: &str = "/etc/modprobe.d/stor-test.conf";

#[test]
fn missing_driver_is_reported_and_loaded_driver_supports_file_systems() -> anyhow::Result<()> {
    let test = "nbd::missing_driver_is_reported_and_loaded_driver_supports_file_systems";
    vm::inside(&Driver::Nbd.kernel(), test, VM_MEMORY_MIB, &[], || {
        if Path::new("/dev/nbd0").exists() {
            skip::skipped(test, "a kernel whose nbd is a module");
            return cluster::with(|cluster| {
                run(cluster, |cluster| {
                    filesystems::check_file_systems(Driver::Nbd, cluster)
                })
            });
        }
        fs::create_dir_all("/etc/modprobe.d")?;
        fs::write(
            MODULE_BLOCKLIST,
            "install nbd /bin/false\ninstall ublk_drv /bin/false\n",
        )?;
        cluster::with(|cluster| {
            run(cluster, |cluster| {
                check_without_driver(cluster)?;
                // The satellite loads the driver automatically if it can.
                fs::remove_file(MODULE_BLOCKLIST)?;
                cluster.kill(&[CLIENT])?;
                cluster.start_again(&[CLIENT])?;
                wait::until(wait::LONG, "the node has the driver", || {
                    let node = cluster.run(cluster.client().node(CLIENT))?;
                    Ok(node.transports.iter().any(|t| t.name == "nbd" && t.available))
                })?;
                filesystems::check_file_systems(Driver::Nbd, cluster)
            })
        })
    })
}

fn check_without_driver(cluster: &Cluster) -> anyhow::Result<()> {
    let node = cluster.run(cluster.client().node(CLIENT))?;
    let order: Vec<_> = node.transports.iter().map(|probe| probe.name.as_str()).collect();
    ensure!(order == ["ublk", "nbd", "fuse", "socket"], "{order:?}");
    let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1"])?;
    for (transport, remedy) in [("nbd", "modprobe nbd"), ("ublk", "modprobe ublk_drv")] {
        let spec = volume::attachment_spec(CLIENT, transport, false);
        let forced = cluster.run(cluster.client().send(calls::attach("db1", &spec)));
        let error = format!(
            "{:?}",
            forced.err().context("the attach succeeded without a driver")?
        );
        ensure!(error.contains(remedy), "{error}");
    }
    let any = AttachmentSpec {
        transport: None,
        ..volume::attachment_spec(CLIENT, "", false)
    };
    cluster.run(cluster.client().send(calls::attach("db1", &any)))?;
    ensure!(volume.wait_attached(CLIENT)?.transport == "socket");
    volume.detach(CLIENT)
}

/// Runs in a virtual machine because the flag needs `CAP_SYS_RESOURCE`, which containers often lack.
fn data_threads_are_io_flushers(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    /// `PF_MEMALLOC_NOIO` in the flags of a task.
    const NO_IO: u64 = 0x8_0000;
    let satellite = cluster.pid("s1").context("s1 is not running")?;
    let replica_thread = fs::read_dir(format!("/proc/{satellite}/task"))?
        .filter_map(|task| fs::read_to_string(task.ok()?.path().join("stat")).ok())
        .find(|stat| stat.contains("(replicas)"))
        .context("s1 has no replica thread")?;
    let engine = fs::read_to_string(format!("/proc/{}/stat", volume.engine(CLIENT)?))?;
    for stat in [replica_thread, engine] {
        let flags = stat
            .rsplit(')')
            .next()
            .and_then(|rest| rest.split_whitespace().nth(6));
        let flags: u64 = flags.context("a task has no flags")?.parse()?;
        ensure!(flags & NO_IO != 0, "not an I/O flusher: {stat}");
    }
    Ok(())
}

#[test]
fn discards_are_sent_in_small_requests_also_after_a_resize() -> anyhow::Result<()> {
    const GIB: u64 = 1 << 30;
    let test = "nbd::discards_are_sent_in_small_requests_also_after_a_resize";
    Driver::Nbd.with(test, |cluster| {
        let volume = Volume::create(cluster, "db1", GIB, &["s1"])?;
        let device = volume.attach(CLIENT, "nbd", false)?.device;
        data_threads_are_io_flushers(cluster, volume)?;
        let node = fs::canonicalize(&device)?;
        let name = node.file_name().context("the device has no name")?;
        let limit = Path::new("/sys/block").join(name).join("queue/discard_max_bytes");
        let is_limited = || anyhow::Ok(fs::read_to_string(&limit)?.trim().parse::<u64>()? == 32 << 20);
        ensure!(is_limited()?, "the discards of a new device are not limited");
        cluster.storctl_ok(&["volume", "resize", "db1", "2Gi"])?;
        wait::until(wait::LONG, "the device has grown and kept the limit", || {
            Ok(filesystems::size_of(&device)? == 2 * GIB && is_limited()?)
        })?;
        let of = format!("of={device}");
        run_ok(
            "dd",
            &[
                "if=/dev/urandom",
                &of,
                "bs=1M",
                "count=1",
                "seek=2047",
                "oflag=direct",
            ],
        )?;
        run_ok("blkdiscard", &["--force", &device])?;
        let skip = format!("{}:0", 2 * GIB - (1 << 20));
        run_ok("cmp", &["-n", "1048576", "-i", &skip, &device, "/dev/zero"])?;
        volume.detach(CLIENT)?;
        device_io::check_small_sectors(Driver::Nbd, cluster)
    })
}

#[test]
fn nbd_device_survives_engine_and_agent_crashes_without_io_error() -> anyhow::Result<()> {
    let test = "nbd::nbd_device_survives_engine_and_agent_crashes_without_io_error";
    Driver::Nbd.with(test, |cluster| {
        let foreign = ForeignDevice::connect("another program's")?;
        device::check_survives_engine_and_agent_crashes(Driver::Nbd, cluster)?;
        check_only_own_stale_device_is_removed(cluster)?;
        check_foreign_link_is_not_reported(cluster, &foreign)?;
        foreign.check_untouched()
    })
}

#[test]
fn nbd_device_survives_an_engine_that_dies_before_its_connection() -> anyhow::Result<()> {
    let test = "nbd::nbd_device_survives_an_engine_that_dies_before_its_connection";
    device::check_engine_crash_before_connection(Driver::Nbd, test)
}

#[test]
fn nbd_device_keeps_its_connections_across_an_engine_handover() -> anyhow::Result<()> {
    let test = "nbd::nbd_device_keeps_its_connections_across_an_engine_handover";
    Driver::Nbd.with(test, |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        crate::attachments::handover::check_upgrade_and_rollback(cluster, volume, "nbd")?;
        check_nothing_was_resent()
    })
}

#[test]
fn kernel_resends_nothing_to_an_engine_that_waits_for_its_replica() -> anyhow::Result<()> {
    /// Longer than two of the intervals at which the kernel looks at its requests.
    const PAUSE: Duration = Duration::from_secs(12);
    let test = "nbd::kernel_resends_nothing_to_an_engine_that_waits_for_its_replica";
    Driver::Nbd.with(test, |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1"])?;
        let attachment = volume.attach(CLIENT, "nbd", false)?;
        let medium = volume.medium(&attachment)?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(20)?;
        let satellite = cluster.pid("s1").context("s1 is not running")?;
        process::pause(satellite, &cluster.dir())?;
        thread::sleep(PAUSE);
        process::resume(satellite, &cluster.dir())?;
        writer.wait_for(20)?;
        check_nothing_was_resent()?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

fn check_nothing_was_resent() -> anyhow::Result<()> {
    let log = run_ok("dmesg", &["--kernel"])?;
    ensure!(
        !log.contains("Connection timed out"),
        "the kernel resent a request:\n{log}"
    );
    Ok(())
}

/// Checks that an agent removes a stale device that an earlier agent of its node left for a detached volume,
/// but not a device of another node on the same machine.
fn check_only_own_stale_device_is_removed(cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::of(cluster, "db1");
    volume.attach(CLIENT, "nbd", false)?;
    let ours = Driver::Nbd.devices()?.pop().context("no device")?;
    volume.detach(CLIENT)?;
    let stale = ours.replace(&volume.get()?.id, &Uuid::new_v4().to_string());
    let node = format!(":{CLIENT}:");
    ensure!(stale != ours && stale.contains(&node), "{ours}");
    let other_node_device = ForeignDevice::connect(&stale.replace(&node, ":k2:"))?;
    let _stale = ForeignDevice::connect(&stale)?;
    cluster.kill(&[CLIENT])?;
    cluster.start_again(&[CLIENT])?;
    wait::that(wait::LONG, "the stale device is removed", || {
        let devices = Driver::Nbd.devices()?;
        Ok(if devices.contains(&stale) {
            Err(format!("{devices:?}"))
        } else {
            Ok(())
        })
    })?;
    other_node_device.check_untouched()
}

/// Checks that a link with the volume's name that points to a foreign device is neither reported as the
/// volume's device nor replaced.
fn check_foreign_link_is_not_reported(cluster: &Cluster, foreign: &ForeignDevice) -> anyhow::Result<()> {
    let volume = Volume::of(cluster, "db1");
    let name = volume.attach(CLIENT, "nbd", false)?.device;
    volume.detach(CLIENT)?;
    symlink(foreign.device.path(), &name)?;
    cluster.run(cluster.client().send(calls::attach(
        "db1",
        &volume::attachment_spec(CLIENT, "nbd", false),
    )))?;
    wait::that(wait::LONG, "the attachment reports the conflicting link", || {
        let now = volume.attachment(CLIENT)?;
        ensure!(now.device.is_empty(), "{now:?}");
        let reported = now.reason.contains("does not belong to this volume");
        Ok(if reported { Ok(()) } else { Err(now.reason) })
    })?;
    ensure!(fs::read_link(&name)? == foreign.device.path());
    fs::remove_file(&name)?;
    ensure!(volume.wait_attached(CLIENT)?.device == name);
    volume.detach(CLIENT)
}

/// An nbd device that Stor did not create, served from this process's memory. Dropping the value disconnects
/// it.
struct ForeignDevice {
    device: Device,
    written: Vec<u8>,
}

impl ForeignDevice {
    const SIZE: u64 = 1 << 20;

    /// Creates the device. `backend` is the string that identifies its owner.
    fn connect(backend: &str) -> anyhow::Result<Self> {
        let (kernel_socket, server_socket) = UnixStream::pair()?;
        thread::spawn(move || serve(server_socket));
        let new = NewDevice {
            size: Self::SIZE,
            block_size: 4096,
            // Only reads and writes are supported.
            flags: 1,
            timeouts: Timeouts {
                request: Some(wait::LONG),
                reconnect: wait::LONG,
            },
            backend,
        };
        let index = Control::open()?.connect(&new, &[kernel_socket.as_fd()])?;
        let device = Self::find(index)?;
        ensure!(device.backend == backend, "{device:?}");
        let written = Uuid::new_v4().as_bytes().repeat(256);
        File::options()
            .write(true)
            .open(device.path())?
            .write_all(&written)?;
        Ok(Self { device, written })
    }

    fn find(index: u32) -> anyhow::Result<Device> {
        let found = nbddev::devices()?
            .into_iter()
            .find(|device| device.index == index);
        found.with_context(|| format!("nbd{index} no longer exists"))
    }

    fn check_untouched(&self) -> anyhow::Result<()> {
        let now = Self::find(self.device.index)?;
        ensure!(now == self.device, "{:?} became {now:?}", self.device);
        let mut read = vec![0; self.written.len()];
        File::open(now.path())?.read_exact(&mut read)?;
        ensure!(read == self.written, "the data on {now:?} has changed");
        Ok(())
    }
}

impl Drop for ForeignDevice {
    fn drop(&mut self) {
        // The device may already be gone, because the test expects the agent to remove one of them.
        if Self::find(self.device.index).is_ok_and(|now| now == self.device) {
            let done = Control::open().and_then(|mut control| control.disconnect(self.device.index));
            println!("disconnected {:?}: {done:?}", self.device);
        }
    }
}

/// Serves the kernel's requests until it disconnects.
fn serve(mut kernel: UnixStream) -> anyhow::Result<()> {
    let mut content = vec![0; usize::try_from(ForeignDevice::SIZE)?];
    loop {
        let mut header = [0; REQUEST_BYTES];
        kernel.read_exact(&mut header)?;
        let request = parse_request(&header)?;
        let from = usize::try_from(request.offset)?;
        let range = from..from + usize::try_from(request.length)?;
        let part = content
            .get_mut(range)
            .context("the request is beyond the end of the device")?;
        match request.command {
            Command::Disconnect => return Ok(()),
            Command::Write => kernel.read_exact(part)?,
            _ => {}
        }
        kernel.write_all(&simple(request.cookie, None))?;
        if let Command::Read { .. } = request.command {
            kernel.write_all(part)?;
        }
    }
}

#[test]
fn agent_crash_at_any_step_leaks_no_nbd_device() -> anyhow::Result<()> {
    let test = "nbd::agent_crash_at_any_step_leaks_no_nbd_device";
    device::check_agent_crash_at_each_step(Driver::Nbd, test)
}

#[test]
fn nbd_device_handles_errors_zeroing_read_only_and_resize_crashes() -> anyhow::Result<()> {
    Driver::Nbd.with(
        "nbd::nbd_device_handles_errors_zeroing_read_only_and_resize_crashes",
        |cluster| {
            device_io::check_failure_zeroing_and_read_only(Driver::Nbd, cluster)?;
            growth::check_resize_survives_crashes(cluster)
        },
    )
}

#[test]
fn devices_in_use_see_no_error_at_an_adoption() -> anyhow::Result<()> {
    let test = "nbd::devices_in_use_see_no_error_at_an_adoption";
    Driver::Nbd.with(test, |cluster| check_adoption_in_use(cluster, "nbd"))
}
