//! Block device operations: exclusive access, wiping, and discarding ranges of a thin volume.
//!
//! A thin volume does not support hole punching (`fallocate` returns `EOPNOTSUPP`). It can discard whole
//! chunks, but the kernel skips partial chunks and may skip whole ones without an error. [`free`] therefore
//! checks the result and overwrites any remaining data, so that a discarded range reads as zeroes on every
//! replica.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::libc;
use rustix::fs::fstat;

use crate::buffer::Buf;
use crate::thin_volume::ThinState;
use crate::zeroing::overwrite_data;

mod call {
    //! `include/uapi/linux/fs.h`
    nix::ioctl_write_ptr_bad!(discard, nix::request_code_none!(0x12, 119), [u64; 2]);
    nix::ioctl_none_bad!(reread_partitions, nix::request_code_none!(0x12, 95));
}

/// Size of each write of zeroes when a device is wiped.
const WIPE_WRITE_SIZE: usize = 1 << 20;

/// A discarded range of at most this size is always read back, which is about as fast as querying the device
/// mapper.
const READ_BACK_THRESHOLD: u64 = 256 << 10;

/// A sync that finishes in less than this time had little or no dirty data to write.
const IDLE_SYNC_THRESHOLD: Duration = Duration::from_millis(100);

/// Maximum number of syncs in a row. With a slow server, even a sync without dirty data exceeds the
/// threshold.
const MAX_SYNC_ROUNDS: usize = 10;

/// Returns whether the path is a block device. Returns `false` if its metadata cannot be read.
pub fn is_block(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_block_device())
}

/// Returns a device's discard granularity in bytes, or zero if it does not support discards or is not a block
/// device.
pub fn discard_chunk(fd: impl AsFd) -> io::Result<u64> {
    let stat = fstat(fd)?;
    if !rustix::fs::FileType::from_raw_mode(stat.st_mode).is_block_device() {
        return Ok(0);
    }
    let (major, minor) = (rustix::fs::major(stat.st_rdev), rustix::fs::minor(stat.st_rdev));
    let read = |name: &str| -> io::Result<u64> {
        let text = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/queue/{name}"))?;
        text.trim()
            .parse()
            .map_err(|_| io::Error::from(io::ErrorKind::InvalidData))
    };
    if read("discard_max_bytes")? == 0 {
        return Ok(0);
    }
    read("discard_granularity")
}

/// An exclusive open of a block device. While it is held, no other process can mount or claim the device.
#[derive(Debug)]
pub struct Claim(File);

/// Claims a device. Returns `None` if the device is mounted or is part of another device.
pub fn claim(path: &Path) -> io::Result<Option<Claim>> {
    let opened = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_EXCL)
        .open(path);
    let file = match opened {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => return Ok(None),
        other => other?,
    };
    Ok(Some(Claim(file)))
}

/// Repeats `sync`, which returns its own duration, until a call finishes quickly.
fn sync_until_idle(mut sync: impl FnMut() -> io::Result<Duration>) -> io::Result<()> {
    for _ in 0..MAX_SYNC_ROUNDS {
        if sync()? < IDLE_SYNC_THRESHOLD {
            break;
        }
    }
    Ok(())
}

impl Claim {
    /// Waits, without a timeout, until all data written to the device has reached its server. Fails if the
    /// device is disconnected in the meantime.
    ///
    /// The claim prevents mounts, but not plain opens. Another process may therefore write during a sync and
    /// leave dirty data in the page cache when it closes the device. The next round of syncing writes that
    /// data.
    pub fn sync(&self) -> io::Result<()> {
        sync_until_idle(|| {
            let started = Instant::now();
            self.0.sync_all()?;
            Ok(started.elapsed())
        })
    }

    /// Releases the claim.
    pub fn release(self) {
        drop(self.0);
    }
}

/// Opens a block device exclusively for direct I/O. Fails if the device is mounted, is part of another
/// device, or is already open exclusively.
pub fn open_exclusive(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_DIRECT | libc::O_EXCL)
        .open(path)
}

/// Discards a range. The device may ignore that, so the range need not read as zeroes.
pub fn discard(fd: impl AsFd, offset: u64, len: u64) -> io::Result<()> {
    let range = [offset, len];
    // SAFETY: the argument is an array of two `u64`, as the ioctl expects, and the descriptor is open.
    unsafe { call::discard(fd.as_fd().as_raw_fd(), &raw const range) }?;
    Ok(())
}

