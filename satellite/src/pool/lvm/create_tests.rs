//! What is done to disks before there is a pool on them, and when it is given up before it was ever ready.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use std::cell::Cell;

use super::tests::{LIMIT, Machine, agreed, device, disk, make, none, opener, spec, thin};
use super::*;
use crate::pool::Kind;
use crate::pool::disk::fingerprint::Content;
use crate::pool::disk::lsblk::{Disk, Left};

#[test]
fn no_disk_is_wiped_before_all_are_found_good() {
    let machine = Machine::new();
    let path = "/dev/sdc".to_owned();
    let second = Device {
        path: path.clone(),
        ..agreed()
    };
    let wish = Thin {
        devices: vec![agreed(), second],
        ..thin()
    };
    let found = [
        disk(Some("has 1 partition"), Some(Left::Partitions)),
        Disk {
            path,
            ..disk(Some("is mounted on /data"), None)
        },
    ];
    let disks = destroy::Disks {
        look: &|_| Ok(found.to_vec()),
        ..none()
    };
    let made = create::make_if_asked(&machine.room(LIMIT), &wish, &spec(&wish), &opener(), disks);
    let error = made.unwrap_err();
    assert!(
        matches!(&error, ThinError::Disk { path, .. } if path == "/dev/sdc"),
        "{error}"
    );
    assert!(machine.state().is_empty());
}

