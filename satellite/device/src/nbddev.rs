//! Devices of the kernel's nbd driver, created and controlled over generic netlink.
//!
//! A device uses sockets that are already in the NBD transmission phase, with the kernel as the client. It
//! outlives the process that created it. It also survives the loss of all its sockets for a configured time,
//! during which I/O waits for new sockets ([`Control::reconnect`]).
//!
//! Each device has a label ([`Device::backend`]) that identifies its owner. The kernel accepts new sockets
//! only if the request has the same label. Kernels before 5.14 have no such label and are not supported.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::libc;
use rustix::fs::FileType;
use thiserror::Error;

use crate::netlink::{Attributes, Socket, attribute, u32_at};

const FAMILY: &str = "nbd";

const CONNECT: u8 = 1;
const DISCONNECT: u8 = 2;
const RECONFIGURE: u8 = 3;
const LINK_DEAD: u8 = 4;

const INDEX: u16 = 1;
const SIZE: u16 = 2;
const BLOCK_SIZE: u16 = 3;
const TIMEOUT: u16 = 4;
const SERVER_FLAGS: u16 = 5;
const SOCKETS: u16 = 7;
const DEAD_TIMEOUT: u16 = 8;
const BACKEND: u16 = 10;
const SOCKET_ITEM: u16 = 1;
const SOCKET_FD: u16 = 1;

/// Number of polls for a device to disappear. They take half a second in total, which covers the udev probe
/// that often follows a change.
const RELEASE_POLLS: u32 = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An error from the nbd driver, or the reason why the driver cannot be used.
#[derive(Debug, Error)]
pub enum NbdError {
    /// The running kernel has no nbd driver loaded.
    #[error("the kernel's nbd driver is not loaded")]
    NotLoaded,
    /// The driver does not support backend labels.
    #[error("the kernel's nbd driver is too old: Linux 5.14 or later is required")]
    TooOld,
    /// The netlink socket failed.
    #[error("netlink error: {0}")]
    Netlink(#[source] io::Error),
    /// The driver rejected a command.
    #[error("cannot {action}: the kernel rejected the command: {source}")]
    Rejected {
        /// The operation that failed.
        action: &'static str,
        /// The error that the driver returned.
        source: io::Error,
    },
    /// An operation on a device node failed.
    #[error("cannot {action} {}: {source}", path.display())]
    System {
        /// The operation that failed.
        action: &'static str,
        /// The path of the device node.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// The timeouts of a device, in whole seconds. A change does not affect requests that are already waiting.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// If a request gets no response within this time, the kernel drops its socket and resends the request on
    /// another one. Zero turns that off for a device with one socket, and sets the [`check_interval`] to 30 s. Any
    /// other value also becomes that interval. `None` changes neither.
    pub request: Option<Duration>,
    /// How long requests wait for new sockets after all sockets are lost.
    pub reconnect: Duration,
}

impl Timeouts {
    fn attributes(self) -> Attributes {
        let attributes = Attributes::default().u64(DEAD_TIMEOUT, self.reconnect.as_secs());
        match self.request {
            Some(request) => attributes.u64(TIMEOUT, request.as_secs()),
            None => attributes,
        }
    }
}

/// The parameters of a new device.
#[derive(Clone, Debug)]
pub struct NewDevice<'a> {
    /// The device's size in bytes.
    pub size: u64,
    /// The block size in bytes.
    pub block_size: u64,
    /// The transmission flags that the server announced.
    pub flags: u16,
    /// The request and reconnect timeouts.
    pub timeouts: Timeouts,
    /// The label that identifies the device's owner.
    pub backend: &'a str,
}

/// A configured nbd device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Device {
    /// The N of `/dev/nbdN`.
    pub index: u32,
    /// The label that identifies the device's owner.
    pub backend: String,
    /// The device's size in bytes.
    pub size: u64,
    /// The device rejects writes.
    pub read_only: bool,
}

impl Device {
    /// Returns the path of the device node.
    pub fn path(&self) -> PathBuf {
        PathBuf::from(format!("/dev/nbd{}", self.index))
    }
}

/// A netlink connection for commands to the nbd driver.
#[derive(Debug)]
pub struct Control {
    socket: Socket,
}

