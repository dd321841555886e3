//! Checks on a kernel block device: file systems, discard and direct I/O.

use std::fs::{self, File, OpenOptions};
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use rustix::process::geteuid;

use super::fio::check_fio_file;
use super::pattern::write_pattern;
use super::{run, run_ok, unmount};

/// Size in bytes of the file that is copied into a file system.
const FILE_SIZE: u64 = 24 << 20;

/// Checks that this machine can create block devices for volumes. The error gives the reason if it cannot.
pub fn has_devices() -> Result<(), String> {
    if !geteuid().is_root() {
        return Err("not root".to_owned());
    }
    for path in ["/dev/fuse", "/dev/loop-control"] {
        OpenOptions::new()
            .read(true)
            .write(true)
            .open(path)
            .map_err(|error| format!("{path}: {error}"))?;
    }
    Ok(())
}

/// Runs `fio` with direct I/O and verifies the data by checksum.
pub fn check_device_fio(device: &str, depth: u32, scratch: &Path) -> anyhow::Result<()> {
    let size = run_ok("blockdev", &["--getsize64", device])?.trim().parse()?;
    check_fio_file(device, depth, size, scratch)
}

/// Creates a file system, writes a file, verifies it after a remount and a trim, and runs the file system's
/// checker.
pub fn check_file_system(kind: &str, device: &str, scratch: &Path) -> anyhow::Result<()> {
    let force = if kind == "xfs" { "-f" } else { "-F" };
    run_ok(&format!("mkfs.{kind}"), &["-q", force, device])?;
    let mount_point = scratch.join(format!("{kind}.tree"));
    let source = scratch.join(format!("{kind}.file"));
    fs::create_dir_all(&mount_point)?;
    write_pattern(&source, FILE_SIZE, 7)?;
    let with_mounted = |work: &dyn Fn() -> anyhow::Result<()>| {
        let mount_point = mount_point
            .to_str()
            .context("the scratch directory is not valid UTF-8")?;
        run_ok("mount", &["-o", "discard", device, mount_point])?;
        let result = work();
        unmount(device.as_ref(), mount_point.as_ref())?;
        result
    };
    let copy = mount_point.join("file");
    with_mounted(&|| {
        fs::copy(&source, &copy).context("cannot copy the test file to the file system")?;
        fs::copy(&source, mount_point.join("passing"))
            .context("cannot copy the temporary file to the file system")?;
        File::open(&copy)?.sync_all().context("cannot sync the test file")
    })?;
    with_mounted(&|| {
        ensure!(
            fs::read(&copy)? == fs::read(&source)?,
            "{kind}: the file differs from the data that was written"
        );
        fs::remove_file(mount_point.join("passing"))?;
        run_ok("fstrim", &[mount_point.to_string_lossy()])?;
        ensure!(
            fs::read(&copy)? == fs::read(&source)?,
            "{kind}: the trim discarded blocks that were in use"
        );
        Ok(())
    })?;
    match kind {
        "xfs" => run_ok("xfs_repair", &["-n", device]),
        _ => run_ok("e2fsck", &["-fn", device]),
    }
    .map(drop)
}

/// Discards the whole device and checks that it then reads as zeroes.
pub fn check_discard(device: &str) -> anyhow::Result<()> {
    run_ok("blkdiscard", &["-f", device])?;
    let mut zeroes = true;
    let mut file = File::open(device).with_context(|| format!("cannot open {device}"))?;
    let mut chunk = vec![0; 1 << 20];
    loop {
        let read = file
            .read(&mut chunk)
            .with_context(|| format!("cannot read {device}"))?;
        if read == 0 {
            break;
        }
        zeroes &= chunk.iter().take(read).all(|byte| *byte == 0);
    }
    ensure!(zeroes, "the discarded device does not read as zeroes");
    // wipefs and udev also open devices. No process may hold the device when it is detached.
    ensure!(
        run("blockdev", &["--flushbufs", device])?.ok,
        "cannot flush the device buffers: another process holds the device"
    );
    Ok(())
}
