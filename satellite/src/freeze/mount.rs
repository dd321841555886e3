//! The search for a device's file system in the mount namespaces of all visible processes.
//!
//! A mount point is only a hint, because another mount can cover it. A directory counts only if the mount that was
//! actually opened has the right device number.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, major, minor};
use stor_host::{mountinfo, process};
use thiserror::Error;

type Number = (u32, u32);

/// An open file system.
#[derive(Debug)]
pub(super) struct FileSystem {
    pub(super) directory: File,
    /// Its device number in mount tables.
    pub(super) number: Number,
}

#[derive(Debug, Error)]
pub(super) enum MountError {
    #[error("cannot inspect the volume's device: {0}")]
    Device(io::Error),
    #[error(
        "the volume holds several mounted file systems; freeze them with `fsfreeze`, and take an ordinary snapshot"
    )]
    Several,
    #[error(
        "the satellite cannot reach a mount of the file system; uncover its mount point, and run the satellite as \
         root in the host's PID namespace"
    )]
    Unreachable,
}

impl FileSystem {
    pub(super) fn holds(&self, path: &Path) -> bool {
        // In a chroot, the table can lack the mount of the path.
        fs::metadata(path).is_ok_and(|found| (major(found.dev()), minor(found.dev())) == self.number)
            || open(Path::new("/proc/self"), path).is_some_and(|other| other.number == self.number)
    }
}

/// Opens the file system on a device, on one of its partitions, or on a device that is stacked on these.
pub(super) fn on_device(device: &Path) -> Result<Option<FileSystem>, MountError> {
    let stack = stack(sysfs_of_node(device).map_err(MountError::Device)?);
    let active: Vec<_> = stack.iter().filter(|one| has_active_file_system(one)).collect();
    let mounts = mounts(|mount| match mount.filesystem {
        // Btrfs reports an anonymous number instead of that of its device.
        b"btrfs" => sysfs_of_node(&mount.source.to_path()).is_ok_and(|one| active.contains(&&one)),
        _ => mount.device.0 != 0 && sysfs(mount.device).is_ok_and(|one| stack.contains(&one)),
    });
    let numbers: BTreeSet<_> = mounts.iter().map(|one| one.number).collect();
    match numbers.len().max(active.len()) {
        0 => Ok(None),
        1 => open_any(&mounts).map(Some),
        _ => Err(MountError::Several),
    }
}

/// Opens the file system with a [`FileSystem::number`].
pub(super) fn with_number(number: Number) -> Result<Option<FileSystem>, MountError> {
    let mounts = mounts(|mount| mount.device == number);
    let exists = !mounts.is_empty() || sysfs(number).is_ok_and(|device| has_active_file_system(&device));
    exists.then(|| open_any(&mounts)).transpose()
}

fn sysfs((major, minor): Number) -> io::Result<PathBuf> {
    fs::canonicalize(format!("/sys/dev/block/{major}:{minor}"))
}

fn sysfs_of_node(path: &Path) -> io::Result<PathBuf> {
    let number = fs::metadata(path)?.rdev();
    sysfs((major(number), minor(number)))
}

fn entries(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect()
}

/// The sysfs directories of a device and, recursively, of its partitions and holders.
fn stack(device: PathBuf) -> BTreeSet<PathBuf> {
    let partitions = entries(&device)
        .into_iter()
        .filter(|one| one.join("partition").exists());
    let holders = entries(device.join("holders"))
        .into_iter()
        .flat_map(fs::canonicalize);
    partitions
        .chain(holders)
        .flat_map(stack)
        .chain([device])
        .collect()
}

/// Unlike a mount table, sysfs also shows the file systems of processes that are not visible.
fn has_active_file_system(device: &Path) -> bool {
    let btrfs = entries("/sys/fs/btrfs")
        .into_iter()
        .map(|one| one.join("devices"));
    let mut lists = entries("/sys/fs").into_iter().chain(btrfs);
    device
        .file_name()
        .is_some_and(|name| lists.any(|list| list.join(name).exists()))
}

/// A mount as a process sees it.
struct Mount {
    /// The process's directory in `/proc`.
    process: PathBuf,
    at: PathBuf,
    number: Number,
}

fn mounts(is_wanted: impl Fn(&mountinfo::Mount<'_>) -> bool) -> Vec<Mount> {
    let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
    let others = process::pids().map(|pid| PathBuf::from(format!("/proc/{pid}")));
    for process in std::iter::once(PathBuf::from("/proc/self")).chain(others) {
        let view = ["ns/mnt", "root"].map(|link| fs::read_link(process.join(link)).ok());
        if !seen.contains(&view)
            && let Ok(table) = fs::read(process.join("mountinfo"))
        {
            seen.insert(view);
            found.extend(mountinfo::parse(&table).filter(&is_wanted).map(|mount| Mount {
                process: process.clone(),
                at: mount.mount_point.to_path(),
                number: mount.device,
            }));
        }
    }
    found
}

fn open_any(mounts: &[Mount]) -> Result<FileSystem, MountError> {
    let verified = |mount: &Mount| open(&mount.process, &mount.at).filter(|one| one.number == mount.number);
    mounts.iter().find_map(verified).ok_or(MountError::Unreachable)
}

/// Opens a directory in a process's namespace. The number comes from its mount, because `stat` gives each Btrfs
/// subvolume another one.
fn open(process: &Path, path: &Path) -> Option<FileSystem> {
    let path = process.join("root").join(path.strip_prefix("/").ok()?);
    let directory =
        File::from(rustix::fs::open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).ok()?);
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", directory.as_raw_fd())).ok()?;
    let id = format!(
        "{} ",
        info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim()
    );
    let table = fs::read(process.join("mountinfo")).ok()?;
    let line = table
        .split(|byte| *byte == b'\n')
        .find(|line| line.starts_with(id.as_bytes()))?;
    let number = mountinfo::parse(line).next()?.device;
    Some(FileSystem { directory, number })
}
