//! Loop devices, which expose a file as a kernel block device.
//!
//! The `fuse` transport uses them, because it presents a volume as a file in a FUSE mount. All functions here
//! block. To attach a file that this process serves, another thread must handle the FUSE requests in the
//! meantime.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::libc;
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use thiserror::Error;

/// Maximum number of attempts to get a free device. Another process can take the device first, but losing
/// this many races indicates a different problem.
const MAX_ATTACH_ATTEMPTS: u32 = 64;
/// Number of polls for a device to release its backing file. They take half a second in total, which covers
/// the udev probe that often follows a change.
const RELEASE_POLLS: u32 = 50;
const BUSY_RETRIES: u32 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

const CONTROL: &str = "/dev/loop-control";
const LOOP_MAJOR: u32 = 7;

const FLAG_READ_ONLY: u32 = 1;
const FLAG_DIRECT_IO: u32 = 16;

/// `struct loop_info64` of the kernel.
#[repr(C)]
#[derive(Clone, Copy)]
struct LoopInfo {
    device: u64,
    inode: u64,
    rdevice: u64,
    offset: u64,
    size_limit: u64,
    number: u32,
    encrypt_type: u32,
    encrypt_key_size: u32,
    flags: u32,
    file_name: [u8; 64],
    crypt_name: [u8; 64],
    encrypt_key: [u8; 32],
    init: [u64; 2],
}

/// `struct loop_config` of the kernel.
#[repr(C)]
#[derive(Clone, Copy)]
struct LoopConfig {
    fd: u32,
    block_size: u32,
    info: LoopInfo,
    reserved: [u64; 8],
}

const _: () = assert!(size_of::<LoopInfo>() == 232 && size_of::<LoopConfig>() == 304);

mod call {
    nix::ioctl_write_int_bad!(set_fd, 0x4C00);
    nix::ioctl_none_bad!(clear_fd, 0x4C01);
    nix::ioctl_write_ptr_bad!(set_status, 0x4C04, super::LoopInfo);
    nix::ioctl_none_bad!(set_capacity, 0x4C07);
    nix::ioctl_write_int_bad!(set_direct_io, 0x4C08);
    nix::ioctl_write_int_bad!(set_block_size, 0x4C09);
    nix::ioctl_write_ptr_bad!(configure, 0x4C0A, super::LoopConfig);
    nix::ioctl_none_bad!(get_free, 0x4C82);
}

/// Options for attaching a file to a loop device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AttachOptions {
    /// Logical block size of the device.
    pub block_size: u32,
    /// Makes the device read-only.
    pub read_only: bool,
}

impl Default for AttachOptions {
    fn default() -> Self {
        Self {
            block_size: 4096,
            read_only: false,
        }
    }
}

/// An attached loop device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoopDevice {
    /// The N of `/dev/loopN`.
    pub number: u32,
    /// The device node.
    pub path: PathBuf,
    /// The device bypasses the page cache when it accesses its backing file.
    pub direct_io: bool,
}

/// An error from attaching a file to a loop device.
#[derive(Debug, Error)]
pub enum AttachError {
    /// Loop devices are not available to this process.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The kernel could not provide a free device.
    #[error("cannot get a free loop device: {0}")]
    GetFree(#[source] io::Error),
    /// The device node cannot be opened.
    #[error("cannot open {path}: {source}; in a container, mount the host's /dev")]
    OpenDevice {
        /// The device's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The kernel rejected the file.
    #[error("cannot attach the file to {path}: {source}")]
    Configure {
        /// The device's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Other processes took the free device on every attempt.
    #[error(
        "cannot get a free loop device: another process took it first in all {MAX_ATTACH_ATTEMPTS} attempts; check \
         for a process that keeps attaching loop devices"
    )]
    Contended,
}

/// The reason why loop devices cannot be used on this node.
#[derive(Debug, Error)]
pub enum Unavailable {
    /// The control device does not exist.
    #[error(
        "{CONTROL} is missing: load the kernel module (modprobe loop) or mount the host's /dev in the \
         container"
    )]
    NoControl,
    /// The control device cannot be opened, usually for lack of permission.
    #[error("cannot open {CONTROL}: {0}; run as root, and make the container privileged if you use one")]
    OpenControl(#[source] io::Error),
}

