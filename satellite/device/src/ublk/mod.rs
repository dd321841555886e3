//! Devices of the kernel's ublk driver: block devices whose requests a user-space process serves through
//! io_uring.
//!
//! ```text
//!     /dev/ublk-control   commands ([`Control`]): create, start, recover, stop, delete
//!     /dev/ublkcN         requests of device N ([`Queue`]), for one process at a time
//!     /dev/ublkbN         the block device
//! ```
//!
//! Devices outlive the process that serves them (`USER_RECOVERY`), and the kernel reissues its uncompleted
//! requests to the next process (`REISSUE`). Data is copied by reading and writing /dev/ublkcN (`USER_COPY`),
//! so idle queue slots need no buffers, and Stor never forwards data that the writer can still modify. Only
//! ioctl-encoded commands are used, because future kernels will support no others.
//!
//! Each device has a value chosen by its creator ([`Device::owner_tag`]), which the kernel stores but does
//! not interpret.

mod control;
mod queue;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use nix::libc;
use rustix::fs::FileType;
use thiserror::Error;

pub use control::{Control, NewDevice};
pub use queue::{INVALID, IO_ERROR, Operation, Queue, Request, commit, fetch};

/// The driver's control device.
const CONTROL: &str = "/dev/ublk-control";

/// The value of `ublks_max` with which the satellite loads the driver. The kernel's default is 64.
pub const DEVICE_LIMIT: usize = 1024;

/// Driver feature flag: a device without a server holds its requests instead of failing them.
const USER_RECOVERY: u64 = 1 << 3;
const USER_RECOVERY_REISSUE: u64 = 1 << 4;
const CMD_IOCTL_ENCODE: u64 = 1 << 6;
const USER_COPY: u64 = 1 << 7;
const UPDATE_SIZE: u64 = 1 << 10;
/// The driver features that Stor requires.
const REQUIRED_FEATURES: u64 = USER_RECOVERY | USER_RECOVERY_REISSUE | CMD_IOCTL_ENCODE | USER_COPY;

/// An error from the ublk driver, or the reason why the driver cannot be used.
#[derive(Debug, Error)]
pub enum UblkError {
    /// The running kernel has no ublk driver loaded.
    #[error("the kernel's ublk driver is not loaded ({CONTROL} is missing)")]
    NotLoaded,
    /// The driver lacks required features. Holds the required features that it does have.
    #[error(
        "the kernel's ublk driver is too old: it supports only {0:#x} of the required features {REQUIRED_FEATURES:#x}"
    )]
    TooOld(u64),
    /// The ring for control commands could not be created.
    #[error("cannot set up io_uring: {0}")]
    Ring(#[source] io::Error),
    /// The driver rejected a command.
    #[error("cannot {action}: the kernel rejected the command: {source}")]
    Rejected {
        /// The operation that failed.
        action: &'static str,
        /// The error that the driver returned.
        source: io::Error,
    },
    /// The driver has as many devices as its parameter `ublks_max` allows.
    #[error(
        "the kernel allows only {0} ublk devices (parameter ublks_max of the module ublk_drv); attach the \
         volume with --transport nbd, or raise the limit: `echo 'options ublk_drv ublks_max={DEVICE_LIMIT}' \
         >/etc/modprobe.d/stor.conf` and reload the module"
    )]
    DeviceLimit(usize),
    /// A command timed out. It may still take effect later.
    #[error("cannot {action}: timed out waiting for the kernel")]
    TimedOut {
        /// The operation that timed out.
        action: &'static str,
    },
    /// The device index no longer refers to the expected device.
    #[error("ublk device {index} was deleted or replaced by another device")]
    WrongDevice {
        /// The device index.
        index: u32,
    },
    /// An operation on a device node or sysfs file failed.
    #[error("cannot {action} {}: {source}", path.display())]
    System {
        /// The operation that failed.
        action: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl UblkError {
    /// Returns the error number if the driver rejected a command.
    pub fn rejection_errno(&self) -> Option<i32> {
        match self {
            Self::Rejected { source, .. } => source.raw_os_error(),
            _ => None,
        }
    }

    /// Returns whether the error means that Stor cannot create or serve ublk devices with the machine's
    /// current setup. Any existing devices then belong to other software.
    pub fn is_unsupported(&self) -> bool {
        let forbidden = |source: &io::Error| {
            matches!(
                source.raw_os_error(),
                Some(libc::EPERM | libc::EACCES | libc::ENOSYS)
            )
        };
        match self {
            Self::NotLoaded | Self::TooOld(_) => true,
            Self::Ring(source) | Self::System { source, .. } => forbidden(source),
            Self::Rejected { .. }
            | Self::DeviceLimit(_)
            | Self::TimedOut { .. }
            | Self::WrongDevice { .. } => false,
        }
    }
}

/// The number of devices that the driver has, and its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Capacity {
    /// The number of ublk devices on this machine, including those of other software.
    pub devices: usize,
    /// The module parameter `ublks_max`. Recent kernels apply it only to devices of unprivileged users.
    pub limit: usize,
}

