//! The server side of a ublk device: fetches requests and transfers their data.
//!
//! A tag identifies a queue slot for one request. Each tag is fetched once ([`fetch`]), and that operation
//! completes when a request arrives in the slot. Completing the request ([`commit`]) also fetches the next
//! one. An operation that completes with `ENODEV` means that this process can no longer serve the device.
//!
//! One thread must fetch all tags in a single batch. If a process crashes between the first and the last
//! fetch, no other process can recover the device.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::ptr::NonNull;

use nix::libc;
use rustix::fs::FileType;
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use super::{Control, Device, UblkError, ensure_node};
use crate::reactor::DriverCommand;

/// The file offset at which request data starts, and the shift that turns a tag into an offset from there.
const DATA_OFFSET: u64 = 0x8000_0000;
const TAG_SHIFT: u32 = 25;

/// `struct ublksrv_io_desc` of the kernel.
#[repr(C)]
#[derive(Clone, Copy)]
struct Descriptor {
    operation_and_flags: u32,
    sectors: u32,
    start: u64,
    address: u64,
}

const _: () = assert!(size_of::<Descriptor>() == 24);

const FLAG_FUA: u32 = 1 << 13;
const FLAG_NO_UNMAP: u32 = 1 << 15;

/// The ioctl numbers of `struct ublksrv_io_cmd`, 16 bytes.
const FETCH: u32 = 3 << 30 | 16 << 16 | (b'u' as u32) << 8 | 0x20;
const COMMIT_AND_FETCH: u32 = 3 << 30 | 16 << 16 | (b'u' as u32) << 8 | 0x21;

/// The type of a block request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    /// A read. The server supplies the data with [`Queue::write_data`].
    Read,
    /// A write. The server gets the data with [`Queue::read_data`].
    Write {
        /// The data must be on stable storage before the request completes.
        fua: bool,
    },
    /// Makes all previously completed writes durable.
    Flush,
    /// The data in the range is no longer needed.
    Discard,
    /// Makes the range read as zeroes.
    Zero {
        /// The range must stay allocated.
        keep_allocated: bool,
        /// The zeroes must be on stable storage before the request completes.
        fua: bool,
    },
    /// An unknown operation code, such as one from a newer kernel.
    Unknown(u8),
}

/// A block request from the kernel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Request {
    /// The type of the request.
    pub operation: Operation,
    /// The start offset in bytes.
    pub offset: u64,
    /// The length in bytes.
    pub len: u64,
}

/// The result code for an I/O error.
pub const IO_ERROR: i32 = -libc::EIO;
/// The result code for an invalid request.
pub const INVALID: i32 = -libc::EINVAL;

/// Returns the command that waits for the first request of a tag.
pub fn fetch(tag: u16) -> DriverCommand {
    DriverCommand::new(FETCH, bytes(tag, 0))
}

/// Returns the command that completes a tag's request and waits for the next one. `result` is the number of
/// bytes transferred, zero for a request without data, or a negative error number.
pub fn commit(tag: u16, result: i32) -> DriverCommand {
    DriverCommand::new(COMMIT_AND_FETCH, bytes(tag, result))
}

/// Encodes `struct ublksrv_io_cmd` for queue 0. The address stays zero, so the command references no memory.
fn bytes(tag: u16, result: i32) -> [u8; 16] {
    let mut bytes = [0; 16];
    let fields = tag.to_ne_bytes().into_iter().chain(result.to_ne_bytes());
    bytes
        .iter_mut()
        .skip(2)
        .zip(fields)
        .for_each(|(to, from)| *to = from);
    bytes
}

/// The request queue of a device, opened by this process.
#[derive(Debug)]
pub struct Queue {
    file: File,
    depth: u16,
    map: Map,
}

/// The memory mapping of the request descriptors, which the kernel writes.
#[derive(Debug)]
struct Map {
    start: NonNull<Descriptor>,
    bytes: usize,
}

impl Drop for Map {
    fn drop(&mut self) {
        // SAFETY: `Queue::open` created the mapping with this size, and no other code has its address.
        if let Err(error) = unsafe { munmap(self.start.as_ptr().cast(), self.bytes) } {
            tracing::error!(%error, "cannot unmap the descriptors of a ublk device");
        }
    }
}

