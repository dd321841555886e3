use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use stor_replication::checksum::{Mode, PAGE_SPAN, Verdict, decode_table_page, of_sectors};
use stor_replication::ids::{CacheId, Lineage, ReplicaId, SnapshotId, VolumeId};
use stor_replication::metadata_format::{PAGE, PageId};
use stor_replication::range::{BLOCK, ByteRange, REGION, SECTOR};
use uuid::Uuid;

use super::PageFile;
use super::place::Place;
use crate::pool::checked::is_damage;
use crate::pool::data::ReplicaData;
use crate::pool::file::snapshot::RestoreProgress;
use crate::pool::replica::ReplicaSpec;
use crate::pool::snapshots::{
    SnapshotAction, SnapshotPresence, SnapshotReplicaKey, SnapshotScanner, SnapshotTask,
};
use crate::pool::store::ReplicaStore;

const KEY: SnapshotReplicaKey = (
    VolumeId(Uuid::from_u128(1)),
    SnapshotId(Uuid::from_u128(2)),
    ReplicaId(0),
);
const SIZE: u64 = 2 << 30;
/// The only sector with data. It is the first of table page 1.
const AT: ByteRange = ByteRange::new(PAGE_SPAN, SECTOR);
const DATA: [u8; PAGE] = [7; PAGE];

fn pool_with(fill: impl FnOnce(&ReplicaData)) -> (tempfile::TempDir, ReplicaStore) {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let store = ReplicaStore::directory(dir.path().to_owned());
    let staged = store.stage_snapshot(KEY, SIZE, &[], false, true).unwrap();
    staged.data.write(AT, &DATA).unwrap();
    fill(&staged.data);
    staged.data.seal().unwrap();
    store.publish_snapshot(KEY, staged).unwrap();
    (dir, store)
}

fn overwrite(path: &Path, offset: u64, bytes: &[u8]) {
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(bytes, offset).unwrap();
}

#[test]
fn damage_is_counted_once_and_repaired_only_with_matching_data() {
    let (_dir, store) = pool_with(|_| ());
    overwrite(&store.snapshot_path(KEY), AT.offset + 9, &[6]);
    let data = store.open_snapshot(KEY).unwrap();
    assert!(is_damage(&data.read(AT).unwrap_err()));
    assert!(is_damage(
        &data.read(ByteRange::new(AT.offset + 512, 512)).unwrap_err()
    ));
    assert_eq!(data.inspect(AT).unwrap().data[9], 6);
    assert!(!data.repair(AT.offset, &[8; PAGE]).unwrap());
    assert_eq!(store.checksum_totals(), (1, 0));
    assert!(data.repair(AT.offset, &DATA).unwrap());
    assert_eq!(data.read(AT).unwrap(), DATA);
    assert_eq!(store.checksum_totals(), (1, 1));
    assert_eq!(
        store.findings(KEY, |found| (found.damaged.count(), found.repaired)),
        (0, 1)
    );
}

#[test]
fn sector_counts_once_for_a_volume_and_all_its_snapshots() {
    let (_dir, store) = pool_with(|_| ());
    for snapshot in 1..4 {
        store.note_damage((KEY.0, SnapshotId(Uuid::from_u128(snapshot)), KEY.2), 0, false);
    }
    assert_eq!(store.note_replica_damage(KEY.0, &[0, 1].into()), 1);
    store.note_damage(KEY, SECTOR, false);
    assert_eq!(store.checksum_totals(), (1, 0));
    // The disk has damaged the replica again after a repair.
    assert_eq!(store.note_replica_damage(KEY.0, &[0].into()), 0);
}

#[test]
fn hole_in_place_of_data_is_never_skipped() {
    let (_dir, store) = pool_with(|_| ());
    ReplicaData::open_to_write(&store.snapshot_path(KEY))
        .unwrap()
        .free(AT)
        .unwrap();
    let data = store.open_snapshot(KEY).unwrap();
    assert_eq!((data.skip_hole(0), data.skip_hole(AT.end())), (AT.offset, SIZE));
    assert!(is_damage(
        &data.digests(ByteRange::new(AT.offset, BLOCK)).unwrap_err()
    ));
    assert_eq!(
        store
            .changed_ranges(KEY, None)
            .unwrap()
            .ranges(ByteRange::new(0, 1 << 30))
            .unwrap(),
        [AT]
    );
}

