//! Mount table lookups and mount operations.

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags};
use stor_host::mountinfo;
use tonic::Status;

use crate::orchestrator;

/// An entry of the kernel's mount table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Mount {
    /// Major and minor number of the mounted device.
    pub(super) device: (u32, u32),
    /// The path within the file system that is mounted. For a bind-mounted device, this is the device node
    /// within the file system that holds the device nodes.
    pub(super) root: PathBuf,
    /// The mount point.
    pub(super) at: PathBuf,
    /// Whether this mount or the whole file system is read-only.
    pub(super) read_only: bool,
    /// `HOST:/PATH`, if this is an NFS mount.
    pub(super) nfs_source: Option<PathBuf>,
    /// The per-mount flags.
    flags: MountFlags,
}

/// Returns the topmost mount at a path, which hides any earlier ones.
pub(super) fn at(path: &Path) -> io::Result<Option<Mount>> {
    let table = mountinfo::read()?;
    let mut from_last = mountinfo::parse(&table).rev().map(Mount::from);
    Ok(from_last.find(|mount| mount.at == path))
}

/// Returns the mount points of a device, except those in `known`.
pub(super) fn elsewhere(device: (u32, u32), known: &[&Path]) -> io::Result<Vec<PathBuf>> {
    let table = mountinfo::read()?;
    let mounts = mountinfo::parse(&table).map(Mount::from);
    let found = mounts.filter(|mount| mount.device == device && !known.contains(&mount.at.as_path()));
    Ok(found.map(|mount| mount.at).collect())
}

/// Returns a path other than `known` at which a block device is bind-mounted, if there is one.
pub(super) fn bound_elsewhere(device: &Path, known: &Path) -> io::Result<Option<PathBuf>> {
    let device = std::fs::canonicalize(device)?;
    let on = rustix::fs::stat(device.parent().unwrap_or(Path::new("/")))?.st_dev;
    let on = (rustix::fs::major(on), rustix::fs::minor(on));
    let table = mountinfo::read()?;
    let mut mounts = mountinfo::parse(&table).map(Mount::from);
    let is_expected = |mount: &Mount| mount.device == on && mount.root.file_name() == device.file_name();
    let found = mounts.find(|mount| is_expected(mount) && mount.at != known && mount.at != device);
    Ok(found.map(|mount| mount.at))
}

impl From<mountinfo::Mount<'_>> for Mount {
    fn from(mount: mountinfo::Mount<'_>) -> Self {
        Self {
            device: mount.device,
            root: mount.root.to_path(),
            at: mount.mount_point.to_path(),
            read_only: mount.is_read_only(),
            nfs_source: (mount.filesystem == b"nfs4").then(|| mount.source.to_path()),
            flags: options(&[String::from_utf8_lossy(mount.options).into_owned()]).0,
        }
    }
}

/// The options that set and clear each mount flag.
const FLAG_OPTIONS: [((&str, &str), MountFlags); 11] = [
    (("noatime", "atime"), MountFlags::NOATIME),
    (("nodiratime", "diratime"), MountFlags::NODIRATIME),
    (("relatime", "norelatime"), MountFlags::RELATIME),
    (("strictatime", "nostrictatime"), MountFlags::STRICTATIME),
    (("lazytime", "nolazytime"), MountFlags::LAZYTIME),
    (("nosuid", "suid"), MountFlags::NOSUID),
    (("nodev", "dev"), MountFlags::NODEV),
    (("noexec", "exec"), MountFlags::NOEXEC),
    (("nosymfollow", "symfollow"), MountFlags::NOSYMFOLLOW),
    (("sync", "async"), MountFlags::SYNCHRONOUS),
    (("silent", "loud"), MountFlags::SILENT),
];

/// Splits options in `mount -o` format into kernel mount flags and options specific to the file system. A
/// later option overrides an earlier one, except that `ro` always applies.
pub(super) fn options(given: &[String]) -> (MountFlags, String) {
    let mut flags = MountFlags::empty();
    let mut fs_options = Vec::new();
    for option in given
        .iter()
        .flat_map(|one| one.split(','))
        .filter(|one| !one.is_empty())
    {
        if let Some((_, flag)) = FLAG_OPTIONS.into_iter().find(|((set, _), _)| *set == option) {
            flags |= flag;
        } else if let Some((_, flag)) = FLAG_OPTIONS.into_iter().find(|((_, clear), _)| *clear == option) {
            flags -= flag;
        } else {
            match option {
                "ro" => flags |= MountFlags::RDONLY,
                "dirsync" => flags |= MountFlags::DIRSYNC,
                "user" | "users" => flags |= MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC,
                "owner" | "group" => flags |= MountFlags::NOSUID | MountFlags::NODEV,
                "defaults" | "rw" | "auto" | "noauto" | "_netdev" | "nofail" | "nouser" | "nomand"
                | "iversion" => {}
                // Notes for programs that read fstab.
                _ if option.starts_with("x-") || option.starts_with("comment=") => {}
                _ => fs_options.push(option),
            }
        }
    }
    (flags, fs_options.join(","))
}

