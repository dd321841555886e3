//! LVM thin pools on the VM's own disks: creation, use, exhaustion, interrupted operations and deletion.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::Path;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::client::{Error, Filter};
use stor_api::objects::{Pool, PoolSpec, PoolState};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{self, CLIENT, Cluster, STORAGE};
use stor_tests::medium::VolumeHandle;
use stor_tests::vm::{self, Kernel};
use stor_tests::volume::Volume;
use stor_tests::{skip, wait};

use super::device::run;
use super::{thin_repair, thin_steps};

pub(crate) const VM_MEMORY_MIB: u32 = 1280;
pub(crate) const MIB: u64 = 1 << 20;
/// The name of the pool in these tests.
pub(crate) const POOL: &str = "thin";
/// The node, disk and thin pool of each pool. The volume groups differ because all nodes share one LVM
/// instance.
pub(crate) const FIRST: PoolLocation = PoolLocation("s1", Disk::B, "vga/thin");
pub(crate) const SECOND: PoolLocation = PoolLocation("s2", Disk::C, "vgb/thin");

/// The VM's empty disks, in the order in which they were requested.
#[derive(Clone, Copy)]
pub(crate) enum Disk {
    B,
    C,
    D,
    E,
}

impl Disk {
    /// The kernel's path for the disk, which `disk list` also shows.
    pub(crate) fn path(self) -> &'static str {
        let (user_mode, virtio) = match self {
            Self::B => ("/dev/ubdb", "/dev/vdb"),
            Self::C => ("/dev/ubdc", "/dev/vdc"),
            Self::D => ("/dev/ubdd", "/dev/vdd"),
            Self::E => ("/dev/ubde", "/dev/vde"),
        };
        if Path::new(user_mode).is_symlink() {
            virtio
        } else {
            user_mode
        }
    }
}

/// The location of a pool: node, disk, and thin pool as `GROUP/NAME`.
#[derive(Clone, Copy)]
pub(crate) struct PoolLocation(pub(crate) &'static str, pub(crate) Disk, pub(crate) &'static str);

impl PoolLocation {
    pub(crate) fn group(self) -> &'static str {
        self.2.split('/').next().unwrap_or_default()
    }
}

/// Runs a test in a virtual machine with empty disks of the given sizes.
pub(crate) fn with(
    test: &str,
    disks: &[u64],
    prepare: impl FnOnce() -> anyhow::Result<()>,
    body: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if let Some(missing) = vm::missing_thin_pools() {
        skip::skipped(test, &missing);
        return Ok(());
    }
    vm::inside(&Kernel::chosen(), test, VM_MEMORY_MIB, disks, || {
        run_ok("modprobe", &["dm-thin-pool"])?;
        prepare()?;
        cluster::with_failpoints(|cluster| run(cluster, body))
    })
}

/// Waits until every storage node reports the disk with an `in_use` reason that `accept` approves. An empty
/// reason means that the disk is free. All nodes run on one machine and see the same disks.
pub(crate) fn wait_disk(cluster: &Cluster, path: &str, accept: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("{path} has the expected status"), || {
        let disks = cluster.run(cluster.client().disks(&Filter::default()))?;
        let reported: Vec<_> = disks.iter().filter(|disk| disk.path == path).collect();
        let all = STORAGE.iter().all(|node| {
            reported
                .iter()
                .any(|disk| disk.node == *node && accept(&disk.in_use))
        });
        Ok(if all { Ok(()) } else { Err(format!("{reported:?}")) })
    })
}

pub(crate) fn create_pool(
    cluster: &Cluster,
    PoolLocation(node, disk, thin): PoolLocation,
) -> anyhow::Result<Pool> {
    let disk = disk.path();
    wait_disk(cluster, disk, str::is_empty)?;
    cluster.storctl_ok(&[
        "pool",
        "create",
        POOL,
        "--node",
        node,
        "--device",
        disk,
        "--lvm-thin",
        thin,
    ])?;
    let pool = pool(cluster, node)?;
    // For disks of this size, LVM's default would be 4 MiB.
    let metadata = pool.metadata_capacity_bytes;
    ensure!((16 * MIB..=20 * MIB).contains(&metadata), "{pool:?}");
    Ok(pool)
}

