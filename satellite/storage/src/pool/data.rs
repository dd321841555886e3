//! Blocking access to the data of a replica or a snapshot replica.
//!
//! All volume data that is read, written or cloned passes through this module or, on a data thread, through
//! [`super::registered`]. The descriptor never leaves [`super`].

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::fs::{FallocateFlags, OFlags, SeekFrom, fallocate, seek};
use rustix::io::{Errno, pread, pwrite};
use stor_device::{Buf, blockdev};
use stor_replication::extents::Extent;
use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::{Digest, UNIT};

use crate::pool::checked::Table;
use crate::pool::disk_queue::Background;
use crate::pool::extents;
use crate::pool::lvm::mapped_chunks::MappedChunks;
use crate::pool::lvm::thin_volumes::ThinStore;

/// The most bytes that [`ReplicaData::digests`] reads at once.
const DIGEST_READ: u64 = 16 * UNIT;

/// The open data of a replica or a snapshot replica: a file or a thin volume.
#[derive(Debug)]
pub struct ReplicaData {
    pub(super) file: File,
    /// The size of the file or device in bytes, when it was opened or last resized through this value.
    pub size: u64,
    /// The discard granularity in bytes for a block device, or `None` for a file.
    pub(super) chunk: Option<u64>,
    mapped: Option<Box<MappedChunks>>,
    pub(super) table: Table,
    /// Set if reads and writes yield to the clients of the pool.
    background: Option<Background>,
}

impl ReplicaData {
    /// Opens a snapshot replica for reading, without its checksums.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new()
            .read(true)
            .custom_flags(OFlags::DIRECT.bits().cast_signed())
            .open(path)?;
        Self::new(file)
    }

    /// Opens unfinished data for reading and writing. A block device is opened exclusively.
    pub(super) fn open_to_write(path: &Path) -> io::Result<Self> {
        let file = if blockdev::is_block(path) {
            blockdev::open_exclusive(path)?
        } else {
            OpenOptions::new()
                .read(true)
                .write(true)
                .custom_flags(OFlags::DIRECT.bits().cast_signed())
                .open(path)?
        };
        Self::new(file)
    }

    /// Takes ownership of an open file or block device.
    pub fn new(file: File) -> io::Result<Self> {
        let size = seek(&file, SeekFrom::End(0))?;
        let is_device = file.metadata()?.file_type().is_block_device();
        let chunk = is_device.then(|| blockdev::discard_chunk(&file)).transpose()?;
        Ok(Self::from_parts(file, size, chunk))
    }

    pub(super) fn from_parts(file: File, size: u64, chunk: Option<u64>) -> Self {
        Self {
            file,
            size,
            chunk,
            mapped: None,
            table: Table::None,
            background: None,
        }
    }

    /// Lets all further reads and writes wait for their turns in the pool's queue.
    #[must_use]
    pub(super) fn in_background(mut self, background: Background) -> Self {
        self.background = Some(background);
        self
    }

    fn in_turn<T>(&self, bytes: usize, transfer: impl FnOnce() -> T) -> T {
        match &self.background {
            Some(background) => background.run(bytes, transfer),
            None => transfer(),
        }
    }

    /// Whether [`Self::extents`] can find holes. A block device does not report them.
    pub fn reports_holes(&self) -> bool {
        self.chunk.is_none()
    }

    /// The holes and the data of `range`, in order from its start. The list may end early, and the rest must then
    /// be treated as data.
    pub fn extents(&self, range: ByteRange) -> Vec<Extent> {
        extents::find(&self.file, range)
    }

    /// The current length of a file in bytes.
    pub fn file_len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Names the thin volume that this is, so that its holes can be found.
    #[must_use]
    pub(super) fn of_thin_volume(mut self, store: &ThinStore, name: String) -> Self {
        self.mapped = MappedChunks::new(store, name, self.size).map(Box::new);
        self
    }

    /// Returns the end of the hole at `offset`, or `offset` if none is known. In a thin volume, a range that
    /// was written through this value may still be reported as a hole.
    pub fn skip_hole(&self, offset: u64) -> u64 {
        let rest = ByteRange::new(offset, self.size.saturating_sub(offset));
        let end = match (&self.mapped, self.chunk) {
            (Some(mapped), _) => offset + mapped.unmapped_prefix(rest),
            (None, Some(_)) => offset,
            (None, None) => extents::skip_hole(&self.file, offset),
        };
        self.first_lost(ByteRange::new(offset, end - offset))
            .unwrap_or(end)
    }

    /// The first sector of a hole that should hold data. It counts as data, so that a read finds the damage.
    pub(super) fn first_lost(&self, hole: ByteRange) -> Option<u64> {
        self.sealed_table()?.first_data(hole)
    }

    /// Returns the digest of each block in the range, in the form that the replication core expects.
    pub fn digests(&self, range: ByteRange) -> io::Result<Vec<Digest>> {
        let mut holes = Vec::new();
        let mut at = range.offset;
        for extent in extents::find(&self.file, range) {
            let end = at + u64::from(extent.length);
            if extent.hole {
                holes.push((at, end));
            }
            at = end;
        }
        let mut digests = Vec::new();
        // Several units are read at once, because each read waits for its turn on a busy disk.
        let (mut buf, mut buffered) = (Buf::new(length(DIGEST_READ)?), ByteRange::default());
        for unit in range.units(UNIT) {
            let from = (unit * UNIT).max(range.offset);
            let to = (unit * UNIT + UNIT).min(range.end());
            let block = ByteRange::new(from, to - from);
            if holes.iter().any(|(begin, end)| *begin <= from && to <= *end)
                && self.first_lost(block).is_none()
            {
                self.record(block, &[])?;
                digests.push(Digest::Zero);
                continue;
            }
            if to > buffered.end() {
                buffered = ByteRange::new(from, (unit * UNIT + DIGEST_READ).min(range.end()) - from);
                buf.set_len(length(buffered.len)?);
                self.read_exact_at(&mut buf, from)?;
            }
            let part = length(from - buffered.offset)?..length(to - buffered.offset)?;
            digests.push(digest(buf.get(part).unwrap_or_default()));
        }
        Ok(digests)
    }

    /// Returns the extents of the range that are not holes.
    pub fn data_extents(&self, range: ByteRange) -> Vec<ByteRange> {
        let mut at = range.offset;
        let mut data = Vec::new();
        for extent in extents::find(&self.file, range) {
            let span = ByteRange::new(at, u64::from(extent.length));
            at = span.end();
            if !extent.hole {
                data.push(span);
            }
        }
        if at < range.end() {
            // Treat any remainder that the extent list does not cover as data.
            data.push(ByteRange::new(at, range.end() - at));
        }
        data
    }

    /// Reads the range.
    pub fn read(&self, range: ByteRange) -> io::Result<Vec<u8>> {
        let whole = if self.is_checked() { range.widened() } else { range };
        let mut buf = Buf::new(length(whole.len)?);
        self.read_exact_at(&mut buf, whole.offset)?;
        let part = length(range.offset - whole.offset)?..length(range.end() - whole.offset)?;
        Ok(buf.get(part).unwrap_or_default().to_vec())
    }

    pub(super) fn read_unchecked(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while let Some(rest) = buf.get_mut(done..).filter(|rest| !rest.is_empty()) {
            match self.in_turn(rest.len(), || pread(&self.file, &mut *rest, offset + done as u64)) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => done += count,
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Writes the range. The data is durable after the next [`ReplicaData::flush`].
    pub fn write(&self, range: ByteRange, data: &[u8]) -> io::Result<()> {
        if data.len() as u64 != range.len {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let mut buf = Buf::new(data.len());
        buf.copy_from_slice(data);
        let mut done = 0;
        while let Some(rest) = buf.get(done..).filter(|rest| !rest.is_empty()) {
            match self.in_turn(rest.len(), || {
                pwrite(&self.file, rest, range.offset + done as u64)
            })? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => done += count,
            }
        }
        self.record(range, data)
    }

    /// Deallocates the range, which then reads as zeroes.
    pub fn free(&self, range: ByteRange) -> io::Result<()> {
        self.record(range, &[])?;
        if let Some(chunk) = self.chunk {
            return blockdev::free(self.file.as_fd(), range.offset, range.len, chunk);
        }
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match fallocate(&self.file, hole, range.offset, range.len) {
            Ok(()) => Ok(()),
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.write(range, &vec![0; length(range.len)?]),
            Err(error) => Err(error.into()),
        }
    }

    /// Sets the size to `size` bytes. A larger block device keeps its size, and the excess is zeroed.
    pub fn resize(&mut self, size: u64) -> io::Result<()> {
        if self.chunk.is_none() {
            self.file.set_len(size)?;
        } else if self.size < size {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the device is smaller than the snapshot",
            ));
        } else if self.size > size {
            self.free(ByteRange::new(size, self.size - size))?;
        }
        self.size = self.size.max(size);
        Ok(())
    }

    /// Makes all earlier writes durable.
    pub fn flush(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

/// Makes the file `to` share all blocks of `from`. Fails on a file system without reflink.
pub(super) fn reflink(to: &File, from: &File) -> Result<(), Errno> {
    rustix::fs::ioctl_ficlone(to, from)
}

pub(super) fn length(bytes: u64) -> io::Result<usize> {
    usize::try_from(bytes).map_err(|_| io::ErrorKind::InvalidInput.into())
}

/// Whether all bytes are zero.
pub fn is_zero(bytes: &[u8]) -> bool {
    // Slices are compared by `memcmp`, which is fast even where this crate is not optimised.
    static ZEROES: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROES.len()).all(|chunk| ZEROES.starts_with(chunk))
}