impl Capacity {
    /// Reads both from sysfs; `None` if the driver is not loaded or has no such parameter.
    pub fn now() -> Option<Self> {
        let limit = fs::read_to_string("/sys/module/ublk_drv/parameters/ublks_max").ok()?;
        Some(Self {
            devices: indexes().ok()?.len(),
            limit: limit.trim().parse().ok()?,
        })
    }

    /// Returns how many more devices can be added.
    pub fn free(self) -> usize {
        self.limit.saturating_sub(self.devices)
    }
}

/// Translates a rejected device creation: the driver returns `EACCES` at its device limit, even to root.
fn explain_rejection(error: UblkError, capacity: Option<Capacity>) -> UblkError {
    match capacity {
        Some(capacity) if error.rejection_errno() == Some(libc::EACCES) && capacity.free() == 0 => {
            UblkError::DeviceLimit(capacity.limit)
        }
        _ => error,
    }
}

/// The state of a ublk device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// The block device does not exist, because the device was not started yet or was stopped.
    Dead,
    /// A process is serving the device.
    Live,
    /// The serving process has exited. Requests wait for the next process.
    Waiting,
}

/// A ublk device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Device {
    /// The N of `/dev/ublkbN`.
    pub index: u32,
    /// A value chosen by the device's creator to identify its own devices.
    pub owner_tag: u64,
    /// The device's state.
    pub state: State,
    /// The PID of the current or most recent serving process.
    pub pid: i32,
    /// The queue depth.
    pub depth: u16,
}

impl Device {
    /// Returns the path of the block device node.
    pub fn path(&self) -> PathBuf {
        block_path(self.index)
    }
}

/// Returns the path of the block device node for a device index.
pub fn block_path(index: u32) -> PathBuf {
    PathBuf::from(format!("/dev/ublkb{index}"))
}

fn sysfs(index: u32, name: &str) -> PathBuf {
    PathBuf::from(format!("/sys/block/ublkb{index}/{name}"))
}

/// Lists the indexes of all ublk devices on the machine, regardless of their owner.
pub fn indexes() -> io::Result<Vec<u32>> {
    let entries = match fs::read_dir("/sys/class/ublk-char") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut found = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix("ublkc"));
        found.extend(number.and_then(|number| number.parse::<u32>().ok()));
    }
    found.sort_unstable();
    Ok(found)
}

/// Returns the size of the block device in bytes, or `None` if it does not exist.
pub fn size(index: u32) -> Option<u64> {
    let sectors = fs::read_to_string(sysfs(index, "size")).ok()?;
    Some(sectors.trim().parse::<u64>().ok()?.saturating_mul(512))
}

/// Ensures that the block device has a node in /dev.
pub fn ensure_block_node(index: u32) -> Result<(), UblkError> {
    let path = block_path(index);
    ensure_node(&path, FileType::BlockDevice, &sysfs(index, "dev"))
}

fn ensure_node(path: &Path, kind: FileType, number: &Path) -> Result<(), UblkError> {
    crate::devnode::ensure(path, kind, number).map_err(|source| UblkError::System {
        action: "set up device node",
        path: path.to_owned(),
        source,
    })
}

/// The I/O timeout in milliseconds, after which the kernel checks a slow request. If the server crashes while
/// it holds a full queue of requests, the kernel notices only at this check. A server that is merely slow is
/// not affected.
const IO_TIMEOUT_MS: &str = "2000";

/// Shortens the I/O timeout, so that the kernel quickly notices a server that crashed with a full queue.
pub fn shorten_io_timeout(index: u32) -> Result<(), UblkError> {
    let path = sysfs(index, "queue/io_timeout");
    fs::write(&path, IO_TIMEOUT_MS).map_err(|source| UblkError::System {
        action: "write",
        path,
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_at_the_device_limit_names_the_module_parameter() {
        let explained = |errno, devices| {
            let rejected = UblkError::Rejected {
                action: "create a ublk device",
                source: io::Error::from_raw_os_error(errno),
            };
            explain_rejection(rejected, Some(Capacity { devices, limit: 64 })).to_string()
        };
        assert!(explained(libc::EACCES, 64).contains("only 64 ublk devices (parameter ublks_max"));
        assert!(!explained(libc::EACCES, 63).contains("ublks_max"));
        assert!(!explained(libc::ENOMEM, 64).contains("ublks_max"));
    }
}
