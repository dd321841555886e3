//! File system tests on volumes attached as kernel block devices.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::objects::AttachmentSpec;
use stor_tests::clients::{run_ok, unmount};
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::filesystem::{FileSystem, Kind};
use stor_tests::volume::{self, Volume};
use stor_tests::wait;

use super::device::{Driver, NODES, dd_output};

/// XFS needs at least 300 MiB.
const FILE_SYSTEM_SIZE: u64 = 5 * volume::SIZE;

/// Writes and syncs files in `tree` until `stop` is set. Returns the number of files written.
fn keep_writing(tree: &Path, stop: &AtomicBool) -> anyhow::Result<u64> {
    let mut written = 0;
    while !stop.load(Ordering::Relaxed) {
        // Reuse a few file names, so that the file system does not fill up.
        let path = tree.join(format!("load{}", written % 8));
        let file = fs::File::create(&path)?;
        std::io::Write::write_all(&mut &file, &vec![u8::try_from(written % 251)?; 64 << 10])?;
        file.sync_all()?;
        written += 1;
    }
    Ok(written)
}

pub(crate) fn size_of(device: impl AsRef<Path>) -> anyhow::Result<u64> {
    let device = device.as_ref().to_string_lossy();
    Ok(run_ok("blockdev", &["--getsize64", &device])?.trim().parse()?)
}

/// Grows the mounted file system to the size of its device.
fn grow(kind: Kind, device: &str, tree: &Path) -> anyhow::Result<()> {
    match kind {
        Kind::Ext4 => run_ok("resize2fs", &[device]),
        Kind::Xfs => run_ok("xfs_growfs", &[tree.to_string_lossy()]),
    }
    .map(drop)
}

/// Whether the driver can resize an attached device.
pub(crate) fn grows_online(driver: Driver) -> bool {
    driver == Driver::Nbd || stor_device::kernel_version::version() >= (6, 16)
}

/// Tests the life cycle of a file system on a device: creation, writes during a resize, trim, a detach while
/// in use, and reattachment.
pub(crate) fn check_file_systems(driver: Driver, cluster: &Cluster) -> anyhow::Result<()> {
    for (kind, name) in [(Kind::Ext4, "ext4"), (Kind::Xfs, "xfs")] {
        let volume = Volume::create(cluster, name, FILE_SYSTEM_SIZE, &NODES)?;
        let device = attach_with_default_transport(driver, cluster, volume)?;
        let disk = FileSystem::create(
            kind,
            Path::new(&device),
            cluster.scratch().join(format!("{name}.tree")),
        )?;
        let (kept, original) = (
            disk.mount_point().join("kept"),
            cluster.scratch().join("original"),
        );
        run_ok(
            "dd",
            &["if=/dev/urandom", &dd_output(&original), "bs=1M", "count=24"],
        )?;
        fs::copy(&original, &kept)?;
        let larger = 2 * FILE_SYSTEM_SIZE;
        grow_under_load(driver, cluster, volume, &disk, kind, &device, larger)?;
        trim(volume, &disk)?;
        if kind == Kind::Ext4 {
            check_detach_waits_for_users(driver, cluster, volume, &disk)?;
        } else {
            check_clone_mounts_alongside(driver, cluster, volume, &original)?;
            disk.unmount()?;
            driver.detach_and_verify(volume, &device)?;
        }
        // After reattachment the device has the new size even without online resize, and the file system can
        // grow to it.
        let device = volume.attach(CLIENT, driver.transport(), false)?.device;
        ensure!(size_of(&device)? == larger);
        disk.check()?;
        disk.mount()?;
        grow(kind, &device, disk.mount_point())?;
        let stats = rustix::fs::statvfs(disk.mount_point())?;
        let bytes = stats.f_blocks * stats.f_frsize;
        ensure!(bytes > FILE_SYSTEM_SIZE, "{name} has {bytes} bytes");
        ensure!(
            fs::read(&kept)? == fs::read(&original)?,
            "{name}: the file differs from the written data"
        );
        disk.unmount()?;
        disk.check()?;
        driver.detach_and_verify(volume, &device)?;
    }
    Ok(())
}