/// Consent is one disk's, and for what was on it when somebody was asked.
#[test]
fn only_what_was_agreed_to_be_lost_is_lost() {
    let ext4 = |content: &str| Disk {
        content: Some(Content::told(content.to_owned())),
        ..disk(
            Some("has a signature (ext4)"),
            Some(Left::Signature("ext4".to_owned())),
        )
    };
    let sdc = |disk: Disk| Disk {
        path: "/dev/sdc".to_owned(),
        ..disk
    };
    let blank = || disk(None, None);
    for (first, second, is_same, refused) in [
        (ext4("a-b"), blank(), true, None),
        // Another file system, or the same one used since.
        (
            ext4("c-b"),
            blank(),
            true,
            Some("when somebody was asked, it held something else"),
        ),
        // It was not shown with anything on it.
        (
            ext4("a-b"),
            ext4("a-b"),
            true,
            Some("/dev/sdc has a signature (ext4), and nobody has agreed to lose that;"),
        ),
        // Written to between the look and the wipe.
        (ext4("a-b"), blank(), false, Some("was written to just now")),
        // The wipe was cut short, and the kernel has not forgotten the partitions yet.
        (
            Disk {
                content: Some(Content::told("0-b".to_owned())),
                ..disk(Some("has 1 partition"), Some(Left::Partitions))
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
        let wish = Thin {
            devices: vec![agreed(), other],
            ..thin()
        };
        let disks = destroy::Disks {
            look: &|_| Ok(vec![first.clone(), second.clone()]),
            overwrite: &|disk| {
                assert_eq!(disk.path, "/dev/sdb");
                overwritten.set(overwritten.get() + u32::from(is_same));
                Ok(is_same)
            },
            ..none()
        };
        let made = create::make_if_asked(&machine.room(LIMIT), &wish, &spec(&wish), &opener(), disks);
        let said = made.err().map(|error| error.to_string());
        match (&said, refused) {
            (None, None) => {}
            (Some(said), Some(wanted)) if said.contains(wanted) => {}
            _ => panic!("{case}: {said:?}"),
        }
        assert_eq!(overwritten.get(), u32::from(said.is_none()), "{case}");
        assert_eq!(machine.state().is_empty(), said.is_some(), "{case}");
    }
}

/// On disks of sizes as they have them; also on one that LVM has in its hands, with the area that it gives by itself.
#[test]
fn there_is_room_for_what_lvm_knows_of_many_volumes() {
    for (size, area) in [(480_103_981_056, "64m"), (1 << 30, "8m"), (64 << 20, "1m")] {
        for has_label in [false, true] {
            let machine = Machine::new();
            let room = machine.room(LIMIT);
            if has_label {
                room.change("pvcreate", &["/dev/sdb"]).unwrap();
            }
            let wish = Thin {
                devices: vec![Device { size, ..device() }],
                ..thin()
            };
            let found = Disk {
                size,
                ..disk(None, None)
            };
            make(&room, &wish, &found).unwrap();
            let state = machine.state();
            assert!(
                state.contains(&format!("vg/stor-sp01/areas: {area}")),
                "{size} {has_label}: {state:?}"
            );
        }
    }
}

/// As the agent does it with a pool that it has never had open.
#[test]
fn a_pool_whose_making_was_cut_short_is_given_up_without_being_made() {
    let wish = Thin {
        devices: vec![agreed()],
        ..thin()
    };
    let leaving = spec(&wish).leaving();
    let Kind::Thin(thin) = &leaving.kind else {
        panic!("{leaving:?}")
    };
    for kind in ["before", "after"] {
        for nth in 1..=5 {
            let machine = Machine::new();
            let room = machine.room(LIMIT);
            machine.trouble(nth, kind);
            make(&room, &wish, &disk(None, None)).unwrap_err();
            machine.trouble(0, "none");
            let is_begun = !machine.state().is_empty();
            let wiped = Cell::new(false);
            let wipe = |_: &Path| {
                wiped.set(true);
                Ok(())
            };
            let disks = destroy::Disks {
                wipe: &wipe,
                ..none()
            };
            create::make_if_asked(&room, thin, &leaving, &opener(), disks).unwrap();
            let given_up = match create::take(&room, thin, &leaving, &opener()) {
                Ok(_) => destroy::unmake(&room, &wipe),
                Err(_) => destroy::unmake_rest(&room, &leaving, thin, &opener(), disks),
            };
            given_up.unwrap();
            assert!(machine.state().is_empty(), "{kind} {nth}: {:?}", machine.state());
            assert_eq!(wiped.get(), is_begun, "{kind} {nth}: only what Stor had taken");
        }
    }
}

/// Their disks are not kept in silence.
#[test]
fn a_group_in_which_others_have_a_volume_is_not_given_back() {
    let machine = Machine::new();
    let room = machine.room(LIMIT);
    make(&room, &thin(), &disk(None, None)).unwrap();
    let theirs = ["--virtualsize", "8m", "--name", "theirs", &room.group];
    room.change("lvcreate", &theirs).unwrap();
    let before = machine.state();
    let refused = destroy::unmake(&room, &|_| Ok(())).unwrap_err().to_string();
    assert!(refused.contains("`lvremove stor-sp01/theirs`"), "{refused}");
    assert_eq!(machine.state(), before);

    // A second pool in the group goes without it, and so the first can.
    let adopted = Thin {
        pool: "second".to_owned(),
        devices: Vec::new(),
        adopt: true,
        ..thin()
    };
    let second = ThinRoom {
        pool: adopted.pool.clone(),
        ..room.clone()
    };
    room.change("lvremove", &["stor-sp01/theirs"]).unwrap();
    room.change(
        "lvcreate",
        &["--type", "thin-pool", "--name", "second", &room.group],
    )
    .unwrap();
    let other = PoolSpec {
        name: "sp02".to_owned(),
        ..spec(&adopted)
    };
    create::take(&second, &adopted, &other, &opener()).unwrap();
    destroy::unmake(&room, &|_| Ok(())).unwrap_err();
    destroy::unmake(&second, &|_| Ok(())).unwrap();
    room.change("lvremove", &["stor-sp01/second"]).unwrap();
    destroy::unmake(&room, &|_| Ok(())).unwrap();
    assert!(report::group(&room.lvm, &room.group).unwrap().is_none());
}

/// The node was installed anew, and has no record of it.
#[test]
fn an_earlier_pool_of_the_same_name_is_not_taken_for_one_on_other_disks() {
    let (machine, room) = Machine::with_replica();
    let before = machine.state();
    let path = "/dev/sdc".to_owned();
    let wish = Thin {
        devices: vec![Device { path, ..device() }],
        ..thin()
    };
    let refused = make(&room, &wish, &disk(None, None)).unwrap_err().to_string();
    assert!(refused.contains("on /dev/sdb"), "{refused}");
    assert_eq!(machine.state(), before);
}
