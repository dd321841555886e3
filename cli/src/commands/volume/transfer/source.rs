//! The image that an import reads: a file, a block device or a pipe, which may be compressed.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Seek as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use stor_api::transfer::{BLOCK_BYTES, MAX_CHUNK_BYTES, data_runs};
use stor_input::disk_image::{FOOTER_BYTES, HEAD_BYTES};

use super::{is_pipe, scratch_directory, scratch_file};
use crate::error::{Exit, Failure};

/// Data that can be read only once.
pub(super) type Stream = Box<dyn Read + Send>;

/// An open image.
pub(super) struct Source {
    pub(super) file: File,
    /// The name for messages.
    pub(super) name: String,
    /// The path under which another process can open the image.
    pub(super) path: Option<PathBuf>,
    /// The length in bytes, or `None` for a pipe and for unpacked data.
    pub(super) length: Option<u64>,
    /// The first bytes. A pipe no longer has them.
    pub(super) head: Vec<u8>,
    /// The last bytes, if the length is known.
    pub(super) footer: [u8; FOOTER_BYTES],
    /// The data comes from a pipe, whose end is also what a failure of its producer looks like.
    pub(super) is_piped: bool,
    /// What follows `head`.
    rest: Stream,
}

/// A decoder whose errors name the compression.
struct Decoded {
    method: &'static str,
    decoder: Stream,
}

impl Read for Decoded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.decoder
            .read(buffer)
            .map_err(|error| match error.raw_os_error() {
                Some(_) => error,
                None => io::Error::other(format!(
                    "its {} data is truncated or damaged ({error})",
                    self.method
                )),
            })
    }
}

fn read_failure(name: &str, error: &io::Error) -> Failure {
    let exit = if error.kind() == io::ErrorKind::NotFound {
        Exit::NotFound
    } else {
        Exit::Failed
    };
    Failure::new(exit, format!("cannot read {name}: {error}"))
}

