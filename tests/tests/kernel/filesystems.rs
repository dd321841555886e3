//! File systems on volumes as devices of a driver of the kernel.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, ensure};
use stor_api::objects::AttachmentSpec;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::filesystem::{FileSystem, Kind};
use stor_tests::volume::{self, Volume};
use stor_tests::wait;

use super::device::{Driver, NODES, of};
use super::thin::storctl;

/// xfs wants 300 MiB and more.
const FOR_A_FILE_SYSTEM: u64 = 5 * volume::SIZE;

/// Writes files into a tree, each synced, until told to stop. Returns how many.
fn keep_writing(tree: &Path, stop: &AtomicBool) -> anyhow::Result<u64> {
    let mut written = 0;
    while !stop.load(Ordering::Relaxed) {
        // The same few again and again: the tree must not be filled.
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

/// Makes the file system as large as its device, while it is mounted.
fn grow(kind: Kind, device: &str, tree: &Path) -> anyhow::Result<()> {
    match kind {
        Kind::Ext4 => run_ok("resize2fs", &[device]),
        Kind::Xfs => run_ok("xfs_growfs", &[tree.to_string_lossy()]),
    }
    .map(drop)
}

/// Whether devices of the driver learn a new size while they are there.
pub(crate) fn grows_online(driver: Driver) -> bool {
    driver == Driver::Nbd || stor_device::kernel_version::version() >= (6, 16)
}

/// A file system's life on a device: made, written to while device and volume grow, trimmed, in use when it is to be taken
/// away, and there again afterwards.
pub(crate) fn carries_file_systems(driver: Driver, cluster: &Cluster) -> anyhow::Result<()> {
    for (kind, name) in [(Kind::Ext4, "ext4"), (Kind::Xfs, "xfs")] {
        let volume = Volume::create(cluster, name, FOR_A_FILE_SYSTEM, &NODES)?;
        let device = first_choice(driver, cluster, volume)?;
        let disk = FileSystem::make(
            kind,
            Path::new(&device),
            cluster.scratch().join(format!("{name}.tree")),
        )?;
        let (kept, original) = (disk.tree().join("kept"), cluster.scratch().join("original"));
        run_ok("dd", &["if=/dev/urandom", &of(&original), "bs=1M", "count=24"])?;
        fs::copy(&original, &kept)?;
        let larger = 2 * FOR_A_FILE_SYSTEM;
        grow_under_load(driver, cluster, volume, &disk, kind, &device, larger)?;
        trim(volume, &disk)?;
        if kind == Kind::Ext4 {
            is_not_taken_from_its_users(driver, cluster, volume, &disk)?;
        } else {
            a_clone_is_mounted_beside_it(driver, cluster, volume, &original)?;
            disk.unmount()?;
            driver.leaves_nothing(volume, &device)?;
        }
        // Whatever it was before, it is large when it comes back, and so is the file system.
        let device = volume.attach(CLIENT, driver.transport(), false)?.device;
        ensure!(size_of(&device)? == larger);
        disk.check()?;
        disk.mount()?;
        grow(kind, &device, disk.tree())?;
        let room = rustix::fs::statvfs(disk.tree())?;
        let bytes = room.f_blocks * room.f_frsize;
        ensure!(bytes > FOR_A_FILE_SYSTEM, "{name} has {bytes} bytes");
        ensure!(
            fs::read(&kept)? == fs::read(&original)?,
            "{name}: the file is not what was written"
        );
        disk.unmount()?;
        disk.check()?;
        driver.leaves_nothing(volume, &device)?;
    }
    Ok(())
}

/// Of xfs, while that is mounted: the clone has the same id, and a log to replay.
fn a_clone_is_mounted_beside_it(
    driver: Driver,
    cluster: &Cluster,
    volume: Volume<'_>,
    original: &Path,
) -> anyhow::Result<()> {
    storctl(
        cluster,
        &["volume", "create", "clone", "--from-volume", volume.name],
    )?;
    let (clone, tree) = (Volume::of(cluster, "clone"), cluster.scratch().join("clone"));
    let device = clone.attach(CLIENT, driver.transport(), false)?.device;
    fs::create_dir(&tree)?;
    run_ok("mount", &["-o", "nouuid", &device, &tree.to_string_lossy()])?;
    run_ok(
        "cmp",
        &[tree.join("kept").to_string_lossy(), original.to_string_lossy()],
    )?;
    run_ok("umount", &[tree.to_string_lossy()])?;
    run_ok("xfs_repair", &["-n", &device])?;
    clone.detach(CLIENT)?;
    storctl(cluster, &["volume", "delete", "clone", "--yes"]).map(drop)
}

/// Attaches without naming a transport, where this driver is the first choice; the device is what it is said to be.
fn first_choice(driver: Driver, cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<String> {
    let first = Path::new("/dev/ublk-control").exists() == (driver == Driver::Ublk);
    let wish = AttachmentSpec {
        transport: (!first).then(|| driver.transport().to_owned()),
        ..volume::wish(CLIENT, "", false)
    };
    cluster.run(cluster.client().attach(volume.name, &wish))?;
    let attached = volume.wait_attached(CLIENT)?;
    ensure!(
        attached.transport == driver.transport() && attached.nbd_uri.is_empty(),
        "{attached:?}"
    );
    let (told, id) = (driver.devices()?, volume.shown()?.id);
    let ours = |told: &String| driver == Driver::Ublk || told.contains(&id);
    ensure!(told.len() == 1 && told.iter().all(ours), "{told:?}");
    ensure!(size_of(&attached.device)? == FOR_A_FILE_SYSTEM);
    Ok(attached.device)
}

/// Grows the volume and, where its device follows, the file system on it, while files are written.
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
        let load = scope.spawn(|| keep_writing(disk.tree(), &stop));
        let grown = grow_volume(driver, cluster, volume, device, larger).and_then(|online| {
            if online {
                grow(kind, device, disk.tree())
            } else {
                Ok(())
            }
        });
        stop.store(true, Ordering::Relaxed);
        let written = load.join().map_err(|_| anyhow::anyhow!("the load panicked"))?;
        let written = written.context("under load")?;
        println!("{kind:?}: {written} files written while it grew");
        grown
    })
}

