//! Tests of `file` pools: directory validation, the pool marker, replica files, and the node's disk list.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::fs;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_satellite_storage::pool::backing::Backing as _;
use stor_satellite_storage::pool::disk::lsblk;
use stor_satellite_storage::pool::file::Pool;
use stor_satellite_storage::pool::file::replica_files::{ReplicaFiles, finish_deletions, has_volumes};
use stor_satellite_storage::pool::marker::{self, MARKER, Marker, MarkerError};
use stor_satellite_storage::pool::{OpenContext, PoolError, PoolSpec};
use stor_test_support::lossy;
use tempfile::TempDir;
use uuid::Uuid;

/// `/tmp` may be a tmpfs, on which no pool can be created.
const ON_DISK: &str = "/var/tmp";

fn spec(path: &Path) -> PoolSpec {
    PoolSpec {
        name: "sp01".to_owned(),
        path: path.to_owned(),
        kind: stor_satellite_storage::pool::Kind::File,
    }
}

fn opener() -> OpenContext {
    OpenContext {
        node: "s1".to_owned(),
        pools: vec!["sp01".to_owned()],
        ..OpenContext::default()
    }
}

fn open(path: &Path) -> Result<Pool, PoolError> {
    Pool::open(&spec(path), &opener())
}

/// A separate file system for one test. `new` returns `None` if mounting is not allowed, and the test is then
/// skipped.
struct Mounted(PathBuf);

impl Mounted {
    fn new(kind: &str, path: &Path, options: &str) -> Option<Self> {
        let options = std::ffi::CString::new(options).unwrap();
        match mount(
            "stor-test",
            path,
            kind,
            MountFlags::empty(),
            Some(options.as_c_str()),
        ) {
            Ok(()) => Some(Self(path.to_owned())),
            Err(error) => {
                stor_test_support::skipped("agent_pools", format_args!("cannot mount {kind}: {error}"));
                None
            }
        }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        unmount(&self.0, UnmountFlags::DETACH).unwrap();
    }
}

#[test]
fn valid_directory_becomes_a_pool_with_a_stable_identity() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let (id, cache) = {
        let mut pool = open(directory.path()).unwrap();
        let usage = pool.usage().unwrap();
        assert!(usage.capacity >= usage.free && usage.free > 0, "{usage:?}");
        assert!(pool.obstacle(usage).is_none());
        (pool.id(), pool.write_cache("boot", None).0)
    };
    let marker = marker::read(directory.path()).unwrap().unwrap();
    assert_eq!(
        (marker.node.as_str(), marker.pool.as_str(), marker.id),
        ("s1", "sp01", id)
    );
    let names: Vec<_> = fs::read_dir(directory.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert_eq!(names, [MARKER], "the probes must leave no files behind");
    let reopened = Pool::open(
        &spec(directory.path()),
        &OpenContext {
            known_id: Some(id),
            ..opener()
        },
    )
    .unwrap();
    assert_eq!(
        reopened.write_cache("boot", None).0,
        cache,
        "a satellite restart must not change the write cache ID"
    );
    assert_ne!(reopened.write_cache("another boot", None).0, cache);
}

#[test]
fn path_that_is_not_a_directory_is_rejected() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let missing = directory.path().join("missing");
    std::assert_matches!(open(&missing), Err(PoolError::Missing { .. }));
    assert!(
        !missing.exists(),
        "a missing directory may be an unmounted disk, so it must not be created"
    );
    let file = directory.path().join("file");
    fs::write(&file, "x").unwrap();
    std::assert_matches!(open(&file), Err(PoolError::NotADirectory { .. }));
    std::assert_matches!(open(&file.join("below")), Err(PoolError::NotADirectory { .. }));
    std::assert_matches!(open(Path::new("relative")), Err(PoolError::Relative { .. }));
}

