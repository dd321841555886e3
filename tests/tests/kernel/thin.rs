//! LVM thin pools on disks of the machine's own: made, used, filled up, cut short, given back.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::Path;

use anyhow::{Context as _, ensure};
use stor_api::client::{Error, Filter};
use stor_api::objects::{Pool, PoolSpec, PoolState};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{self, CLIENT, Cluster, STORAGE};
use stor_tests::medium::Open;
use stor_tests::vm::{self, Kernel};
use stor_tests::volume::Volume;
use stor_tests::{skip, wait};

use super::device::run;
use super::{thin_mended, thin_steps};

const MEMORY: u32 = 1280;
pub(crate) const MIB: u64 = 1 << 20;
/// The pool of these tests.
pub(crate) const POOL: &str = "thin";
/// Node, disk, and what is made of it: all nodes are one machine to LVM.
pub(crate) const FIRST: Place = Place("s1", Disk::B, "vga/thin");
pub(crate) const SECOND: Place = Place("s2", Disk::C, "vgb/thin");

/// The empty disks of a machine, in the order in which they were asked for.
#[derive(Clone, Copy)]
pub(crate) enum Disk {
    B,
    C,
    D,
    E,
}

impl Disk {
    /// As the kernel names it, and so `disk list`.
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

/// Node, disk, thin pool.
#[derive(Clone, Copy)]
pub(crate) struct Place(pub(crate) &'static str, pub(crate) Disk, pub(crate) &'static str);

impl Place {
    pub(crate) fn group(self) -> &'static str {
        self.2.split('/').next().unwrap_or_default()
    }
}

/// Runs a test in a virtual machine with disks of these sizes.
pub(crate) fn with(
    test: &str,
    disks: &[u64],
    prepare: impl FnOnce() -> anyhow::Result<()>,
    body: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if !Path::new("/usr/sbin/lvm").exists() || !Path::new("/usr/sbin/thin_check").exists() {
        skip::skipped(test, "lvm2 and thin-provisioning-tools (Debian's packages)");
        return Ok(());
    }
    vm::inside(&Kernel::chosen(), test, MEMORY, disks, || {
        run_ok("modprobe", &["dm-thin-pool"])?;
        prepare()?;
        cluster::with_points(|cluster| run(cluster, body))
    })
}

/// Runs `storctl`, which has to succeed.
pub(crate) fn storctl(cluster: &Cluster, args: &[&str]) -> anyhow::Result<String> {
    let (status, said, complained) = cluster.storctl(args)?;
    ensure!(
        status == 0,
        "storctl {}: {status}\n{said}{complained}",
        args.join(" ")
    );
    Ok(said)
}

/// Waits until every storage node reports a disk as one that can become a pool, or why not: they are one machine.
pub(crate) fn disk_is(cluster: &Cluster, path: &str, good: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("{path} is as it should be"), || {
        let disks = cluster.run(cluster.client().disks(&Filter::default()))?;
        let said: Vec<_> = disks.iter().filter(|disk| disk.path == path).collect();
        let all = STORAGE
            .iter()
            .all(|node| said.iter().any(|disk| disk.node == *node && good(&disk.in_use)));
        Ok(if all { Ok(()) } else { Err(format!("{said:?}")) })
    })
}

