//! Tests that create and destroy pools and replicas with a fake `lvm` that crashes or hangs at each command.
//! A retry must reach the same final state. The real LVM is tested in a virtual machine.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::fs;

use super::fixture::{
    Machine, TIMEOUT, at_each_step, confirmed_device, create_and_claim, create_pool, create_replica,
    create_with_wipe, disk, no_disk_ops, opener, replica, spec, thin,
};
use super::*;
use crate::pool::disk::identity::Identity;
use crate::pool::disk::lsblk::{Disk, Leftover};

#[test]
fn interrupted_pool_creation_completes_on_retry() {
    let work = |store: &ThinStore| create_and_claim(store, &thin(), &disk(None, None)).map(drop);
    let steps = at_each_step(&["before", "after", "half"], |_| {}, work);
    assert_eq!(steps, 5, "group, pool, errorwhenfull, owner tags, completion");
}

#[test]
fn new_group_disables_autoactivation_if_supported() {
    for (is_old, expected) in [(false, &[true][..]), (true, &[true, false])] {
        let machine = Machine::new();
        if is_old {
            fs::write(machine.directory.path().join("old"), "").unwrap();
        }
        create_and_claim(&machine.store(TIMEOUT), &thin(), &disk(None, None)).unwrap();
        let log = fs::read_to_string(machine.directory.path().join("log")).unwrap();
        let attempts = log.lines().filter(|line| line.starts_with("vgcreate"));
        let has_option: Vec<_> = attempts
            .map(|line| line.contains("--setautoactivation n"))
            .collect();
        assert_eq!(has_option, expected);
    }
}

#[test]
fn hung_pool_creation_completes_on_retry() {
    let work = |store: &ThinStore| create_and_claim(store, &thin(), &disk(None, None)).map(drop);
    at_each_step(&["hang"], |_| {}, work);
}

#[test]
fn interrupted_pool_removal_leaves_nothing_after_retry() {
    let steps = at_each_step(&["before", "after"], create_pool, |store| {
        destroy::release_pool(store, &|_| Ok(()))?;
        // Only a physical volume without a group may remain. It counts as an unused disk.
        let unassigned = report::disks(&store.lvm)?;
        for disk in unassigned {
            store.change("pvremove", &[&disk.path])?;
        }
        Ok(())
    });
    assert_eq!(steps, 4);
}

/// The next process opens the pool if it can, and otherwise cleans up the remains.
#[test]
fn interrupted_pool_removal_is_completed_by_next_process() {
    let id = std::cell::Cell::new(Uuid::nil());
    let before = |store: &ThinStore| id.set(create_and_claim(store, &thin(), &disk(None, None)).unwrap());
    let steps = at_each_step(&["before", "after", "half"], before, |store| {
        let (thin, known) = (thin(), Some(id.get()));
        let opener = OpenContext {
            known_id: known,
            ..opener()
        };
        match create::claim(
            store,
            &ThinSpec {
                create: false,
                ..thin.clone()
            },
            &spec(&thin),
            &opener,
        ) {
            Ok(_) => destroy::release_pool(store, &|_| Ok(())),
            Err(ThinError::Command(error)) => Err(error.into()),
            Err(_) => destroy::release_remains(
                store,
                &spec(&thin),
                &thin,
                &opener,
                destroy::DiskOps {
                    scan: &|_| Ok(vec![disk(Some("holds data"), Some(Leftover::Data))]),
                    has_pool_metadata: &|_, _| true,
                    wipe: &|_| Ok(()),
                    ..no_disk_ops()
                },
            ),
        }
    });
    assert_eq!(steps, 4);
}

/// Continues the removal of a pool of which only a disk with old LVM metadata remains. Returns whether the
/// disk was wiped.
fn wiped(store: &ThinStore, id: Uuid, found: &Disk) -> bool {
    let wiped = std::cell::Cell::new(false);
    let disks = destroy::DiskOps {
        scan: &|_| Ok(vec![found.clone()]),
        has_pool_metadata: &|_, _| true,
        wipe: &|_| {
            wiped.set(true);
            Ok(())
        },
        ..no_disk_ops()
    };
    let opener = OpenContext {
        known_id: Some(id),
        ..opener()
    };
    destroy::release_remains(store, &spec(&thin()), &thin(), &opener, disks).unwrap();
    wiped.get()
}