/// An error from detaching a loop device.
#[derive(Debug, Error)]
pub enum DetachError {
    /// The device is mounted or held by another block device.
    #[error("{path} is in use: unmount it, or remove the devices that are stacked on it")]
    Busy {
        /// The device's path.
        path: PathBuf,
    },
    /// The detach failed for another reason.
    #[error("cannot detach {path}: {source}")]
    Clear {
        /// The device's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// The result of detaching a loop device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detached {
    /// The device has released its backing file.
    Now,
    /// A process still has the device open. The device releases its backing file on the last close.
    WhenClosed,
}

/// Checks that this process can create loop devices. The error tells the operator how to fix the problem.
pub fn is_available() -> Result<(), Unavailable> {
    control().map(drop)
}

fn control() -> Result<File, Unavailable> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .open(CONTROL)
        .map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Unavailable::NoControl,
            _ => Unavailable::OpenControl(error),
        })
}

/// Attaches an open file to a free loop device, with direct I/O if the file supports it. `name` is the file
/// name that `losetup` shows.
pub fn attach(file: impl AsFd, name: &Path, options: AttachOptions) -> Result<LoopDevice, AttachError> {
    let control = control()?;
    let mut config = LoopConfig::new(file.as_fd().as_raw_fd(), name, options);
    for attempt in 0..MAX_ATTACH_ATTEMPTS {
        // SAFETY: the ioctl takes no pointer, and the descriptor is open.
        let number = unsafe { call::get_free(control.as_raw_fd()) };
        let number = number.map_err(|errno| AttachError::GetFree(errno.into()))?;
        let number = u32::try_from(number).unwrap_or(0);
        config.info.number = number;
        let path = node(number);
        let device = match open_device(&path, number, options.read_only) {
            Ok(device) => device,
            // The device is free, but is still being detached from its previous file.
            Err(error) if error.raw_os_error() == Some(libc::ENXIO) => {
                back_off(attempt);
                continue;
            }
            Err(source) => return Err(AttachError::OpenDevice { path, source }),
        };
        match configure(&device, &config) {
            Ok(()) => {
                return Ok(LoopDevice {
                    number,
                    path,
                    direct_io: direct_io(number),
                });
            }
            Err(nix::errno::Errno::EBUSY) => back_off(attempt),
            Err(errno) => {
                return Err(AttachError::Configure {
                    path,
                    source: errno.into(),
                });
            }
        }
    }
    Err(AttachError::Contended)
}

fn back_off(attempt: u32) {
    std::thread::sleep(Duration::from_millis(u64::from(attempt.min(10))));
}

fn configure(device: &File, config: &LoopConfig) -> nix::Result<()> {
    // SAFETY: `config` has the kernel's layout (sizes asserted above) and is only read during the call.
    match unsafe { call::configure(device.as_raw_fd(), std::ptr::from_ref(config)) } {
        // This ioctl does not exist before Linux 5.8.
        Err(nix::errno::Errno::EINVAL | nix::errno::Errno::ENOTTY) => configure_stepwise(device, config),
        result => result.map(drop),
    }
}

/// Configures a device on older kernels. This takes several ioctls, and other processes can see the partly
/// configured device in between. The device is read-only if it was opened read-only.
fn configure_stepwise(device: &File, config: &LoopConfig) -> nix::Result<()> {
    let raw = device.as_raw_fd();
    let block_size = i32::try_from(config.block_size).map_err(|_| nix::errno::Errno::EINVAL)?;
    let fd = i32::try_from(config.fd).map_err(|_| nix::errno::Errno::EBADF)?;
    // SAFETY: the ioctl takes an integer, and both descriptors are open.
    unsafe { call::set_fd(raw, fd) }?;
    let mut info = config.info;
    info.flags = 0;
    // SAFETY: `info` has the kernel's layout and is only read during the call. The other ioctl takes an
    // integer.
    let set =
        unsafe { call::set_block_size(raw, block_size).and_then(|_| call::set_status(raw, &raw const info)) };
    if let Err(errno) = set {
        // SAFETY: the ioctl takes no pointer.
        if let Err(error) = unsafe { call::clear_fd(raw) } {
            tracing::warn!(%error, "cannot detach a loop device after its setup failed");
        }
        return Err(errno);
    }
    // SAFETY: the ioctl takes an integer.
    if let Err(error) = unsafe { call::set_direct_io(raw, 1) } {
        tracing::debug!(%error, "cannot enable direct I/O on a loop device");
    }
    Ok(())
}