impl Queue {
    /// Opens the queue of a device and checks its owner tag. No other process may have the queue open.
    pub fn open(index: u32, owner_tag: u64) -> Result<Self, UblkError> {
        let path = PathBuf::from(format!("/dev/ublkc{index}"));
        let number = PathBuf::from(format!("/sys/class/ublk-char/ublkc{index}/dev"));
        ensure_node(&path, FileType::CharacterDevice, &number)?;
        let system = |action, source| UblkError::System {
            action,
            path: path.clone(),
            source,
        };
        let opened = OpenOptions::new().read(true).write(true).open(&path);
        let file = opened.map_err(|error| system("open", error))?;
        // Check the owner only now: while the file is open, the device cannot be deleted and its index cannot
        // be reused.
        let device = Control::open()?.device(index)?;
        let Some(Device { depth, .. }) = device.filter(|device| device.owner_tag == owner_tag) else {
            return Err(UblkError::WrongDevice { index });
        };
        let bytes =
            (usize::from(depth) * size_of::<Descriptor>()).next_multiple_of(rustix::param::page_size());
        // SAFETY: a new mapping at an address chosen by the kernel overlaps no other memory.
        let mapped = unsafe {
            mmap(
                std::ptr::null_mut(),
                bytes,
                ProtFlags::READ,
                MapFlags::SHARED,
                &file,
                0,
            )
        };
        let start = mapped
            .map_err(io::Error::from)
            .and_then(|start| NonNull::new(start.cast()).ok_or_else(|| io::ErrorKind::InvalidData.into()))
            .map_err(|error| system("map", error))?;
        let map = Map { start, bytes };
        Ok(Self { file, depth, map })
    }

    /// Returns the number of tags. Tags start at 0.
    pub fn depth(&self) -> u16 {
        self.depth
    }

    /// Duplicates the descriptor, for submitting the [`fetch`] and [`commit`] commands.
    pub fn descriptor(&self) -> io::Result<OwnedFd> {
        Ok(self.file.try_clone()?.into())
    }

    /// Returns the current request of a tag, or `None` if the tag is out of range.
    pub fn request(&self, tag: u16) -> Option<Request> {
        if tag >= self.depth {
            return None;
        }
        // SAFETY: the mapping holds `depth` descriptors and is page-aligned. The kernel may write
        // concurrently if the tag has no request, but every bit pattern is valid.
        let descriptor = unsafe { self.map.start.add(usize::from(tag)).read_volatile() };
        Some(descriptor.into())
    }

    /// Copies the data of a write request into `into`.
    pub fn read_data(&self, tag: u16, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, data_offset(tag))
    }

    /// Supplies the data for a read request.
    pub fn write_data(&self, tag: u16, data: &[u8]) -> io::Result<()> {
        self.file.write_all_at(data, data_offset(tag))
    }
}

fn data_offset(tag: u16) -> u64 {
    DATA_OFFSET + (u64::from(tag) << TAG_SHIFT)
}

impl From<Descriptor> for Request {
    fn from(descriptor: Descriptor) -> Self {
        let flag = |flag| descriptor.operation_and_flags & flag != 0;
        let fua = flag(FLAG_FUA);
        Self {
            operation: match u8::try_from(descriptor.operation_and_flags & 0xff).unwrap_or(u8::MAX) {
                0 => Operation::Read,
                1 => Operation::Write { fua },
                2 => Operation::Flush,
                3 => Operation::Discard,
                5 => Operation::Zero {
                    keep_allocated: flag(FLAG_NO_UNMAP),
                    fua,
                },
                other => Operation::Unknown(other),
            },
            offset: descriptor.start.saturating_mul(512),
            len: u64::from(descriptor.sectors) * 512,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(operation_and_flags: u32) -> Request {
        Request::from(Descriptor {
            operation_and_flags,
            sectors: 8,
            start: 16,
            address: 0,
        })
    }

    #[test]
    fn request_descriptors_are_decoded() {
        let write = decode(1 | FLAG_FUA);
        assert_eq!((write.offset, write.len), (8192, 4096));
        assert_eq!(write.operation, Operation::Write { fua: true });
        assert_eq!(decode(1).operation, Operation::Write { fua: false });
        assert_eq!(decode(0).operation, Operation::Read);
        assert_eq!(decode(2).operation, Operation::Flush);
        assert_eq!(decode(3).operation, Operation::Discard);
        let zero = |keep, fua| Operation::Zero {
            keep_allocated: keep,
            fua,
        };
        assert_eq!(decode(5 | FLAG_NO_UNMAP).operation, zero(true, false));
        assert_eq!(decode(5).operation, zero(false, false));
        assert_eq!(decode(18).operation, Operation::Unknown(18));
    }

    #[test]
    fn commit_encodes_tag_and_result_without_an_address() {
        assert_eq!(&bytes(0x0102, -5)[..2], [0, 0]);
        assert_eq!(bytes(0x0102, -5)[2..4], 0x0102_u16.to_ne_bytes());
        assert_eq!(bytes(0x0102, -5)[4..8], (-5_i32).to_ne_bytes());
        assert_eq!(bytes(0x0102, -5)[8..], [0; 8]);
        assert_eq!(data_offset(3), 0x8000_0000 + (3 << 25));
    }
}