#[test]
fn directory_of_another_pool_is_rejected_with_its_owner() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    marker::write(directory.path(), &Marker::new("s2", "sp01")).unwrap();
    let error = open(directory.path()).unwrap_err();
    assert!(
        matches!(&error, PoolError::Used { node, pool, .. } if node == "s2" && pool == "sp01"),
        "{error}"
    );
    marker::write(directory.path(), &Marker::new("s1", "other")).unwrap();
    let both = OpenContext {
        pools: vec!["sp01".to_owned(), "other".to_owned()],
        ..opener()
    };
    let error = Pool::open(&spec(directory.path()), &both).unwrap_err();
    assert!(
        matches!(&error, PoolError::Used { node, pool, .. } if node == "s1" && pool == "other"),
        "{error}"
    );
}

#[test]
fn empty_directory_of_a_deleted_pool_can_be_reused() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    marker::write(directory.path(), &Marker::new("s1", "old")).unwrap();
    fs::create_dir(directory.path().join(Uuid::new_v4().to_string())).unwrap();
    assert!(
        matches!(open(directory.path()), Err(PoolError::Used { .. })),
        "the directory still contains volumes of the old pool"
    );
    fs::remove_dir(directory.path().join(directory_of_volume(directory.path()))).unwrap();
    open(directory.path()).unwrap();
    assert_eq!(marker::read(directory.path()).unwrap().unwrap().pool, "sp01");
}

fn directory_of_volume(pool: &Path) -> String {
    let names = fs::read_dir(pool)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names
        .into_iter()
        .find(|name| Uuid::parse_str(name).is_ok())
        .unwrap()
}

#[test]
fn two_satellites_cannot_use_one_directory_at_once() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let pool = open(directory.path()).unwrap();
    std::assert_matches!(open(directory.path()), Err(PoolError::Locked { .. }));
    let other_node = OpenContext {
        node: "s2".to_owned(),
        ..opener()
    };
    let error = Pool::open(&spec(directory.path()), &other_node).unwrap_err();
    assert!(
        matches!(&error, PoolError::Used { node, .. } if node == "s1"),
        "{error}"
    );
    drop(pool);
    open(directory.path()).unwrap();
}

#[test]
fn empty_mount_point_is_not_mistaken_for_a_new_pool() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let known = OpenContext {
        known_id: Some(Uuid::new_v4()),
        ..opener()
    };
    std::assert_matches!(
        Pool::open(&spec(directory.path()), &known),
        Err(PoolError::MarkerMissing { .. })
    );
    assert!(!directory.path().join(MARKER).exists());
    open(directory.path()).unwrap();
    std::assert_matches!(
        Pool::open(&spec(directory.path()), &known),
        Err(PoolError::IdMismatch { .. })
    );
}

#[test]
fn replaced_or_deleted_marker_of_open_pool_is_detected() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let mut pool = open(directory.path()).unwrap();
    let usage = pool.usage().unwrap();
    marker::write(directory.path(), &Marker::new("s1", "sp01")).unwrap();
    std::assert_matches!(pool.obstacle(usage), Some(PoolError::IdMismatch { .. }));
    fs::remove_file(directory.path().join(MARKER)).unwrap();
    std::assert_matches!(pool.obstacle(usage), Some(PoolError::MarkerMissing { .. }));
}

#[test]
fn corrupt_or_newer_marker_is_rejected_and_preserved() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let path = directory.path().join(MARKER);
    for content in ["", "{", "[]", r#"{"version":1}"#] {
        fs::write(&path, content).unwrap();
        let error = open(directory.path()).unwrap_err();
        assert!(
            matches!(error, PoolError::Marker(MarkerError::Corrupt { .. })),
            "{content:?}: {error}"
        );
        assert_eq!(fs::read_to_string(&path).unwrap(), content);
    }
    fs::write(&path, r#"{"version":2,"what":"ever"}"#).unwrap();
    let error = open(directory.path()).unwrap_err();
    assert!(
        matches!(error, PoolError::Marker(MarkerError::Newer { version: 2, .. })),
        "{error}"
    );
}