/// Makes a range read as zeroes and discards the whole chunks in it. `chunk` is the device's discard
/// granularity in bytes, or 0 if it does not support discards. Fails if remaining data cannot be overwritten.
pub fn free(fd: BorrowedFd<'_>, offset: u64, len: u64, chunk: u64) -> io::Result<()> {
    let end = offset
        .checked_add(len)
        .ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
    let before = (len > READ_BACK_THRESHOLD).then(|| ThinState::of(fd)).flatten();
    if before.is_some_and(|state| state.is_unmapped_from(offset)) {
        return Ok(());
    }
    let Some((from, to)) = whole_chunks(offset, end, chunk) else {
        return overwrite_data(fd, offset, end);
    };
    match discard(fd, from, to - from) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => return overwrite_data(fd, offset, end),
        result => result?,
    }
    let is_unmapped = before.is_some_and(|before| {
        ThinState::of(fd)
            .is_some_and(|after| after.is_unmapped_from(from) || before.discard_found_nothing(after, chunk))
    });
    if is_unmapped {
        overwrite_data(fd, offset, from)?;
        overwrite_data(fd, to, end)
    } else {
        overwrite_data(fd, offset, end)
    }
}

/// Returns the start and end offsets of the whole chunks within a range.
fn whole_chunks(offset: u64, end: u64, chunk: u64) -> Option<(u64, u64)> {
    if chunk == 0 {
        return None;
    }
    let from = offset.checked_next_multiple_of(chunk)?;
    let to = end - end % chunk;
    (from < to).then_some((from, to))
}

/// Returns whether the device is in exclusive use: mounted, part of a mapped device, or opened with `O_EXCL`.
pub fn is_claimed(path: &Path) -> io::Result<bool> {
    let opened = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_EXCL)
        .open(path);
    match opened {
        Ok(_) => Ok(false),
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Ok(true),
        Err(error) => Err(error),
    }
}

/// Zeroes the `first` bytes and the `last` bytes of a disk, where signatures are stored, and makes the kernel
/// reread the partition table. Fails if the disk or one of its partitions is in use.
///
/// `confirm` is called once the disk is open exclusively. If it returns `false`, nothing is written and the
/// result is `false`.
pub fn wipe(path: &Path, first: u64, last: u64, confirm: impl FnOnce() -> bool) -> io::Result<bool> {
    let device = open_exclusive(path)?;
    if !confirm() {
        return Ok(false);
    }
    let size = rustix::fs::seek(&device, rustix::fs::SeekFrom::End(0))?;
    let zeroes = Buf::new(WIPE_WRITE_SIZE);
    let unit = zeroes.len() as u64;
    let last = size.saturating_sub(last) / unit * unit;
    for (mut at, end) in [(0, first.min(size)), (last, size)] {
        while at < end {
            let len = usize::try_from((end - at).min(unit)).unwrap_or(WIPE_WRITE_SIZE);
            let piece = zeroes.get(..len).unwrap_or_default();
            let written = rustix::io::pwrite(&device, piece, at)?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            at += written as u64;
        }
    }
    device.sync_all()?;
    // SAFETY: the ioctl takes no pointer, and the descriptor is open.
    match unsafe { call::reread_partitions(device.as_raw_fd()) } {
        // A device that does not support partitions returns one of these errors.
        Ok(_) | Err(nix::errno::Errno::EINVAL | nix::errno::Errno::ENOTTY) => Ok(true),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_chunks_are_discarded() {
        let chunk = 65_536;
        assert_eq!(whole_chunks(0, chunk, chunk), Some((0, chunk)));
        assert_eq!(
            whole_chunks(4096, 3 * chunk + 4096, chunk),
            Some((chunk, 3 * chunk))
        );
        assert_eq!(whole_chunks(4096, chunk + 4096, chunk), None);
        assert_eq!(whole_chunks(0, chunk - 4096, chunk), None);
        assert_eq!(whole_chunks(0, 10 * chunk, 0), None);
        assert_eq!(whole_chunks(u64::MAX - 10, u64::MAX, chunk), None);
    }

    #[test]
    fn sync_is_repeated_until_it_finishes_quickly() {
        let rounds = |durations: &[u64]| {
            let mut remaining = durations.iter().cycle();
            let mut rounds = 0;
            sync_until_idle(|| {
                rounds += 1;
                Ok(Duration::from_millis(*remaining.next().unwrap()))
            })
            .unwrap();
            rounds
        };
        assert_eq!(rounds(&[2]), 1);
        assert_eq!(
            rounds(&[9000, 300, 1]),
            3,
            "another process wrote during the sync"
        );
        assert_eq!(
            rounds(&[200]),
            MAX_SYNC_ROUNDS,
            "a slow server must stop at the round limit"
        );
        sync_until_idle(|| Err(io::ErrorKind::Other.into())).unwrap_err();
    }

    #[test]
    fn regular_file_has_no_discard_granularity() {
        assert_eq!(discard_chunk(tempfile::tempfile().unwrap()).unwrap(), 0);
    }
}
