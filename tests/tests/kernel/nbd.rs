//! Volumes as devices of the kernel's nbd driver.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;

use anyhow::{Context as _, ensure};
use stor_api::objects::AttachmentSpec;
use stor_device::nbddev::{self, Control, Device, NewDevice, Waits};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::volume::{self, Volume};
use stor_tests::{skip, vm, wait};
use stor_transport::nbd::{Command, REQUEST_BYTES, parse_request, simple};
use uuid::Uuid;

use super::device::{self, Driver, run};
use super::thin::storctl;
use super::{filesystems, growth, uses};

const MEMORY: u32 = 1536;

/// Keeps modules from being loaded.
const KEPT_OUT: &str = "/etc/modprobe.d/stor-test.conf";

#[test]
fn without_the_driver_the_remedy_is_told_and_with_it_file_systems_live_on_it() -> anyhow::Result<()> {
    let test = "nbd::without_the_driver_the_remedy_is_told_and_with_it_file_systems_live_on_it";
    vm::inside(&Driver::Nbd.kernel(), test, MEMORY, &[], || {
        if Path::new("/dev/nbd0").exists() {
            skip::skipped(test, "a kernel whose nbd is a module");
            return cluster::with(|cluster| {
                run(cluster, |cluster| {
                    filesystems::carries_file_systems(Driver::Nbd, cluster)
                })
            });
        }
        fs::create_dir_all("/etc/modprobe.d")?;
        fs::write(KEPT_OUT, "install nbd /bin/false\ninstall ublk_drv /bin/false\n")?;
        cluster::with(|cluster| {
            run(cluster, |cluster| {
                without_the_driver(cluster)?;
                // The satellite loads it by itself, where it can.
                fs::remove_file(KEPT_OUT)?;
                cluster.kill(&[CLIENT])?;
                cluster.start_again(&[CLIENT])?;
                wait::until(wait::LONG, "the node has the driver", || {
                    let node = cluster.run(cluster.client().node(CLIENT))?;
                    Ok(node.transports.iter().any(|t| t.name == "nbd" && t.available))
                })?;
                filesystems::carries_file_systems(Driver::Nbd, cluster)
            })
        })
    })
}

fn without_the_driver(cluster: &Cluster) -> anyhow::Result<()> {
    let node = cluster.run(cluster.client().node(CLIENT))?;
    let order: Vec<_> = node.transports.iter().map(|probe| probe.name.as_str()).collect();
    ensure!(order == ["ublk", "nbd", "fuse", "socket"], "{order:?}");
    let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1"])?;
    for (transport, remedy) in [("nbd", "modprobe nbd"), ("ublk", "modprobe ublk_drv")] {
        let wish = volume::wish(CLIENT, transport, false);
        let forced = cluster.run(cluster.client().attach("db1", &wish));
        let refused = format!("{:?}", forced.err().context("attached without a driver")?);
        ensure!(refused.contains(remedy), "{refused}");
    }
    let any = AttachmentSpec {
        transport: None,
        ..volume::wish(CLIENT, "", false)
    };
    cluster.run(cluster.client().attach("db1", &any))?;
    ensure!(volume.wait_attached(CLIENT)?.transport == "socket");
    volume.detach(CLIENT)
}

/// Runs in a virtual machine because the flag needs `CAP_SYS_RESOURCE`, which containers often lack.
fn data_threads_are_io_flushers(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    /// `PF_MEMALLOC_NOIO` in the flags of a task.
    const NO_IO: u64 = 0x8_0000;
    let satellite = cluster.pid("s1").context("s1 does not run")?;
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
        storctl(cluster, &["volume", "resize", "db1", "2Gi"])?;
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
        volume.detach(CLIENT)
    })
}

#[test]
fn it_goes_on_without_an_error_when_engine_and_agent_are_killed() -> anyhow::Result<()> {
    let test = "nbd::it_goes_on_without_an_error_when_engine_and_agent_are_killed";
    Driver::Nbd.with(test, |cluster| {
        let theirs = Foreign::connect("another program's")?;
        device::outlives_engine_and_agent(Driver::Nbd, cluster)?;
        only_what_this_node_has_left_goes(cluster)?;
        a_name_that_leads_elsewhere_is_not_told(cluster, &theirs)?;
        theirs.is_untouched()
    })
}