impl LoopConfig {
    fn new(fd: i32, name: &Path, options: AttachOptions) -> Self {
        // SAFETY: this is a C struct of integers, and all zeroes is the kernel's default value.
        let mut config: Self = unsafe { std::mem::zeroed() };
        config.fd = fd.unsigned_abs();
        config.block_size = options.block_size;
        config.info.flags = FLAG_DIRECT_IO | if options.read_only { FLAG_READ_ONLY } else { 0 };
        // The last byte remains the terminating NUL.
        let field = config.info.file_name.iter_mut().take(63);
        for (slot, byte) in field.zip(name.as_os_str().as_bytes()) {
            *slot = *byte;
        }
        config
    }
}

fn node(number: u32) -> PathBuf {
    PathBuf::from(format!("/dev/loop{number}"))
}

/// Opens a loop device. Creates its node if it is missing, as in a container with a private /dev.
fn open_device(path: &Path, number: u32, read_only: bool) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(!read_only);
    match options.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let mode = Mode::RUSR | Mode::WUSR;
            match mknodat(
                CWD,
                path,
                FileType::BlockDevice,
                mode,
                makedev(LOOP_MAJOR, number),
            ) {
                Ok(()) | Err(rustix::io::Errno::EXIST) => options.open(path),
                Err(errno) => Err(errno.into()),
            }
        }
        result => result,
    }
}

/// Reads a sysfs attribute of a loop device. Returns `None` if the device has no backing file.
fn attribute(number: u32, name: &str) -> Option<Vec<u8>> {
    fs::read(format!("/sys/block/loop{number}/loop/{name}")).ok()
}

fn direct_io(number: u32) -> bool {
    attribute(number, "dio").is_some_and(|value| value.starts_with(b"1"))
}

/// Resizes the device after its backing file has changed to `size` bytes. `size` must be the file's current
/// size.
///
/// A FUSE server reports the file's size to the kernel, but the kernel ignores attribute replies that race
/// with the completion of a write. The device would then be larger than its readable part. The kernel always
/// accepts a size that is set explicitly, so this function sets it.
pub fn refresh_size(number: u32, file: &Path, size: u64) -> io::Result<()> {
    match OpenOptions::new().write(true).open(file) {
        Ok(file) => file.set_len(size)?,
        // A read-only file has no writes to race with, so refreshing its attributes is enough.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            fs::metadata(file)?;
        }
        Err(error) => return Err(error),
    }
    let device = open_device(&node(number), number, true)?;
    // SAFETY: the ioctl takes no pointer, and the descriptor is open.
    unsafe { call::set_capacity(device.as_raw_fd()) }?;
    Ok(())
}