#[test]
fn damaged_table_page_is_rebuilt_from_verified_data() {
    for byte in [0, 1] {
        let (_dir, store) = pool_with(|_| ());
        overwrite(
            &Place::of_snapshot(&store, KEY).path,
            PageId::Table(1).offset(false),
            &[byte; PAGE],
        );
        overwrite(&store.snapshot_path(KEY), AT.offset, &[6]);
        let data = store.open_snapshot(KEY).unwrap();
        for (offset, right) in [(AT.offset, DATA), (AT.end(), [0; PAGE])] {
            let sector = ByteRange::new(offset, SECTOR);
            assert!(is_damage(&data.read(sector).unwrap_err()));
            assert!(data.repair(offset, &right).unwrap());
            assert_eq!(data.read(sector).unwrap(), right);
        }
    }
}

#[test]
fn damage_in_the_header_or_the_maps_leaves_the_data_unverified() {
    for page in [PageId::Superblock, PageId::Unconfirmed(0), PageId::Occupied(0)] {
        for byte in [0, 1] {
            let (_dir, store) = pool_with(|_| ());
            overwrite(
                &Place::of_snapshot(&store, KEY).path,
                page.offset(false),
                &[byte; 2 * PAGE],
            );
            assert_eq!(
                store.open_snapshot(KEY).unwrap().read(AT).unwrap(),
                DATA,
                "{page:?}"
            );
        }
    }
}

#[test]
fn marked_sector_blames_no_disk_and_vouches_for_no_content() {
    let (_dir, store) = pool_with(|data| assert!(data.mark_damaged(AT.offset).unwrap()));
    let data = store.open_snapshot(KEY).unwrap();
    assert_eq!(data.judge(AT.offset, &DATA, &[8; PAGE]), Verdict::Unverified);
    assert!(data.repair(AT.offset, &[8; PAGE]).unwrap());
    assert_eq!(store.open_snapshot(KEY).unwrap().read(AT).unwrap(), [8; PAGE]);
    assert_eq!(store.checksum_totals(), (0, 0));
}

#[test]
fn table_is_built_in_any_order_beyond_its_cache() {
    let sectors = || {
        [0, SECTOR]
            .into_iter()
            .flat_map(|first| (0..300).map(move |page| page * PAGE_SPAN + first))
    };
    let (_dir, store) =
        pool_with(|data| sectors().for_each(|at| data.write(ByteRange::new(at, SECTOR), &DATA).unwrap()));
    let data = store.open_snapshot(KEY).unwrap();
    assert!(sectors().all(|at| data.judge(at, &DATA, &DATA) == Verdict::Verified));
}

#[test]
fn table_does_not_survive_another_attempt() {
    for checksums in [false, true] {
        let (_dir, store) = pool_with(|_| ());
        let staged = store.stage_snapshot(KEY, SIZE, &[], true, checksums).unwrap();
        store.publish_snapshot(KEY, staged).unwrap();
        assert!(!store.open_snapshot(KEY).unwrap().is_checked());
    }
}

#[test]
fn readers_and_deletion_wait_for_the_copy_of_the_table() {
    let (dir, store) = pool_with(|_| ());
    let work = [(
        KEY,
        SnapshotTask {
            action: SnapshotAction::Delete,
            size: SIZE,
        },
    )]
    .into();
    let delete = || SnapshotScanner::default().reconcile(&store, &work).unwrap();
    std::thread::scope(|scope| {
        let _copy = store.begin_table_copy(KEY);
        let reader = scope.spawn(|| store.open_snapshot(KEY).unwrap());
        std::thread::sleep(Duration::from_millis(50));
        assert!(!reader.is_finished() && delete().is_empty());
    });
    delete();
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}