#[test]
fn directory_inside_a_pool_is_rejected() {
    let outer = TempDir::new_in(ON_DISK).unwrap();
    drop(open(outer.path()).unwrap());
    let inner = outer.path().join("a/b");
    fs::create_dir_all(&inner).unwrap();
    let other = TempDir::new_in(ON_DISK).unwrap();
    let link = other.path().join("link");
    std::os::unix::fs::symlink(&inner, &link).unwrap();
    for path in [&inner, &link] {
        let error = open(path).unwrap_err();
        assert!(matches!(error, PoolError::Nested { .. }), "{error}");
        assert!(error.to_string().contains("pool sp01 of node s1"), "{error}");
        assert!(!inner.join(MARKER).exists());
    }
    // A nested pool that already exists still opens, because it holds replicas.
    marker::write(&inner, &Marker::new("s1", "sp01")).unwrap();
    open(&inner).unwrap();
}

#[test]
fn full_file_system_is_rejected_for_a_new_pool() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let Some(_mounted) = Mounted::new("tmpfs", directory.path(), "size=4m") else {
        return;
    };
    let error = open(directory.path()).unwrap_err();
    assert!(matches!(error, PoolError::Full { .. }), "{error}");
    assert!(!directory.path().join(MARKER).exists());
}

#[test]
fn full_existing_pool_opens_and_reports_it() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let Some(_mounted) = Mounted::new("tmpfs", directory.path(), "size=64m") else {
        return;
    };
    marker::write(directory.path(), &Marker::new("s1", "sp01")).unwrap();
    let id = open(directory.path()).unwrap().id();
    let filled = fs::File::create(directory.path().join("filler")).unwrap();
    rustix::fs::fallocate(&filled, rustix::fs::FallocateFlags::empty(), 0, 60 << 20).unwrap();
    let mut pool = Pool::open(
        &spec(directory.path()),
        &OpenContext {
            known_id: Some(id),
            ..opener()
        },
    )
    .unwrap();
    let usage = pool.usage().unwrap();
    let obstacle = pool.obstacle(usage);
    assert!(matches!(obstacle, Some(PoolError::Full { .. })), "{obstacle:?}");
}

#[test]
fn read_only_file_system_rejects_new_pool_and_flags_existing() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let Some(_mounted) = Mounted::new("tmpfs", directory.path(), "size=64m") else {
        return;
    };
    let read_only = || {
        rustix::mount::mount_remount(directory.path(), MountFlags::RDONLY, "size=64m").unwrap();
    };
    read_only();
    let error = open(directory.path()).unwrap_err();
    assert!(matches!(error, PoolError::ReadOnly { .. }), "{error}");
    rustix::mount::mount_remount(directory.path(), MountFlags::empty(), "size=64m").unwrap();
    marker::write(directory.path(), &Marker::new("s1", "sp01")).unwrap();
    drop(open(directory.path()).unwrap());
    read_only();
    let mut pool = open(directory.path()).unwrap();
    let usage = pool.usage().unwrap();
    let obstacle = pool.obstacle(usage);
    assert!(
        matches!(obstacle, Some(PoolError::ReadOnly { .. })),
        "{obstacle:?}"
    );
}

#[test]
fn tmpfs_is_rejected_only_for_a_new_pool() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let Some(_mounted) = Mounted::new("tmpfs", directory.path(), "size=64m") else {
        return;
    };
    let error = open(directory.path()).unwrap_err();
    assert!(
        error.to_string().contains("tmpfs, which loses all data"),
        "{error}"
    );
    assert!(!directory.path().join(MARKER).exists());
    marker::write(directory.path(), &Marker::new("s1", "sp01")).unwrap();
    open(directory.path()).unwrap();
}

#[test]
fn missing_hole_punching_is_rejected_only_for_a_new_pool() {
    if let Some(reason) = lossy::missing() {
        return stor_test_support::skipped("a file system without fallocate", reason);
    }
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let disk = lossy::Disk::mount(directory.path()).unwrap();
    disk.disable_fallocate();
    let error = open(disk.mount_point()).unwrap_err();
    assert!(error.to_string().contains("cannot punch holes"), "{error}");
    marker::write(disk.mount_point(), &Marker::new("s1", "sp01")).unwrap();
    open(disk.mount_point()).unwrap();
}

