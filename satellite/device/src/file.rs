//! Data files for direct I/O, and probes for file system capabilities.
//!
//! All functions here block and belong to the control path. The data path passes the open descriptor to the
//! [reactor](crate::reactor).

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use nix::libc;
use rustix::fs::{
    AtFlags, FallocateFlags, SeekFrom, StatxFlags, fallocate, fstat, ioctl_ficlone, seek, statx,
};
use rustix::io::Errno;
use thiserror::Error;

use crate::blockdev;
use crate::buffer::{ALIGN, Buf};

/// How a data file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenData {
    /// Open an existing file for reading and writing.
    Existing,
    /// Open an existing file read-only.
    ReadOnly,
    /// Create a new sparse file. The file is durable only after [`fsync_dir`].
    Create {
        /// The file's size in bytes.
        size: u64,
    },
}

/// An error from opening a data file.
#[derive(Debug, Error)]
pub enum OpenDataError {
    /// The file system does not support direct I/O.
    #[error(
        "the file system of {path} does not support direct I/O (O_DIRECT), which is required to bypass the \
         page cache; put the pool on XFS, ext4, btrfs or a block device"
    )]
    NoDirectIo {
        /// The file's path.
        path: PathBuf,
    },
    /// `open` failed.
    #[error("cannot open {path}: {source}")]
    Open {
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The size of the new file could not be set.
    #[error(
        "cannot set the size of {path} to {size} bytes: {source}; check the file system's maximum file size"
    )]
    SetSize {
        /// The file's path.
        path: PathBuf,
        /// The requested size in bytes.
        size: u64,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file's block size could not be determined.
    #[error("cannot determine the block size of {path}: {source}")]
    Inspect {
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// An open data file or block device.
#[derive(Debug)]
pub struct DataFile {
    /// The descriptor, opened with `O_DIRECT`, to pass to [`Reactor::register`](crate::Reactor::register).
    pub fd: OwnedFd,
    /// The required alignment of offsets and lengths for direct I/O.
    pub block_size: u32,
    /// The size in bytes.
    pub size: u64,
    /// A block device's discard granularity in bytes, or zero if it does not support discards. `None` for a
    /// file.
    pub discards: Option<u64>,
}

/// Opens a file or block device for direct I/O. A block device is opened exclusively. A new file is deleted
/// if its setup fails.
pub fn open_data(path: &Path, mode: OpenData) -> Result<DataFile, OpenDataError> {
    let block = blockdev::is_block(path);
    let mut options = OpenOptions::new();
    options
        .read(true)
        .write(mode != OpenData::ReadOnly)
        .custom_flags(libc::O_DIRECT | if block { libc::O_EXCL } else { 0 });
    if matches!(mode, OpenData::Create { .. }) {
        options.create_new(true).mode(0o600);
    }
    let opened = options.open(path).map_err(|source| match source.raw_os_error() {
        Some(libc::EINVAL) => OpenDataError::NoDirectIo { path: path.into() },
        _ => OpenDataError::Open {
            path: path.into(),
            source,
        },
    });
    // On `EINVAL`, the kernel has already created the file before it checked `O_DIRECT`.
    let created =
        matches!(mode, OpenData::Create { .. }) && !matches!(opened, Err(OpenDataError::Open { .. }));
    let result = opened.and_then(|file| prepare(file, path, mode));
    if result.is_err()
        && created
        && let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot delete a partially created data file");
    }
    result
}

fn prepare(file: File, path: &Path, mode: OpenData) -> Result<DataFile, OpenDataError> {
    if let OpenData::Create { size } = mode {
        file.set_len(size).map_err(|source| OpenDataError::SetSize {
            path: path.into(),
            size,
            source,
        })?;
    }
    let inspect = |source: io::Error| OpenDataError::Inspect {
        path: path.into(),
        source,
    };
    let size = seek(&file, SeekFrom::End(0)).map_err(|e| inspect(e.into()))?;
    let block_size = block_size(&file, size).map_err(inspect)?;
    let block_size = block_size.ok_or_else(|| OpenDataError::NoDirectIo { path: path.into() })?;
    let is_block = file.metadata().map_err(inspect)?.file_type().is_block_device();
    let discards = is_block
        .then(|| blockdev::discard_chunk(&file))
        .transpose()
        .map_err(inspect)?;
    Ok(DataFile {
        fd: file.into(),
        block_size,
        size,
        discards,
    })
}

/// Returns the direct I/O alignment of an open file, or `None` if the file does not support direct I/O.
fn block_size(file: &File, size: u64) -> io::Result<Option<u32>> {
    let stat = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)?;
    if stat.stx_mask & StatxFlags::DIOALIGN.bits() != 0 {
        return Ok(Some(stat.stx_dio_offset_align).filter(|align| *align > 0));
    }
    // Before Linux 6.1, probe with the smallest sector size. If the file is too short to probe, 4096 is
    // always safe.
    if size < 1024 {
        return Ok(Some(4096));
    }
    let mut sector = Buf::new(512);
    match rustix::io::pread(file, &mut sector[..], 512) {
        Ok(_) => Ok(Some(512)),
        Err(Errno::INVAL) => Ok(Some(4096)),
        Err(error) => Err(error.into()),
    }
}