/// Clones a mounted XFS volume and mounts the clone too. The clone has the same UUID and a log to replay.
fn check_clone_mounts_alongside(
    driver: Driver,
    cluster: &Cluster,
    volume: Volume<'_>,
    original: &Path,
) -> anyhow::Result<()> {
    cluster.storctl_ok(&["volume", "create", "clone", "--from-volume", volume.name])?;
    let (clone, tree) = (Volume::of(cluster, "clone"), cluster.scratch().join("clone"));
    let device = clone.attach(CLIENT, driver.transport(), false)?.device;
    fs::create_dir(&tree)?;
    run_ok("mount", &["-o", "nouuid", &device, &tree.to_string_lossy()])?;
    run_ok(
        "cmp",
        &[tree.join("kept").to_string_lossy(), original.to_string_lossy()],
    )?;
    unmount(device.as_ref(), &tree)?;
    run_ok("xfs_repair", &["-n", &device])?;
    clone.detach(CLIENT)?;
    cluster
        .storctl_ok(&["volume", "delete", "clone", "--yes"])
        .map(drop)
}

/// Attaches the volume, without naming a transport if this driver is the default, and checks that the device
/// matches the reported attachment.
fn attach_with_default_transport(
    driver: Driver,
    cluster: &Cluster,
    volume: Volume<'_>,
) -> anyhow::Result<String> {
    let node = cluster.run(cluster.client().node(CLIENT))?;
    let prefers_ublk = node
        .transports
        .iter()
        .any(|one| one.name == "ublk" && one.remedy.is_empty());
    let is_default = prefers_ublk == (driver == Driver::Ublk);
    let spec = AttachmentSpec {
        transport: (!is_default).then(|| driver.transport().to_owned()),
        ..volume::attachment_spec(CLIENT, "", false)
    };
    cluster.run(cluster.client().send(calls::attach(volume.name, &spec)))?;
    let attached = volume.wait_attached(CLIENT)?;
    ensure!(
        attached.transport == driver.transport() && attached.nbd_uri.is_empty(),
        "{attached:?}"
    );
    let (devices, id) = (driver.devices()?, volume.get()?.id);
    let ours = |devices: &String| driver == Driver::Ublk || devices.contains(&id);
    ensure!(devices.len() == 1 && devices.iter().all(ours), "{devices:?}");
    ensure!(size_of(&attached.device)? == FILE_SYSTEM_SIZE);
    Ok(attached.device)
}

/// Grows the volume while files are written, and also the file system if the device supports online resize.
pub(crate) fn grow_under_load(
    driver: Driver,
    cluster: &Cluster,
    volume: Volume<'_>,
    disk: &FileSystem,
    kind: Kind,
    device: &str,
    larger: u64,
) -> anyhow::Result<()> {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| keep_writing(disk.mount_point(), &stop));
        let grown = grow_volume(driver, cluster, volume, device, larger).and_then(|online| {
            if online {
                grow(kind, device, disk.mount_point())
            } else {
                Ok(())
            }
        });
        stop.store(true, Ordering::Relaxed);
        let written = load
            .join()
            .map_err(|_| anyhow::anyhow!("the load thread panicked"))?;
        let written = written.context("under load")?;
        println!("{kind:?}: {written} files written during the resize");
        grown
    })
}