#[test]
fn file_system_without_direct_io_is_rejected() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let Some(_mounted) = Mounted::new("ramfs", directory.path(), "") else {
        return;
    };
    let error = open(directory.path()).unwrap_err();
    assert!(matches!(error, PoolError::NoDirectIo { .. }), "{error}");
    assert!(!directory.path().join(MARKER).exists());
}

fn files(pool: &Path, replica: u32) -> (ReplicaFiles, VolumeId) {
    let volume = VolumeId(Uuid::from_u128(7));
    (ReplicaFiles::of(pool, volume, ReplicaId(replica)), volume)
}

fn fill(files: &ReplicaFiles) {
    files.prepare().unwrap();
    fs::write(&files.data, [1; 8192]).unwrap();
    fs::write(&files.meta, [2; 4096]).unwrap();
}

#[test]
fn replica_files_have_their_documented_paths() {
    let (files, volume) = files(Path::new("/pool"), 3);
    assert_eq!(
        files.data,
        Path::new("/pool").join(volume.to_string()).join("r3.data")
    );
    assert_eq!(
        files.meta,
        Path::new("/pool").join(volume.to_string()).join("r3.meta")
    );
}

#[test]
fn deleting_a_replica_removes_all_and_only_its_files() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let (one, _) = files(directory.path(), 1);
    let (two, _) = files(directory.path(), 2);
    fill(&one);
    fill(&two);
    assert!(one.allocated().unwrap() >= 12288);
    one.delete().unwrap();
    assert_eq!(one.allocated().unwrap(), 0);
    assert!(two.data.exists() && two.meta.exists());
    one.delete().unwrap();
    two.delete().unwrap();
    assert!(!has_volumes(directory.path()).unwrap());
}

#[test]
fn deleting_a_replica_removes_leftovers_of_its_creation() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let (one, _) = files(directory.path(), 1);
    fill(&one);
    // Simulate a power failure that undid the second rename or happened before the first.
    for path in [&one.data, &one.meta] {
        fs::write(path.with_added_extension("unfinished"), "half").unwrap();
    }
    one.delete().unwrap();
    assert!(!has_volumes(directory.path()).unwrap());
}

#[test]
fn interrupted_deletion_is_completed() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let (one, _) = files(directory.path(), 1);
    let (two, _) = files(directory.path(), 2);
    fill(&one);
    fill(&two);
    // Simulate a crash after the rename.
    fs::rename(&one.meta, format!("{}.deleted", one.meta.display())).unwrap();
    assert_eq!(finish_deletions(directory.path()).unwrap(), 1);
    assert!(!one.data.exists());
    assert!(
        two.data.exists() && two.meta.exists(),
        "an intact replica was deleted"
    );
    assert_eq!(finish_deletions(directory.path()).unwrap(), 0);
}

#[test]
fn pool_is_released_only_when_it_is_empty() {
    let directory = TempDir::new_in(ON_DISK).unwrap();
    let (one, _) = files(directory.path(), 1);
    fill(&one);
    assert!(!Box::new(open(directory.path()).unwrap()).release().unwrap());
    assert!(directory.path().join(MARKER).exists());
    one.delete().unwrap();
    assert!(Box::new(open(directory.path()).unwrap()).release().unwrap());
    assert!(!directory.path().join(MARKER).exists());
}