pub(crate) fn pool(cluster: &Cluster, node: &str) -> anyhow::Result<Pool> {
    let pool = cluster.run(cluster.client().pool(POOL, node))?;
    ensure!(
        pool.state == PoolState::Ready && pool.kind == "lvm-thin",
        "{pool:?}"
    );
    Ok(pool)
}

pub(crate) fn used_bytes(cluster: &Cluster, node: &str) -> anyhow::Result<u64> {
    let pool = pool(cluster, node)?;
    Ok(pool.capacity_bytes - pool.free_bytes)
}

/// Creates a volume with a replica in each of the two pools.
pub(crate) fn create<'a>(cluster: &'a Cluster, name: &'static str, size: &str) -> anyhow::Result<Volume<'a>> {
    cluster.storctl_ok(&["volume", "create", name, size, "--pool", POOL, "--replicas", "2"])?;
    let volume = Volume::of(cluster, name);
    volume.wait_in_sync()?;
    Ok(volume)
}

/// Deletes the volumes and pools, and checks that no LVM or device-mapper state remains.
pub(crate) fn delete_all(
    cluster: &Cluster,
    volumes: &[&str],
    locations: &[PoolLocation],
) -> anyhow::Result<()> {
    for name in volumes {
        cluster.storctl_ok(&["volume", "delete", name, "--yes"])?;
    }
    for PoolLocation(node, ..) in locations {
        cluster.storctl_ok(&["pool", "delete", POOL, "--node", node, "--yes"])?;
    }
    for PoolLocation(_, disk, _) in locations {
        wait_disk(cluster, disk.path(), str::is_empty).context("a disk was not released")?;
    }
    let left = run_ok("lvm", &["pvs", "--noheadings"])?;
    ensure!(left.trim().is_empty(), "LVM still has {left}");
    let mapped = run_ok("dmsetup", &["ls"])?;
    ensure!(
        mapped.contains("No devices found"),
        "mapped devices remain: {mapped}"
    );
    Ok(())
}

/// Checks that `pool check` finds the orphan `stray` and removes it, and that no orphans remain.
fn check_orphan_removal(cluster: &Cluster, stray: &str) -> anyhow::Result<()> {
    wait::until(wait::LONG, "the orphaned volume is found", || {
        let (status, stdout, _) = cluster.storctl(&["pool", "check"])?;
        Ok(status == 0 && stdout.contains(stray))
    })?;
    cluster.storctl_ok(&["pool", "check", "--remove", "--yes"])?;
    let left = Path::new("/dev").join(FIRST.group()).join(stray).exists();
    ensure!(!left, "{stray} still exists");
    ensure!(
        !cluster.storctl_ok(&["pool", "check"])?.contains("stor."),
        "orphans remain"
    );
    Ok(())
}