/// Checks that a detach reports the device's users and waits for them, and that their writes in the meantime
/// are kept.
fn check_detach_waits_for_users(
    driver: Driver,
    cluster: &Cluster,
    volume: Volume<'_>,
    disk: &FileSystem,
) -> anyhow::Result<()> {
    let (file, text) = (
        disk.mount_point().join("late"),
        "written while it is being detached",
    );
    cluster.run(cluster.client().send(calls::detach(volume.name, CLIENT, false)))?;
    wait::that(wait::LONG, "the attachment reports the mount", || {
        let attachments = volume.get()?.attachments;
        let reported = attachments.iter().any(|one| one.reason.contains("mounted on"));
        Ok(if reported {
            Ok(())
        } else {
            Err(format!("{attachments:?}"))
        })
    })?;
    fs::write(&file, text)?;
    disk.unmount()?;
    wait::until(wait::LONG, "the volume is detached", || {
        Ok(volume.get()?.attachments.is_empty())
    })?;
    ensure!(driver.devices()?.is_empty());
    let device = volume.attach(CLIENT, driver.transport(), false)?.device;
    disk.mount()?;
    let found = fs::read_to_string(&file)?;
    ensure!(found == text, "{found}");
    disk.unmount()?;

    // A process has a partition open, but not exclusively.
    let node = fs::canonicalize(&device)?;
    run_ok("addpart", &[&node.display().to_string(), "1", "2048", "2048"])?;
    let open = fs::File::open(format!("{}p1", node.display()))?;
    cluster.run(cluster.client().send(calls::detach(volume.name, CLIENT, false)))?;
    let own_pid = format!("(pid {})", std::process::id());
    wait::that(
        wait::LONG,
        "the attachment reports the process that has a partition open",
        || {
            let attachments = volume.get()?.attachments;
            let reported = attachments.iter().any(|one| one.reason.contains(&own_pid));
            Ok(if reported {
                Ok(())
            } else {
                Err(format!("{attachments:?}"))
            })
        },
    )?;
    drop(open);
    wait::until(wait::LONG, "the volume is detached", || {
        Ok(volume.get()?.attachments.is_empty())
    })?;
    ensure!(driver.devices()?.is_empty());
    Ok(())
}

/// Resizes the volume and returns whether the device grew with it. If not, checks that the attachment reports
/// the reason.
fn grow_volume(
    driver: Driver,
    cluster: &Cluster,
    volume: Volume<'_>,
    device: &str,
    size: u64,
) -> anyhow::Result<bool> {
    let name = volume.get()?.name;
    let (status, _, stderr) = cluster.storctl(&["volume", "resize", &name, &size.to_string()])?;
    ensure!(status == 0, "{stderr}");
    if grows_online(driver) {
        wait::until(wait::LONG, "the device grows", || Ok(size_of(device)? == size))?;
        return Ok(true);
    }
    wait::that(
        wait::LONG,
        "the attachment reports that the device cannot grow",
        || {
            let reason = volume.attachment(CLIENT)?.reason;
            Ok(if reason.contains("until the volume is reattached") {
                Ok(())
            } else {
                Err(reason)
            })
        },
    )?;
    ensure!(size_of(device)? < size);
    Ok(false)
}

/// The bytes that each replica occupies on its node's disk.
fn allocated_bytes(volume: Volume<'_>) -> anyhow::Result<Vec<u64>> {
    let of = |node: &&str| Ok(fs::metadata(volume.files(node)?.0)?.blocks() * 512);
    NODES.iter().map(of).collect()
}

/// Checks that every replica releases the space of a deleted file after a trim.
fn trim(volume: Volume<'_>, disk: &FileSystem) -> anyhow::Result<()> {
    const FILE_BYTES: u64 = 64 << 20;
    let file = disk.mount_point().join("file");
    run_ok(
        "dd",
        &[
            "if=/dev/urandom",
            &dd_output(&file),
            "bs=1M",
            "count=64",
            "conv=fsync",
        ],
    )?;
    // Sync earlier writes too. A replica that was ejected for being slow releases no space until it is in
    // sync again.
    run_ok("sync", &["-f", &disk.mount_point().to_string_lossy()])?;
    volume.wait_in_sync()?;
    let full = allocated_bytes(volume)?;
    ensure!(full.iter().all(|bytes| *bytes >= FILE_BYTES), "{full:?}");
    fs::remove_file(&file)?;
    // Remount to commit the freed blocks; otherwise there is nothing to trim.
    disk.unmount()?;
    disk.mount()?;
    run_ok("fstrim", &[disk.mount_point().to_string_lossy()])?;
    let trimmed = allocated_bytes(volume)?;
    println!("the replicas used {full:?} bytes before the trim and {trimmed:?} after it");
    let released = full
        .iter()
        .zip(&trimmed)
        .all(|(full, trimmed)| trimmed + FILE_BYTES * 9 / 10 <= *full);
    ensure!(
        released,
        "the trim released too little: from {full:?} to {trimmed:?} bytes"
    );
    Ok(())
}
