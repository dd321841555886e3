//! The local side of a transfer: the source of a backup and the sink of a restore.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use uuid::Uuid;

use crate::format::{CHUNK_BYTES, CHUNK_SIZE};

/// The data of a snapshot. The methods may block.
pub trait Source: Send + Sync {
    /// Reads exactly `len` bytes. Both arguments are multiples of [`crate::CHUNK_SIZE`], except at the end. An
    /// error of the kind [`io::ErrorKind::InvalidData`] reports damage, and is shown as it is.
    fn read_at(&self, offset: u64, len: usize) -> io::Result<Vec<u8>>;

    /// Returns the sorted ranges within `range` that may differ from the snapshot `base`, or that may hold
    /// data if there is no base. It may report too much. It is called with ranges of at most 1 GiB in
    /// ascending order, and starts over only if the backup has to give up its parent.
    fn changes(&self, base: Option<Uuid>, range: Range<u64>) -> io::Result<Vec<Range<u64>>>;

    /// Whether [`Self::changes`] accepts this snapshot as its base.
    fn has_base(&self, snapshot: Uuid) -> bool;
}

/// The target of a restore. It reads as zeroes where nothing was written. The methods may block, and are
/// called from several threads in any order.
pub trait Sink: Send + Sync {
    /// Writes data at a multiple of [`crate::CHUNK_SIZE`].
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Returns the data of an interrupted attempt, so that matching chunks are not downloaded again. Returns
    /// `None` if the range is known to be empty.
    fn existing(&self, offset: u64, len: usize) -> io::Result<Option<Vec<u8>>>;
}

/// An existing volume that a restore overwrites. [`Sink::existing`] reads it, and a chunk that cannot be read is
/// overwritten. Ranges start at a multiple of [`crate::CHUNK_SIZE`], and are at most 1 GiB long.
pub trait Target: Sink {
    /// Returns the sorted ranges within `range` that may hold data. It may report too much.
    fn data_ranges(&self, range: Range<u64>) -> io::Result<Vec<Range<u64>>>;

    /// Makes a range read as zeroes, and deallocates it.
    fn zero(&self, range: Range<u64>) -> io::Result<()>;
}

/// Returns the offsets of the chunks that `ranges` touch within `bounds`.
pub(crate) fn chunks_in(ranges: &[Range<u64>], bounds: &Range<u64>) -> BTreeSet<u64> {
    let mut offsets = BTreeSet::new();
    for range in ranges {
        let (start, end) = (range.start.max(bounds.start), range.end.min(bounds.end));
        if start < end {
            offsets.extend((start / CHUNK_SIZE * CHUNK_SIZE..end).step_by(CHUNK_BYTES));
        }
    }
    offsets
}

/// A regular file as a source. Its holes are not read.
#[derive(Debug)]
pub struct FileSource(File);

impl FileSource {
    /// Fails if the file is not a regular file.
    pub fn new(file: File) -> io::Result<Self> {
        if !file.metadata()?.is_file() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
        }
        Ok(Self(file))
    }
}

impl Source for FileSource {
    fn read_at(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut data = vec![0; len];
        self.0.read_exact_at(&mut data, offset)?;
        Ok(data)
    }

    fn changes(&self, _base: Option<Uuid>, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        let mut found = Vec::new();
        let mut position = range.start;
        while position < range.end {
            let start = match seek(&self.0, SeekFrom::Data(position)) {
                Ok(start) if start < range.end => start,
                Ok(_) | Err(Errno::NXIO) => break,
                Err(error) => return Err(error.into()),
            };
            position = seek(&self.0, SeekFrom::Hole(start))?.clamp(start + 1, range.end);
            found.push(start..position);
        }
        Ok(found)
    }

    fn has_base(&self, _snapshot: Uuid) -> bool {
        false
    }
}

/// A new sparse file as a sink. The caller sets its length and flushes it.
#[derive(Debug)]
pub struct FileSink(File);

impl FileSink {
    /// Wraps a file that holds no data.
    pub fn new(file: File) -> Self {
        Self(file)
    }
}

impl Sink for FileSink {
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    fn existing(&self, _offset: u64, _len: usize) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }
}
