//! Tests of the clone that preserves a replica's data before a resync. They run on small loop-mounted file
//! systems.

use std::fs;
use std::path::Path;
use std::process::Command;

use stor_replication::wire::flags;
use stor_test_support::LoopMount;

use super::storage::{SIZE, Storage, wait_for};

fn xfs(mebibytes: u32) -> Option<LoopMount> {
    LoopMount::new("mkfs.xfs -q -m reflink=1", mebibytes)
        .inspect_err(|reason| stor_test_support::skipped("pre_sync", format_args!("no XFS here: {reason}")))
        .ok()
}

#[test]
fn pre_sync_clone_is_kept_until_resync_completes() {
    let Some(disk) = xfs(400) else { return };
    let storage = Storage::new(&disk.mount_point());
    let mut engine = storage.engine(1, flags::IN_SYNC);
    engine.join_in_sync_set();
    engine.write(0x11);
    assert!(
        !storage.pre_sync_path().exists(),
        "an in-sync replica must have no pre-sync clone"
    );
    drop(engine);

    // Start a resync twice. The clone must keep the data from before the first attempt.
    for (epoch, content) in [(2, 0x22), (3, 0x33)] {
        let mut engine = storage.engine(epoch, 0);
        assert!(
            storage.pre_sync_path().exists(),
            "the replica promised before it created the clone"
        );
        engine.start_resync();
        engine.write(content);
        let byte = |path: &Path| fs::read(path).unwrap()[0];
        assert_eq!(byte(&storage.pre_sync_path()), 0x11, "attempt {epoch}");
        assert_eq!(byte(&storage.spec.data), content);
        // Simulate a restart of the satellite during the resync.
        drop(engine);
        storage.close();
        storage.serve();
        assert!(storage.pre_sync_path().exists());
    }
    assert_eq!(fs::metadata(storage.pre_sync_path()).unwrap().len(), SIZE);

    let mut engine = storage.engine(4, 0);
    engine.start_resync();
    engine.write(0x44);
    assert!(storage.pre_sync_path().exists());
    engine.join_in_sync_set();
    wait_for("the clone to be removed", || {
        (!storage.pre_sync_path().exists()).then_some(())
    });
    // The next resync clones the current data.
    drop(engine);
    let engine = storage.engine(5, 0);
    assert_eq!(fs::read(storage.pre_sync_path()).unwrap()[0], 0x44);
    drop(engine);
}

#[test]
fn nearly_full_pool_creates_no_pre_sync_clone() {
    let Some(disk) = xfs(400) else { return };
    let storage = Storage::new(&disk.mount_point());
    let mut engine = storage.engine(1, flags::IN_SYNC);
    engine.join_in_sync_set();
    engine.write(0x11);
    drop(engine);
    let space = stor_device::file::space(&disk.mount_point()).unwrap();
    let fill = space.available - space.total / 20;
    let line = format!(
        "fallocate -l {fill} {}",
        disk.mount_point().join("fill").display()
    );
    let filled = Command::new("sh").args(["-c", &line]).status().unwrap();
    assert!(filled.success());
    let mut engine = storage.engine(2, 0);
    engine.start_resync();
    engine.write(0x22);
    assert!(!storage.pre_sync_path().exists());
    assert_eq!(
        fs::read_dir(disk.mount_point()).unwrap().count(),
        3,
        "expected only the data, metadata and filler files"
    );
}

#[test]
fn file_system_without_reflink_creates_no_pre_sync_clone() {
    let disk = match LoopMount::new("mkfs.ext4 -q", 200) {
        Ok(disk) => disk,
        Err(reason) => return stor_test_support::skipped("pre_sync", format_args!("no ext4 here: {reason}")),
    };
    let storage = Storage::new(&disk.mount_point());
    let mut engine = storage.engine(1, flags::IN_SYNC);
    engine.join_in_sync_set();
    engine.write(0x11);
    drop(engine);
    let mut engine = storage.engine(2, 0);
    engine.start_resync();
    engine.write(0x22);
    assert!(!storage.pre_sync_path().exists());
}