impl Control {
    /// Connects to the driver and checks that it supports backend labels.
    pub fn open() -> Result<Self, NbdError> {
        let socket = Socket::open(FAMILY)
            .map_err(NbdError::Netlink)?
            .ok_or(NbdError::NotLoaded)?;
        if socket.family.max_attribute < u32::from(BACKEND) {
            return Err(NbdError::TooOld);
        }
        Ok(Self { socket })
    }

    /// Creates a device with any free index and returns the index.
    pub fn connect(&mut self, device: &NewDevice<'_>, sockets: &[BorrowedFd<'_>]) -> Result<u32, NbdError> {
        let attributes = device
            .timeouts
            .attributes()
            .u64(SIZE, device.size)
            .u64(BLOCK_SIZE, device.block_size)
            .u64(SERVER_FLAGS, u64::from(device.flags))
            .text(BACKEND, device.backend)
            .nested(SOCKETS, &list(sockets));
        let rejected = |source| NbdError::Rejected {
            action: "create an nbd device",
            source,
        };
        let response = self.socket.request(CONNECT, &attributes).map_err(rejected)?;
        attribute(&response, INDEX)
            .and_then(|index| u32_at(index, 0))
            .ok_or_else(|| rejected(io::Error::other("the response contains no device index")))
    }

    /// Replaces the sockets that a device has lost. Surplus sockets are ignored.
    ///
    /// This does not change the size: the kernel would first wait for all requests, which are themselves
    /// waiting for the new sockets. Fails with `EINVAL` if the device is no longer configured or has another
    /// label.
    pub fn reconnect(
        &mut self,
        index: u32,
        backend: &str,
        sockets: &[BorrowedFd<'_>],
        timeouts: Timeouts,
    ) -> Result<(), NbdError> {
        let attributes = timeouts
            .attributes()
            .u32(INDEX, index)
            .text(BACKEND, backend)
            .nested(SOCKETS, &list(sockets));
        let rejected = |source| NbdError::Rejected {
            action: "reconnect an nbd device",
            source,
        };
        self.socket
            .request(RECONFIGURE, &attributes)
            .map_err(rejected)
            .map(drop)
    }

    /// Resizes a device and then applies new timeouts.
    ///
    /// Newer kernels (6.12, but not 6.1) first wait until no request is in flight, and block all commands for
    /// all nbd devices of the machine in the meantime. If the device loses its sockets during that wait, it
    /// cannot be reconnected, and the wait lasts until its reconnect timeout expires.
    pub fn set_size(
        &mut self,
        index: u32,
        size: u64,
        backend: &str,
        timeouts: Timeouts,
    ) -> Result<(), NbdError> {
        let attributes = timeouts
            .attributes()
            .u32(INDEX, index)
            .u64(SIZE, size)
            .text(BACKEND, backend);
        let rejected = |source| NbdError::Rejected {
            action: "resize an nbd device",
            source,
        };
        self.socket
            .request(RECONFIGURE, &attributes)
            .map_err(rejected)
            .map(drop)
    }

    /// Disconnects a device, even if it is in use. All pending and future requests fail. Does nothing if the
    /// device is not configured.
    pub fn disconnect(&mut self, index: u32) -> Result<(), NbdError> {
        match self
            .socket
            .request(DISCONNECT, &Attributes::default().u32(INDEX, index))
        {
            Err(error) if error.raw_os_error() != Some(libc::EINVAL) => Err(NbdError::Rejected {
                action: "disconnect an nbd device",
                source: error,
            }),
            _ => Ok(()),
        }
    }
}