/// An agent takes down what an earlier one of its node has left, of a volume that is not attached; of another node of the
/// same machine it takes nothing.
fn only_what_this_node_has_left_goes(cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::of(cluster, "db1");
    volume.attach(CLIENT, "nbd", false)?;
    let ours = Driver::Nbd.devices()?.pop().context("no device")?;
    volume.detach(CLIENT)?;
    let left = ours.replace(&volume.shown()?.id, &Uuid::new_v4().to_string());
    let node = format!(":{CLIENT}:");
    ensure!(left != ours && left.contains(&node), "{ours}");
    let of_another = Foreign::connect(&left.replace(&node, ":k2:"))?;
    let _left = Foreign::connect(&left)?;
    cluster.kill(&[CLIENT])?;
    cluster.start_again(&[CLIENT])?;
    wait::that(wait::LONG, "what was left is taken down", || {
        let there = Driver::Nbd.devices()?;
        Ok(if there.contains(&left) {
            Err(format!("{there:?}"))
        } else {
            Ok(())
        })
    })?;
    of_another.is_untouched()
}

/// Nobody is sent to another's device that is found under the volume's name, and that name is not taken from it.
fn a_name_that_leads_elsewhere_is_not_told(cluster: &Cluster, theirs: &Foreign) -> anyhow::Result<()> {
    let volume = Volume::of(cluster, "db1");
    let name = volume.attach(CLIENT, "nbd", false)?.device;
    volume.detach(CLIENT)?;
    symlink(theirs.device.path(), &name)?;
    cluster.run(
        cluster
            .client()
            .attach("db1", &volume::wish(CLIENT, "nbd", false)),
    )?;
    wait::that(wait::LONG, "it is told what is in the way", || {
        let now = volume.attachment(CLIENT)?;
        ensure!(now.device.is_empty(), "{now:?}");
        let told = now.reason.contains("is not this volume's");
        Ok(if told { Ok(()) } else { Err(now.reason) })
    })?;
    ensure!(fs::read_link(&name)? == theirs.device.path());
    fs::remove_file(&name)?;
    ensure!(volume.wait_attached(CLIENT)?.device == name);
    volume.detach(CLIENT)
}

/// A device that Stor did not make, served by this process from its memory. It is taken down at the end.
struct Foreign {
    device: Device,
    written: Vec<u8>,
}

impl Foreign {
    const SIZE: u64 = 1 << 20;

    /// `backend`: who it says it is of.
    fn connect(backend: &str) -> anyhow::Result<Self> {
        let (kernels, ours) = UnixStream::pair()?;
        thread::spawn(move || serve(ours));
        let new = NewDevice {
            size: Self::SIZE,
            block_size: 4096,
            // Nothing but reads and writes.
            flags: 1,
            waits: Waits {
                timeout: wait::LONG,
                patience: wait::LONG,
            },
            backend,
        };
        let index = Control::open()?.connect(&new, &[kernels.as_fd()])?;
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
        found.with_context(|| format!("nbd{index} is gone"))
    }

    fn is_untouched(&self) -> anyhow::Result<()> {
        let now = Self::find(self.device.index)?;
        ensure!(now == self.device, "{:?} became {now:?}", self.device);
        let mut read = vec![0; self.written.len()];
        File::open(now.path())?.read_exact(&mut read)?;
        ensure!(read == self.written, "something else is on {now:?}");
        Ok(())
    }
}

impl Drop for Foreign {
    fn drop(&mut self) {
        // It may be gone: that is what one of them is for.
        if Self::find(self.device.index).is_ok_and(|now| now == self.device) {
            let done = Control::open().and_then(|mut control| control.disconnect(self.device.index));
            println!("{:?} taken down: {done:?}", self.device);
        }
    }
}

/// Answers the kernel until it has no more to ask.
fn serve(mut kernel: UnixStream) -> anyhow::Result<()> {
    let mut content = vec![0; usize::try_from(Foreign::SIZE)?];
    loop {
        let mut head = [0; REQUEST_BYTES];
        kernel.read_exact(&mut head)?;
        let request = parse_request(&head)?;
        let from = usize::try_from(request.offset)?;
        let range = from..from + usize::try_from(request.length)?;
        let part = content.get_mut(range).context("beyond the end")?;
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
fn an_agent_killed_at_any_step_leaves_one_device_or_none() -> anyhow::Result<()> {
    let test = "nbd::an_agent_killed_at_any_step_leaves_one_device_or_none";
    device::is_one_or_none_wherever_the_agent_dies(Driver::Nbd, test)
}

#[test]
fn it_fails_is_zeroed_is_only_read_and_grows_whoever_dies() -> anyhow::Result<()> {
    Driver::Nbd.with(
        "nbd::it_fails_is_zeroed_is_only_read_and_grows_whoever_dies",
        |cluster| {
            uses::it_fails_is_zeroed_and_only_read(Driver::Nbd, cluster)?;
            growth::goes_on_whoever_dies(cluster)
        },
    )
}