/// Detaching tells who uses the device, and waits for him; everything he writes meanwhile is kept.
fn is_not_taken_from_its_users(
    driver: Driver,
    cluster: &Cluster,
    volume: Volume<'_>,
    disk: &FileSystem,
) -> anyhow::Result<()> {
    let (file, text) = (disk.tree().join("late"), "written while it is being detached");
    cluster.run(cluster.client().detach(volume.name, CLIENT, false))?;
    wait::that(wait::LONG, "it is told who uses the device", || {
        let attachments = volume.shown()?.attachments;
        let told = attachments.iter().any(|one| one.reason.contains("mounted on"));
        Ok(if told {
            Ok(())
        } else {
            Err(format!("{attachments:?}"))
        })
    })?;
    fs::write(&file, text)?;
    disk.unmount()?;
    wait::until(wait::LONG, "it is detached", || {
        Ok(volume.shown()?.attachments.is_empty())
    })?;
    ensure!(driver.devices()?.is_empty());
    let device = volume.attach(CLIENT, driver.transport(), false)?.device;
    disk.mount()?;
    let found = fs::read_to_string(&file)?;
    ensure!(found == text, "{found}");
    disk.unmount()?;

    // Somebody has a partition open, and has not claimed it.
    let node = fs::canonicalize(&device)?;
    run_ok("addpart", &[&node.display().to_string(), "1", "2048", "2048"])?;
    let open = fs::File::open(format!("{}p1", node.display()))?;
    cluster.run(cluster.client().detach(volume.name, CLIENT, false))?;
    let this = format!("(pid {})", std::process::id());
    wait::that(wait::LONG, "it is told who has a partition open", || {
        let attachments = volume.shown()?.attachments;
        let told = attachments.iter().any(|one| one.reason.contains(&this));
        Ok(if told {
            Ok(())
        } else {
            Err(format!("{attachments:?}"))
        })
    })?;
    drop(open);
    wait::until(wait::LONG, "it is detached", || {
        Ok(volume.shown()?.attachments.is_empty())
    })?;
    ensure!(driver.devices()?.is_empty());
    Ok(())
}

/// Whether the device has grown with the volume; if not, it is said why.
fn grow_volume(
    driver: Driver,
    cluster: &Cluster,
    volume: Volume<'_>,
    device: &str,
    size: u64,
) -> anyhow::Result<bool> {
    let name = volume.shown()?.name;
    let (status, _, why) = cluster.storctl(&["volume", "resize", &name, &size.to_string()])?;
    ensure!(status == 0, "{why}");
    if grows_online(driver) {
        wait::until(wait::LONG, "the device grows", || Ok(size_of(device)? == size))?;
        return Ok(true);
    }
    wait::that(wait::LONG, "it is told that the device does not grow", || {
        let reason = volume.attachment(CLIENT)?.reason;
        Ok(if reason.contains("attached anew") {
            Ok(())
        } else {
            Err(reason)
        })
    })?;
    ensure!(size_of(device)? < size);
    Ok(false)
}

/// Bytes that each copy takes on its node's disk.
fn used(volume: Volume<'_>) -> anyhow::Result<Vec<u64>> {
    let of = |node: &&str| Ok(fs::metadata(volume.files(node)?.0)?.blocks() * 512);
    NODES.iter().map(of).collect()
}

/// What a file took is given back by every copy when it is gone.
fn trim(volume: Volume<'_>, disk: &FileSystem) -> anyhow::Result<()> {
    const FILE: u64 = 64 << 20;
    let file = disk.tree().join("file");
    run_ok(
        "dd",
        &["if=/dev/urandom", &of(&file), "bs=1M", "count=64", "conv=fsync"],
    )?;
    // And what was written before. A replica that has left the set for being slow gives nothing back before it is in again.
    run_ok("sync", &["-f", &disk.tree().to_string_lossy()])?;
    volume.wait_in_sync()?;
    let full = used(volume)?;
    ensure!(full.iter().all(|bytes| *bytes >= FILE), "{full:?}");
    fs::remove_file(&file)?;
    // What was freed is committed then, or there is nothing to trim.
    disk.unmount()?;
    disk.mount()?;
    run_ok("fstrim", &[disk.tree().to_string_lossy()])?;
    let trimmed = used(volume)?;
    println!("the copies took {full:?} bytes, and {trimmed:?} after the trim");
    let gave = full
        .iter()
        .zip(&trimmed)
        .all(|(full, trimmed)| trimmed + FILE * 9 / 10 <= *full);
    ensure!(gave, "trimmed from {full:?} to {trimmed:?}");
    Ok(())
}