fn list(sockets: &[BorrowedFd<'_>]) -> Attributes {
    let item =
        |socket: &BorrowedFd<'_>| Attributes::default().u32(SOCKET_FD, socket.as_raw_fd().unsigned_abs());
    sockets.iter().fold(Attributes::default(), |list, socket| {
        list.nested(SOCKET_ITEM, &item(socket))
    })
}

/// A subscription to the kernel's notifications about devices that have lost a socket.
#[derive(Debug)]
pub struct DeadLinks {
    socket: Socket,
}

impl DeadLinks {
    /// Returns whether this process can receive the notifications. The kernel accepts commands from every
    /// network namespace, but sends notifications only to the host's namespace.
    pub fn are_receivable() -> bool {
        // `somaxconn` exists in every network namespace, but `netdev_max_backlog` only in the host's.
        let has = |setting| Path::new("/proc/sys/net/core").join(setting).exists();
        !has("somaxconn") || has("netdev_max_backlog")
    }

    /// Subscribes to the notifications. Each call of [`DeadLinks::wait`] blocks for at most `timeout`.
    pub fn listen(timeout: Duration) -> Result<Self, NbdError> {
        let Control { socket } = Control::open()?;
        let group = socket.family.group.ok_or(NbdError::TooOld)?;
        socket.subscribe(group).map_err(NbdError::Netlink)?;
        socket.set_timeout(timeout).map_err(NbdError::Netlink)?;
        Ok(Self { socket })
    }

    /// Returns the indexes of the devices that lost a socket, or an empty list on timeout. `ENOBUFS` means
    /// that notifications were dropped.
    pub fn wait(&mut self) -> io::Result<Vec<u32>> {
        let notifications = self.socket.notifications()?;
        let dead = notifications.iter().filter(|(command, _)| *command == LINK_DEAD);
        Ok(dead
            .filter_map(|(_, attributes)| u32_at(attribute(attributes, INDEX)?, 0))
            .collect())
    }
}

fn read_sysfs(index: u32, name: &str) -> Option<String> {
    let text = fs::read_to_string(format!("/sys/block/nbd{index}/{name}")).ok()?;
    Some(text.trim_end().to_owned())
}

/// Lowers the maximum size of the discard requests that the kernel sends for a device. Newer kernels wait for
/// the requests in flight before they change it.
pub fn limit_discards(index: u32, bytes: u64) -> io::Result<()> {
    let current = read_sysfs(index, "queue/discard_max_bytes").and_then(|text| text.parse::<u64>().ok());
    if current.is_some_and(|current| current <= bytes) {
        return Ok(());
    }
    fs::write(
        format!("/sys/block/nbd{index}/queue/discard_max_bytes"),
        bytes.to_string(),
    )
}

/// Turns the I/O scheduler off. With one, Linux before 6.14 can resend a half-sent request under another tag after a signal,
/// and then drops the connection.
pub fn disable_scheduler(index: u32) -> io::Result<()> {
    if read_sysfs(index, "queue/scheduler").is_some_and(|all| all.contains("[none]")) {
        return Ok(());
    }
    fs::write(format!("/sys/block/nbd{index}/queue/scheduler"), "none")
}

/// Returns how often the kernel looks at a request without a response. If the device has no request timeout, the
/// kernel then logs the request, and resends it only if its socket has been replaced.
pub fn check_interval(index: u32) -> Option<Duration> {
    read_sysfs(index, "queue/io_timeout")?
        .parse()
        .ok()
        .map(Duration::from_millis)
}

/// Sets the [`check_interval`]. Newer kernels wait for the requests in flight before they change it.
pub fn set_check_interval(index: u32, interval: Duration) -> io::Result<()> {
    fs::write(
        format!("/sys/block/nbd{index}/queue/io_timeout"),
        interval.as_millis().to_string(),
    )
}

/// Lists the configured devices that have a backend label.
pub fn devices() -> io::Result<Vec<Device>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/sys/block")? {
        let name = entry?.file_name();
        let index = name
            .to_str()
            .and_then(|name| name.strip_prefix("nbd"))
            .and_then(|index| index.parse().ok());
        if let Some(index) = index
            && let Some(backend) = read_sysfs(index, "backend")
            && let Some(sectors) = read_sysfs(index, "size").and_then(|size| size.parse::<u64>().ok())
        {
            found.push(Device {
                index,
                backend,
                size: sectors.saturating_mul(512),
                read_only: read_sysfs(index, "ro").is_some_and(|flag| flag != "0"),
            });
        }
    }
    found.sort_unstable_by_key(|device| device.index);
    Ok(found)
}

/// Ensures that `path` is the node of the device with this index. Creates the node if it is missing, as in a
/// container with a private /dev.
pub fn ensure_node(index: u32, path: &Path) -> Result<(), NbdError> {
    let number = PathBuf::from(format!("/sys/block/nbd{index}/dev"));
    crate::devnode::ensure(path, FileType::BlockDevice, &number).map_err(|source| NbdError::System {
        action: "set up device node",
        path: path.to_owned(),
        source,
    })
}

/// Waits briefly for the last user to close a disconnected device. Returns whether the device was released.
pub fn wait_until_released(index: u32, backend: &str) -> bool {
    for _ in 0..RELEASE_POLLS {
        if read_sysfs(index, "backend").as_deref() != Some(backend) {
            return true;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    false
}