#[test]
fn reused_disk_is_not_wiped() {
    let machine = Machine::new();
    let store = machine.store(TIMEOUT);
    let id = create_and_claim(&store, &thin(), &disk(None, None)).unwrap();
    destroy::release_pool(&store, &|_| Ok(())).unwrap();
    let signature = |name: &str| Some(Leftover::Signature(name.to_owned()));
    for (reason, leftover, expected) in [
        ("is mounted on /data", None, false),
        ("has 1 partition", Some(Leftover::Partitions), false),
        ("has a signature (ext4)", signature("ext4"), false),
        ("has a signature (LVM2_member)", signature("LVM2_member"), true),
        ("holds data in its first 128 KiB", Some(Leftover::Data), true),
    ] {
        assert_eq!(
            wiped(&store, id, &disk(Some(reason), leftover)),
            expected,
            "it {reason}"
        );
    }
    let elsewhere = Disk {
        path: "/dev/sdz".to_owned(),
        ..disk(None, None)
    };
    assert!(
        !wiped(&store, id, &elsewhere),
        "the disk is not in the scan result"
    );
    // The disk is in a volume group, with the same name or another. No volume is active, so the disk is not
    // held open.
    let in_lvm = disk(Some("has a signature (LVM2_member)"), signature("LVM2_member"));
    for group in ["theirs", "stor-sp01"] {
        store
            .change("vgcreate", &["--addtag", "theirs", group, "/dev/sdb"])
            .unwrap();
        let before = machine.state();
        assert!(!wiped(&store, id, &in_lvm), "a disk of group {group}");
        assert_eq!(machine.state(), before);
        store.change("vgremove", &[group]).unwrap();
    }
    // A physical volume without a group is the leftover of an interrupted removal.
    assert!(wiped(&store, id, &in_lvm));
    assert_eq!(report::disks(&store.lvm).unwrap().first(), None);
}

#[test]
fn interrupted_replica_creation_or_removal_completes_on_retry() {
    assert_eq!(at_each_step(&["before", "after"], create_pool, create_replica), 3);
    let with_replica = |store: &ThinStore| {
        create_pool(store);
        create_replica(store).unwrap();
    };
    let removed = at_each_step(&["before", "after"], with_replica, |store| {
        let found = store.find(replica().0, replica().1)?;
        store.remove(&found)
    });
    assert_eq!(removed, 3);
}

#[test]
fn foreign_disks_and_groups_are_not_modified() {
    let machine = Machine::new();
    let store = machine.store(TIMEOUT);
    for (found, wanted) in [
        (disk(Some("is mounted on /data"), None), "is mounted on /data"),
        (
            disk(Some("has 2 partitions"), Some(Leftover::Partitions)),
            "has 2 partitions",
        ),
        (
            Disk {
                serial: "S2".to_owned(),
                ..disk(None, None)
            },
            "is not the selected disk",
        ),
        (
            Disk {
                path: "/dev/sdc".to_owned(),
                ..disk(None, None)
            },
            "was not found",
        ),
    ] {
        let error = create_and_claim(&store, &thin(), &found).unwrap_err().to_string();
        assert!(error.contains(wanted), "{error}");
    }
    // A wipe confirmation does not allow claiming a disk that is in use.
    let wipe = ThinSpec {
        devices: vec![confirmed_device()],
        ..thin()
    };
    let error = create_and_claim(&store, &wipe, &disk(Some("is mounted on /data"), None)).unwrap_err();
    assert!(matches!(error, ThinError::Disk { .. }), "{error}");
    assert_eq!(machine.state().first(), None);
    // A foreign volume group with the same name.
    store.change("vgcreate", &["stor-sp01", "/dev/sdz"]).unwrap();
    let error = create_and_claim(&store, &thin(), &disk(None, None)).unwrap_err();
    assert!(matches!(error, ThinError::GroupExists { .. }), "{error}");
    store
        .change(
            "lvcreate",
            &["--type", "thin-pool", "--name", "thin", "stor-sp01"],
        )
        .unwrap();
    let existing = ThinSpec {
        devices: Vec::new(),
        ..thin()
    };
    let error = create_and_claim(&store, &existing, &disk(None, None)).unwrap_err();
    assert!(matches!(error, ThinError::Foreign { .. }), "{error}");
    let adopting = ThinSpec {
        adopt: true,
        ..existing.clone()
    };
    let before = machine.state();
    let id = create_and_claim(&store, &adopting, &disk(None, None)).unwrap();
    assert_eq!(
        create_and_claim(&store, &existing, &disk(None, None)).unwrap(),
        id,
        "an adopted pool must open without the adopt flag"
    );
    // After the release, the group and the thin pool remain, without Stor's tags.
    destroy::release_pool(&store, &|_| Ok(())).unwrap();
    let mut leftover = machine.state();
    leftover.retain(|line| !line.ends_with("full: error"));
    assert_eq!(leftover, before);
}

