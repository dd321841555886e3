//! Tests of the checksums of a served replica.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use stor_replication::checksum::{self, Mode};
use stor_replication::range::REGION;
use stor_replication::wire::{Kind, Status, flags};
use stor_satellite_server::replica_server::ReplicaState;

use super::storage::{BLOCK, SIZE, Storage, wait_for};

/// Waits for a mode, and for the format version that goes with it.
fn set(storage: &mut Storage, checksums: Option<bool>, mode: Mode) {
    storage.spec.checksums = checksums;
    storage.serve();
    wait_for("the checksum mode", || {
        let mut start = [0; 5];
        File::open(&storage.spec.meta)
            .unwrap()
            .read_exact_at(&mut start, 0)
            .unwrap();
        let version = if mode == Mode::Off { 1 } else { 2 };
        (storage.server.report().first()?.checksums?.mode == mode && start[4] == version).then_some(())
    });
}

#[test]
fn converted_replica_keeps_its_mode_and_checks_the_range_that_it_grows_by() {
    let pool = tempfile::tempdir_in("/var/tmp").unwrap();
    let mut storage = Storage::new(pool.path());
    set(&mut storage, None, Mode::Off);
    set(&mut storage, Some(true), Mode::Converting);
    set(&mut storage, Some(false), Mode::Off);
    set(&mut storage, Some(true), Mode::Converting);
    storage.close();
    storage.spec.size = 200 << 30;
    set(&mut storage, None, Mode::Converting);
    wait_for("the replica to grow", || {
        (storage.server.report().pop()?.superblock?.size > SIZE).then_some(())
    });

    let mut engine = storage.engine(1, flags::IN_SYNC);
    engine.join_in_sync_set();
    let (range, payload) = ((storage.spec.size - REGION, BLOCK), vec![7; BLOCK as usize]);
    assert_eq!(engine.request(Kind::Write, 0, range, &payload).0, Status::Ok);
    let open = |path| File::options().write(true).open(path).unwrap();
    open(&storage.spec.data).write_all_at(&[6], range.0).unwrap();
    assert_eq!(engine.request(Kind::Read, 0, range, &[]).0, Status::MediaError);
    assert_eq!(engine.request(Kind::Write, 0, range, &payload).0, Status::Ok);
    assert_eq!(engine.request(Kind::Read, 0, range, &[]), (Status::Ok, payload));
    assert_eq!(storage.spec.store.checksum_totals(), (1, 1));
    drop(engine);
    storage.close();

    open(&storage.spec.meta)
        .set_len(checksum::file_len(SIZE))
        .unwrap();
    storage.server.set(vec![storage.spec.clone()]);
    wait_for("the truncation to be found", || {
        matches!(storage.server.report().pop()?.state, ReplicaState::Damaged(_)).then_some(())
    });
}
