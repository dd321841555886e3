//! What a replica held before it is brought up to date, on a small XFS file system.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use stor_replication::wire::flags;

use super::storage::{SIZE, Storage, wait_for};

/// A small file system of its own, gone with this.
struct Disk {
    dir: tempfile::TempDir,
}

impl Disk {
    /// `None`, and why: this machine can't.
    fn new(make: &str, mebibytes: u32) -> Result<Self, String> {
        let dir = tempfile::tempdir_in("/var/tmp").map_err(|error| error.to_string())?;
        let (image, place) = (dir.path().join("image"), dir.path().join("disk"));
        fs::create_dir(&place).map_err(|error| error.to_string())?;
        let line = format!(
            "truncate -s {mebibytes}M {0} && {make} {0} && mount -o loop {0} {1}",
            image.display(),
            place.display()
        );
        let output = Command::new("sh").args(["-c", &line]).output();
        let output = output.map_err(|error| error.to_string())?;
        if output.status.success() {
            Ok(Self { dir })
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into_owned())
        }
    }

    fn place(&self) -> PathBuf {
        self.dir.path().join("disk")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The server in this process may still have files open.
        let done = Command::new("umount").arg("-l").arg(self.place()).status();
        assert!(done.is_ok_and(|status| status.success()), "unmounting");
    }
}

fn xfs(mebibytes: u32) -> Option<Disk> {
    Disk::new("mkfs.xfs -q -m reflink=1", mebibytes)
        .inspect_err(|why| stor_test_support::skipped("pre_sync", format_args!("no XFS here: {why}")))
        .ok()
}

#[test]
fn the_last_state_in_sync_is_kept_until_the_replica_is_in_sync_again() {
    let Some(disk) = xfs(400) else { return };
    let storage = Storage::new(&disk.place());
    let mut engine = storage.engine(1, flags::MEMBER);
    engine.joins();
    engine.write(0x11);
    assert!(!storage.kept().exists(), "a member keeps nothing");
    drop(engine);

    // Brought up to date, once and again: what is kept is of before the first attempt.
    for (epoch, content) in [(2, 0x22), (3, 0x33)] {
        let mut engine = storage.engine(epoch, 0);
        assert!(storage.kept().exists(), "promised before the state was kept");
        engine.catches_up();
        engine.write(content);
        let byte = |path: &Path| fs::read(path).unwrap()[0];
        assert_eq!(byte(&storage.kept()), 0x11, "attempt {epoch}");
        assert_eq!(byte(&storage.spec.data), content);
        // The process ends in the middle.
        drop(engine);
        storage.close();
        storage.serve();
        assert!(storage.kept().exists());
    }
    assert_eq!(fs::metadata(storage.kept()).unwrap().len(), SIZE);

    let mut engine = storage.engine(4, 0);
    engine.catches_up();
    engine.write(0x44);
    assert!(storage.kept().exists());
    engine.joins();
    wait_for("its removal", || (!storage.kept().exists()).then_some(()));
    // The next time it is of the next state.
    drop(engine);
    let engine = storage.engine(5, 0);
    assert_eq!(fs::read(storage.kept()).unwrap()[0], 0x44);
    drop(engine);
}

#[test]
fn a_pool_with_little_room_keeps_nothing() {
    let Some(disk) = xfs(400) else { return };
    let storage = Storage::new(&disk.place());
    let mut engine = storage.engine(1, flags::MEMBER);
    engine.joins();
    engine.write(0x11);
    drop(engine);
    let space = stor_device::file::space(&disk.place()).unwrap();
    let fill = space.available - space.total / 20;
    let line = format!("fallocate -l {fill} {}", disk.place().join("fill").display());
    let filled = Command::new("sh").args(["-c", &line]).status().unwrap();
    assert!(filled.success());
    let mut engine = storage.engine(2, 0);
    engine.catches_up();
    engine.write(0x22);
    assert!(!storage.kept().exists());
    assert_eq!(
        fs::read_dir(disk.place()).unwrap().count(),
        3,
        "data, metadata, filling"
    );
}

#[test]
fn a_file_system_without_reflink_keeps_nothing() {
    let disk = match Disk::new("mkfs.ext4 -q", 200) {
        Ok(disk) => disk,
        Err(why) => return stor_test_support::skipped("pre_sync", format_args!("no ext4 here: {why}")),
    };
    let storage = Storage::new(&disk.place());
    let mut engine = storage.engine(1, flags::MEMBER);
    engine.joins();
    engine.write(0x11);
    drop(engine);
    let mut engine = storage.engine(2, 0);
    engine.catches_up();
    engine.write(0x22);
    assert!(!storage.kept().exists());
}
