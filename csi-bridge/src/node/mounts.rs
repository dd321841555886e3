//! What is mounted where.

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags};
use stor_host::mountinfo;
use tonic::Status;

/// A mount as the kernel tells it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Mount {
    /// Major and minor number of what is mounted.
    pub(super) device: (u32, u32),
    /// Which part of it: a bound device is a file of the file system that devices are in.
    pub(super) root: PathBuf,
    /// Where.
    pub(super) at: PathBuf,
    /// Writes are refused, here or everywhere.
    pub(super) read_only: bool,
    /// What else is said of this place.
    flags: MountFlags,
}

/// What is mounted at a path: the last, which covers the others.
pub(super) fn at(path: &Path) -> io::Result<Option<Mount>> {
    let table = mountinfo::read()?;
    let mut from_last = mountinfo::parse(&table).rev().map(Mount::from);
    Ok(from_last.find(|mount| mount.at == path))
}

/// Where a device is mounted beside these places.
pub(super) fn elsewhere(device: (u32, u32), known: &[&Path]) -> io::Result<Vec<PathBuf>> {
    let table = mountinfo::read()?;
    let mounts = mountinfo::parse(&table).map(Mount::from);
    let found = mounts.filter(|mount| mount.device == device && !known.contains(&mount.at.as_path()));
    Ok(found.map(|mount| mount.at).collect())
}

/// Where a block device is bound beside this place.
pub(super) fn bound_elsewhere(device: &Path, known: &Path) -> io::Result<Option<PathBuf>> {
    let device = std::fs::canonicalize(device)?;
    let on = rustix::fs::stat(device.parent().unwrap_or(Path::new("/")))?.st_dev;
    let on = (rustix::fs::major(on), rustix::fs::minor(on));
    let table = mountinfo::read()?;
    let mut mounts = mountinfo::parse(&table).map(Mount::from);
    let is_it = |mount: &Mount| mount.device == on && mount.root.file_name() == device.file_name();
    let found = mounts.find(|mount| is_it(mount) && mount.at != known && mount.at != device);
    Ok(found.map(|mount| mount.at))
}

impl From<mountinfo::Mount<'_>> for Mount {
    fn from(mount: mountinfo::Mount<'_>) -> Self {
        Self {
            device: mount.device,
            root: mount.root.to_path(),
            at: mount.mount_point.to_path(),
            read_only: mount.is_read_only(),
            flags: options(&[String::from_utf8_lossy(mount.options).into_owned()]).0,
        }
    }
}

/// Options as `mount -o` has them: those of the kernel, and the file system's own.
pub(super) fn options(given: &[String]) -> (MountFlags, String) {
    let mut flags = MountFlags::empty();
    let mut own = Vec::new();
    for option in given
        .iter()
        .flat_map(|one| one.split(','))
        .filter(|one| !one.is_empty())
    {
        match option {
            "defaults" | "rw" | "auto" | "_netdev" | "nofail" => {}
            "ro" => flags |= MountFlags::RDONLY,
            "noatime" => flags |= MountFlags::NOATIME,
            "nodiratime" => flags |= MountFlags::NODIRATIME,
            "relatime" => flags |= MountFlags::RELATIME,
            "strictatime" => flags |= MountFlags::STRICTATIME,
            "lazytime" => flags |= MountFlags::LAZYTIME,
            "nosuid" => flags |= MountFlags::NOSUID,
            "nodev" => flags |= MountFlags::NODEV,
            "noexec" => flags |= MountFlags::NOEXEC,
            "nosymfollow" => flags |= MountFlags::NOSYMFOLLOW,
            "sync" => flags |= MountFlags::SYNCHRONOUS,
            "dirsync" => flags |= MountFlags::DIRSYNC,
            option => own.push(option),
        }
    }
    (flags, own.join(","))
}

/// Mounts a file system.
pub(super) fn mount(device: &Path, at: &Path, kind: &str, flags: MountFlags, own: &str) -> io::Result<()> {
    let own = CString::new(own).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    Ok(rustix::mount::mount(device, at, kind, flags, own.as_c_str())?)
}

