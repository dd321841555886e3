//! Tests that compare change maps with the bytes of files on loop-mounted file systems.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;

use rustix::fs::{FallocateFlags, fallocate, ioctl_ficlone};
use stor_device::extent_map::Mapping;
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use stor_test_support::LoopMount;
use uuid::Uuid;

use super::*;
use crate::pool::lvm::fixture::Machine;

const MIB: u64 = 1 << 20;
const PAGE: u64 = 4096;
const SIZE: u64 = 8 * MIB;
const ALL: ByteRange = ByteRange::new(0, SIZE);

pub(super) fn key(number: u128) -> SnapshotReplicaKey {
    (
        VolumeId(Uuid::from_u128(1)),
        SnapshotId(Uuid::from_u128(number)),
        ReplicaId(1),
    )
}

/// A file pool in which the file of snapshot 0 serves as the volume.
struct Pool {
    store: ReplicaStore,
    volume: File,
    _mount: LoopMount,
}

impl Pool {
    fn new(mkfs: &str) -> Option<Self> {
        let mount = LoopMount::new(mkfs, 400)
            .inspect_err(|reason| stor_test_support::skipped("changes", format_args!("{mkfs}: {reason}")))
            .ok()?;
        let store = ReplicaStore::directory(mount.mount_point());
        let path = store.snapshot_path(key(0));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let volume = File::create_new(path).unwrap();
        volume.set_len(SIZE).unwrap();
        Some(Self {
            store,
            volume,
            _mount: mount,
        })
    }

    fn write(&self, offset: u64, len: u64, byte: u8) {
        self.volume
            .write_all_at(&vec![byte; len.try_into().unwrap()], offset)
            .unwrap();
    }

    /// Clones the volume, or copies its non-zero pages without flushing them.
    fn snapshot(&self, number: u128) -> File {
        let file = File::create_new(self.store.snapshot_path(key(number))).unwrap();
        if ioctl_ficlone(&file, &self.volume).is_err() {
            file.set_len(self.volume.metadata().unwrap().len()).unwrap();
            for (index, page) in (0..).zip(self.bytes(0).chunks(4096)) {
                if page != [0; 4096] {
                    file.write_all_at(page, index * PAGE).unwrap();
                }
            }
        }
        file
    }

    fn bytes(&self, number: u128) -> Vec<u8> {
        fs::read(self.store.snapshot_path(key(number))).unwrap()
    }

    fn map(&self, snapshot: u128, base: Option<u128>) -> ChangeMap {
        ChangeMap::open(
            &self.store,
            key(snapshot),
            base.map(key).map(Base::Snapshot),
            Purpose::Copy,
        )
        .unwrap()
    }

    /// Checks that all bytes of `range` that the map does not report are equal.
    fn check(&self, snapshot: u128, base: Option<u128>, range: ByteRange) {
        let new = self.bytes(snapshot);
        let old = base.map_or_else(|| vec![0; new.len()], |base| self.bytes(base));
        let found = self.map(snapshot, base).ranges(range).unwrap();
        assert_eq!(found, merge(found.clone()));
        let mut at = range.offset;
        for changed in found.into_iter().chain([ByteRange::new(range.end(), 0)]) {
            let gap = usize::try_from(at).unwrap()..usize::try_from(changed.offset).unwrap();
            assert!(
                new[gap.clone()] == old[gap.clone()],
                "{snapshot} differs from {base:?} in {gap:?}"
            );
            at = changed.end();
        }
    }
}

/// Applies seeded writes, discards and preallocations, and checks the map after each round.
fn check_random_changes(pool: &Pool) {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut random = |limit: u64| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state % limit
    };
    // More extents than one FIEMAP call returns.
    (0..600).for_each(|index| pool.write(2 * index * PAGE, PAGE, 0xff));
    pool.snapshot(1);
    for round in 2..12 {
        for _ in 0..20 {
            let (offset, len) = (random(SIZE - MIB / 4), 1 + random(MIB / 4));
            match random(6) {
                0 => fallocate(
                    &pool.volume,
                    FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                    offset,
                    len,
                )
                .unwrap(),
                1 => fallocate(&pool.volume, FallocateFlags::ZERO_RANGE, offset, len).unwrap(),
                2 => fallocate(&pool.volume, FallocateFlags::empty(), offset, len).unwrap(),
                _ => pool.write(offset, len, random(256).try_into().unwrap()),
            }
        }
        // The volume still has dirty pages, over shared and unwritten extents.
        pool.check(0, Some(round - 1), ALL);
        pool.snapshot(round);
        pool.check(round, Some(round - 1), ALL);
        pool.check(round, None, ALL);
        pool.check(1, Some(round), ByteRange::new(random(SIZE / 2), random(SIZE / 2)));
    }
}