/// The digest of one block.
pub fn digest(bytes: &[u8]) -> Digest {
    if is_zero(bytes) {
        Digest::Zero
    } else {
        Digest::Hash(*blake3::hash(bytes).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: usize = 64 << 10;

    #[test]
    fn zero_blocks_have_zero_digest_and_others_are_hashed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("copy");
        let file = File::create(&path).unwrap();
        file.set_len(3 * UNIT + 4096).unwrap();
        let content = ReplicaData::open_to_write(&path).unwrap();
        content
            .write(ByteRange::new(UNIT, 2 * UNIT), &vec![7; 2 * LEN])
            .unwrap();
        content.write(ByteRange::new(3 * UNIT, 4096), &[7; 4096]).unwrap();
        let all = ByteRange::new(0, 3 * UNIT + 4096);
        let found = content.digests(all).unwrap();
        let seven = digest(&vec![7; LEN]);
        assert_eq!(found, [Digest::Zero, seven, seven, digest(&[7; 4096])]);
        assert_ne!(found[1], found[3]);
        content.write(ByteRange::new(UNIT, 4096), &[0; 4096]).unwrap();
        content.free(ByteRange::new(2 * UNIT, UNIT)).unwrap();
        let found = content.digests(all).unwrap();
        assert!(found[1] != seven && found[1] != Digest::Zero);
        assert_eq!(found[2], Digest::Zero);
        assert_eq!(
            content.read(ByteRange::new(UNIT, 8192)).unwrap()[4095..4097],
            [0, 7]
        );
        assert!(content.read(ByteRange::new(3 * UNIT, 8192)).is_err());
    }
}