/// Mounts a file system.
pub(super) fn mount(
    device: &Path,
    at: &Path,
    kind: &str,
    flags: MountFlags,
    fs_options: &str,
) -> io::Result<()> {
    let fs_options = CString::new(fs_options).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    Ok(rustix::mount::mount(
        device,
        at,
        kind,
        flags,
        fs_options.as_c_str(),
    )?)
}

/// Bind-mounts `source` at `at`, and undoes the mount unless `is_expected` confirms the result. The source
/// may just have been unmounted, which would expose a directory on the node's own disk.
pub(super) fn bind(
    source: &Path,
    at: &Path,
    read_only: bool,
    is_expected: impl FnOnce() -> io::Result<bool>,
) -> io::Result<()> {
    rustix::mount::mount_bind(source, at)?;
    let result = match is_expected() {
        Ok(true) if read_only => make_read_only(at),
        Ok(true) => Ok(()),
        Ok(false) => Err(io::Error::other(format!(
            "the volume is no longer mounted at {}",
            source.display()
        ))),
        Err(error) => Err(error),
    };
    if result.is_err() {
        rustix::mount::unmount(at, UnmountFlags::DETACH)?;
    }
    result
}

/// Makes one mount read-only. The kernel requires a separate remount call for this, and clears every flag
/// that the call does not repeat.
pub(super) fn make_read_only(path: &Path) -> io::Result<()> {
    let current_flags = at(path)?.map_or(MountFlags::empty(), |existing| existing.flags);
    let flags = MountFlags::BIND | MountFlags::RDONLY | current_flags;
    Ok(rustix::mount::mount_remount(path, flags, c"")?)
}

/// Checks that this process sees the kubelet's directories. The kubelet creates the parent of `path`. If the
/// driver created it instead, the kubelet would not see the mount, and the pod would write to the node's own
/// disk.
pub(super) fn check_kubelet_dir(path: &Path) -> Result<(), Status> {
    let parent = path.parent().unwrap_or(path);
    match std::fs::metadata(parent) {
        Ok(found) if found.is_dir() => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Status::unavailable(format!(
            "cannot access {}: {error}",
            parent.display()
        ))),
        _ if orchestrator::is_kubernetes() => Err(Status::failed_precondition(format!(
            "the kubelet directory {} is not visible to the driver: set kubeletDir in the Helm chart to \
             the data directory of this node's kubelet (its --root-dir)",
            parent.display()
        ))),
        _ => Err(Status::failed_precondition(format!(
            "the directory {} is not visible to the driver: the node plugin must see the host's directory for \
             CSI mounts at this path; in Nomad, correct stage_publish_base_dir in the plugin's job",
            parent.display()
        ))),
    }
}

/// Creates a mount point directory unless it already exists.
pub(super) fn create_mount_point(path: &Path) -> io::Result<()> {
    match std::fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Removes the file or directory that served as a mount point. Never deletes the contents of a directory.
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

/// Whether a path from a request is absolute and contains no NUL byte.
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
    fn parses_mountinfo() {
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
    fn options_that_mount_interprets_itself_do_not_reach_the_file_system() {
        for (given, flags) in [
            (
                "exec,suid,dev,atime,async,noauto,x-systemd.automount",
                MountFlags::empty(),
            ),
            ("noexec,nosuid,exec", MountFlags::NOSUID),
            ("noatime,atime,sync", MountFlags::SYNCHRONOUS),
            ("users,exec", MountFlags::NOSUID | MountFlags::NODEV),
        ] {
            assert_eq!(options(&[given.to_owned()]), (flags, String::new()), "{given}");
        }
    }

    #[test]
    fn options_are_split_into_flags_and_file_system_options() {
        let given = [
            "noatime,discard".to_owned(),
            "ro".to_owned(),
            "defaults".to_owned(),
        ];
        let (flags, fs_options) = options(&given);
        assert_eq!(
            (flags, fs_options.as_str()),
            (MountFlags::NOATIME | MountFlags::RDONLY, "discard")
        );
    }
}