#[test]
fn disks_in_use_are_listed_with_the_reason() {
    let listing = r#"{"blockdevices": [
        {"name":"sda","path":"/dev/sda","type":"disk","size":1000,"model":"M ","serial":"S","rota":true,"mountpoints":[null],
         "children":[{"name":"sda1","type":"part"},{"name":"sda2","type":"part"}]},
        {"name":"sdb","type":"disk","size":"2000","rota":"0","ro":"0","mountpoint":"/data"},
        {"name":"sdc","type":"disk","size":3000,"fstype":"xfs","mountpoints":[null]},
        {"name":"sdd","type":"disk","size":3000,"pttype":"gpt"},
        {"name":"sde","type":"disk","size":3000,"children":[{"name":"vg-lv","type":"lvm"}]},
        {"name":"sdf","type":"disk","size":3000,"ro":true},
        {"name":"sdg","type":"disk","size":3000,"model":null,"serial":null,"children":[]},
        {"name":"sdh","type":"disk","size":0},
        {"name":"loop0","type":"loop","size":5},{"name":"zram0","type":"disk","size":5},{"name":"sr0","type":"rom","size":5}]}"#;
    let disks = lsblk::parse(listing.as_bytes()).unwrap();
    let usage: Vec<_> = disks
        .iter()
        .map(|disk| (disk.path.as_str(), disk.in_use.as_deref()))
        .collect();
    assert_eq!(
        usage,
        [
            ("/dev/sda", Some("has 2 partitions")),
            ("/dev/sdb", Some("is mounted on /data")),
            ("/dev/sdc", Some("has a signature (xfs)")),
            ("/dev/sdd", Some("has a partition table (gpt)")),
            ("/dev/sde", Some("is used by vg-lv (lvm)")),
            ("/dev/sdf", Some("is read-only")),
            ("/dev/sdg", None),
        ]
    );
    assert_eq!(
        (disks[0].model.as_str(), disks[0].rotational, disks[0].size),
        ("M", true, 1000)
    );
    assert_eq!((disks[1].rotational, disks[1].size), (false, 2000));
    assert!(lsblk::parse(b"no json").is_err());
}

#[test]
fn stacked_devices_are_offered_and_their_members_are_not() {
    let listing = r#"{"blockdevices": [
        {"name":"sda","type":"disk","size":9000000000,"pttype":"gpt","children":[
          {"name":"sda1","type":"part","size":1048576,"pttype":"gpt"},
          {"name":"sda2","type":"part","size":4000000000,"pttype":"gpt"},
          {"name":"sda3","type":"part","size":4000000000,"children":[{"name":"md0","type":"raid1","size":3000000000}]}]},
        {"name":"sdb","type":"disk","size":4000000000,"children":[{"name":"md0","type":"raid1","size":3000000000}]},
        {"name":"sdc","type":"disk","size":4000000000,"children":[
          {"name":"sdc1","type":"part","size":3000000000},
          {"name":"lun","path":"/dev/mapper/lun","type":"mpath","size":4000000000}]},
        {"name":"sdd","type":"disk","size":4000000000,"fstype":"mpath_member"},
        {"name":"sde","type":"disk","size":4000000000,"fstype":"linux_raid_member","children":[
          {"name":"sde1","type":"part","size":3000000000}]},
        {"name":"sdf","type":"disk","size":4000000000,"children":[
          {"name":"secret","path":"/dev/mapper/secret","type":"crypt","size":3000000000}]},
        {"name":"sdg","type":"disk","size":4000000000,"children":[{"name":"vg-lv","type":"lvm","size":3000000000,
          "children":[{"name":"guest","type":"crypt","size":3000000000}]}]},
        {"name":"ublkb0","type":"disk","size":4000000000,"children":[{"name":"ublkb0p1","type":"part","size":3000000000}]}]}"#;
    let disks = lsblk::parse(listing.as_bytes()).unwrap();
    let paths = |is_wanted: fn(&lsblk::Disk) -> bool| -> Vec<&str> {
        let wanted = disks.iter().filter(|disk| is_wanted(disk));
        wanted.map(|disk| disk.path.as_str()).collect()
    };
    assert_eq!(
        paths(|disk| disk.in_use.is_none()),
        ["/dev/sda2", "/dev/md0", "/dev/mapper/lun", "/dev/mapper/secret"]
    );
    // The member of a RAID that is not running holds old data, like any other disk.
    assert_eq!(paths(|disk| disk.leftover.is_some()), ["/dev/sde"]);
}
