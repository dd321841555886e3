//! Uniform I/O access to a volume, either through NBD on a unix socket or through its block device.

use std::fs::{File, OpenOptions};
use std::io::{self, Seek as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;

use stor_api::objects::Attachment;

use crate::clients::run_ok;
use crate::nbd::{Disconnector, Failure, Nbd};

/// The endpoint through which a test accesses a volume.
#[derive(Clone, Debug)]
pub enum Medium {
    /// An NBD export.
    Socket {
        /// The unix socket.
        path: PathBuf,
        /// The volume's name.
        export: String,
    },
    /// A block device, accessed with direct I/O.
    Device(PathBuf),
}

impl Medium {
    /// The device of an attachment, or else its socket.
    pub fn of(attachment: &Attachment) -> Option<Self> {
        if !attachment.device.is_empty() {
            return Some(Self::Device(PathBuf::from(&attachment.device)));
        }
        let (export, path) = attachment
            .nbd_uri
            .strip_prefix("nbd+unix:///")?
            .split_once("?socket=")?;
        Some(Self::Socket {
            path: path.into(),
            export: export.to_owned(),
        })
    }

    /// Opens a new handle.
    pub fn open(&self) -> io::Result<VolumeHandle> {
        match self {
            Self::Socket { path, export } => Nbd::connect(path, export).map(VolumeHandle::Socket),
            Self::Device(path) => OpenOptions::new()
                .read(true)
                .write(true)
                .custom_flags(i32::try_from(rustix::fs::OFlags::DIRECT.bits()).unwrap_or(0))
                .open(path)
                .map(|file| VolumeHandle::Device(file, AlignedBuffer::default())),
        }
    }
}

/// An open handle to a volume.
#[derive(Debug)]
pub enum VolumeHandle {
    /// An NBD connection.
    Socket(Nbd),
    /// The device, with an aligned buffer for direct I/O.
    Device(File, AlignedBuffer),
}

impl VolumeHandle {
    /// Writes without a timeout.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Failure> {
        match self {
            Self::Socket(nbd) => nbd.write(offset, bytes),
            Self::Device(file, buffer) => {
                let buffer = buffer.slice(bytes.len());
                buffer.copy_from_slice(bytes);
                file.write_all_at(buffer, offset).map_err(Failure::Rejected)
            }
        }
    }

    /// Reads without a timeout.
    pub fn read(&mut self, offset: u64, bytes: &mut [u8]) -> Result<(), Failure> {
        match self {
            Self::Socket(nbd) => nbd.read(offset, bytes),
            Self::Device(file, buffer) => {
                let buffer = buffer.slice(bytes.len());
                file.read_exact_at(buffer, offset).map_err(Failure::Rejected)?;
                bytes.copy_from_slice(buffer);
                Ok(())
            }
        }
    }

    /// The size in bytes, which for a socket is that of the time of the connection.
    pub fn size(&mut self) -> Result<u64, Failure> {
        match self {
            Self::Socket(nbd) => Ok(nbd.size()),
            Self::Device(file, _) => file.seek(io::SeekFrom::End(0)).map_err(Failure::Rejected),
        }
    }

    /// Zeroes a range, with a discard if `trim` is set.
    pub fn zero(&mut self, offset: u64, length: usize, trim: bool) -> Result<(), Failure> {
        match self {
            Self::Socket(nbd) => nbd.zero(offset, length, trim),
            Self::Device(file, _) => {
                let device = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
                let (offset, length) = (format!("--offset={offset}"), format!("--length={length}"));
                let mode = if trim { "--force" } else { "-fz" };
                let done = run_ok("blkdiscard", &[mode, &offset, &length, &device]);
                done.map(drop)
                    .map_err(|error| Failure::Rejected(io::Error::other(error)))
            }
        }
    }

    /// Makes all completed writes durable.
    pub fn flush(&mut self) -> Result<(), Failure> {
        match self {
            Self::Socket(nbd) => nbd.flush(),
            Self::Device(file, _) => file.sync_all().map_err(Failure::Rejected),
        }
    }

    /// Returns a handle that closes the connection from another thread. Returns `None` for a device, whose
    /// I/O cannot be interrupted.
    pub fn disconnector(&self) -> Option<Disconnector> {
        match self {
            Self::Socket(nbd) => nbd.disconnector().ok(),
            Self::Device(..) => None,
        }
    }
}

/// A buffer aligned to 4096 bytes, as O_DIRECT requires.
#[derive(Debug, Default)]
pub struct AlignedBuffer(Vec<u8>);

impl AlignedBuffer {
    fn slice(&mut self, length: usize) -> &mut [u8] {
        const ALIGN: usize = 4096;
        if self.0.len() < length + ALIGN {
            self.0 = vec![0; length + ALIGN];
        }
        let start = self.0.as_ptr().align_offset(ALIGN);
        self.0.get_mut(start..start + length).unwrap_or_default()
    }
}