pub(crate) fn make(cluster: &Cluster, Place(node, disk, thin): Place) -> anyhow::Result<Pool> {
    let disk = disk.path();
    disk_is(cluster, disk, str::is_empty)?;
    storctl(
        cluster,
        &[
            "pool",
            "create",
            POOL,
            "--node",
            node,
            "--device",
            disk,
            "--lvm-thin",
            thin,
        ],
    )?;
    let pool = pool(cluster, node)?;
    // For disks of this size LVM by itself would take 4 MiB.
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

pub(crate) fn used(cluster: &Cluster, node: &str) -> anyhow::Result<u64> {
    let pool = pool(cluster, node)?;
    Ok(pool.capacity_bytes - pool.free_bytes)
}

/// A volume with a replica in both pools.
pub(crate) fn create<'a>(cluster: &'a Cluster, name: &'static str, size: &str) -> anyhow::Result<Volume<'a>> {
    storctl(
        cluster,
        &["volume", "create", name, size, "--pool", POOL, "--replicas", "2"],
    )?;
    let volume = Volume::of(cluster, name);
    volume.wait_in_sync()?;
    Ok(volume)
}

/// Takes everything away, and sees that nothing of it is left on the machine.
pub(crate) fn take_away(cluster: &Cluster, volumes: &[&str], places: &[Place]) -> anyhow::Result<()> {
    for name in volumes {
        storctl(cluster, &["volume", "delete", name, "--yes"])?;
    }
    for Place(node, ..) in places {
        storctl(cluster, &["pool", "delete", POOL, "--node", node, "--yes"])?;
    }
    for Place(_, disk, _) in places {
        disk_is(cluster, disk.path(), str::is_empty).context("a disk is not given back")?;
    }
    let left = run_ok("lvm", &["pvs", "--noheadings"])?;
    ensure!(left.trim().is_empty(), "LVM still has {left}");
    let mapped = run_ok("dmsetup", &["ls"])?;
    ensure!(
        mapped.contains("No devices found"),
        "mapped devices are left: {mapped}"
    );
    Ok(())
}

/// Finds something that belongs to nothing, and has it removed; then there is nothing.
fn checked(cluster: &Cluster, stray: &str) -> anyhow::Result<()> {
    wait::until(wait::LONG, "the stray volume is found", || {
        let (status, said, _) = cluster.storctl(&["pool", "check"])?;
        Ok(status == 0 && said.contains(stray))
    })?;
    storctl(cluster, &["pool", "check", "--remove", "--yes"])?;
    let left = Path::new("/dev").join(FIRST.group()).join(stray).exists();
    ensure!(!left, "{stray} is still there");
    ensure!(
        !storctl(cluster, &["pool", "check"])?.contains("stor."),
        "something is left"
    );
    Ok(())
}

/// A satellite dies between the end of a volume group and that of its disks' labels. When it is back, its disks are others',
/// though nobody has written over what LVM had written of the pool.
fn a_disk_in_other_use_outlives_its_pool(cluster: &Cluster) -> anyhow::Result<()> {
    let disks = [Disk::D.path(), Disk::E.path()];
    let make = [
        "pool", "create", POOL, "--node", "s3", "--device", disks[0], "--device", disks[1],
    ];
    // Its node has to tell first that the disk was given back.
    wait::that(wait::LONG, "the disks are taken", || {
        let (status, _, complained) = cluster.storctl(&make)?;
        Ok(if status == 0 { Ok(()) } else { Err(complained) })
    })?;
    cluster.die_at("s3", "after-vgremove")?;
    storctl(
        cluster,
        &["pool", "delete", POOL, "--node", "s3", "--yes", "--no-wait"],
    )?;
    wait::until(wait::LONG, "the satellite has died", || {
        Ok(cluster.pid("s3").is_none())
    })?;
    ensure!(cluster.has_died("s3")?);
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
    let begin = |disk: &str| {
        let mut bytes = Vec::new();
        File::open(disk)?.take(4 * MIB).read_to_end(&mut bytes)?;
        anyhow::Ok(bytes)
    };
    let before = (begin(disks[0])?, begin(disks[1])?);
    let names = before.0.windows(8).any(|part| part == b"stor.id=");
    ensure!(
        names,
        "nothing is left that tells of the pool, and nothing is shown"
    );

    cluster.start_again(&["s3"])?;
    wait::that(wait::LONG, "the pool is gone", || {
        let pools = cluster.run(cluster.client().pools())?;
        let left: Vec<_> = pools.into_iter().filter(|pool| pool.name == POOL).collect();
        Ok(if left.is_empty() {
            Ok(())
        } else {
            Err(format!("{left:?}"))
        })
    })?;
    ensure!(
        (begin(disks[0])?, begin(disks[1])?) == before,
        "a disk of others was written to"
    );
    run_ok("e2fsck", &["-fn", &partition])?;
    run_ok("lvm", &["vgremove", "-q", "-y", "theirs"])?;
    run_ok("lvm", &["pvremove", "-q", "-y", disks[1]])?;
    what_was_not_shown_outlives_consent(cluster, disks[0], &partition)
}

/// Somebody agreed to lose a file system, and its partition has another one by the time the node hears of it.
fn what_was_not_shown_outlives_consent(cluster: &Cluster, disk: &str, partition: &str) -> anyhow::Result<()> {
    disk_is(cluster, disk, |why| why == "has 1 partition")?;
    let mut disks = cluster.run(cluster.client().disks(&Filter::default()))?;
    disks.retain(|shown| shown.node == "s3" && shown.path == disk);
    run_ok("mkfs.ext4", &["-q", "-F", partition])?;
    let spec = PoolSpec {
        name: POOL.to_owned(),
        node: "s3".to_owned(),
        devices: vec![disk.to_owned()],
        wipe: true,
        shown: disks.into_iter().map(|shown| shown.version).collect(),
        ..PoolSpec::default()
    };
    match cluster.run(cluster.client().create_pool(&spec)) {
        // The node has looked at its disks again just now.
        Err(Error::Conflict(problem)) if problem.code() == "disk-changed" => {}
        made => {
            made?;
            wait::that(wait::LONG, "the node refuses the disk", || {
                let error = cluster.run(cluster.client().pool(POOL, "s3"))?.error;
                let refused = error.contains("when somebody was asked, it held something else");
                Ok(if refused { Ok(()) } else { Err(error) })
            })?;
            storctl(cluster, &["pool", "delete", POOL, "--node", "s3", "--yes"])?;
        }
    }
    run_ok("e2fsck", &["-fn", partition]).map(drop)
}

/// Gives a disk a partition from a sector on, in a table that touches nothing but the first sector.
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

/// The thin volume that has the data of a volume's replica.
pub(crate) fn replica(volume: Volume<'_>, place: Place) -> anyhow::Result<String> {
    let shown = volume.shown()?;
    let replica = shown.replicas.iter().find(|replica| replica.node == place.0);
    let number = replica.context("no replica there")?.id;
    Ok(format!("stor.{}.r{number}.data", shown.id.replace('-', "")))
}

/// That data, and how much there is.
fn data(volume: Volume<'_>, place: Place) -> anyhow::Result<(File, u64)> {
    let name = replica(volume, place)?;
    let device = File::open(Path::new("/dev").join(place.group()).join(&name)).context(name)?;
    Ok((device, volume.shown()?.size_bytes))
}

pub(crate) fn are_equal(volume: Volume<'_>) -> anyhow::Result<()> {
    let ((mut one, size), (mut other, _)) = (data(volume, FIRST)?, data(volume, SECOND)?);
    // Piece by piece: new memory is dear in a virtual machine.
    let piece = || vec![0; usize::try_from(MIB).unwrap_or_default()];
    let (mut here, mut there) = (piece(), piece());
    for at in (0..size).step_by(here.len()) {
        one.read_exact(&mut here)?;
        other.read_exact(&mut there)?;
        ensure!(here == there, "the copies differ in the MiB from {at} on");
    }
    Ok(())
}

/// A satellite finds its volumes active and nothing of them in /dev, as in a new container.
fn nodes_are_made_without_udev(cluster: &Cluster, volume: Volume<'_>, open: &mut Open) -> anyhow::Result<()> {
    cluster.kill(&["s1"])?;
    let links = Path::new("/dev").join(FIRST.group());
    fs::remove_file(fs::canonicalize(links.join(replica(volume, FIRST)?))?)?;
    fs::remove_dir_all(links)?;
    open.write(104 * MIB, &[0x3e; 4096])?;
    volume.wait_member("s1", false)?;
    cluster.start_again(&["s1"])?;
    volume.wait_in_sync().map(drop)
}

/// A thin volume does not say where it has holes; a copy of it has them all the same.
fn a_new_replica_takes_what_is_used(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    storctl(cluster, &["replica", "remove", "db1", "--node", "s2", "--yes"])?;
    wait::until(wait::LONG, "the pool has the replica's space back", || {
        Ok(used(cluster, "s2")? < 8 * MIB)
    })?;
    storctl(cluster, &["replica", "add", "db1", "--node", "s2"])?;
    volume.wait_in_sync()?;
    are_equal(volume)?;
    let (from, to) = (used(cluster, "s1")?, used(cluster, "s2")?);
    println!("{from} bytes are used on s1, {to} on s2");
    ensure!(to <= from + 4 * MIB, "{from} bytes became {to}");
    Ok(())
}

#[test]
fn disks_become_pools_in_which_volumes_live() -> anyhow::Result<()> {
    let test = "thin::disks_become_pools_in_which_volumes_live";
    let prepare = || run_ok("mkfs.ext4", &["-q", Disk::D.path()]).map(drop);
    let disks = [1024, 1024, 300, 300].map(|size| size * MIB);
    with(test, &disks, prepare, |cluster| {
        // A disk with something on it.
        disk_is(cluster, Disk::D.path(), |why| !why.is_empty())?;
        let taken = ["pool", "create", POOL, "--node", "s3", "--device", Disk::D.path()];
        let (status, _, complained) = cluster.storctl(&taken)?;
        ensure!(
            status == 4 && complained.contains("--wipe"),
            "{status} {complained}"
        );
        // And without consent on the terminal.
        let (status, ..) = cluster.storctl(&[&taken[..], &["--wipe"]].concat())?;
        ensure!(status != 0, "a disk is wiped without being asked about");
        storctl(cluster, &[&taken[..], &["--wipe", "--yes"]].concat())?;
        ensure!(pool(cluster, "s3")?.devices == [Disk::D.path()]);
        storctl(cluster, &["pool", "delete", POOL, "--node", "s3", "--yes"])?;
        a_disk_in_other_use_outlives_its_pool(cluster)?;
        thin_steps::each_is_survived(cluster)?;

        make(cluster, FIRST)?;
        make(cluster, SECOND)?;
        let volume = create(cluster, "db1", "200Mi")?;
        let medium = volume.attach_socket()?;
        let mut open = medium.open()?;
        let before = used(cluster, "s1")?;
        let written = vec![0xa7; usize::try_from(MIB)?];
        for at in 0..64 {
            open.write(at * MIB, &written)?;
        }
        open.flush()?;
        wait::until(wait::LONG, "the pool has what was written", || {
            Ok(used(cluster, "s1")? >= before + 64 * MIB)
        })?;
        // From the middle of a chunk to the middle of another: what is between goes, what is around stays.
        let (from, length) = (8192, 30 * MIB);
        open.zero(from, usize::try_from(length)?, true)?;
        open.flush()?;
        wait::until(wait::LONG, "the pool has its space back", || {
            Ok(used(cluster, "s1")? <= before + 36 * MIB)
        })?;
        let mut back = written.clone();
        for at in (0..64 * MIB).step_by(back.len()) {
            open.read(at, &mut back)?;
            let mut expected = written.clone();
            let zeros = from.clamp(at, at + MIB) - at..(from + length).clamp(at, at + MIB) - at;
            expected[usize::try_from(zeros.start)?..usize::try_from(zeros.end)?].fill(0);
            ensure!(back == expected, "something else is in the MiB from {at} on");
        }

        // Killed, and its volumes inactive as after a boot: found again, by their tags.
        cluster.kill(&["s1"])?;
        // Without a write nobody misses it.
        open.write(100 * MIB, &written)?;
        volume.wait_member("s1", false)?;
        run_ok("lvm", &["vgchange", "-an", FIRST.group()])?;
        cluster.start_again(&["s1"])?;
        volume.wait_in_sync()?;
        nodes_are_made_without_udev(cluster, volume, &mut open)?;
        open.write(101 * MIB, &written)?;
        open.flush()?;
        thin_mended::what_waits_goes_on(cluster, volume, &mut open)?;
        let stray = "stor.00000000000000000000000000000001.r1.data";
        thin_mended::a_snapshot_is_not_in_the_way(cluster, volume, &mut open, stray)?;
        checked(cluster, stray)?;
        drop(open);
        volume.detach(CLIENT)?;
        volume.wait_in_sync()?;
        are_equal(volume)?;
        a_new_replica_takes_what_is_used(cluster, volume)?;
        take_away(cluster, &["db1"], &[FIRST, SECOND])
    })
}