fn check_small_change(pool: &Pool, expected: ByteRange) {
    pool.write(0, 6 * MIB, 1);
    pool.snapshot(21);
    pool.write(2 * MIB, MIB, 2);
    pool.snapshot(22);
    assert_eq!(
        pool.map(22, None).ranges(ALL).unwrap(),
        [ByteRange::new(0, 6 * MIB)]
    );
    let map = pool.map(22, Some(21));
    assert_eq!(map.ranges(ALL).unwrap(), [expected]);
    fs::remove_file(pool.store.snapshot_path(key(21))).unwrap();
    assert_eq!(map.ranges(ALL).unwrap(), [expected], "the base was deleted");
}

fn check_other_sizes(pool: &Pool) {
    let base = pool.snapshot(31);
    pool.volume.set_len(2 * SIZE).unwrap();
    pool.write(SIZE + MIB, PAGE, 3);
    pool.snapshot(32);
    let added = ByteRange::new(SIZE, SIZE);
    assert_eq!(pool.map(32, Some(31)).ranges(added).unwrap(), [added]);
    assert_eq!(pool.map(31, Some(32)).ranges(added).unwrap(), [added]);
    let map = pool.map(32, Some(31)).with_base_size(SIZE);
    assert_eq!(map.ranges(added).unwrap(), [ByteRange::new(SIZE + MIB, PAGE)]);

    base.set_len(MIB).unwrap();
    assert!(map.ranges(ALL).is_err());
    let lost = ByteRange::new(MIB, SIZE - MIB);
    assert_eq!(
        pool.map(32, Some(31)).with_base_size(SIZE).ranges(lost).unwrap(),
        [lost]
    );
}

fn check_file_system(mkfs: &str, small_change: ByteRange) {
    let Some(pool) = Pool::new(mkfs) else { return };
    check_small_change(&pool, small_change);
    check_random_changes(&pool);
    check_other_sizes(&pool);
}

#[test]
fn xfs_reports_only_unshared_extents() {
    check_file_system("mkfs.xfs -q -m reflink=1", ByteRange::new(2 * MIB, MIB));
}

#[test]
fn btrfs_reports_only_unshared_extents() {
    check_file_system("mkfs.btrfs -q", ByteRange::new(2 * MIB, MIB));
}

#[test]
fn ext4_reports_the_data_of_both_files() {
    check_file_system("mkfs.ext4 -q -F -b 4096", ByteRange::new(0, 6 * MIB));
}

#[test]
fn only_holes_and_equal_shared_addresses_are_unchanged() {
    let extent = |range, shared_at| Mapping { range, shared_at };
    let left = [
        extent(0..30, Some(100)),
        extent(40..50, None),
        extent(60..70, Some(500)),
    ];
    let right = [
        extent(10..20, Some(110)),
        extent(20..30, Some(100)),
        extent(40..50, None),
    ];
    let found = files::differences(&left, &right, ByteRange::new(0, 80));
    assert_eq!(found, [0, 20, 40, 60].map(|offset| ByteRange::new(offset, 10)));
}

#[test]
fn everything_is_changed_if_a_thin_pool_cannot_be_scanned() {
    // The fake LVM creates no devices.
    let (_machine, store) = Machine::with_replica();
    let map = ChangeMap {
        tables: None,
        source: scan_thin_pool(
            (&store, &false.into()),
            key(2),
            Some(Base::Snapshot(key(1))),
            Purpose::Copy,
            SIZE,
        ),
        known_end: SIZE,
        snapshot_size: SIZE,
    };
    assert_eq!(map.ranges(ALL).unwrap(), [ALL]);
    assert!(map.ranges(ByteRange::new(0, MAX_QUERY_BYTES + 1)).is_err());
}
