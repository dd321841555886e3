//! Tests of loop devices and FUSE mounts on the real kernel. They need root; otherwise they are skipped with
//! the reason.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use stor_device::file::{OpenData, open_data};
use stor_device::fusemount::{self, MountError, MountOptions, Root, Unmount, UnmountError};
use stor_device::loopdev::{self, AttachOptions, DetachError, Detached, LoopDevice};
use stor_device::{BackendChoice, Buf, Outcome, Reactor, blockdev};

fn have_loop() -> bool {
    loopdev::is_available()
        .inspect_err(|error| stor_test_support::skipped("devices", error))
        .is_ok()
}

fn have_fuse() -> bool {
    fusemount::is_available()
        .inspect_err(|error| stor_test_support::skipped("devices", error))
        .is_ok()
}

/// A loop device that is detached on drop.
struct Attached(LoopDevice, PathBuf);

impl Drop for Attached {
    fn drop(&mut self) {
        // A process that searches for a free device may hold this device briefly.
        let start = Instant::now();
        while let Err(error) = loopdev::detach(self.0.number, &self.1) {
            if start.elapsed() > Duration::from_secs(10) {
                eprintln!("{error}");
                break;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// A FUSE mount that is unmounted on drop, in case the test fails.
struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        if fusemount::is_mounted(&self.0).unwrap() {
            fusemount::unmount(&self.0, Unmount::Abort).unwrap();
        }
    }
}

fn attach_new(size: u64, options: AttachOptions) -> (Attached, PathBuf, tempfile::TempDir) {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let path = dir.path().join("backing");
    let data = open_data(&path, OpenData::Create { size }).unwrap();
    let device = loopdev::attach(&data.fd, &path, options).unwrap();
    (Attached(device, path.clone()), path, dir)
}

#[test]
fn loop_device_is_attached_resized_and_detached() {
    if !have_loop() {
        return;
    }
    let (attached, path, _dir) = attach_new(8 << 20, AttachOptions::default());
    let device = attached.0.clone();
    assert!(device.direct_io, "{device:?}");
    assert_eq!(loopdev::find(&path).unwrap(), std::slice::from_ref(&device));
    let sys = format!("/sys/block/loop{}/queue/logical_block_size", device.number);
    assert_eq!(fs::read_to_string(sys).unwrap().trim(), "4096");
    let block = OpenOptions::new()
        .read(true)
        .write(true)
        .open(&device.path)
        .unwrap();
    block.write_all_at(&[0xab; 4096], 4096).unwrap();
    block.sync_all().unwrap();
    let mut read_back = [0; 4096];
    File::open(&path)
        .unwrap()
        .read_exact_at(&mut read_back, 4096)
        .unwrap();
    assert_eq!(read_back, [0xab; 4096]);
    OpenOptions::new()
        .write(true)
        .open(&path)
        .unwrap()
        .set_len(16 << 20)
        .unwrap();
    loopdev::refresh_size(device.number, &path, 16 << 20).unwrap();
    assert_eq!(
        open_data(&device.path, OpenData::Existing).unwrap().size,
        16 << 20
    );
    // A cancelled detach does not take effect on the last close.
    assert_eq!(
        loopdev::detach(device.number, &path).unwrap(),
        Detached::WhenClosed
    );
    loopdev::cancel_detach(device.number, &path).unwrap();
    drop(block);
    let block = File::open(&device.path).unwrap();
    // The device is still open, so it is detached on the last close.
    assert_eq!(
        loopdev::detach(device.number, &path).unwrap(),
        Detached::WhenClosed
    );
    drop(block);
    assert_eq!(loopdev::detach(device.number, &path).unwrap(), Detached::Now);
    assert_eq!(loopdev::find(&path).unwrap(), []);
}

/// Writing zeroes to an unallocated range would allocate whole chunks in a thin pool.
#[test]
fn freeing_partial_chunks_allocates_no_space() {
    const CHUNK: u64 = 1 << 20;
    if !have_loop() {
        return;
    }
    let (attached, path, _dir) = attach_new(16 << 20, AttachOptions::default());
    let block = blockdev::open_exclusive(&attached.0.path).unwrap();
    let used = || {
        block.sync_all().unwrap();
        File::open(&path).unwrap().sync_all().unwrap();
        fs::metadata(&path).unwrap().blocks() * 512
    };
    let free = |from, to| blockdev::free(block.as_fd(), from, to - from, CHUNK).unwrap();
    // Ranges within one chunk, across a chunk boundary, and around whole chunks.
    free(4096, 8192);
    free(CHUNK - 4096, CHUNK + 4096);
    free(CHUNK + 4096, 4 * CHUNK + 4096);
    assert_eq!(used(), 0);

    let mut data = Buf::new(8192);
    data.fill(7);
    for at in [CHUNK - 4096, 3 * CHUNK, 5 * CHUNK - 8192] {
        assert_eq!(rustix::io::pwrite(&block, &data, at).unwrap(), data.len());
    }
    free(CHUNK, 5 * CHUNK - 4096);
    let mut read_back = Buf::new(6 << 20);
    assert_eq!(
        rustix::io::pread(&block, &mut *read_back, 0).unwrap(),
        read_back.len()
    );
    let kept: Vec<_> = (0..read_back.len() / 4096)
        .filter(|block| read_back[block * 4096] != 0)
        .collect();
    let unit = |offset: u64| usize::try_from(offset / 4096).unwrap();
    assert_eq!(kept, [unit(CHUNK - 4096), unit(5 * CHUNK - 4096)]);
}

#[test]
fn read_only_device_rejects_writes() {
    if !have_loop() {
        return;
    }
    let (attached, ..) = attach_new(
        1 << 20,
        AttachOptions {
            read_only: true,
            ..AttachOptions::default()
        },
    );
    let error = OpenOptions::new()
        .write(true)
        .open(&attached.0.path)
        .map(|mut file| {
            file.write_all(&[1; 4096])
                .and_then(|()| file.sync_all())
                .unwrap_err();
        });
    assert!(error.is_ok() || error.is_err_and(|error| error.raw_os_error().is_some()));
    let read_only_flag = fs::read_to_string(format!("/sys/block/loop{}/ro", attached.0.number)).unwrap();
    assert_eq!(read_only_flag.trim(), "1");
}

#[test]
fn mounted_device_cannot_be_detached() {
    if !have_loop() {
        return;
    }
    let (attached, _, dir) = attach_new(16 << 20, AttachOptions::default());
    let mkfs = std::process::Command::new("mkfs.ext4")
        .arg("-q")
        .arg(&attached.0.path)
        .status();
    if !mkfs.as_ref().is_ok_and(std::process::ExitStatus::success) {
        return stor_test_support::skipped("devices", format_args!("mkfs.ext4 is missing ({mkfs:?})"));
    }
    let at = dir.path().join("mounted");
    fs::create_dir(&at).unwrap();
    rustix::mount::mount(
        &attached.0.path,
        &at,
        "ext4",
        rustix::mount::MountFlags::empty(),
        None,
    )
    .unwrap();
    let result = loopdev::detach(attached.0.number, &attached.1);
    rustix::mount::unmount(&at, rustix::mount::UnmountFlags::empty()).unwrap();
    assert!(matches!(result, Err(DetachError::Busy { .. })), "{result:?}");
    assert_eq!(
        loopdev::detach(attached.0.number, &attached.1).unwrap(),
        Detached::Now
    );
}

#[test]
fn concurrent_attaches_each_get_their_own_device() {
    if !have_loop() {
        return;
    }
    let threads: Vec<_> = (0..6)
        .map(|_| {
            std::thread::spawn(|| {
                let (attached, path, _dir) = attach_new(1 << 20, AttachOptions::default());
                assert_eq!(loopdev::find(&path).unwrap().len(), 1);
                attached.0.number
            })
        })
        .collect();
    for thread in threads {
        thread.join().unwrap();
    }
}

#[test]
fn fuse_requests_are_read_on_both_backends() {
    if !have_fuse() {
        return;
    }
    for (choice, root) in [
        (BackendChoice::Auto, Root::Directory),
        (BackendChoice::Epoll, Root::File),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("with blank");
        match root {
            Root::Directory => fs::create_dir(&at).unwrap(),
            Root::File => drop(File::create(&at).unwrap()),
        }
        let fd = fusemount::mount(
            &at,
            MountOptions {
                root,
                ..MountOptions::default()
            },
        )
        .unwrap();
        let _mounted = Mounted(at.clone());
        assert!(fusemount::is_mounted(&at).unwrap());
        let mut reactor = Reactor::new(choice).unwrap();
        let fd = reactor.register(fd).unwrap();
        let mut out = Vec::new();
        let mut read_request = |token: u64| {
            let mut buf = Buf::new(256 << 10);
            buf.fill(0);
            reactor.read_stream(fd, buf, token);
            while out.is_empty() {
                reactor.wait(None, &mut out).unwrap();
            }
            out.pop().unwrap()
        };
        // The kernel sends the first request: `FUSE_INIT`, opcode 26.
        let first = read_request(1);
        let Ok(Outcome::Count(count)) = first.result else {
            panic!("{first:?}")
        };
        let buf = first.buf.unwrap();
        assert!(count >= 40, "{count}");
        assert_eq!(u32::from_le_bytes(buf[4..8].try_into().unwrap()), 26);
        // After the connection is aborted, reads fail instead of blocking forever.
        fusemount::unmount(&at, Unmount::Abort).unwrap();
        let error = read_request(2).result.unwrap_err().raw_os_error().unwrap();
        assert!(
            [nix::libc::ENODEV, nix::libc::ECONNABORTED].contains(&error),
            "{error}"
        );
        assert!(!fusemount::is_mounted(&at).unwrap());
        let again = fusemount::unmount(&at, Unmount::Now).unwrap_err();
        assert!(matches!(again, UnmountError::NotMounted { .. }), "{again}");
    }
}

#[test]
fn mount_error_names_the_missing_mount_point() {
    if !have_fuse() {
        return;
    }
    let error = fusemount::mount("/nowhere/at/all".as_ref(), MountOptions::default()).unwrap_err();
    std::assert_matches!(error, MountError::Mount { .. });
    assert!(error.to_string().contains("/nowhere/at/all"), "{error}");
}

#[test]
fn reading_the_connection_fails_after_unmount() {
    if !have_fuse() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut fd = File::from(fusemount::mount(dir.path(), MountOptions::default()).unwrap());
    fusemount::unmount(dir.path(), Unmount::Lazy).unwrap();
    let mut buf = vec![0; 256 << 10];
    // The few requests that were already queued are read first.
    let error = (0..10)
        .find_map(|_| fd.read(&mut buf).err())
        .expect("reads still succeed after the unmount");
    assert_eq!(error.raw_os_error(), Some(nix::libc::ENODEV));
}

#[test]
fn discarded_whole_and_partial_chunks_read_as_zeroes() {
    if !have_loop() {
        return;
    }
    for choice in [BackendChoice::Epoll, BackendChoice::Auto] {
        let (attached, path, _dir) = attach_new(1 << 20, AttachOptions::default());
        let device = open_data(&attached.0.path, OpenData::Existing).unwrap();
        assert!(device.discards.is_some_and(|chunk| chunk > 0), "{device:?}");
        let mut reactor = Reactor::new(choice).unwrap();
        let fd = reactor.register(device.fd).unwrap();
        let mut ones = Buf::new(1 << 20);
        ones.fill(1);
        reactor.write_at(fd, ones.into(), 0..1 << 20, 0, stor_device::Sync::Dsync, 1);
        let chunk = 64 << 10;
        // From the middle of the second chunk to the middle of the fifth.
        let (from, to) = (chunk + 8192, 4 * chunk + 4096);
        let blocks = || fs::metadata(&path).unwrap().blocks();
        let mut done = Vec::new();
        while done.is_empty() {
            reactor.wait(None, &mut done).unwrap();
        }
        let full = blocks();
        reactor.discard(fd, from, to - from, chunk, 2);
        reactor.read_at(fd, Buf::new(0), 0, 0, 3);
        while done.len() < 3 {
            reactor.wait(None, &mut done).unwrap();
        }
        assert!(
            done.iter().all(|completion| completion.result.is_ok()),
            "{done:?}"
        );
        reactor.read_at(fd, Buf::new(1 << 20), 0, 1 << 20, 4);
        while done.len() < 4 {
            reactor.wait(None, &mut done).unwrap();
        }
        let read_back = done.pop().unwrap().buf.unwrap();
        for (at, byte) in read_back.iter().enumerate() {
            let inside = (from..to).contains(&(at as u64));
            assert_eq!(*byte, u8::from(!inside), "at {at}, {choice:?}");
        }
        assert!(
            blocks() <= full - 2 * chunk / 512,
            "the whole chunks must be deallocated"
        );
    }
}

#[test]
fn block_device_is_opened_exclusively() {
    if !have_loop() {
        return;
    }
    let (attached, ..) = attach_new(1 << 20, AttachOptions::default());
    let first = open_data(&attached.0.path, OpenData::Existing).unwrap();
    let second = open_data(&attached.0.path, OpenData::Existing).unwrap_err();
    assert!(second.to_string().contains("busy"), "{second}");
    drop(first);
    open_data(&attached.0.path, OpenData::Existing).unwrap();
}