/// A satellite crashes after removing a volume group but before removing the labels of its disks. Before it
/// restarts, the disks are reused for other data without overwriting the pool's old LVM metadata. The
/// satellite must leave them untouched.
fn check_reused_disk_survives_pool_deletion(cluster: &Cluster) -> anyhow::Result<()> {
    let disks = [Disk::D.path(), Disk::E.path()];
    let create_args = [
        "pool", "create", POOL, "--node", "s3", "--device", disks[0], "--device", disks[1],
    ];
    // Retry until the node has reported that the disk was released.
    wait::that(wait::LONG, "the pool is created on the disks", || {
        let (status, _, stderr) = cluster.storctl(&create_args)?;
        Ok(if status == 0 { Ok(()) } else { Err(stderr) })
    })?;
    cluster.crash_at("s3", "after-vgremove")?;
    cluster.storctl_ok(&["pool", "delete", POOL, "--node", "s3", "--yes", "--no-wait"])?;
    wait::until(wait::LONG, "the satellite has exited", || {
        Ok(cluster.pid("s3").is_none())
    })?;
    ensure!(cluster.has_crashed("s3")?);
    let partition = format!("{}1", disks[0]);
    partition_from(disks[0], 2048)?;
    run_ok("mkfs.ext4", &["-q", &partition])?;
    run_ok("lvm", &["vgcreate", "-q", "-y", "theirs", disks[1]])?;
    run_ok(
        "lvm",
        &[
            "lvcreate", "-q", "-y", "-an", "-Zn", "-L", "16M", "-n", "lv", "theirs",
        ],
    )?;
    let read_start = |disk: &str| {
        let mut bytes = Vec::new();
        File::open(disk)?.take(4 * MIB).read_to_end(&mut bytes)?;
        anyhow::Ok(bytes)
    };
    let before = (read_start(disks[0])?, read_start(disks[1])?);
    let has_old_metadata = before.0.windows(8).any(|part| part == b"stor.id=");
    ensure!(
        has_old_metadata,
        "the pool's old metadata is gone, so the test would prove nothing"
    );

    cluster.start_again(&["s3"])?;
    wait::that(wait::LONG, "the pool is deleted", || {
        let pools = cluster.run(cluster.client().pools())?;
        let left: Vec<_> = pools.into_iter().filter(|pool| pool.name == POOL).collect();
        Ok(if left.is_empty() {
            Ok(())
        } else {
            Err(format!("{left:?}"))
        })
    })?;
    ensure!(
        (read_start(disks[0])?, read_start(disks[1])?) == before,
        "a reused disk was modified"
    );
    run_ok("e2fsck", &["-fn", &partition])?;
    run_ok("lvm", &["vgremove", "-q", "-y", "theirs"])?;
    run_ok("lvm", &["pvremove", "-q", "-y", disks[1]])?;
    check_changed_disk_is_not_wiped(cluster, disks[0], &partition)
}

/// The user confirms wiping a file system, but the partition has a different one by the time the node
/// receives the request. The disk must not be wiped.
fn check_changed_disk_is_not_wiped(cluster: &Cluster, disk: &str, partition: &str) -> anyhow::Result<()> {
    wait_disk(cluster, disk, |reason| reason == "has 1 partition")?;
    let mut disks = cluster.run(cluster.client().disks(&Filter::default()))?;
    disks.retain(|listed| listed.node == "s3" && listed.path == disk);
    run_ok("mkfs.ext4", &["-q", "-F", partition])?;
    let spec = PoolSpec {
        name: POOL.to_owned(),
        node: "s3".to_owned(),
        devices: vec![disk.to_owned()],
        wipe: true,
        shown: disks.into_iter().map(|listed| listed.version).collect(),
        ..PoolSpec::default()
    };
    match cluster.run(cluster.client().send(calls::create_pool(&spec))) {
        // The node has just rescanned its disks, so the controller already rejects the request.
        Err(Error::Conflict(problem)) if problem.code() == "disk-changed" => {}
        result => {
            result?;
            wait::that(wait::LONG, "the node rejects the disk", || {
                let error = cluster.run(cluster.client().pool(POOL, "s3"))?.error;
                let rejected = error.contains("its contents changed after the confirmation");
                Ok(if rejected { Ok(()) } else { Err(error) })
            })?;
            cluster.storctl_ok(&["pool", "delete", POOL, "--node", "s3", "--yes"])?;
        }
    }
    run_ok("e2fsck", &["-fn", partition]).map(drop)
}