#[test]
fn new_replica_has_the_table_of_its_data_or_is_converted() {
    let (_dir, store) = pool_with(|_| ());
    let create = |number, source: Option<SnapshotReplicaKey>| {
        let (volume, replica) = (KEY.0, ReplicaId(number));
        let (data, meta) = store.replica_paths((volume, replica));
        let spec = ReplicaSpec {
            volume,
            replica,
            store: store.clone(),
            data,
            meta,
            size: 2 * SIZE,
            lineage: Lineage::default(),
            format: None,
            checksums: Some(true),
            create: Some(true),
            source,
            relative: None,
            downloaded: source.is_none(),
            fills_from: None,
            cache: CacheId::default(),
            snapshots: BTreeSet::new(),
        };
        let files = store.open(&spec, &RestoreProgress::default()).unwrap();
        let page = PageFile(files.meta.into())
            .read(PageId::Table(1).offset(false), PAGE)
            .unwrap();
        (
            files.metadata.superblock().checksums,
            decode_table_page(1, &page).map(|entries| entries[0]),
        )
    };
    let (carried, unknown) = ((Mode::On, of_sectors(&DATA).next()), (Mode::Converting, None));
    assert_eq!(create(1, Some(KEY)), carried);
    Place::of_snapshot(&store, KEY).unseal().unwrap();
    assert_eq!(create(2, Some(KEY)), unknown);
    for (number, checksums, expected) in [(3, true, carried), (4, false, unknown)] {
        let staged = store
            .stage_replica((KEY.0, ReplicaId(number)), 2 * SIZE, checksums)
            .unwrap()
            .unwrap();
        staged.data.write(AT, &DATA).unwrap();
        staged.data.seal().unwrap();
        assert_eq!(create(number, None), expected);
    }
}

#[test]
fn added_table_verifies_only_confirmed_regions() {
    for right in [7, 8] {
        let (_dir, store) = pool_with(|_| ());
        Place::of_snapshot(&store, KEY).remove().unwrap();
        store.add_table(KEY, SIZE).unwrap();
        let region = ByteRange::new(AT.offset / REGION * REGION, REGION);
        let sector = |index| [if index * SECTOR == AT.offset { right } else { 0 }; PAGE];
        let content: Vec<u8> = region.units(SECTOR).flat_map(sector).collect();

        let mut data = store.open_snapshot(KEY).unwrap();
        assert_eq!(data.inspect(AT).unwrap().verdicts, [Verdict::Unverified]);
        assert!(data.confirm(region, &content).unwrap());
        data.store_confirmed().unwrap();

        let data = store.open_snapshot(KEY).unwrap();
        assert!(data.is_confirmed(region) && !data.is_confirmed(ByteRange::new(0, SECTOR)));
        assert_eq!(data.read(region).is_ok(), right == 7);
    }
}

#[test]
fn unverified_sector_of_staged_data_gets_no_entry() {
    let other = ByteRange::new(AT.end(), SECTOR);
    let (_dir, store) = pool_with(|data| {
        data.write(other, &DATA).unwrap();
        data.mark_unverified(AT.offset).unwrap();
    });
    let both = ByteRange::new(AT.offset, 2 * SECTOR);
    let verdicts = store.open_snapshot(KEY).unwrap().inspect(both).unwrap().verdicts;
    assert_eq!(verdicts, [Verdict::Unverified, Verdict::Verified]);
}

#[test]
fn truncated_file_is_kept_if_the_table_shows_what_is_missing() {
    let task = SnapshotTask {
        action: SnapshotAction::Keep,
        size: SIZE,
    };
    for (length, is_confirmed, is_kept) in [
        (AT.offset + 9, true, true),
        (AT.offset + 9, false, false),
        (0, true, false),
    ] {
        let (_dir, store) = pool_with(|data| {
            data.write(ByteRange::new(0, SECTOR), &DATA).unwrap();
            if !is_confirmed {
                data.mark_unverified(AT.offset).unwrap();
            }
        });
        let file = File::options()
            .write(true)
            .open(store.snapshot_path(KEY))
            .unwrap();
        file.set_len(length).unwrap();
        let found = SnapshotScanner::default()
            .reconcile(&store, &[(KEY, task)].into())
            .unwrap();
        assert_eq!(
            found[&KEY] != Ok(SnapshotPresence::Lost),
            is_kept,
            "{length} {is_confirmed}"
        );
        if is_kept {
            let damaged: Vec<_> = store.findings(KEY, |found| found.damaged.iter().collect());
            assert_eq!(damaged, [AT.offset / SECTOR]);
            let data = store.open_snapshot(KEY).unwrap();
            assert_eq!(data.read(ByteRange::new(0, SECTOR)).unwrap(), DATA);
            assert!(is_damage(&data.read(AT).unwrap_err()));
        }
    }
}
