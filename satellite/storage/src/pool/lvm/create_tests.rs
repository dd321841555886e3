//! Tests for the handling of disks before a pool is created, and for the removal of a pool that never became
//! ready.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use std::cell::Cell;

use super::fixture::{
    Machine, TIMEOUT, confirmed_device, create_and_claim, device, disk, no_disk_ops, opener, spec, thin,
};
use super::*;
use crate::pool::Kind;
use crate::pool::disk::fingerprint::Fingerprint;
use crate::pool::disk::lsblk::{Disk, Leftover};

#[test]
fn no_disk_is_wiped_until_all_are_validated() {
    let machine = Machine::new();
    let path = "/dev/sdc".to_owned();
    let second = Device {
        path: path.clone(),
        ..confirmed_device()
    };
    let requested = ThinSpec {
        devices: vec![confirmed_device(), second],
        ..thin()
    };
    let found = [
        disk(Some("has 1 partition"), Some(Leftover::Partitions)),
        Disk {
            path,
            ..disk(Some("is mounted on /data"), None)
        },
    ];
    let disks = destroy::DiskOps {
        scan: &|_| Ok(found.to_vec()),
        ..no_disk_ops()
    };
    let result = create::create_if_requested(
        &machine.store(TIMEOUT),
        &requested,
        &spec(&requested),
        &opener(),
        disks,
    );
    let error = result.unwrap_err();
    assert!(
        matches!(&error, ThinError::Disk { path, .. } if path == "/dev/sdc"),
        "{error}"
    );
    assert_eq!(machine.state().first(), None);
}

#[test]
fn disk_that_a_scan_claims_for_an_instant_is_taken() {
    let create = |busy_change| {
        let machine = Machine::new();
        machine.inject_fault(busy_change, "busy");
        create_and_claim(&machine.store(TIMEOUT), &thin(), &disk(None, None)).unwrap();
        machine.state()
    };
    let undisturbed = create(0);
    assert_eq!(create(1), undisturbed, "vgcreate");
    assert_eq!(create(2), undisturbed, "lvcreate");
}

/// A wipe confirmation applies to one disk, and only to the contents it had at the time.
#[test]
fn only_confirmed_contents_are_wiped() {
    let ext4 = |content: &str| Disk {
        fingerprint: Some(Fingerprint::from_text(content.to_owned())),
        ..disk(
            Some("has a signature (ext4)"),
            Some(Leftover::Signature("ext4".to_owned())),
        )
    };
    let sdc = |disk: Disk| Disk {
        path: "/dev/sdc".to_owned(),
        ..disk
    };
    let blank = || disk(None, None);
    for (first, second, is_same, rejection) in [
        (ext4("a-b"), blank(), true, None),
        // A different file system, or the same one modified since the confirmation.
        (
            ext4("c-b"),
            blank(),
            true,
            Some("its contents changed after the confirmation"),
        ),
        // The second disk was empty at the time of the confirmation.
        (
            ext4("a-b"),
            ext4("a-b"),
            true,
            Some("/dev/sdc has a signature (ext4), and wiping it was not confirmed;"),
        ),
        // The disk is written to between the check and the wipe.
        (ext4("a-b"), blank(), false, Some("changed after it was checked")),
        // The wipe was interrupted, and the kernel still shows the partitions.
        (
            Disk {
                fingerprint: Some(Fingerprint::from_text("0-b".to_owned())),
                ..disk(Some("has 1 partition"), Some(Leftover::Partitions))
            },
            blank(),
            true,
            None,
        ),
    ] {
        let case = format!("{first:?} {second:?}");
        let (machine, overwritten) = (Machine::new(), Cell::new(0));
        let second = sdc(second);
        let other = Device {
            path: second.path.clone(),
            ..device()
        };
        let requested = ThinSpec {
            devices: vec![confirmed_device(), other],
            ..thin()
        };
        let disks = destroy::DiskOps {
            scan: &|_| Ok(vec![first.clone(), second.clone()]),
            overwrite: &|disk| {
                assert_eq!(disk.path, "/dev/sdb");
                overwritten.set(overwritten.get() + u32::from(is_same));
                Ok(is_same)
            },
            ..no_disk_ops()
        };
        let result = create::create_if_requested(
            &machine.store(TIMEOUT),
            &requested,
            &spec(&requested),
            &opener(),
            disks,
        );
        let message = result.err().map(|error| error.to_string());
        match (&message, rejection) {
            (None, None) => {}
            (Some(message), Some(wanted)) if message.contains(wanted) => {}
            _ => panic!("{case}: {message:?}"),
        }
        assert_eq!(overwritten.get(), u32::from(message.is_none()), "{case}");
        assert_eq!(machine.state().is_empty(), message.is_some(), "{case}");
    }
}

