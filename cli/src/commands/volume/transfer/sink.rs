//! The image that an export writes: a sparse file, a block device or a pipe.

use std::fs::File;
use std::io::{self, IsTerminal as _, Seek as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::fs::OFlags;
use stor_api::transfer::BLOCK_BYTES;

use super::is_pipe;
use crate::error::{Exit, Failure};
use crate::output::image_file::write_failure;

static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// A writer of ascending ranges. The gaps between them read as zeroes.
#[derive(Debug)]
pub(super) struct Sink {
    file: File,
    /// The file is new, so gaps need not be written.
    is_sparse: bool,
    /// The size of a block device.
    pub(super) capacity: Option<u64>,
    /// The offset after the last byte that is not zero.
    pub(super) end: u64,
}

impl Sink {
    pub(super) fn sparse(file: File) -> Self {
        Self {
            file,
            is_sparse: true,
            capacity: None,
            end: 0,
        }
    }

    /// Whether `path` is written in place, instead of being replaced by a new file.
    pub(super) fn is_stream(path: &Path) -> bool {
        let kind = path.metadata().map(|found| found.file_type());
        is_pipe(path)
            || kind.is_ok_and(|kind| kind.is_block_device() || kind.is_char_device() || kind.is_fifo())
    }

    /// Opens standard output for `-`, a named pipe or a device.
    pub(super) fn stream(path: &Path, overwrite: bool) -> Result<Self, Failure> {
        let failed = |error| write_failure(path, &error);
        let is_device = !is_pipe(path) && path.metadata().map_err(failed)?.file_type().is_block_device();
        if is_device && !overwrite {
            return Err(
                Failure::new(Exit::Conflict, format!("{} is a block device", path.display()))
                    .help("pass --force to overwrite its contents"),
            );
        }
        let file = if is_pipe(path) {
            io::stdout().as_fd().try_clone_to_owned().map(File::from)
        } else {
            // The exclusive open fails for a device that is mounted.
            let flags = if is_device { OFlags::EXCL } else { OFlags::empty() };
            File::options()
                .write(true)
                .custom_flags(flags.bits().cast_signed())
                .open(path)
        };
        let mut file = file.map_err(failed)?;
        if file.is_terminal() {
            return Err(
                Failure::new(Exit::Usage, "cannot write a disk image to a terminal")
                    .help("redirect the output, or name a file"),
            );
        }
        let capacity = is_device.then(|| {
            file.seek(io::SeekFrom::End(0))
                .and_then(|size| file.rewind().map(|()| size))
        });
        let capacity = capacity.transpose().map_err(failed)?;
        Ok(Self {
            file,
            is_sparse: false,
            capacity,
            end: 0,
        })
    }

    /// Writes `data` without its trailing zeroes, which may lie beyond the end of the image.
    pub(super) fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        let Some(data) = data
            .iter()
            .rposition(|byte| *byte != 0)
            .and_then(|last| data.get(..=last))
        else {
            return Ok(());
        };
        if self.is_sparse {
            self.file.write_all_at(data, offset)?;
        } else {
            self.write_zeroes(offset)?;
            self.file.write_all(data)?;
        }
        self.end = offset + data.len() as u64;
        Ok(())
    }

    fn write_zeroes(&mut self, until: u64) -> io::Result<()> {
        while self.end < until {
            let wanted = usize::try_from(until - self.end).unwrap_or(usize::MAX);
            let zeroes = ZEROES.get(..wanted).unwrap_or(&ZEROES);
            self.file.write_all(zeroes)?;
            self.end += zeroes.len() as u64;
        }
        Ok(())
    }

    /// Extends the image to `length` bytes and makes it durable.
    pub(super) fn finish(mut self, length: u64) -> io::Result<File> {
        if self.is_sparse {
            self.file.set_len(length)?;
        } else {
            self.write_zeroes(length)?;
        }
        match self.file.sync_all() {
            // A pipe cannot be synced.
            Err(error) if self.is_sparse || error.kind() != io::ErrorKind::InvalidInput => Err(error),
            _ => Ok(self.file),
        }
    }
}
