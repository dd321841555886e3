//! Tests of the lossy disk itself, through real system calls. A power cut must lose only data that was not
//! durable.

use std::fs::{self, File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use rustix::fs::{FallocateFlags, FlockOperation, OFlags, fallocate, flock};
use rustix::io::{ReadWriteFlags, pwritev2};
use stor_device::file::{OpenData, open_data};
use stor_device::{Buf, Completion, Reactor, reactor};
use stor_tests::lossy::rng::{LossRng, Survival};
use stor_tests::lossy::{self, Disk};
use stor_tests::skip;

const BLOCK: usize = 4096;

/// Runs a test on a new lossy disk, or skips it if lossy disks are not available.
fn with_disk(name: &str, test: impl FnOnce(&mut Disk, &Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
    if let Some(missing) = lossy::missing() {
        skip::skipped(name, &missing);
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let mut disk = Disk::mount(dir.path())?;
    test(&mut disk, dir.path())
}

fn lose_unsynced(disk: &mut Disk) -> anyhow::Result<()> {
    disk.power_cycle(&mut LossRng::with_survival(1, Survival::Nothing))?;
    Ok(())
}

#[test]
fn power_cut_loses_unsynced_data_and_keeps_synced_data() -> anyhow::Result<()> {
    with_disk("unsynced data on a lossy disk", |disk, dir| {
        let path = dir.join("file");
        fs::write(&path, "one")?;
        File::open(&path)?.sync_all()?;
        File::open(dir)?.sync_all()?;
        fs::write(&path, "two")?;
        fs::write(dir.join("other"), "x")?;
        assert_eq!(fs::read_to_string(&path)?, "two");
        lose_unsynced(disk)?;
        assert_eq!(fs::read_to_string(&path)?, "one");
        assert!(!dir.join("other").exists());
        Ok(())
    })
}

#[test]
fn directory_entry_is_durable_only_after_directory_sync() -> anyhow::Result<()> {
    with_disk("directory entries on a lossy disk", |disk, dir| {
        let old = dir.join("state");
        fs::write(&old, "old")?;
        disk.sync_all()?;
        let replace = |sync_file: bool, sync_directory: bool| -> anyhow::Result<()> {
            let mut file = File::create(dir.join("state.new"))?;
            file.write_all(b"new")?;
            if sync_file {
                file.sync_all()?;
            }
            fs::rename(dir.join("state.new"), dir.join("state"))?;
            if sync_directory {
                File::open(dir)?.sync_all()?;
            }
            Ok(())
        };
        replace(true, false)?;
        lose_unsynced(disk)?;
        assert_eq!(
            fs::read_to_string(&old)?,
            "old",
            "a rename without a directory sync must be lost"
        );
        assert!(!dir.join("state.new").exists());
        replace(false, true)?;
        lose_unsynced(disk)?;
        assert_eq!(
            fs::read_to_string(&old)?,
            "",
            "the rename must survive, but the unsynced file content must be lost"
        );
        fs::write(&old, "old")?;
        disk.sync_all()?;
        replace(true, true)?;
        lose_unsynced(disk)?;
        assert_eq!(fs::read_to_string(&old)?, "new");
        fs::remove_file(&old)?;
        lose_unsynced(disk)?;
        assert_eq!(
            fs::read_to_string(&old)?,
            "new",
            "a removal without a directory sync must be lost"
        );
        Ok(())
    })
}

#[test]
fn power_cut_can_lose_a_subset_of_blocks() -> anyhow::Result<()> {
    with_disk("partial writes on a lossy disk", |disk, dir| {
        let path = dir.join("v.data");
        fs::write(&path, vec![1; 64 * BLOCK])?;
        disk.sync_all()?;
        let mut observed = [false; 2];
        for seed in 0..3 {
            let file = OpenOptions::new().write(true).open(&path)?;
            file.write_all_at(&vec![2; 64 * BLOCK], 0)?;
            drop(file);
            let lost = disk.power_cycle(&mut LossRng::with_survival(seed, Survival::Percent(50)))?;
            let bytes = fs::read(&path)?;
            for block in bytes.chunks(BLOCK) {
                assert!(block.iter().all(|byte| *byte == block[0]), "a data block is torn");
                observed[usize::from(block[0] - 1)] = true;
            }
            let old = bytes.chunks(BLOCK).filter(|block| block[0] == 1).count();
            assert_eq!(lost.blocks, old);
            fs::write(&path, vec![1; 64 * BLOCK])?;
            disk.sync_all()?;
        }
        assert_eq!(observed, [true, true]);
        Ok(())
    })
}

#[test]
fn dsync_write_is_durable_without_flushing_other_writes() -> anyhow::Result<()> {
    with_disk("O_DSYNC on a lossy disk", |disk, dir| {
        let path = dir.join("file");
        fs::write(&path, vec![1; 4 * BLOCK])?;
        disk.sync_all()?;
        let direct = |extra_flags: OFlags| -> anyhow::Result<File> {
            let flags = i32::try_from((OFlags::DIRECT | extra_flags).bits())?;
            Ok(OpenOptions::new().write(true).custom_flags(flags).open(&path)?)
        };
        let file = direct(OFlags::empty())?;
        let mut bytes = Buf::new(3 * BLOCK);
        for (block, byte) in bytes.chunks_mut(BLOCK).zip(2..) {
            block.fill(byte);
        }
        file.write_all_at(&bytes[..BLOCK], 0)?;
        let part = [std::io::IoSlice::new(&bytes[BLOCK..2 * BLOCK])];
        pwritev2(&file, &part, BLOCK as u64, ReadWriteFlags::DSYNC)?;
        let durable = direct(OFlags::DSYNC)?;
        durable.write_all_at(&bytes[2 * BLOCK..], 2 * BLOCK as u64)?;
        assert_eq!(
            disk.flushes().files,
            0,
            "the kernel synced the whole file for an O_DSYNC write"
        );
        drop((file, durable));
        assert_eq!(disk.flushes().writes, 2);
        lose_unsynced(disk)?;
        let first_bytes: Vec<u8> = fs::read(&path)?.chunks(BLOCK).map(|block| block[0]).collect();
        assert_eq!(first_bytes, [1, 3, 4, 1]);
        Ok(())
    })
}

#[test]
fn file_operations_used_by_pools_work() -> anyhow::Result<()> {
    with_disk("pool file operations on a lossy disk", |disk, dir| {
        let path = dir.join("r1.data");
        let created = open_data(&path, OpenData::Create { size: 1 << 20 })?;
        rustix::fs::fsync(&created.fd)?;
        File::open(dir)?.sync_all()?;
        flock(&created.fd, FlockOperation::NonBlockingLockExclusive)?;
        let again = File::open(&path)?;
        assert!(flock(&again, FlockOperation::NonBlockingLockExclusive).is_err());
        drop((again, created));
        for choice in [reactor::BackendChoice::Auto, reactor::BackendChoice::Epoll] {
            check_reactor_io(disk, choice, &path)?;
        }
        let file = OpenOptions::new().write(true).open(&path)?;
        let allocated = file.metadata()?.blocks();
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&file, hole, 0, BLOCK as u64)?;
        assert_eq!(file.metadata()?.blocks(), allocated - 8);
        drop(file);
        lose_unsynced(disk)?;
        assert_eq!(
            fs::metadata(&path)?.blocks(),
            allocated,
            "an unsynced hole punch must be lost"
        );
        let space = stor_device::file::space(dir)?;
        assert!(space.free > 1 << 30, "{space:?}");
        assert!(stor_device::file::supports_punch_hole(dir)?);
        assert!(!stor_device::file::supports_reflink(dir)?);
        Ok(())
    })
}

/// Performs direct I/O as the satellite does: a write that stays in the disk cache, an O_DSYNC write, and a
/// flush.
fn check_reactor_io(disk: &mut Disk, choice: reactor::BackendChoice, path: &Path) -> anyhow::Result<()> {
    let mut reactor = Reactor::new(choice)?;
    println!("{}", reactor.backend());
    let before = disk.flushes();
    let fd = reactor.register(open_data(path, OpenData::Existing)?.fd)?;
    let mut bytes = Buf::new(BLOCK);
    bytes.fill(7);
    let bytes = stor_device::Shared::from(bytes);
    reactor.write_at(fd, bytes.clone(), 0..BLOCK, 0, reactor::Sync::No, 1);
    wait_for_completion(&mut reactor)?;
    reactor.write_at(fd, bytes, 0..BLOCK, BLOCK as u64, reactor::Sync::Dsync, 2);
    wait_for_completion(&mut reactor)?;
    assert_eq!(
        disk.flushes().writes,
        before.writes + 1,
        "the O_DSYNC flag did not reach the disk"
    );
    reactor.datasync(fd, 3);
    wait_for_completion(&mut reactor)?;
    assert_eq!(disk.flushes().files, before.files + 1);
    reactor.read_at(fd, Buf::new(BLOCK), BLOCK as u64, BLOCK, 4);
    let read = wait_for_completion(&mut reactor)?;
    assert!(read.buf.is_some_and(|bytes| bytes.iter().all(|byte| *byte == 7)));
    drop(reactor);
    lose_unsynced(disk)?;
    assert_eq!(fs::read(path)?[..2 * BLOCK], [7; 2 * BLOCK]);
    Ok(())
}

fn wait_for_completion(reactor: &mut Reactor) -> anyhow::Result<Completion> {
    let mut completions = Vec::new();
    while completions.is_empty() {
        reactor.wait(None, &mut completions)?;
    }
    let completion = completions.remove(0);
    if let Err(error) = completion.result {
        anyhow::bail!("operation {}: {error}", completion.token);
    }
    Ok(completion)
}

#[test]
fn sockets_links_and_directories_work() -> anyhow::Result<()> {
    with_disk("sockets, links and directories on a lossy disk", |disk, dir| {
        let inner = dir.join("a/b");
        fs::create_dir_all(&inner)?;
        std::os::unix::fs::symlink("b", dir.join("a/link"))?;
        let socket = inner.join("control.sock");
        let listener = UnixListener::bind(&socket)?;
        UnixStream::connect(&socket)?.write_all(b"hello")?;
        let mut received = String::new();
        listener.accept()?.0.read_to_string(&mut received)?;
        assert_eq!(received, "hello");
        let mut names: Vec<_> = fs::read_dir(dir.join("a"))?
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        assert_eq!(names, ["b", "link"]);
        File::open(dir.join("a"))?.sync_all()?;
        drop(listener);
        lose_unsynced(disk)?;
        assert!(
            !dir.join("a").exists(),
            "a directory must be lost if its parent was not synced"
        );
        fs::create_dir(dir.join("c"))?;
        File::open(dir)?.sync_all()?;
        lose_unsynced(disk)?;
        assert!(dir.join("c").is_dir());
        fs::remove_dir(dir.join("c"))?;
        assert!(!dir.join("c").exists());
        Ok(())
    })
}

#[test]
fn disk_that_ignores_flushes_loses_flushed_data() -> anyhow::Result<()> {
    with_disk("a disk that ignores flushes", |disk, dir| {
        disk.ignore_syncs_for(&[".data"]);
        for name in ["a.data", "a.meta"] {
            let mut file = File::create(dir.join(name))?;
            file.write_all(b"x")?;
            file.sync_all()?;
        }
        File::open(dir)?.sync_all()?;
        lose_unsynced(disk)?;
        assert_eq!(fs::read(dir.join("a.data"))?, b"");
        assert_eq!(fs::read(dir.join("a.meta"))?, b"x");
        Ok(())
    })
}

/// A request that is blocked at the moment of the power cut has no effect, and the process that waits for it
/// can be killed.
#[test]
fn requests_blocked_at_power_cut_have_no_effect() -> anyhow::Result<()> {
    with_disk("blocked requests at a power cut", |disk, dir| {
        let path = dir.join("file");
        fs::write(&path, "before")?;
        disk.sync_all()?;
        disk.freeze();
        let mut child = std::process::Command::new("sh")
            .args(["-c", "echo after >\"$1\"; sync \"$1\"", "sh"])
            .arg(&path)
            .spawn()?;
        std::thread::sleep(std::time::Duration::from_millis(100));
        assert!(
            child.try_wait()?.is_none(),
            "the write completed although the disk was blocked"
        );
        child.kill()?;
        disk.release();
        child.wait()?;
        lose_unsynced(disk)?;
        assert_eq!(fs::read_to_string(&path)?, "before");
        Ok(())
    })
}
