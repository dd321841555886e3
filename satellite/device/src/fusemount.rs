//! FUSE mounts through direct system calls, without libfuse or fusermount.
//!
//! The descriptor that [`mount`] returns is the FUSE connection. The process that holds it reads requests
//! from it and writes replies to it, and can pass it to another process. The mount stops working when the
//! last duplicate of the descriptor is closed. This module does not implement the FUSE protocol.

use std::ffi::CString;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags};
use stor_host::mountinfo;
use thiserror::Error;

/// The source name of Stor's mounts, as shown by `mount` and in mountinfo.
pub const NAME: &str = "stor";

const DEVICE: &str = "/dev/fuse";
const FILE_SYSTEM: &str = "fuse";
/// The bit number of `CAP_SYS_ADMIN`, which mounting requires.
const MOUNT_CAPABILITY: u32 = 21;

/// The file type of a mount's root. The mount point must have the same type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Root {
    /// A directory that contains files.
    #[default]
    Directory,
    /// A single file.
    File,
}

/// Options for a FUSE mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MountOptions {
    /// The file type of the root.
    pub root: Root,
    /// Allows users other than root to access the mount.
    pub allow_other: bool,
    /// The maximum size of a read request. `None` uses the kernel's default.
    pub max_read: Option<u32>,
}

/// The reason why FUSE cannot be used on this node.
#[derive(Debug, Error)]
pub enum Unavailable {
    /// The FUSE device does not exist.
    #[error(
        "{DEVICE} is missing: load the kernel module (modprobe fuse) or pass the device to the container"
    )]
    NoDevice,
    /// The FUSE device cannot be opened.
    #[error("cannot open {DEVICE}: {0}; run as root, and make the container privileged if you use one")]
    OpenDevice(#[source] io::Error),
    /// The process lacks the capability to mount.
    #[error(
        "mounting requires CAP_SYS_ADMIN, which this process lacks: run as root, and make the container \
         privileged if you use one"
    )]
    MountNotPermitted,
}

