//! Tests for opening and releasing pools that are in a faulty state.

use std::path::Path;

use tempfile::TempDir;

use super::*;
use crate::pool::lvm::fixture::{Machine, TIMEOUT, opener, spec, thin};
use crate::pool::marker::{self, Marker};

/// LVM is unresponsive while the pool is desired, and recovers only after the pool was deleted.
#[test]
fn releasing_a_never_created_pool_does_not_create_it() {
    let machine = Machine::new();
    let spec = spec(&thin());
    let mut worker = PoolWorker::new(machine.store(TIMEOUT).lvm);
    machine.break_lvm();
    worker
        .reconcile(&spec, "boot", &opener(), &Task::default())
        .unwrap_err();
    worker.release(&spec, &opener()).unwrap_err();
    machine.install_lvm();
    worker.release(&spec, &opener()).unwrap();
    // Creating a pool would run `pvs` to list LVM's disks.
    let commands = machine.commands();
    assert!(commands.iter().any(|command| command == "vgs"), "{commands:?}");
    assert!(!commands.iter().any(|command| command == "pvs"), "{commands:?}");
}

#[test]
fn rejected_directory_is_released_unchanged() {
    let others = TempDir::new_in("/var/tmp").unwrap();
    marker::write(others.path(), &Marker::new("s2", "sp01")).unwrap();
    for path in [Path::new("/etc"), others.path()] {
        let spec = PoolSpec {
            name: "sp01".to_owned(),
            path: path.to_owned(),
            kind: Kind::File,
        };
        let mut worker = PoolWorker::default();
        worker
            .reconcile(&spec, "boot", &opener(), &Task::default())
            .unwrap_err();
        worker.release(&spec, &opener()).unwrap();
    }
    assert!(marker::read(others.path()).unwrap().is_some());
}

#[test]
fn undeletable_replica_does_not_block_other_replicas() {
    let directory = TempDir::new_in("/var/tmp").unwrap();
    let spec = PoolSpec {
        name: "sp01".to_owned(),
        path: directory.path().to_owned(),
        kind: Kind::File,
    };
    let [stuck, other] = [1, 2].map(|n| (VolumeId(Uuid::from_u128(n)), ReplicaId(0)));
    let run_after_restart = |work| {
        let task = Task {
            work: [(stuck, work), (other, Work::Prepare)].into(),
            ..Task::default()
        };
        PoolWorker::default()
            .reconcile(&spec, "boot", &opener(), &task)
            .unwrap()
            .replicas
    };
    run_after_restart(Work::Prepare);
    let files = crate::pool::file::replica_files::ReplicaFiles::of(&spec.path, stuck.0, stuck.1);
    std::fs::write(&files.meta, "").unwrap();
    std::fs::create_dir(&files.data).unwrap();
    for _ in 0..2 {
        let results = run_after_restart(Work::Delete);
        assert!(results[&stuck].is_err() && results[&other].is_ok(), "{results:?}");
    }
}

#[test]
fn releasing_a_rejected_pool_leaves_an_earlier_pool_intact() {
    let (machine, store) = Machine::with_replica();
    let mut on_other_disk = thin();
    on_other_disk.devices[0].path = "/dev/sdc".to_owned();
    let (spec, mut worker) = (spec(&on_other_disk), PoolWorker::new(store.lvm));
    let before = machine.state();
    worker.release(&spec, &opener()).unwrap();
    assert_eq!(machine.state(), before);
    machine.uninstall_lvm();
    worker.release(&spec, &opener()).unwrap();
    PoolWorker::new(machine.store(TIMEOUT).lvm)
        .release(&spec, &opener())
        .unwrap();
}
