//! A disk that refuses writes for a while, and what becomes of the replica on it.

use std::fs::File;
use std::io::Read as _;

use stor_replication::ids::Loss;
use stor_replication::metadata_format::{PAGE, decode_superblock};
use stor_replication::wire::{Kind, Status, flags};
use stor_satellite::replica_server::ReplicaState;
use stor_test_support::lossy::{self, Disk};

use super::storage::{BLOCK, REPLICA, Storage, wait_for};

#[test]
fn a_replica_is_opened_anew_when_its_disk_takes_writes_again() {
    if let Some(why) = lossy::missing() {
        return stor_test_support::skipped("a disk that fails", why);
    }
    let place = tempfile::tempdir().unwrap();
    let disk = Disk::mount(place.path()).unwrap();
    let storage = Storage::new(disk.point());
    let mut engine = storage.engine(1, flags::MEMBER);
    engine.joins();
    engine.write(0x11);
    let before = engine.told.take().unwrap();
    assert_eq!(before.loss, Loss::NONE);

    disk.refuse_changes(true);
    let payload = [0x22; BLOCK as usize];
    let (status, _) = engine.ask(Kind::Write, 0, (0, BLOCK), &payload);
    assert_eq!(status, Status::DiskFailed);
    let state = || {
        storage
            .server
            .report()
            .first()
            .map(|replica| replica.state.clone())
    };
    wait_for("its failure", || {
        matches!(state(), Some(ReplicaState::Failed(_))).then_some(())
    });
    // The write, the mark of its failure, and that once more: a try that came to nothing.
    wait_for("a try", || (disk.refused() > 2).then_some(()));
    // Whoever opened it now would take all that was acknowledged for being there.
    let (mut one, mut other) = ([0; PAGE], [0; PAGE]);
    let mut meta = File::open(&storage.spec.meta).unwrap();
    meta.read_exact(&mut one).unwrap();
    meta.read_exact(&mut other).unwrap();
    let stored = decode_superblock(&one, &other, storage.spec.volume, REPLICA);
    assert!(!stored.unwrap().1.failed, "the failure could be stored");

    disk.refuse_changes(false);
    wait_for("the replica", || {
        (state() == Some(ReplicaState::Ready)).then_some(())
    });
    let mut engine = storage.engine(1, flags::MEMBER);
    let after = engine.told.take().unwrap();
    assert_ne!(after.cache, before.cache);
    assert_ne!(after.loss, Loss::NONE);
    engine.joins();
    engine.write(0x33);
}

#[test]
fn a_file_system_without_fallocate_zeroes_ranges_and_the_replica_stays_ready() {
    if let Some(why) = lossy::missing() {
        return stor_test_support::skipped("a file system without fallocate", why);
    }
    let place = tempfile::tempdir().unwrap();
    let disk = Disk::mount(place.path()).unwrap();
    disk.disable_fallocate();
    let storage = Storage::new(disk.point());
    let mut engine = storage.engine(1, flags::MEMBER);
    engine.joins();
    for how in [flags::DISCARD, 0] {
        engine.write(0x11);
        assert_eq!(engine.ask(Kind::Zero, how, (0, 1 << 20), &[]).0, Status::Ok);
        let read = engine.ask(Kind::Read, 0, (0, BLOCK), &[]);
        assert_eq!(read, (Status::Ok, vec![0; BLOCK as usize]));
    }
    assert_eq!(storage.server.report()[0].state, ReplicaState::Ready);
}
