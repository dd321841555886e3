//! Tests of the extension of a pool, with the fake `lvm`.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use super::fixture::*;
use super::*;
use crate::pool::disk::lsblk::{Disk, Leftover};

const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;

fn extend(store: &ThinStore, found: Disk, size: Option<u64>) -> Result<(), ThinError> {
    let path = "/dev/sdc".to_owned();
    let found = Disk {
        path: path.clone(),
        ..found
    };
    let extension = Extension {
        revision: 1,
        devices: vec![Device { path, ..device() }],
        size,
    };
    let disks = destroy::DiskOps {
        scan: &|_| Ok(vec![found.clone()]),
        ..no_disk_ops()
    };
    store.extend_pool(&extension, &ThinPoolStatus::default(), disks)
}

/// Returns the sizes of the data and of the metadata, and the free space of the group.
fn sizes(store: &ThinStore) -> [u64; 3] {
    let all = report::volumes(&store.lvm, &store.group).unwrap();
    let pool = all.iter().find(|lv| lv.name == store.pool).unwrap();
    [pool.size, pool.metadata_size, pool.group.free]
}

#[test]
fn second_disk_doubles_the_data_the_metadata_and_the_reserve() {
    let (_machine, store) = Machine::with_replica();
    assert_eq!(sizes(&store), [TIB - 16 * GIB, 2 * GIB, 12 * GIB]);
    for _ in 0..2 {
        extend(&store, disk(None, None), None).unwrap();
        let [data, metadata, free] = sizes(&store);
        assert_eq!((data / GIB, metadata.div_ceil(GIB), free / GIB), (2018, 4, 22));
    }
}

#[test]
fn interrupted_extension_is_completed() {
    let work = |store: &ThinStore| extend(store, disk(None, None), None);
    assert_eq!(at_each_step(&["before", "after", "half"], create_pool, work), 4);
}

#[test]
fn disk_that_a_scan_claims_for_an_instant_is_added() {
    let extended = |busy_change| {
        let (machine, store) = Machine::with_replica();
        machine.inject_fault(busy_change, "busy");
        extend(&store, disk(None, None), None).unwrap();
        sizes(&store)
    };
    let undisturbed = extended(0);
    for change in 1..=4 {
        assert_eq!(extended(change), undisturbed, "change {change}");
    }
}

#[test]
fn disk_with_data_is_not_added_without_a_confirmation() {
    let (machine, store) = Machine::with_replica();
    let before = machine.state();
    let used = disk(Some("has 1 partition"), Some(Leftover::Partitions));
    let result = extend(&store, used, None);
    assert!(
        matches!(result, Err(ThinError::WipeNotConfirmed { .. })),
        "{result:?}"
    );
    assert_eq!(machine.state(), before);
}

#[test]
fn requested_size_is_exact_or_refused() {
    let (_machine, store) = Machine::with_replica();
    extend(&store, disk(None, None), Some(TIB + GIB)).unwrap();
    let result = extend(&store, disk(None, None), Some(3 * TIB));
    assert!(
        matches!(result, Err(ThinError::GroupTooSmall { .. })),
        "{result:?}"
    );
    assert_eq!(sizes(&store)[0], TIB + GIB);
}

#[test]
fn size_that_the_new_disk_cannot_supply_leaves_the_disk_alone() {
    let (machine, store) = Machine::with_replica();
    let before = machine.state();
    let result = extend(&store, disk(None, None), Some(3 * TIB));
    assert!(
        matches!(result, Err(ThinError::GroupTooSmall { .. })),
        "{result:?}"
    );
    assert_eq!(machine.state(), before);
}

#[test]
fn metadata_doubles_before_it_fills_until_the_reserve_is_used() {
    let (_machine, store) = Machine::with_replica();
    let mut automatic = growth::Automatic::default();
    let mut step = |percent| {
        let all = report::volumes(&store.lvm, &store.group).unwrap();
        let pool = all.iter().find(|lv| lv.name == store.pool).unwrap();
        let status = ThinPoolStatus {
            metadata: (percent, 100),
            ..ThinPoolStatus::default()
        };
        automatic.step(&store, pool, &status);
        sizes(&store)[1] / GIB
    };
    assert_eq!([69, 70, 70, 70].map(&mut step), [2, 4, 8, 8]);
}

#[test]
fn growth_that_the_metadata_cannot_map_leaves_the_disk_alone() {
    let (machine, store) = Machine::with_replica();
    let before = machine.state();
    let extension = Extension {
        revision: 1,
        devices: vec![Device {
            path: "/dev/sdc".to_owned(),
            size: 30 * TIB,
            ..device()
        }],
        size: None,
    };
    let result = store.extend_pool(&extension, &ThinPoolStatus::default(), no_disk_ops());
    std::assert_matches!(result, Err(ThinError::Unmappable { max, .. }) if max == 16 * TIB);
    assert_eq!(machine.state(), before);
}