/// Detaches a device from its backing file, whose path `backing` is given as for [`find`].
///
/// Succeeds without changes if the device is not attached or has since been attached to another file. Fails
/// if the device is mounted. If a process only has it open, it is detached on the last close.
pub fn detach(number: u32, backing: &Path) -> Result<Detached, DetachError> {
    let path = node(number);
    // Check before opening, so that another user's device is not claimed even briefly.
    if !is_attached_to(number, backing) {
        return Ok(Detached::Now);
    }
    // An exclusive open fails if the device is mounted or has another device stacked on it. `LOOP_CLR_FD`
    // alone would only mark such a device for a later detach.
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(libc::O_EXCL);
    let mut opened = options.open(&path);
    // A process that searches for a free device may hold this device briefly, until the kernel reports that
    // it is in use.
    for _ in 0..BUSY_RETRIES {
        if !opened
            .as_ref()
            .is_err_and(|error| error.raw_os_error() == Some(libc::EBUSY))
        {
            break;
        }
        std::thread::sleep(POLL_INTERVAL);
        opened = options.open(&path);
    }
    let device = match opened {
        Ok(device) => device,
        Err(error) => {
            return match error.raw_os_error() {
                Some(libc::EBUSY) => Err(DetachError::Busy { path }),
                Some(libc::ENOENT | libc::ENXIO) => Ok(Detached::Now),
                _ => Err(DetachError::Clear { path, source: error }),
            };
        }
    };
    // Any other detach now has to wait for this descriptor to close, so the backing file cannot change after
    // this check.
    if !is_attached_to(number, backing) {
        return Ok(Detached::Now);
    }
    // SAFETY: the ioctl takes no pointer, and the descriptor is open.
    match unsafe { call::clear_fd(device.as_raw_fd()) } {
        Ok(_) => {}
        Err(nix::errno::Errno::ENXIO) => return Ok(Detached::Now),
        Err(nix::errno::Errno::EBUSY) => return Err(DetachError::Busy { path }),
        Err(errno) => {
            return Err(DetachError::Clear {
                path,
                source: errno.into(),
            });
        }
    }
    // Newer kernels release the backing file only when the last user closes the device.
    drop(device);
    for _ in 0..RELEASE_POLLS {
        if !is_attached_to(number, backing) {
            return Ok(Detached::Now);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(Detached::WhenClosed)
}

/// Undoes a [`detach`] that returned [`Detached::WhenClosed`], unless the device has been closed since.
pub fn cancel_detach(number: u32, backing: &Path) -> io::Result<()> {
    let device = match File::open(node(number)) {
        Err(error) if error.raw_os_error() == Some(libc::ENXIO) => return Ok(()),
        opened => opened?,
    };
    if is_attached_to(number, backing) {
        // These flags lack `LO_FLAGS_AUTOCLEAR`, which the detach has set. The ioctl ignores the others.
        let info = LoopConfig::new(0, backing, AttachOptions::default()).info;
        // SAFETY: `info` has the kernel's layout and is only read during the call.
        unsafe { call::set_status(device.as_raw_fd(), &raw const info) }?;
    }
    Ok(())
}

/// Lists the devices that are attached to a file. `backing` is the path as the kernel reports it: absolute
/// and without symlinks. Devices from other mount namespaces are matched by their paths in those namespaces,
/// so containers on one machine must use distinct paths.
///
/// `LOOP_GET_STATUS64` would give more information, but it may query the backing file system. A FUSE file
/// system may be unresponsive until the caller of this function has restarted its server.
pub fn find(backing: &Path) -> io::Result<Vec<LoopDevice>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/sys/block")? {
        let name = entry?.file_name();
        let number = name
            .to_str()
            .and_then(|name| name.strip_prefix("loop"))
            .and_then(|number| number.parse().ok());
        if let Some(number) = number
            && is_attached_to(number, backing)
        {
            found.push(LoopDevice {
                number,
                path: node(number),
                direct_io: direct_io(number),
            });
        }
    }
    found.sort_unstable_by_key(|device| device.number);
    Ok(found)
}

fn is_attached_to(number: u32, backing: &Path) -> bool {
    attribute(number, "backing_file").is_some_and(|file| same_file(&file, backing))
}

/// Compares a path from sysfs with `backing`. sysfs appends a newline, and ` (deleted)` if the file was
/// deleted.
fn same_file(reported: &[u8], backing: &Path) -> bool {
    let reported = reported.strip_suffix(b"\n").unwrap_or(reported);
    let expected = backing.as_os_str().as_bytes();
    reported == expected || reported.strip_suffix(b" (deleted)") == Some(expected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_backing_file_is_matched_by_its_old_path() {
        let path = Path::new("/srv/pool/vol 1");
        assert!(same_file(b"/srv/pool/vol 1\n", path));
        assert!(same_file(b"/srv/pool/vol 1 (deleted)\n", path));
        assert!(!same_file(b"/srv/pool/vol 11\n", path));
    }

    #[test]
    fn stepwise_setup_for_older_kernels_attaches_a_file() {
        if let Err(error) = is_available() {
            return stor_test_support::skipped("loopdev", error);
        }
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let path = dir.path().join("backing");
        let data = crate::file::open_data(&path, crate::file::OpenData::Create { size: 1 << 20 }).unwrap();
        let config = LoopConfig::new(data.fd.as_raw_fd(), &path, AttachOptions::default());
        let number = (0..MAX_ATTACH_ATTEMPTS)
            .find_map(|_| {
                // SAFETY: the ioctl takes no pointer.
                let number = unsafe { call::get_free(control().unwrap().as_raw_fd()) }
                    .unwrap()
                    .unsigned_abs();
                let device = open_device(&node(number), number, false).unwrap();
                match configure_stepwise(&device, &config) {
                    Ok(()) => Some(number),
                    Err(nix::errno::Errno::EBUSY) => None,
                    Err(errno) => panic!("{errno}"),
                }
            })
            .unwrap();
        let found = find(&path).unwrap();
        let block_size =
            fs::read_to_string(format!("/sys/block/loop{number}/queue/logical_block_size")).unwrap();
        assert_eq!(detach(number, &path).unwrap(), Detached::Now);
        assert_eq!(
            found,
            [LoopDevice {
                number,
                path: node(number),
                direct_io: true
            }]
        );
        assert_eq!(block_size.trim(), "4096");
    }
}