/// Uses realistic disk sizes. Also covers an existing physical volume with LVM's default metadata area.
#[test]
fn lvm_metadata_area_is_sized_for_many_volumes() {
    for (size, area) in [(480_103_981_056, "64m"), (1 << 30, "8m"), (64 << 20, "1m")] {
        for has_label in [false, true] {
            let machine = Machine::new();
            let store = machine.store(TIMEOUT);
            if has_label {
                store.change("pvcreate", &["/dev/sdb"]).unwrap();
            }
            let requested = ThinSpec {
                devices: vec![Device { size, ..device() }],
                ..thin()
            };
            let found = Disk {
                size,
                ..disk(None, None)
            };
            create_and_claim(&store, &requested, &found).unwrap();
            let state = machine.state();
            assert!(
                state.contains(&format!("vg/stor-sp01/areas: {area}")),
                "{size} {has_label}: {state:?}"
            );
        }
    }
}

/// Follows the agent's steps for a pool that it has never opened.
#[test]
fn partly_created_pool_is_removed_without_completing_it() {
    let requested = ThinSpec {
        devices: vec![confirmed_device()],
        ..thin()
    };
    let removal_spec = spec(&requested).for_removal();
    let Kind::Thin(thin) = &removal_spec.kind else {
        panic!("{removal_spec:?}")
    };
    for kind in ["before", "after"] {
        for nth in 1..=5 {
            let machine = Machine::new();
            let store = machine.store(TIMEOUT);
            machine.inject_fault(nth, kind);
            create_and_claim(&store, &requested, &disk(None, None)).unwrap_err();
            machine.inject_fault(0, "none");
            let is_begun = !machine.state().is_empty();
            let wiped = Cell::new(false);
            let wipe = |_: &Path| {
                wiped.set(true);
                Ok(())
            };
            let disks = destroy::DiskOps {
                wipe: &wipe,
                ..no_disk_ops()
            };
            create::create_if_requested(&store, thin, &removal_spec, &opener(), disks).unwrap();
            let released = match create::claim(&store, thin, &removal_spec, &opener()) {
                Ok(_) => destroy::release_pool(&store, &wipe),
                Err(_) => destroy::release_remains(&store, &removal_spec, thin, &opener(), disks),
            };
            released.unwrap();
            assert!(machine.state().is_empty(), "{kind} {nth}: {:?}", machine.state());
            assert_eq!(
                wiped.get(),
                is_begun,
                "{kind} {nth}: only disks that Stor claimed may be wiped"
            );
        }
    }
}

/// The release must fail with an error instead of silently keeping the disks.
#[test]
fn group_with_foreign_volume_is_not_destroyed() {
    let machine = Machine::new();
    let store = machine.store(TIMEOUT);
    create_and_claim(&store, &thin(), &disk(None, None)).unwrap();
    let theirs = ["--virtualsize", "8m", "--name", "theirs", &store.group];
    store.change("lvcreate", &theirs).unwrap();
    let before = machine.state();
    let rejection = destroy::release_pool(&store, &|_| Ok(()))
        .unwrap_err()
        .to_string();
    assert!(
        rejection.contains("`stor-satellite lvm lvremove stor-sp01/theirs`"),
        "{rejection}"
    );
    assert_eq!(machine.state(), before);

    // A second pool in the group is released without the group. The first pool can be destroyed afterwards.
    let adopted = ThinSpec {
        pool: "second".to_owned(),
        devices: Vec::new(),
        adopt: true,
        ..thin()
    };
    let second = ThinStore {
        pool: adopted.pool.clone(),
        ..store.clone()
    };
    store.change("lvremove", &["stor-sp01/theirs"]).unwrap();
    store
        .change(
            "lvcreate",
            &["--type", "thin-pool", "--name", "second", &store.group],
        )
        .unwrap();
    let other = PoolSpec {
        name: "sp02".to_owned(),
        ..spec(&adopted)
    };
    create::claim(&second, &adopted, &other, &opener()).unwrap();
    destroy::release_pool(&store, &|_| Ok(())).unwrap_err();
    destroy::release_pool(&second, &|_| Ok(())).unwrap();
    store.change("lvremove", &["stor-sp01/second"]).unwrap();
    destroy::release_pool(&store, &|_| Ok(())).unwrap();
    assert!(report::group(&store.lvm, &store.group).unwrap().is_none());
}

/// The node was reinstalled and has no record of the earlier pool.
#[test]
fn earlier_pool_with_same_name_on_other_disks_is_rejected() {
    let (machine, store) = Machine::with_replica();
    let before = machine.state();
    let path = "/dev/sdc".to_owned();
    let requested = ThinSpec {
        devices: vec![Device { path, ..device() }],
        ..thin()
    };
    let rejection = create_and_claim(&store, &requested, &disk(None, None))
        .unwrap_err()
        .to_string();
    assert!(rejection.contains("on /dev/sdb"), "{rejection}");
    assert_eq!(machine.state(), before);
}