/// Creates a partition from sector `first` to the end of the disk. Only the first sector is written.
fn partition_from(disk: &str, first: u32) -> anyhow::Result<()> {
    let sectors = run_ok("blockdev", &["--getsz", disk])?.trim().parse::<u32>()?;
    let mut table = vec![0; 446];
    table.extend([0, 0, 0, 0, 0x83, 0, 0, 0]);
    table.extend(first.to_le_bytes());
    table.extend((sectors - first).to_le_bytes());
    table.resize(510, 0);
    table.extend([0x55, 0xaa]);
    File::options().write(true).open(disk)?.write_all(&table)?;
    run_ok("blockdev", &["--rereadpt", disk]).map(drop)
}

/// The name of the thin volume that holds the data of a volume's replica.
pub(crate) fn data_lv_name(volume: Volume<'_>, location: PoolLocation) -> anyhow::Result<String> {
    let shown = volume.get()?;
    let replica = shown.replicas.iter().find(|replica| replica.node == location.0);
    let number = replica.context("the node has no replica")?.id;
    Ok(format!("stor.{}.r{number}.data", shown.id.replace('-', "")))
}

/// Opens a replica's data device, and returns it with the volume's size.
fn open_data(volume: Volume<'_>, location: PoolLocation) -> anyhow::Result<(File, u64)> {
    let name = data_lv_name(volume, location)?;
    let device = File::open(Path::new("/dev").join(location.group()).join(&name)).context(name)?;
    Ok((device, volume.get()?.size_bytes))
}

pub(crate) fn check_replicas_identical(volume: Volume<'_>) -> anyhow::Result<()> {
    let ((mut one, size), (mut other, _)) = (open_data(volume, FIRST)?, open_data(volume, SECOND)?);
    // Compare in chunks, because allocating new memory is slow in a virtual machine.
    let buffer = || vec![0; usize::try_from(MIB).unwrap_or_default()];
    let (mut first_chunk, mut second_chunk) = (buffer(), buffer());
    for at in (0..size).step_by(first_chunk.len()) {
        one.read_exact(&mut first_chunk)?;
        other.read_exact(&mut second_chunk)?;
        ensure!(
            first_chunk == second_chunk,
            "the replicas differ in the MiB at offset {at}"
        );
    }
    Ok(())
}

/// Checks that a satellite recovers when its logical volumes are active but have no entries in /dev, as in a
/// new container.
fn check_device_nodes_without_udev(
    cluster: &Cluster,
    volume: Volume<'_>,
    open: &mut VolumeHandle,
) -> anyhow::Result<()> {
    cluster.kill(&["s1"])?;
    let links = Path::new("/dev").join(FIRST.group());
    fs::remove_file(fs::canonicalize(links.join(data_lv_name(volume, FIRST)?))?)?;
    fs::remove_dir_all(links)?;
    open.write(104 * MIB, &[0x3e; 4096])?;
    volume.wait_membership("s1", false)?;
    cluster.start_again(&["s1"])?;
    volume.wait_in_sync().map(drop)
}

/// A thin volume does not report its holes, but a replica that is rebuilt from it must still be sparse.
fn check_rebuilt_replica_is_sparse(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    cluster.storctl_ok(&["replica", "remove", "db1", "--node", "s2", "--yes"])?;
    wait::until(wait::LONG, "the pool has reclaimed the replica's space", || {
        Ok(used_bytes(cluster, "s2")? < 8 * MIB)
    })?;
    cluster.storctl_ok(&["replica", "add", "db1", "--node", "s2"])?;
    volume.wait_in_sync()?;
    check_replicas_identical(volume)?;
    let (from, to) = (used_bytes(cluster, "s1")?, used_bytes(cluster, "s2")?);
    println!("{from} bytes are used on s1, {to} on s2");
    ensure!(
        to <= from + 4 * MIB,
        "the source uses {from} bytes, but the new replica uses {to}"
    );
    Ok(())
}