/// Returns the bytes that the file system has allocated to an open file, which is the actual usage of a
/// sparse file.
pub fn allocated_bytes(file: impl AsFd) -> io::Result<u64> {
    // `st_blocks` counts 512-byte units, regardless of the file system's block size.
    Ok(u64::try_from(fstat(file)?.st_blocks).unwrap_or(0) * 512)
}

/// Like [`allocated_bytes`], but for a file that is not open.
pub fn allocated_bytes_of(path: &Path) -> io::Result<u64> {
    Ok(fs::metadata(path)?.blocks() * 512)
}

/// Makes the entries of a directory durable: files created, renamed or removed in it.
pub fn fsync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Space of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The total size, as [`stor_host::disk::own_capacity`] counts it.
    pub total: u64,
    /// The space that no file uses.
    pub free: u64,
    /// The free space that an unprivileged process can use.
    pub available: u64,
}

/// Returns the space of the file system that contains `path`.
pub fn space(path: &Path) -> io::Result<Space> {
    let stat = rustix::fs::statvfs(path)?;
    let unit = stat.f_frsize;
    let available = stat.f_bavail.saturating_mul(unit);
    let device = fs::metadata(path)?.dev();
    Ok(Space {
        total: stor_host::disk::own_capacity(device, stat.f_blocks.saturating_mul(unit), available),
        free: stat.f_bfree.saturating_mul(unit),
        available,
    })
}

/// The argument of `FICLONERANGE`.
#[repr(C)]
struct CloneRange {
    source: i64,
    source_offset: u64,
    length: u64,
    offset: u64,
}

mod call {
    nix::ioctl_write_ptr!(clone_range, 0x94, 13, super::CloneRange);
}

/// Makes `range` of the file `to` share the blocks of the same range of `from`. Writes to both files wait meanwhile.
pub fn clone_range(to: impl AsFd, from: impl AsFd, range: std::ops::Range<u64>) -> io::Result<()> {
    use std::os::fd::AsRawFd as _;

    // A length of zero would mean the rest of the file.
    if range.is_empty() {
        return Ok(());
    }
    let argument = CloneRange {
        source: from.as_fd().as_raw_fd().into(),
        source_offset: range.start,
        length: range.end - range.start,
        offset: range.start,
    };
    // SAFETY: both descriptors are open as long as `to` and `from` live, and the kernel only reads the argument.
    unsafe { call::clone_range(to.as_fd().as_raw_fd(), &raw const argument) }?;
    Ok(())
}

/// Tests whether files in this directory can share blocks (reflink), by cloning a probe file.
pub fn supports_reflink(dir: &Path) -> io::Result<bool> {
    let (from, to) = (unlinked_file(dir)?, unlinked_file(dir)?);
    is_supported(ioctl_ficlone(&to, &from))
}

/// Tests whether files in this directory support hole punching, by punching a hole in a probe file.
pub fn supports_punch_hole(dir: &Path) -> io::Result<bool> {
    let file = unlinked_file(dir)?;
    is_supported(fallocate(
        &file,
        FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
        0,
        ALIGN as u64,
    ))
}

fn is_supported(result: Result<(), Errno>) -> io::Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::NOTTY | Errno::INVAL | Errno::XDEV) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Creates a file with two pages of data and unlinks it.
fn unlinked_file(dir: &Path) -> io::Result<File> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let name = format!(
        ".stor-probe-{}-{}",
        std::process::id(),
        NEXT.fetch_add(1, Ordering::Relaxed)
    );
    let path = dir.join(name);
    let mut file = OpenOptions::new()
        .create_new(true)
        .read(true)
        .write(true)
        .mode(0o600)
        .open(&path)?;
    fs::remove_file(&path)?;
    file.write_all(&[0x5a; 2 * ALIGN])?;
    Ok(file)
}

#[cfg(test)]
#[path = "file_tests.rs"]
mod tests;
