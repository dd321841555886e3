//! Control commands for the ublk driver, sent over a dedicated ring, each with a timeout.
//!
//! The kernel runs the commands on its own threads. Some of them wait for requests to complete, for another
//! command, or for the users of a device. A command that times out is abandoned, and its memory is leaked
//! because the kernel may still use it.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};

use io_uring::squeue::Entry128;
use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode, types};
use nix::libc;

use super::{CONTROL, Device, REQUIRED_FEATURES, State, UPDATE_SIZE, UblkError};

/// Timeout for commands that wait only for locks.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for commands that wait for I/O requests. For example, the kernel reads the partition table when a
/// device starts.
const IO_COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// The queue depth of a device. An engine handles this many requests at once, and each idle slot costs it 24
/// bytes.
const QUEUE_DEPTH: u16 = 128;
/// Maximum size of a read or write request, in bytes.
const MAX_REQUEST: u32 = 1 << 20;
/// Maximum size of a write-zeroes request, in bytes. Thin pools have to write the zeroes, and other requests
/// wait for a queue slot in the meantime.
const MAX_ZEROES: u32 = 32 << 20;
/// The kernel-internal "not supported" error, which older drivers return for an unknown command.
const ENOTSUPP: i32 = 524;
/// Maximum size of a discard request, in bytes.
const MAX_DISCARD: u32 = 1 << 30;
/// The size of a kernel sector in bytes.
const KERNEL_SECTOR: u64 = 512;

const READ: u32 = 2 << 30;
const READ_WRITE: u32 = 3 << 30;

const fn command(direction: u32, number: u32) -> u32 {
    // The size is that of `Command`.
    direction | 32 << 16 | (b'u' as u32) << 8 | number
}

const GET_DEVICE: u32 = command(READ, 0x02);
const ADD_DEVICE: u32 = command(READ_WRITE, 0x04);
const DELETE_DEVICE: u32 = command(READ_WRITE, 0x05);
const START_DEVICE: u32 = command(READ_WRITE, 0x06);
const STOP_DEVICE: u32 = command(READ_WRITE, 0x07);
const SET_PARAMETERS: u32 = command(READ_WRITE, 0x08);
const GET_PARAMETERS: u32 = command(READ, 0x09);
const START_RECOVERY: u32 = command(READ_WRITE, 0x10);
const END_RECOVERY: u32 = command(READ_WRITE, 0x11);
const GET_FEATURES: u32 = command(READ, 0x13);
const DELETE_LATER: u32 = command(READ, 0x14);
const SET_SIZE: u32 = command(READ_WRITE, 0x15);

/// The device index that lets the driver choose a free one.
const ANY_INDEX: u32 = u32::MAX;

/// `struct ublksrv_ctrl_cmd` of the kernel.
#[repr(C)]
#[derive(Clone, Copy)]
struct Command {
    device: u32,
    queue: u16,
    length: u16,
    address: u64,
    value: u64,
    path_length: u16,
    pad: u16,
    reserved: u32,
}

impl Command {
    fn bytes(self) -> [u8; 80] {
        let mut bytes = [0; 80];
        let fields = self
            .device
            .to_ne_bytes()
            .into_iter()
            .chain(self.queue.to_ne_bytes())
            .chain(self.length.to_ne_bytes())
            .chain(self.address.to_ne_bytes())
            .chain(self.value.to_ne_bytes())
            .chain(self.path_length.to_ne_bytes());
        bytes.iter_mut().zip(fields).for_each(|(to, from)| *to = from);
        bytes
    }
}

/// `struct ublksrv_ctrl_dev_info` of the kernel.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Info {
    queues: u16,
    depth: u16,
    state: u16,
    pad: u16,
    max_request: u32,
    device: u32,
    pid: i32,
    pad1: u32,
    flags: u64,
    owner_tag: u64,
    uid: u32,
    gid: u32,
    reserved: [u64; 2],
}

/// `struct ublk_params` of the kernel, up to the last parameter type in use.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Parameters {
    length: u32,
    kinds: u32,
    attributes: u32,
    logical_shift: u8,
    physical_shift: u8,
    optimal_shift: u8,
    minimal_shift: u8,
    max_sectors: u32,
    chunk_sectors: u32,
    sectors: u64,
    boundary_mask: u64,
    discard_alignment: u32,
    discard_granularity: u32,
    max_discard: u32,
    max_zeroes: u32,
    discard_segments: u16,
    discard_reserved: u16,
    numbers: [u32; 4],
    zoned: [u32; 8],
}