/// Shows what is at one path at another one, too, if `is_it` says there that it is what it should be: it may have been taken away
/// just before, and a directory of the node's disk be left.
pub(super) fn bind(
    what: &Path,
    at: &Path,
    read_only: bool,
    is_it: impl FnOnce() -> io::Result<bool>,
) -> io::Result<()> {
    rustix::mount::mount_bind(what, at)?;
    let done = match is_it() {
        Ok(true) if read_only => make_read_only(at),
        Ok(true) => Ok(()),
        Ok(false) => Err(io::Error::other(format!(
            "it is not at {} any more",
            what.display()
        ))),
        Err(error) => Err(error),
    };
    if done.is_err() {
        rustix::mount::unmount(at, UnmountFlags::DETACH)?;
    }
    done
}

/// Has writes refused at one place. The kernel takes that with a call of its own only, and forgets all that is not said again.
pub(super) fn make_read_only(place: &Path) -> io::Result<()> {
    let known = at(place)?.map_or(MountFlags::empty(), |is| is.flags);
    let flags = MountFlags::BIND | MountFlags::RDONLY | known;
    Ok(rustix::mount::mount_remount(place, flags, c"")?)
}

/// That the kubelet's directories are those that this process has. What a path is in is made by the kubelet; were it made here
/// instead, the mount would be seen by nobody, and the pod would write to the disk of its node.
pub(super) fn is_seen(path: &Path) -> Result<(), Status> {
    let parent = path.parent().unwrap_or(path);
    match std::fs::metadata(parent) {
        Ok(found) if found.is_dir() => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Status::unavailable(format!(
            "cannot look at {}: {error}",
            parent.display()
        ))),
        _ => Err(Status::failed_precondition(format!(
            "the kubelet has a directory {} and the driver does not: set kubeletDir of the chart to where this node's kubelet has its \
             data (its --root-dir)",
            parent.display()
        ))),
    }
}

/// Makes a directory to mount on, unless it is there.
pub(super) fn make_directory(path: &Path) -> io::Result<()> {
    match std::fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Removes the file or directory that something was mounted on. Whatever is in a directory stays.
pub(super) fn remove(path: &Path) -> Result<(), Status> {
    let removed = match std::fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => std::fs::remove_dir(path),
        Ok(_) => std::fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Status::unavailable(format!(
            "cannot remove {}: {error}",
            path.display()
        ))),
        _ => Ok(()),
    }
}

/// For what is said of a path.
pub(super) fn is_absolute(path: &Path) -> bool {
    path.is_absolute() && !path.as_os_str().as_bytes().contains(&0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &[u8]) -> Option<Mount> {
        mountinfo::parse(line).next().map(Mount::from)
    }

    #[test]
    fn the_kernels_table_is_understood() {
        let line =
            br"36 35 98:0 /mnt1 /var/lib/my\040pod rw,noatime master:1 - ext4 /dev/root rw,errors=continue";
        let mount = parse(line).unwrap();
        assert_eq!(mount.device, (98, 0));
        assert_eq!(mount.at, Path::new("/var/lib/my pod"));
        assert_eq!(mount.root, Path::new("/mnt1"));
        assert!(!mount.read_only && mount.flags == MountFlags::NOATIME);
        let line = b"36 35 98:0 / /x rw - ext4 /dev/root ro";
        assert!(parse(line).unwrap().read_only);
        for bad in [&b""[..], b"36 35", b"36 35 x / /x rw - a b c"] {
            assert_eq!(parse(bad), None);
        }
        assert!(at(Path::new("/proc")).unwrap().is_some());
    }

    #[test]
    fn options_are_the_kernels_or_the_file_systems() {
        let given = [
            "noatime,discard".to_owned(),
            "ro".to_owned(),
            "defaults".to_owned(),
        ];
        let (flags, own) = options(&given);
        assert_eq!(
            (flags, own.as_str()),
            (MountFlags::NOATIME | MountFlags::RDONLY, "discard")
        );
    }
}
