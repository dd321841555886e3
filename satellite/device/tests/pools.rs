//! Tests of the isolation between pools, and of file systems that lack an operation, on both backends. They
//! need root.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::libc::ENOBUFS;
use rustix::fs::OFlags;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use stor_device::reactor::MAX_OPS;
use stor_device::{Buf, Fd, Segment, Shared, Sync};
use stor_test_support::lossy::{self, Disk};
use tempfile::TempDir;

use crate::common::on_both_backends;

/// Releases a hung disk on drop, even if the test fails.
struct HangGuard<'a>(&'a Disk);

impl Drop for HangGuard<'_> {
    fn drop(&mut self) {
        self.0.release();
    }
}

#[test]
fn hung_pool_delays_neither_other_pools_nor_sockets() {
    const HUNG: u64 = 1;
    if let Some(reason) = lossy::missing() {
        return stor_test_support::skipped("a hung disk", reason);
    }
    on_both_backends(|d| {
        let point = tempfile::tempdir().unwrap();
        let disk = Disk::mount(point.path()).unwrap();
        let hung: Vec<_> = (0..8)
            .map(|number| {
                let file = File::create(disk.mount_point().join(number.to_string())).unwrap();
                d.reactor
                    .register_in_pool(file.into(), disk.mount_point())
                    .unwrap()
            })
            .collect();
        let file = tempfile::tempfile_in("/var/tmp").unwrap();
        let healthy = d
            .reactor
            .register_in_pool(file.into(), Path::new("healthy"))
            .unwrap();
        let (client, server) = d.connection();

        disk.freeze();
        let hanging = HangGuard(&disk);
        for (number, fd) in hung.iter().cycle().take(MAX_OPS).enumerate() {
            if number < 200 {
                d.reactor.punch_hole(*fd, 0, 4096, HUNG);
            } else {
                d.reactor.datasync(*fd, HUNG);
            }
        }
        d.reactor.datasync(hung[0], 2);
        assert_eq!(d.errno(2), ENOBUFS);

        let data = Shared::from(Buf::new(8192));
        d.reactor.write_at(healthy, data, 0..8192, 0, Sync::Dsync, 3);
        assert_eq!(d.count(3), 8192);
        d.reactor.punch_hole(healthy, 0, 4096, 4);
        d.done(4);
        d.reactor.datasync(healthy, 5);
        d.done(5);
        d.reactor.read_at(healthy, Buf::new(4096), 4096, 4096, 6);
        assert_eq!(d.count(6), 4096);
        d.reactor.send(client, vec![Segment::copy(b"ping")], 7);
        assert_eq!(d.receive(server, 4), b"ping");
        assert_eq!(d.count(7), 4);
        assert_eq!(d.reactor.in_flight(), MAX_OPS, "the pool did not hang");

        drop(hanging);
        for fd in hung {
            d.reactor.close(fd);
        }
        let mut completed = 0;
        while d.reactor.in_flight() > 0 {
            completed += d.poll_completions(Duration::from_secs(1)).len();
        }
        assert_eq!(completed, MAX_OPS);
    });
}

#[test]
fn range_is_zeroed_if_hole_punching_is_unsupported() {
    on_both_backends(|d| {
        let point = tempfile::tempdir().unwrap();
        if let Err(error) = mount("stor-test", point.path(), "ramfs", MountFlags::empty(), None) {
            return stor_test_support::skipped("mounting ramfs", error);
        }
        let file = tempfile::tempfile_in(point.path());
        let punches = stor_device::file::supports_punch_hole(point.path());
        unmount(point.path(), UnmountFlags::DETACH).unwrap();
        assert!(!punches.unwrap());
        let file = file.unwrap();
        file.write_all_at(&[7; 16_384], 0).unwrap();
        let fd = d.reactor.register(file.try_clone().unwrap().into()).unwrap();
        d.reactor.punch_hole(fd, 4096, 1 << 20, 1);
        d.done(1);
        let mut read_back = [1; 16_384];
        file.read_exact_at(&mut read_back, 0).unwrap();
        assert!(read_back[..4096] == [7; 4096] && read_back[4096..] == [0; 12_288]);
        assert_eq!(file.metadata().unwrap().len(), 16_384);
    });
}

/// A small ext4 file system on a loop device. Dropping it thaws and unmounts it.
struct Freezable(TempDir);

impl Freezable {
    fn mount() -> Option<Self> {
        let this = Self(tempfile::tempdir_in("/var/tmp").unwrap());
        this.run("truncate -s 32M image && mkfs.ext4 -q image && mkdir point && mount -o loop image point")
            .then_some(this)
    }

    fn run(&self, script: &str) -> bool {
        let output = Command::new("sh")
            .args(["-c", script])
            .current_dir(self.0.path())
            .output();
        output.is_ok_and(|output| output.status.success())
    }
}

impl Drop for Freezable {
    fn drop(&mut self) {
        self.run("mountpoint -q point && { fsfreeze --unfreeze point; umount --lazy point; }");
    }
}

/// io_uring serialises buffered writes by a hash of the inode. Older kernels do the same for direct writes.
#[test]
fn hung_buffered_writes_do_not_block_another_pool() {
    hung_writes_do_not_block_others(OFlags::empty());
}

#[test]
fn hung_direct_writes_do_not_block_another_pool() {
    if stor_device::kernel_version::version() < (6, 14) {
        let reason = "older kernels may block the submitting thread on a frozen file system";
        return stor_test_support::skipped("hung direct writes", reason);
    }
    hung_writes_do_not_block_others(OFlags::DIRECT);
}

fn hung_writes_do_not_block_others(flags: OFlags) {
    /// Enough files to cover nearly all 64 hash values.
    const FROZEN_FILES: usize = 256;
    on_both_backends(|d| {
        let Some(fs) = Freezable::mount() else {
            return stor_test_support::skipped("a frozen file system", "cannot mount ext4 on a loop device");
        };
        let mut files = |directory: &Path, count: usize| -> Vec<Fd> {
            let file = |_| {
                let file = tempfile::tempfile_in(directory).unwrap();
                rustix::fs::fcntl_setfl(&file, flags).unwrap();
                file
            };
            let files = (0..count).map(file);
            files
                .map(|file| d.reactor.register_in_pool(file.into(), directory).unwrap())
                .collect()
        };
        let frozen = files(&fs.0.path().join("point"), FROZEN_FILES);
        let healthy = files(fs.0.path(), 8);
        let data = Shared::from(Buf::new(4096));
        assert!(fs.run("fsfreeze --freeze point"));
        for (token, fd) in (1000..).zip(&frozen) {
            d.reactor.write_at(*fd, data.clone(), 0..4096, 0, Sync::No, token);
        }
        for (token, fd) in (0..).zip(healthy.iter().cycle().take(64)) {
            d.reactor.write_at(*fd, data.clone(), 0..4096, 0, Sync::No, token);
            assert_eq!(d.count(token), 4096);
        }
        assert_eq!(d.reactor.in_flight(), FROZEN_FILES, "the pool did not hang");

        assert!(fs.run("fsfreeze --unfreeze point"));
        for (token, fd) in (1000..).zip(frozen) {
            assert_eq!(d.count(token), 4096);
            d.reactor.close(fd);
        }
    });
}