#[test]
fn thin_pools_are_created_from_disks_and_store_volumes() -> anyhow::Result<()> {
    let test = "thin::thin_pools_are_created_from_disks_and_store_volumes";
    let prepare = || run_ok("mkfs.ext4", &["-q", Disk::D.path()]).map(drop);
    let disks = [1024, 1024, 300, 300].map(|size| size * MIB);
    with(test, &disks, prepare, |cluster| {
        // A disk that contains data is rejected without `--wipe`.
        wait_disk(cluster, Disk::D.path(), |reason| !reason.is_empty())?;
        let create_args = ["pool", "create", POOL, "--node", "s3", "--device", Disk::D.path()];
        let (status, _, stderr) = cluster.storctl(&create_args)?;
        ensure!(status == 4 && stderr.contains("--wipe"), "{status} {stderr}");
        // It is also rejected with `--wipe` but without confirmation.
        let (status, ..) = cluster.storctl(&[&create_args[..], &["--wipe"]].concat())?;
        ensure!(status != 0, "a disk was wiped without confirmation");
        cluster.storctl_ok(&[&create_args[..], &["--wipe", "--yes"]].concat())?;
        ensure!(pool(cluster, "s3")?.devices == [Disk::D.path()]);
        cluster.storctl_ok(&["pool", "delete", POOL, "--node", "s3", "--yes"])?;
        check_reused_disk_survives_pool_deletion(cluster)?;
        thin_steps::check_crash_recovery(cluster)?;

        create_pool(cluster, FIRST)?;
        create_pool(cluster, SECOND)?;
        let volume = create(cluster, "db1", "200Mi")?;
        let medium = volume.attach_socket()?;
        let mut open = medium.open()?;
        let before = used_bytes(cluster, "s1")?;
        let written = vec![0xa7; usize::try_from(MIB)?];
        for at in 0..64 {
            open.write(at * MIB, &written)?;
        }
        open.flush()?;
        wait::until(wait::LONG, "the pool's usage includes the written data", || {
            Ok(used_bytes(cluster, "s1")? >= before + 64 * MIB)
        })?;
        // Zero from the middle of one chunk to the middle of another. The chunks in between are released, and
        // the surrounding data is kept.
        let (from, length) = (8192, 30 * MIB);
        open.zero(from, usize::try_from(length)?, true)?;
        open.flush()?;
        wait::until(wait::LONG, "the pool has reclaimed the space", || {
            Ok(used_bytes(cluster, "s1")? <= before + 36 * MIB)
        })?;
        let mut back = written.clone();
        for at in (0..64 * MIB).step_by(back.len()) {
            open.read(at, &mut back)?;
            let mut expected = written.clone();
            let zeros = from.clamp(at, at + MIB) - at..(from + length).clamp(at, at + MIB) - at;
            expected[usize::try_from(zeros.start)?..usize::try_from(zeros.end)?].fill(0);
            ensure!(back == expected, "unexpected data in the MiB at offset {at}");
        }

        // Kill the satellite and deactivate its volumes, as after a reboot. It must find them again by their
        // tags.
        cluster.kill(&["s1"])?;
        // The replica is ejected only when a write fails to reach it.
        open.write(100 * MIB, &written)?;
        volume.wait_membership("s1", false)?;
        run_ok("lvm", &["vgchange", "-an", FIRST.group()])?;
        cluster.start_again(&["s1"])?;
        volume.wait_in_sync()?;
        check_device_nodes_without_udev(cluster, volume, &mut open)?;
        open.write(101 * MIB, &written)?;
        open.flush()?;
        thin_repair::check_suspended_device_is_resumed(cluster, volume, &mut open)?;
        let stray = "stor.00000000000000000000000000000001.r1.data";
        thin_repair::check_interrupted_snapshot_is_repaired(cluster, volume, &mut open, stray)?;
        check_orphan_removal(cluster, stray)?;
        drop(open);
        volume.detach(CLIENT)?;
        volume.wait_in_sync()?;
        check_replicas_identical(volume)?;
        check_rebuilt_replica_is_sparse(cluster, volume)?;
        delete_all(cluster, &["db1"], &[FIRST, SECOND])
    })
}