const KIND_BASIC: u32 = 1;
const KIND_DISCARD: u32 = 2;
const READ_ONLY: u32 = 1;
const VOLATILE_CACHE: u32 = 4;
const FUA: u32 = 8;

const _: () = assert!(size_of::<Command>() == 32 && size_of::<Info>() == 64);
const _: () = assert!(size_of::<Parameters>() == 112);

/// Plain data that the kernel may read or write. Every bit pattern is valid.
trait Plain: Copy + 'static {}
impl Plain for u64 {}
impl Plain for Info {}
impl Plain for Parameters {}

/// The parameters of a new device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewDevice {
    /// A value chosen by the device's creator; see [`Device::owner_tag`].
    pub owner_tag: u64,
    /// The device's size in bytes.
    pub size: u64,
    /// The smallest unit of a request in bytes. It must be a power of two.
    pub logical_block_size: u32,
    /// The smallest unit that is written without reading it first, and that a discard frees. It must be a
    /// power of two.
    pub physical_block_size: u32,
    /// Makes the device read-only.
    pub read_only: bool,
}

/// A handle for control commands to the ublk driver.
pub struct Control {
    ring: IoUring<Entry128, cqueue::Entry>,
    file: File,
    features: u64,
    /// A command was abandoned and may still be in the ring, so no further commands are sent.
    stuck: bool,
}

impl std::fmt::Debug for Control {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Control")
            .field("features", &self.features)
            .field("stuck", &self.stuck)
            .finish_non_exhaustive()
    }
}

