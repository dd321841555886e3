//! Read-only loop devices on top of writable volumes, for block volumes that one pod may only read.
//!
//! A read-only bind mount does not prevent writes to a device, and the device's own read-only flag would
//! affect every pod. Each read-only target path therefore gets a loop device. It uses direct I/O, so that it
//! adds no second cache. Outside Kubernetes, a writable target gets one too, only to keep the volume's device open.
//!
//! The kernel holds all state. The loop device is backed by a temporary device node whose name identifies the
//! target path and the volume's device, and sysfs keeps showing that name. A device that a crashed call left
//! behind is found in the same way.

use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use tokio::time::Instant;
use tonic::Status;

use super::filesystem::run_checked;
use super::satellite::Device;

/// A backing device node is named `PREFIX-TARGET-MAJOR-MINOR`, where `TARGET` is a hash.
const NODE_PREFIX: &str = "stor-read-only-";

/// A read-only loop device on top of a volume's device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ReadOnlyDevice {
    pub(super) path: PathBuf,
    /// Major and minor number of the loop device.
    pub(super) number: (u32, u32),
    /// Major and minor number of the volume's device.
    pub(super) backing: (u32, u32),
    /// Hash of the target path.
    target: String,
}

fn hash(target: &Path) -> String {
    let hash = blake3::hash(target.as_os_str().as_bytes()).to_hex();
    hash.chars().take(32).collect()
}

/// Lists the read-only devices of this node.
pub(super) fn all() -> Result<Vec<ReadOnlyDevice>, Status> {
    let entries = fs::read_dir("/sys/block")
        .map_err(|error| Status::unavailable(format!("cannot list the block devices: {error}")))?;
    Ok(entries
        .flatten()
        .filter_map(|entry| inspect(&entry.path()))
        .collect())
}

/// Lists the read-only devices for a target path.
pub(super) fn of_target(target: &Path) -> Result<Vec<ReadOnlyDevice>, Status> {
    let (mut found, target) = (all()?, hash(target));
    found.retain(|device| device.target == target);
    Ok(found)
}

fn inspect(sysfs: &Path) -> Option<ReadOnlyDevice> {
    let read = |attribute| fs::read_to_string(sysfs.join(attribute)).ok();
    let (target, backing) = parse_backing_file(&read("loop/backing_file")?)?;
    // The device was detached while it was open. It disappears on the last close, and its number is reused.
    if read("loop/autoclear")?.trim() == "1" {
        return None;
    }
    Some(ReadOnlyDevice {
        path: Path::new("/dev").join(sysfs.file_name()?),
        number: parse_number(read("dev")?.trim(), ':')?,
        backing,
        target,
    })
}

/// Ignores the directory, which sysfs omits once the container that created the device has exited.
fn parse_backing_file(path: &str) -> Option<(String, (u32, u32))> {
    let name = path
        .trim_end()
        .trim_end_matches(" (deleted)")
        .rsplit('/')
        .next()?;
    let (target, number) = name.strip_prefix(NODE_PREFIX)?.split_once('-')?;
    Some((target.to_owned(), parse_number(number, '-')?))
}

fn parse_number(text: &str, separator: char) -> Option<(u32, u32)> {
    let (major, minor) = text.split_once(separator)?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Creates the read-only device for `target`, where nothing is mounted. The caller holds the path's lock.
pub(super) async fn create(device: &Device, target: &Path, until: Instant) -> Result<ReadOnlyDevice, Status> {
    remove(target, until).await?;
    let sector_size = device.sector_size()?.to_string();
    let (major, minor) = device.number;
    let node = TemporaryNode(PathBuf::from(format!(
        "/dev/{NODE_PREFIX}{}-{major}-{minor}",
        hash(target)
    )));
    match mknodat(
        CWD,
        &node.0,
        FileType::BlockDevice,
        Mode::RUSR,
        makedev(major, minor),
    ) {
        Ok(()) | Err(rustix::io::Errno::EXIST) => {}
        Err(error) => {
            return Err(Status::unavailable(format!(
                "cannot create {}: {error}",
                node.0.display()
            )));
        }
    }
    let arguments = [
        "--find",
        "--read-only",
        "--direct-io=on",
        "--sector-size",
        &sector_size,
    ];
    losetup(&arguments, &node.0, until).await?;
    of_target(target)?.pop().ok_or_else(|| {
        Status::unavailable(format!(
            "the read-only loop device for {} has disappeared",
            target.display()
        ))
    })
}

/// Removes the read-only device for `target`, if there is one. The caller holds the path's lock.
pub(super) async fn remove(target: &Path, until: Instant) -> Result<(), Status> {
    for device in of_target(target)? {
        losetup(&["--detach"], &device.path, until).await?;
    }
    Ok(())
}

/// Does not wait for the exit of a killed `losetup`, which can hang on an unresponsive volume.
async fn losetup(arguments: &[&str], device: &Path, until: Instant) -> Result<(), Status> {
    let finished = run_checked("losetup", arguments, device, std::future::pending());
    tokio::time::timeout_at(until, finished)
        .await
        .unwrap_or_else(|_| {
            Err(Status::deadline_exceeded(format!(
                "losetup timed out on {}; retry later",
                device.display()
            )))
        })
}

/// A device node that is removed on drop.
struct TemporaryNode(PathBuf);

impl Drop for TemporaryNode {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.0)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.0.display(), %error, "cannot remove the device node");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_backing_files_are_recognized() {
        for path in [
            "/dev/stor-read-only-ab-43-16\n",
            "/stor-read-only-ab-43-16 (deleted)\n",
        ] {
            assert_eq!(parse_backing_file(path), Some(("ab".to_owned(), (43, 16))));
        }
        for path in ["/dev/nbd0\n", "/stor-read-only-ab-43-16/data\n", ""] {
            assert_eq!(parse_backing_file(path), None);
        }
    }
}