#[test]
fn only_selected_disk_is_wiped_among_identical_disks() {
    let identity = |wwid: &str, boot: &str, number| Identity {
        wwid: wwid.to_owned(),
        boot: boot.to_owned(),
        number,
    };
    let ext4 = disk(
        Some("has a signature (ext4)"),
        Some(Leftover::Signature("ext4".to_owned())),
    );
    for (serial, chosen, now, rejection) in [
        ("", Some(identity("", "a", 7)), identity("", "a", 7), None),
        (
            "",
            Some(identity("", "a", 7)),
            identity("", "a", 8),
            Some("number 8 of boot a; expected"),
        ),
        (
            "S1",
            Some(identity("", "a", 7)),
            identity("", "a", 8),
            Some("is not the selected disk"),
        ),
        (
            "",
            Some(identity("", "a", 7)),
            identity("", "b", 7),
            Some("cannot be verified"),
        ),
        ("S1", Some(identity("", "a", 7)), identity("", "b", 9), None),
        ("", Some(identity("w", "a", 7)), identity("w", "b", 9), None),
        (
            "",
            Some(identity("w", "a", 7)),
            identity("x", "b", 9),
            Some("WWID \"x\""),
        ),
        // On an older kernel.
        ("", Some(identity("", "a", 0)), identity("", "b", 0), None),
    ] {
        let machine = Machine::new();
        let case = format!("{serial:?} {chosen:?} {now:?}");
        let device = Device {
            serial: serial.to_owned(),
            identity: chosen,
            ..confirmed_device()
        };
        let requested = ThinSpec {
            devices: vec![device],
            ..thin()
        };
        let found = Disk {
            serial: serial.to_owned(),
            identity: now,
            ..ext4.clone()
        };
        let wiped = std::cell::Cell::new(false);
        let result = create_with_wipe(&machine.store(TIMEOUT), &requested, &found, &|_| {
            wiped.set(true);
            Ok(true)
        });
        assert_eq!(wiped.get(), rejection.is_none(), "{case}");
        match (result, rejection) {
            (Ok(_), None) => {}
            (Err(error), Some(wanted)) => assert!(error.to_string().contains(wanted), "{case}: {error}"),
            other => panic!("{case}: {other:?}"),
        }
    }
}

/// After a reboot, using an unverifiable disk is safe if the disk is empty.
#[test]
fn empty_disk_needs_no_persistent_identity() {
    let identity = |boot: &str| Identity {
        boot: boot.to_owned(),
        number: 7,
        ..Identity::default()
    };
    let mut requested = thin();
    requested.devices[0].serial.clear();
    requested.devices[0].identity = Some(identity("a"));
    let found = Disk {
        serial: String::new(),
        identity: identity("b"),
        ..disk(None, None)
    };
    create_and_claim(&Machine::new().store(TIMEOUT), &requested, &found).unwrap();
}

#[test]
fn pool_of_lost_cluster_can_be_adopted_under_same_names() {
    let machine = Machine::new();
    let store = machine.store(TIMEOUT);
    let id = create_and_claim(&store, &thin(), &disk(None, None)).unwrap();
    let claim = |adopt, node: &str, cluster: &str, known| {
        let existing = ThinSpec {
            devices: Vec::new(),
            adopt,
            ..thin()
        };
        let opener = OpenContext {
            node: node.to_owned(),
            cluster: cluster.to_owned(),
            known_id: known,
            ..opener()
        };
        create::claim(&store, &existing, &spec(&existing), &opener)
    };
    let is_rejected = |result: Result<Uuid, ThinError>| matches!(result, Err(ThinError::Used { .. }));
    assert!(is_rejected(claim(false, "s1", "d", None)));
    assert!(is_rejected(claim(true, "s2", "d", None)));
    assert_eq!(claim(true, "s1", "d", None).unwrap(), id);
    assert_eq!(claim(false, "s1", "d", Some(id)).unwrap(), id);
    let group = report::group(&store.lvm, &store.group).unwrap().unwrap();
    assert_eq!(group.tagged("stor.cluster"), Some("d"));
    // The previous cluster cannot reclaim the pool, even with its own `adopt` flag.
    assert!(is_rejected(claim(true, "s1", "c", Some(id))));
}

#[test]
fn foreign_pool_is_rejected_and_missing_pool_not_recreated() {
    let machine = Machine::new();
    let store = machine.store(TIMEOUT);
    let id = create_and_claim(&store, &thin(), &disk(None, None)).unwrap();
    let existing = ThinSpec {
        devices: Vec::new(),
        ..thin()
    };
    let claim = |opener: OpenContext| create::claim(&store, &existing, &spec(&existing), &opener);
    for other in [
        OpenContext {
            node: "s2".to_owned(),
            ..opener()
        },
        OpenContext {
            cluster: "d".to_owned(),
            ..opener()
        },
    ] {
        std::assert_matches!(claim(other), Err(ThinError::Used { .. }));
    }
    let known = |id| OpenContext {
        known_id: Some(id),
        ..opener()
    };
    assert_eq!(claim(known(id)).unwrap(), id);
    std::assert_matches!(claim(known(Uuid::nil())), Err(ThinError::IdMismatch { .. }));
    machine.set_group_visible(false);
    let disks = destroy::DiskOps {
        scan: &|_| Ok(vec![disk(None, None)]),
        ..no_disk_ops()
    };
    create::create_if_requested(&store, &thin(), &spec(&thin()), &known(id), disks).unwrap();
    std::assert_matches!(claim(known(id)), Err(ThinError::GroupMissing { .. }));
    assert!(machine.state().is_empty(), "no replacement pool may be created");
}