impl Source {
    /// Opens `path`, or standard input for `-`.
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        if is_pipe(path) {
            if io::stdin().is_terminal() {
                return Err(Failure::new(Exit::Usage, "standard input is a terminal")
                    .help("pipe the image into the command, or name its file"));
            }
            let file = io::stdin().as_fd().try_clone_to_owned();
            return Self::new(file.map(File::from), "standard input".to_owned());
        }
        let mut source = Self::new(File::open(path), path.display().to_string())?;
        source.path = source.length.and_then(|_| path.canonicalize().ok());
        Ok(source)
    }

    /// Reads from the current position of `file`.
    pub(super) fn new(file: io::Result<File>, name: String) -> Result<Self, Failure> {
        let examine = |mut file: File| {
            let kind = file.metadata()?.file_type();
            let is_seekable = (kind.is_file() || kind.is_block_device()) && file.stream_position()? == 0;
            let mut head = Vec::new();
            (&file).take(HEAD_BYTES as u64).read_to_end(&mut head)?;
            let length = is_seekable.then(|| file.seek(io::SeekFrom::End(0))).transpose()?;
            let mut footer = [0; FOOTER_BYTES];
            if let Some(offset) = length.and_then(|length| length.checked_sub(FOOTER_BYTES as u64)) {
                file.read_exact_at(&mut footer, offset)?;
                file.seek(io::SeekFrom::Start(head.len() as u64))?;
            }
            Ok((Box::new(file.try_clone()?), file, length, head, footer))
        };
        let (rest, file, length, head, footer) = file
            .and_then(examine)
            .map_err(|error| read_failure(&name, &error))?;
        if head.is_empty() {
            return Err(Failure::new(Exit::Usage, format!("{name} is empty"))
                .help("create an empty volume with `storctl volume create`"));
        }
        Ok(Self {
            file,
            name,
            path: None,
            length,
            head,
            footer,
            is_piped: length.is_none(),
            rest,
        })
    }

    /// Continues with the output of a decoder for the compression `method`.
    pub(super) fn decode(
        self,
        method: &'static str,
        decoder: fn(Stream) -> io::Result<Stream>,
    ) -> Result<Self, Failure> {
        let failed = |error| read_failure(&self.name, &error);
        let decoder = decoder(Box::new(io::Cursor::new(self.head).chain(self.rest))).map_err(failed)?;
        let (mut rest, mut head) = (Box::new(Decoded { method, decoder }), Vec::new());
        rest.by_ref()
            .take(HEAD_BYTES as u64)
            .read_to_end(&mut head)
            .map_err(failed)?;
        if head.is_empty() {
            return Err(Failure::new(
                Exit::Usage,
                format!("{} is empty when it is unpacked", self.name),
            ));
        }
        Ok(Self {
            path: None,
            length: None,
            head,
            footer: [0; FOOTER_BYTES],
            rest,
            ..self
        })
    }

    /// Passes the image to `consume` in ascending windows, and returns its length. A window starts at a multiple
    /// of the block size and fits in a chunk. Holes may be left out.
    pub(super) fn read(
        &mut self,
        mut consume: impl FnMut(u64, &[u8]) -> Result<(), Failure>,
    ) -> Result<u64, Failure> {
        let failed = |error| read_failure(&self.name, &error);
        let (mut offset, mut window) = (0, Vec::with_capacity(MAX_CHUNK_BYTES));
        let Some(length) = self.length else {
            let mut stream = self.head.as_slice().chain(&mut self.rest);
            loop {
                window.clear();
                if stream
                    .by_ref()
                    .take(MAX_CHUNK_BYTES as u64)
                    .read_to_end(&mut window)
                    .map_err(failed)?
                    > 0
                {
                    consume(offset, &window)?;
                }
                offset += window.len() as u64;
                if window.len() < MAX_CHUNK_BYTES {
                    return Ok(offset);
                }
            }
        };
        while offset < length {
            match seek(&self.file, SeekFrom::Data(offset)) {
                Ok(data) if data < length => offset = offset.max(data - data % BLOCK_BYTES as u64),
                // A file that has shrunk must not pass for one that ends in a hole.
                Ok(_) | Err(Errno::NXIO) => {
                    offset = offset.max((length - 1) - (length - 1) % BLOCK_BYTES as u64);
                }
                // A block device reports no holes.
                Err(_) => {}
            }
            window.resize(
                usize::try_from(length - offset)
                    .unwrap_or(usize::MAX)
                    .min(MAX_CHUNK_BYTES),
                0,
            );
            self.file.read_exact_at(&mut window, offset).map_err(failed)?;
            consume(offset, &window)?;
            offset += window.len() as u64;
        }
        Ok(length)
    }

    /// Copies a pipe or unpacked data to a sparse temporary file.
    pub(super) fn spool(mut self) -> Result<Self, Failure> {
        let directory = scratch_directory();
        let file = scratch_file(&directory)?;
        let failed = |error: io::Error| {
            Failure::failed(format!(
                "cannot write a temporary file in {}: {error}",
                directory.display()
            ))
            .help("set TMPDIR to a directory with more space; a raw image needs none if you pass --size")
        };
        let length = self.read(|offset, window| {
            data_runs(window).into_iter().try_for_each(|run| {
                let at = offset + run.start as u64;
                file.write_all_at(window.get(run).unwrap_or_default(), at)
                    .map_err(failed)
            })
        })?;
        file.set_len(length).map_err(failed)?;
        Self::new(Ok(file), self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_are_skipped_and_the_tail_is_read() {
        let file = tempfile::tempfile_in("/var/tmp").unwrap();
        let length = (1 << 40) + 512;
        file.write_all_at(&[1], (1 << 30) + 5000).unwrap();
        file.write_all_at(&[2], length - 1).unwrap();
        let (mut source, mut found) = (Source::new(Ok(file), String::new()).unwrap(), Vec::new());
        let read = source.read(|offset, window| {
            found.push((offset, data_runs(window).pop()));
            Ok(())
        });
        assert_eq!(read.unwrap(), length);
        assert_eq!(found, [(1 << 30, Some(0..BLOCK_BYTES)), (1 << 40, Some(0..512))]);
    }
}