impl Control {
    /// Opens the control device and checks that the driver has the required features.
    pub fn open() -> Result<Self, UblkError> {
        let file = match OpenOptions::new().read(true).write(true).open(CONTROL) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(UblkError::NotLoaded),
            // The device node exists, but the module is not loaded.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ENXIO)) => {
                return Err(UblkError::NotLoaded);
            }
            opened => opened.map_err(|source| UblkError::System {
                action: "open",
                path: CONTROL.into(),
                source,
            })?,
        };
        // Keep the ring's mappings out of child processes, as the reactor does.
        let ring = IoUring::<Entry128, cqueue::Entry>::builder()
            .dontfork()
            .build(2)
            .map_err(UblkError::Ring)?;
        let mut control = Self {
            ring,
            file,
            features: 0,
            stuck: false,
        };
        control.features = match control.run_with_payload(
            "query the features of the ublk driver",
            GET_FEATURES,
            ANY_INDEX,
            0,
            Box::new(0_u64),
            COMMAND_TIMEOUT,
        ) {
            Ok(features) => *features,
            // The command does not exist before Linux 6.5.
            Err(UblkError::Rejected { .. }) => 0,
            Err(error) => return Err(error),
        };
        if control.features & REQUIRED_FEATURES != REQUIRED_FEATURES {
            return Err(UblkError::TooOld(control.features & REQUIRED_FEATURES));
        }
        Ok(control)
    }

    /// Returns whether the driver can resize devices.
    pub fn can_resize(&self) -> bool {
        self.features & UPDATE_SIZE != 0
    }

    /// Returns the device with this index, or `None` if it does not exist or was created without the required
    /// features.
    pub fn device(&mut self, index: u32) -> Result<Option<Device>, UblkError> {
        let info = Box::new(Info::default());
        let info =
            match self.run_with_payload("query a ublk device", GET_DEVICE, index, 0, info, COMMAND_TIMEOUT) {
                Ok(info) => info,
                // Devices of unprivileged users need a different query command.
                Err(error)
                    if matches!(
                        error.rejection_errno(),
                        Some(libc::ENODEV | libc::EINVAL | libc::EPERM)
                    ) =>
                {
                    return Ok(None);
                }
                Err(error) => return Err(error),
            };
        let state = match info.state {
            1 => State::Live,
            2 => State::Waiting,
            // The remaining states occur only with features that Stor does not enable.
            _ => State::Dead,
        };
        Ok(
            (info.flags & REQUIRED_FEATURES == REQUIRED_FEATURES).then_some(Device {
                index,
                owner_tag: info.owner_tag,
                state,
                pid: info.pid,
                depth: info.depth,
            }),
        )
    }

    /// Lists the devices with this owner tag.
    pub fn devices_with_tag(&mut self, owner_tag: u64) -> Result<Vec<Device>, UblkError> {
        let numbers = super::indexes().map_err(|source| UblkError::System {
            action: "list",
            path: "/sys/class/ublk-char".into(),
            source,
        })?;
        let mut found = Vec::new();
        for index in numbers {
            found.extend(self.device(index)?.filter(|device| device.owner_tag == owner_tag));
        }
        Ok(found)
    }

    /// Creates a device with any free index. The device must then be started.
    pub fn add(&mut self, new: &NewDevice) -> Result<Device, UblkError> {
        let info = Info {
            queues: 1,
            depth: QUEUE_DEPTH,
            max_request: MAX_REQUEST,
            device: ANY_INDEX,
            flags: REQUIRED_FEATURES | self.features & UPDATE_SIZE,
            owner_tag: new.owner_tag,
            ..Info::default()
        };
        let created = self
            .run_with_payload(
                "create a ublk device",
                ADD_DEVICE,
                ANY_INDEX,
                0,
                Box::new(info),
                COMMAND_TIMEOUT,
            )
            .map_err(|error| super::explain_rejection(error, super::Capacity::now()))?;
        let configured = self.set_parameters(created.device, new);
        let found = configured.and_then(|()| self.device(created.device));
        match found {
            Ok(Some(device)) if device.owner_tag == new.owner_tag => Ok(device),
            Ok(_) => Err(UblkError::WrongDevice {
                index: created.device,
            }),
            Err(error) => {
                // Delete the unusable device, so that a later search does not find it.
                self.delete(created.device)?;
                Err(error)
            }
        }
    }

    fn set_parameters(&mut self, index: u32, new: &NewDevice) -> Result<(), UblkError> {
        let shift = |bytes: u32| u8::try_from(bytes.trailing_zeros()).unwrap_or(u8::MAX);
        let sectors = |bytes: u32| bytes / 512;
        let parameters = Parameters {
            length: SIZE_OF_PARAMETERS,
            kinds: KIND_BASIC | KIND_DISCARD,
            attributes: VOLATILE_CACHE | FUA | if new.read_only { READ_ONLY } else { 0 },
            logical_shift: shift(new.logical_block_size),
            physical_shift: shift(new.physical_block_size),
            optimal_shift: shift(new.physical_block_size),
            minimal_shift: shift(new.physical_block_size),
            max_sectors: sectors(MAX_REQUEST),
            sectors: new.size / KERNEL_SECTOR,
            discard_granularity: new.physical_block_size,
            max_discard: sectors(MAX_DISCARD),
            max_zeroes: sectors(MAX_ZEROES),
            discard_segments: 1,
            ..Parameters::default()
        };
        let action = "set the parameters of a ublk device";
        self.run_with_payload(
            action,
            SET_PARAMETERS,
            index,
            0,
            Box::new(parameters),
            COMMAND_TIMEOUT,
        )
        .map(drop)
    }

    /// Returns whether a device is read-only.
    pub fn is_read_only(&mut self, index: u32) -> Result<bool, UblkError> {
        let query = Parameters {
            length: SIZE_OF_PARAMETERS,
            ..Parameters::default()
        };
        let action = "query the parameters of a ublk device";
        let parameters =
            self.run_with_payload(action, GET_PARAMETERS, index, 0, Box::new(query), COMMAND_TIMEOUT)?;
        Ok(parameters.attributes & READ_ONLY != 0)
    }

    /// Creates the block device, once process `pid` has fetched the queue.
    pub fn start(&mut self, index: u32, pid: i32) -> Result<(), UblkError> {
        let pid = u64::from(pid.unsigned_abs());
        self.run(
            "start a ublk device",
            START_DEVICE,
            index,
            pid,
            IO_COMMAND_TIMEOUT,
        )
    }

    /// Prepares the device for a new server process. `EBUSY` means that the previous process is still serving
    /// or has not fully exited.
    pub fn start_recovery(&mut self, index: u32) -> Result<(), UblkError> {
        let action = "start the recovery of a ublk device";
        self.run(action, START_RECOVERY, index, 0, COMMAND_TIMEOUT)
    }

    /// Resumes requests with process `pid` as the server, once it has fetched the queue.
    pub fn end_recovery(&mut self, index: u32, pid: i32) -> Result<(), UblkError> {
        let pid = u64::from(pid.unsigned_abs());
        let action = "finish the recovery of a ublk device";
        self.run(action, END_RECOVERY, index, pid, IO_COMMAND_TIMEOUT)
    }

    /// Removes the block device. All pending and future requests fail.
    pub fn stop(&mut self, index: u32) -> Result<(), UblkError> {
        self.run("stop a ublk device", STOP_DEVICE, index, 0, IO_COMMAND_TIMEOUT)
    }

    /// Deletes a device. Its index becomes free when the last user closes it.
    pub fn delete(&mut self, index: u32) -> Result<(), UblkError> {
        let action = "delete a ublk device";
        match self.run(action, DELETE_LATER, index, 0, IO_COMMAND_TIMEOUT) {
            Err(error) if matches!(error.rejection_errno(), Some(libc::EOPNOTSUPP | ENOTSUPP)) => {
                match self.run(action, DELETE_DEVICE, index, 0, COMMAND_TIMEOUT) {
                    // The device is marked as deleted and disappears when the last user closes it.
                    Err(UblkError::TimedOut { .. }) => Ok(()),
                    other => other,
                }
            }
            other => other,
        }
    }

    /// Resizes a device. Requires [`Control::can_resize`].
    pub fn set_size(&mut self, index: u32, size: u64) -> Result<(), UblkError> {
        let sectors = size / KERNEL_SECTOR;
        self.run("resize a ublk device", SET_SIZE, index, sectors, COMMAND_TIMEOUT)
    }

    fn run(
        &mut self,
        action: &'static str,
        code: u32,
        index: u32,
        value: u64,
        timeout: Duration,
    ) -> Result<(), UblkError> {
        match self.submit_and_wait(code, index, value, (0, 0), timeout) {
            Some(result) => result.map_err(|source| UblkError::Rejected { action, source }),
            None => Err(UblkError::TimedOut { action }),
        }
    }

    /// Runs a command with a payload that the kernel reads or fills in.
    fn run_with_payload<T: Plain>(
        &mut self,
        action: &'static str,
        code: u32,
        index: u32,
        value: u64,
        mut payload: Box<T>,
        timeout: Duration,
    ) -> Result<Box<T>, UblkError> {
        let length = u16::try_from(size_of::<T>()).unwrap_or(u16::MAX);
        let address = std::ptr::from_mut(&mut *payload).expose_provenance() as u64;
        match self.submit_and_wait(code, index, value, (address, length), timeout) {
            Some(Ok(())) => Ok(payload),
            Some(Err(source)) => Err(UblkError::Rejected { action, source }),
            None => {
                // The kernel may still write to it.
                Box::leak(payload);
                Err(UblkError::TimedOut { action })
            }
        }
    }

    /// Submits a command and waits for it. Returns `None` on timeout. `payload` is the address and length of
    /// memory that must stay valid until the command completes.
    fn submit_and_wait(
        &mut self,
        code: u32,
        index: u32,
        value: u64,
        payload: (u64, u16),
        limit: Duration,
    ) -> Option<io::Result<()>> {
        if self.stuck {
            return None;
        }
        let command = Command {
            device: index,
            queue: u16::MAX,
            length: payload.1,
            address: payload.0,
            value,
            path_length: 0,
            pad: 0,
            reserved: 0,
        };
        let entry = opcode::UringCmd80::new(types::Fd(self.file.as_raw_fd()), code)
            .cmd(command.bytes())
            .build();
        // SAFETY: the command points to memory that the caller keeps until the command completes, or leaks.
        // The descriptor is open as long as this struct lives, and the kernel holds its own reference to the
        // file after that.
        if unsafe { self.ring.submission().push(&entry) }.is_err() {
            return Some(Err(io::ErrorKind::WouldBlock.into()));
        }
        let deadline = Instant::now() + limit;
        loop {
            if let Some(done) = self.ring.completion().next() {
                return Some(match done.result() {
                    error if error < 0 => Err(io::Error::from_raw_os_error(-error)),
                    _ => Ok(()),
                });
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                self.stuck = true;
                return None;
            }
            let limit = Timespec::from(remaining);
            let args = SubmitArgs::new().timespec(&limit);
            if let Err(error) = self.ring.submitter().submit_with_args(1, &args)
                && !matches!(
                    error.raw_os_error(),
                    Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN)
                )
            {
                // It is unknown whether the kernel received the command.
                self.stuck = true;
                tracing::error!(%error, "cannot submit a command to the ublk driver");
                return None;
            }
        }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "checked above to be 112")]
const SIZE_OF_PARAMETERS: u32 = size_of::<Parameters>() as u32;
