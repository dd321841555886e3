//! Block devices: taking one for oneself, and giving space of a thin volume back.
//!
//! A thin volume has no holes to punch (`fallocate` answers `EOPNOTSUPP`). It can discard whole chunks, but the
//! kernel skips partial chunks and may skip whole ones without an error. [`free`] therefore checks the result
//! and overwrites what is left, so that a discarded range reads as zeroes on every replica.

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

/// Zeroes written at a time where a device is wiped.
const WIPED_AT_ONCE: usize = 1 << 20;

/// A discarded range of at most this size is always read back, which is about as fast as asking the device
/// mapper about it.
const ALWAYS_READ_BACK: u64 = 256 << 10;

/// A device that is written out in less had nothing to be written, or little.
const LITTLE_LEFT: Duration = Duration::from_millis(100);

/// How often one is written out at most: a slow server takes longer than that for nothing.
const MOST_WRITE_OUTS: usize = 10;

/// Whether something at the path is a block device. What can't be looked at is none.
pub fn is_block(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_block_device())
}

/// The chunks in which a device takes discards, in bytes; zero when it takes none, or is no block device.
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

/// A device that nobody mounts or claims as long as this is held.
#[derive(Debug)]
pub struct Claim(File);

/// Claims a device; `None`: it is mounted, or part of another device.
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

/// Repeats a write-out, which says how long it took.
fn until_little_is_left(mut write_out: impl FnMut() -> io::Result<Duration>) -> io::Result<()> {
    for _ in 0..MOST_WRITE_OUTS {
        if write_out()? < LITTLE_LEFT {
            break;
        }
    }
    Ok(())
}

impl Claim {
    /// Waits until everything written to the device is on its server, as long as that takes. Fails when it is cut off meanwhile.
    ///
    /// The claim keeps mounts away and nobody who just opens the device: what such a process writes while that is waited for, and
    /// leaves in the cache when it closes the device, is written out by the next turn.
    pub fn write_out(&self) -> io::Result<()> {
        until_little_is_left(|| {
            let begun = Instant::now();
            self.0.sync_all()?;
            Ok(begun.elapsed())
        })
    }

    /// Gives it back.
    pub fn release(self) {
        drop(self.0);
    }
}

/// Opens a block device for direct I/O and for nobody else: not while it is mounted, part of something else, or
/// open in this way.
pub fn open_exclusive(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_DIRECT | libc::O_EXCL)
        .open(path)
}

/// Makes a range read as zeroes and discards the whole chunks in it. `chunk` is the device's discard
/// granularity in bytes, or 0 if it takes no discards. Fails if data is left that cannot be overwritten.
pub fn free(fd: BorrowedFd<'_>, offset: u64, len: u64, chunk: u64) -> io::Result<()> {
    let end = offset
        .checked_add(len)
        .ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
    let before = (len > ALWAYS_READ_BACK).then(|| ThinState::of(fd)).flatten();
    if before.is_some_and(|state| state.is_unmapped_from(offset)) {
        return Ok(());
    }
    let Some((from, to)) = whole_chunks(offset, end, chunk) else {
        return overwrite_data(fd, offset, end);
    };
    let range = [from, to - from];
    // SAFETY: the argument is an array of two numbers, as the call wants it; the descriptor is open.
    match unsafe { call::discard(fd.as_raw_fd(), &raw const range) } {
        Ok(_) => {}
        Err(nix::errno::Errno::EOPNOTSUPP) => return overwrite_data(fd, offset, end),
        Err(errno) => return Err(errno.into()),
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

/// The whole chunks within a range, from and to.
fn whole_chunks(offset: u64, end: u64, chunk: u64) -> Option<(u64, u64)> {
    if chunk == 0 {
        return None;
    }
    let from = offset.checked_next_multiple_of(chunk)?;
    let to = end - end % chunk;
    (from < to).then_some((from, to))
}

/// Whether somebody has the device for itself: a mount, a mapped device, whoever opened it so.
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

/// Overwrites so many bytes at the beginning and at the end of a disk with zeroes, where everything has what it is
/// recognised by, and has the kernel forget its partitions. Fails while anybody uses it or one of them. `may` is asked when
/// nobody else can have it any more; if it says no, nothing is written, and the answer is `false`.
pub fn wipe(path: &Path, first: u64, last: u64, may: impl FnOnce() -> bool) -> io::Result<bool> {
    let device = open_exclusive(path)?;
    if !may() {
        return Ok(false);
    }
    let size = rustix::fs::seek(&device, rustix::fs::SeekFrom::End(0))?;
    let zeroes = Buf::new(WIPED_AT_ONCE);
    let unit = zeroes.len() as u64;
    let last = size.saturating_sub(last) / unit * unit;
    for (mut at, end) in [(0, first.min(size)), (last, size)] {
        while at < end {
            let len = usize::try_from((end - at).min(unit)).unwrap_or(WIPED_AT_ONCE);
            let piece = zeroes.get(..len).unwrap_or_default();
            let written = rustix::io::pwrite(&device, piece, at)?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            at += written as u64;
        }
    }
    device.sync_all()?;
    // SAFETY: the call takes no pointer; the descriptor is open.
    match unsafe { call::reread_partitions(device.as_raw_fd()) } {
        // A device that has no partitions says so.
        Ok(_) | Err(nix::errno::Errno::EINVAL | nix::errno::Errno::ENOTTY) => Ok(true),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_chunks_are_given_back() {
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
    fn a_device_is_written_out_until_that_takes_no_time() {
        let turns = |lengths: &[u64]| {
            let mut left = lengths.iter().cycle();
            let mut turns = 0;
            until_little_is_left(|| {
                turns += 1;
                Ok(Duration::from_millis(*left.next().unwrap()))
            })
            .unwrap();
            turns
        };
        assert_eq!(turns(&[2]), 1);
        assert_eq!(turns(&[9000, 300, 1]), 3, "somebody wrote meanwhile");
        assert_eq!(turns(&[200]), MOST_WRITE_OUTS, "it is slow");
        until_little_is_left(|| Err(io::ErrorKind::Other.into())).unwrap_err();
    }

    #[test]
    fn a_file_takes_no_discards() {
        assert_eq!(discard_chunk(tempfile::tempfile().unwrap()).unwrap(), 0);
    }
}