/// An error from mounting a FUSE file system.
#[derive(Debug, Error)]
pub enum MountError {
    /// FUSE is not available to this process.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The mount point does not exist or cannot be used.
    #[error("cannot mount a FUSE file system at {at}: {source}")]
    Mount {
        /// The mount point.
        at: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// How to unmount a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unmount {
    /// Unmount immediately, or fail if the mount is in use.
    Now,
    /// Detach the mount immediately. The kernel releases it when its last user has closed it.
    Lazy,
    /// Like `Lazy`, but also abort the connection, so that all pending requests fail.
    Abort,
}

/// An error from unmounting a file system.
#[derive(Debug, Error)]
pub enum UnmountError {
    /// Files in the mount are open.
    #[error("{at} is in use: stop the processes that have files open in it, or unmount it lazily")]
    Busy {
        /// The mount point.
        at: PathBuf,
    },
    /// No file system is mounted at the path.
    #[error("nothing is mounted at {at}")]
    NotMounted {
        /// The mount point.
        at: PathBuf,
    },
    /// The unmount failed for another reason.
    #[error("cannot unmount {at}: {source}")]
    Unmount {
        /// The mount point.
        at: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// Checks that this process can mount FUSE. The error tells the operator how to fix the problem.
pub fn is_available() -> Result<(), Unavailable> {
    open_device()?;
    let status = fs::read_to_string("/proc/self/status").map_err(Unavailable::OpenDevice)?;
    let effective = status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        // If the kernel does not report capabilities, assume that the process has none.
        .unwrap_or(0);
    if effective >> MOUNT_CAPABILITY & 1 == 1 {
        Ok(())
    } else {
        Err(Unavailable::MountNotPermitted)
    }
}

fn open_device() -> Result<OwnedFd, Unavailable> {
    match OpenOptions::new().read(true).write(true).open(DEVICE) {
        Ok(file) => Ok(file.into()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Unavailable::NoDevice),
        Err(error) => Err(Unavailable::OpenDevice(error)),
    }
}

/// Mounts a FUSE file system and returns the connection. The first access to the mount blocks until a process
/// serves the connection.
pub fn mount(at: &Path, options: MountOptions) -> Result<OwnedFd, MountError> {
    let device = open_device()?;
    let data = mount_data(device.as_raw_fd(), options);
    let failed = |source| MountError::Mount {
        at: at.into(),
        source,
    };
    let data = CString::new(data).map_err(|error| failed(error.into()))?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOATIME;
    match rustix::mount::mount(NAME, at, FILE_SYSTEM, flags, data.as_c_str()) {
        Ok(()) => Ok(device),
        Err(rustix::io::Errno::PERM) => Err(Unavailable::MountNotPermitted.into()),
        Err(errno) => Err(failed(errno.into())),
    }
}

fn mount_data(fd: i32, options: MountOptions) -> String {
    let root_mode = match options.root {
        Root::Directory => "40000",
        Root::File => "100000",
    };
    let mut data = format!("fd={fd},rootmode={root_mode},user_id=0,group_id=0");
    if options.allow_other {
        data.push_str(",allow_other");
    }
    if let Some(bytes) = options.max_read {
        data.push_str(",max_read=");
        data.push_str(&bytes.to_string());
    }
    data
}

/// Unmounts a file system.
pub fn unmount(at: &Path, mode: Unmount) -> Result<(), UnmountError> {
    let flags = match mode {
        Unmount::Now => UnmountFlags::NOFOLLOW,
        Unmount::Lazy => UnmountFlags::NOFOLLOW | UnmountFlags::DETACH,
        Unmount::Abort => UnmountFlags::NOFOLLOW | UnmountFlags::DETACH | UnmountFlags::FORCE,
    };
    rustix::mount::unmount(at, flags).map_err(|errno| match errno {
        rustix::io::Errno::BUSY => UnmountError::Busy { at: at.into() },
        rustix::io::Errno::INVAL | rustix::io::Errno::NOENT => UnmountError::NotMounted { at: at.into() },
        errno => UnmountError::Unmount {
            at: at.into(),
            source: errno.into(),
        },
    })
}

/// Lists Stor's FUSE mount points in the calling thread's mount namespace.
pub fn mounts() -> io::Result<Vec<PathBuf>> {
    Ok(parse_mounts(&mountinfo::read_for_thread()?))
}

/// Extracts Stor's FUSE mount points from a mount table.
fn parse_mounts(table: &[u8]) -> Vec<PathBuf> {
    mountinfo::parse(table)
        .filter(|mount| {
            mount.filesystem == FILE_SYSTEM.as_bytes() && mount.source.to_path() == Path::new(NAME)
        })
        .map(|mount| mount.mount_point.to_path())
        .collect()
}

/// Returns whether a path is one of Stor's FUSE mount points.
pub fn is_mounted(at: &Path) -> io::Result<bool> {
    Ok(mounts()?.iter().any(|mount| mount == at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_escapes_are_decoded() {
        let text = b"22 28 0:20 / /proc rw,nosuid - proc proc rw\n\
            91 28 0:47 / /run/with\\040blank\\134end rw,nosuid shared:5 master:1 - fuse stor rw,user_id=0\n\
            92 28 0:48 / /other rw - fuse sshfs rw\n\
            93 28 0:49 / /plain rw - fuse stor rw\nbroken line\n";
        assert_eq!(
            parse_mounts(text),
            [PathBuf::from("/run/with blank\\end"), PathBuf::from("/plain")]
        );
    }

    #[test]
    fn mount_options_use_the_kernel_format() {
        let options = MountOptions {
            root: Root::File,
            allow_other: true,
            max_read: Some(1 << 20),
        };
        assert_eq!(
            mount_data(7, options),
            "fd=7,rootmode=100000,user_id=0,group_id=0,allow_other,max_read=1048576"
        );
        assert_eq!(
            mount_data(3, MountOptions::default()),
            "fd=3,rootmode=40000,user_id=0,group_id=0"
        );
    }
}
