//! Power cycling of machines that each run a storage node and a controller, in the order that users try
//! first.

use std::time::Duration;

use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::files::FileWriter;
use stor_tests::filesystem::{FileSystem, Kind};
use stor_tests::skip;
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};

/// Number of acknowledged writes that shows that I/O continues.
const PROGRESS_WRITES: u64 = 200;

/// The daemons that run on machine `number`.
fn machine(number: u8) -> [String; 2] {
    [format!("s{number}"), format!("c{number}")]
}

fn power_off(cluster: &Cluster, machines: &[u8]) -> anyhow::Result<()> {
    let names: Vec<String> = machines.iter().copied().flat_map(machine).collect();
    cluster.kill(&names.iter().map(String::as_str).collect::<Vec<_>>())
}

fn power_on(cluster: &Cluster, machines: &[u8]) -> anyhow::Result<()> {
    let names: Vec<String> = machines.iter().copied().flat_map(machine).collect();
    cluster.start_again(&names.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Powers off machine `first` and then machine 3, and checks that I/O continues. Then powers both on and
/// checks that the volume recovers.
fn power_cycle_two_machines(
    cluster: &Cluster,
    volume: Volume<'_>,
    writer: &Writer,
    first: u8,
) -> anyhow::Result<()> {
    power_off(cluster, &[first])?;
    writer.wait_for(PROGRESS_WRITES)?;
    println!("s{first} off: longest wait {:?}", writer.max_latency());
    volume.wait_membership(&format!("s{first}"), false)?;
    power_off(cluster, &[3])?;
    // One of three controllers remains. There is no quorum, but the in-sync set does not need to change.
    writer.wait_for(PROGRESS_WRITES)?;
    println!("s{first} and s3 off: longest wait {:?}", writer.max_latency());
    power_on(cluster, &[first, 3])?;
    writer.wait_for(PROGRESS_WRITES)?;
    volume.wait_in_sync()?;
    writer.wait_for(PROGRESS_WRITES)?;
    println!("both on and in sync: longest wait {:?}", writer.max_latency());
    Ok(())
}

/// A file system that is in use throughout the test, on the device of its own volume.
struct Mounted<'a> {
    volume: Volume<'a>,
    disk: FileSystem,
    files: FileWriter,
}

impl<'a> Mounted<'a> {
    fn begin(cluster: &'a Cluster, name: &'a str) -> anyhow::Result<Option<Self>> {
        if let Some(missing) = skip::missing_transport(cluster, CLIENT, "fuse")? {
            skip::skipped("a file system during power cycles", &missing);
            return Ok(None);
        }
        let volume = Volume::create(cluster, name, volume::SIZE, &["s1", "s2"])?;
        let device = volume.attach(CLIENT, "fuse", false)?.device;
        let disk = FileSystem::create(Kind::Ext4, device.as_ref(), cluster.scratch().join("tree"))?;
        let files = FileWriter::start(disk.mount_point())?;
        Ok(Some(Self { volume, disk, files }))
    }

    fn verify_and_detach(self) -> anyhow::Result<()> {
        self.files.wait_for(PROGRESS_WRITES / 10)?;
        let synced = self.files.stop()?;
        println!("{synced:?} on ext4");
        // Remount, so that the files are read from the disk and not from the page cache.
        self.disk.unmount()?;
        self.disk.check()?;
        self.disk.mount()?;
        synced.verify(self.disk.mount_point())?;
        self.disk.unmount()?;
        self.volume.detach(CLIENT)?;
        self.volume.check_replicas_identical()
    }
}

#[test]
fn io_survives_power_cycles_of_single_and_all_machines() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        // Use a unique name: all clusters on a machine share one device directory.
        let name = format!("p{}", std::process::id());
        let mounted = Mounted::begin(cluster, &name)?;
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(PROGRESS_WRITES)?;

        power_cycle_two_machines(cluster, volume, &writer, 2)?;
        power_cycle_two_machines(cluster, volume, &writer, 1)?;

        power_off(cluster, &[1, 2, 3])?;
        // Wait for responses that were in flight when the power failed.
        std::thread::sleep(Duration::from_secs(1));
        writer.check_suspended(Duration::from_secs(4))?;
        power_on(cluster, &[1, 2, 3])?;
        writer.wait_for(PROGRESS_WRITES)?;
        println!("all off and on: longest wait {:?}", writer.max_latency());
        volume.wait_in_sync()?;
        writer.wait_for(PROGRESS_WRITES)?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)?;
        mounted.map_or(Ok(()), Mounted::verify_and_detach)?;
        cluster.wait_healthy()
    })
}
