//! Zeroing by reading and overwriting, for ranges that a discard or a hole punch did not clear.
//!
//! Only pieces that hold data are written: zeroes written to a hole, or to a chunk that a snapshot shares,
//! would allocate space.

use std::io;
use std::os::fd::BorrowedFd;

use rustix::io::{pread, pwrite};

use crate::buffer::{ALIGN, Buf};

/// The size of one read in bytes.
const READ_SIZE: u64 = 1 << 20;
/// The unit in which data is overwritten, in bytes. Every chunk size of a thin pool is a multiple of it, so a
/// piece never spans two chunks.
const PIECE_SIZE: u64 = 64 << 10;

/// Overwrites every part of `from..to` that does not read as zeroes.
pub(crate) fn overwrite_data(fd: BorrowedFd<'_>, mut from: u64, to: u64) -> io::Result<()> {
    if from >= to {
        return Ok(());
    }
    let mut buf = Buf::new(length((to - from).min(READ_SIZE)));
    while from < to {
        let (start, end) = (from, to.min(next_boundary(from, READ_SIZE)));
        let window = buf.get_mut(..length(end - start)).unwrap_or_default();
        // A range that cannot be read is overwritten, which repairs a bad sector.
        let readable = pread(fd, &mut *window, start) == Ok(window.len());
        while from < end {
            let next = end.min(next_boundary(from, PIECE_SIZE));
            let piece = window
                .get_mut(length(from - start)..length(next - start))
                .unwrap_or_default();
            if !readable || !is_zero(piece) {
                piece.fill(0);
                write_all(fd, piece, from)?;
            }
            from = next;
        }
    }
    Ok(())
}

fn next_boundary(offset: u64, unit: u64) -> u64 {
    (offset - offset % unit).saturating_add(unit)
}

/// Converts a length of at most [`READ_SIZE`] to `usize`.
fn length(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

fn is_zero(bytes: &[u8]) -> bool {
    static ZEROES: [u8; ALIGN] = [0; ALIGN];
    bytes.chunks(ALIGN).all(|page| ZEROES.starts_with(page))
}

fn write_all(fd: BorrowedFd<'_>, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        let written = pwrite(fd, bytes, offset)?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        bytes = bytes.get(written..).unwrap_or_default();
        offset += written as u64;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::os::fd::AsFd as _;
    use std::os::unix::fs::FileExt as _;

    use super::*;
    use crate::file::allocated_bytes;

    #[test]
    fn data_in_the_range_is_overwritten_and_holes_stay_holes() {
        const SIZE: u64 = 8 << 20;
        let file = tempfile::tempfile().unwrap();
        file.set_len(SIZE).unwrap();
        let (from, to) = (8192, SIZE - 4096);
        for at in [from - 1, from, READ_SIZE - 1, 3 * READ_SIZE, to - 1, to] {
            file.write_all_at(&[7], at).unwrap();
        }
        overwrite_data(file.as_fd(), from, to).unwrap();
        let mut all = vec![0; length(SIZE)];
        file.read_exact_at(&mut all, 0).unwrap();
        let non_zero: Vec<u64> = (0..)
            .zip(all)
            .filter(|(_, byte)| *byte != 0)
            .map(|(at, _)| at)
            .collect();
        assert_eq!(non_zero, [from - 1, to]);
        assert!(allocated_bytes(&file).unwrap() <= 5 * PIECE_SIZE);
    }
}
