//! Pools that are opened and given up in spite of what is wrong with them.

use std::path::Path;

use tempfile::TempDir;

use super::*;
use crate::pool::lvm::tests::{LIMIT, Machine, opener, spec, thin};
use crate::pool::marker::{self, Marker};

/// LVM could not be asked while the pool was wanted; when it can, the pool is not wanted any more.
#[test]
fn a_pool_that_was_never_made_is_not_made_to_be_given_up() {
    let machine = Machine::new();
    let spec = spec(&thin());
    let mut keeper = Keeper::new(machine.room(LIMIT).lvm);
    machine.is_silent();
    keeper
        .look(&spec, "boot", &opener(), &Task::default())
        .unwrap_err();
    keeper.retire(&spec, &opener()).unwrap_err();
    machine.answers();
    keeper.retire(&spec, &opener()).unwrap();
    // Whoever makes one asks for the disks that LVM has.
    let asked = machine.commands();
    assert!(asked.iter().any(|command| command == "vgs"), "{asked:?}");
    assert!(!asked.iter().any(|command| command == "pvs"), "{asked:?}");
}

#[test]
fn a_directory_that_was_refused_is_given_up_as_it_is() {
    let others = TempDir::new_in("/var/tmp").unwrap();
    marker::write(others.path(), &Marker::new("s2", "sp01")).unwrap();
    for path in [Path::new("/etc"), others.path()] {
        let spec = PoolSpec {
            name: "sp01".to_owned(),
            path: path.to_owned(),
            kind: Kind::File,
        };
        let mut keeper = Keeper::default();
        keeper
            .look(&spec, "boot", &opener(), &Task::default())
            .unwrap_err();
        keeper.retire(&spec, &opener()).unwrap();
    }
    assert!(marker::read(others.path()).unwrap().is_some());
}

#[test]
fn a_replica_that_can_not_be_removed_keeps_no_other_from_being_served() {
    let directory = TempDir::new_in("/var/tmp").unwrap();
    let spec = PoolSpec {
        name: "sp01".to_owned(),
        path: directory.path().to_owned(),
        kind: Kind::File,
    };
    let [stuck, other] = [1, 2].map(|n| (VolumeId(Uuid::from_u128(n)), ReplicaId(0)));
    let after_a_start = |work| {
        let task = Task {
            work: [(stuck, work), (other, Work::Prepare)].into(),
            ..Task::default()
        };
        Keeper::default()
            .look(&spec, "boot", &opener(), &task)
            .unwrap()
            .replicas
    };
    after_a_start(Work::Prepare);
    let files = crate::pool::file::replica_files::ReplicaFiles::of(&spec.path, stuck.0, stuck.1);
    std::fs::write(&files.meta, "").unwrap();
    std::fs::create_dir(&files.data).unwrap();
    for _ in 0..2 {
        let done = after_a_start(Work::Delete);
        assert!(done[&stuck].is_err() && done[&other].is_ok(), "{done:?}");
    }
}

#[test]
fn a_pool_that_was_refused_goes_at_once_and_takes_no_earlier_one_along() {
    let (machine, room) = Machine::with_replica();
    let mut elsewhere = thin();
    elsewhere.devices[0].path = "/dev/sdc".to_owned();
    let (spec, mut keeper) = (spec(&elsewhere), Keeper::new(room.lvm));
    let before = machine.state();
    keeper.retire(&spec, &opener()).unwrap();
    assert_eq!(machine.state(), before);
    machine.has_no_lvm();
    keeper.retire(&spec, &opener()).unwrap();
    Keeper::new(machine.room(LIMIT).lvm)
        .retire(&spec, &opener())
        .unwrap();
}
