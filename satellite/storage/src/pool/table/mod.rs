//! Checksum tables that no replica writes to: those of snapshot replicas and of staged data.
//!
//! Such a table is a file or thin volume with the layout of a replica's metadata. In place of the superblock it has
//! a *header*, whose body is the size of the data (u64) and a random id (16 bytes). The size is zero until all other
//! pages are durable, and again before the data is replaced. Only a table with a size is *sealed*, and ever used.

mod confirm;
pub mod copy;
pub mod findings;
pub(super) mod place;
pub(super) mod reader;
#[cfg(test)]
mod tests;
pub(super) mod truncation;
pub(super) mod writer;

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::fs::{OFlags, copy_file_range};
use stor_device::Buf;
use stor_replication::bitmap::Bitmap;
use stor_replication::checksum::PAGE_SPAN;
use stor_replication::metadata_format::{PAGE, PageId};
use stor_replication::range::SECTOR;
use stor_replication::replica::StoredPage;

/// Maximum number of pages in one step of a copy. A reflink locks the replica's metadata file for that long.
const MAX_RUN_PAGES: usize = 256;

/// A table or a replica's metadata, open for direct I/O.
#[derive(Debug)]
pub(super) struct PageFile(pub(super) File);

impl PageFile {
    pub(super) fn open(path: &Path, writable: bool) -> io::Result<Self> {
        let direct = OFlags::DIRECT.bits().cast_signed();
        File::options()
            .read(true)
            .write(writable)
            .custom_flags(direct)
            .open(path)
            .map(Self)
    }

    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut buf = Buf::new(len);
        self.0.read_exact_at(&mut buf, offset)?;
        Ok(buf.to_vec())
    }

    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut buf = Buf::new(bytes.len());
        buf.copy_from_slice(bytes);
        self.0.write_all_at(&buf, offset)
    }

    /// Writes adjacent pages together.
    pub(super) fn write_pages(&self, pages: impl IntoIterator<Item = StoredPage>) -> io::Result<()> {
        let mut pages = pages.into_iter().peekable();
        while let Some(first) = pages.next() {
            let mut run = first.page.to_vec();
            while run.len() < MAX_RUN_PAGES * PAGE
                && let Some(next) = pages.next_if(|next| next.offset == first.offset + run.len() as u64)
            {
                run.extend_from_slice(next.page.as_slice());
            }
            self.write(first.offset, &run)?;
        }
        Ok(())
    }

    /// Copies table pages for as long as `proceed` succeeds. A file system with reflink shares them.
    ///
    /// Cloning the whole metadata would also share the replica's maps, which must be writable in a full pool.
    pub(super) fn copy_table(
        &self,
        from: &Self,
        pages: &Bitmap,
        proceed: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut next = 0;
        while let Some(first) = pages.next_set(next) {
            proceed()?;
            let count = (first..pages.len())
                .take(MAX_RUN_PAGES)
                .take_while(|index| pages.get(*index))
                .count();
            next = first + count as u64;
            let (offset, len) = (PageId::Table(first).offset(false), count * PAGE);
            let (mut source, mut target) = (offset, offset);
            if copy_file_range(&from.0, Some(&mut source), &self.0, Some(&mut target), len) != Ok(len) {
                // A blank page counts as damaged, which leaves its range unverified.
                self.write(offset, &from.read(offset, len).unwrap_or_else(|_| vec![0; len]))?;
            }
        }
        Ok(())
    }
}

/// The index of the table page for the sector at `offset`, and the position of its entry.
fn slot_of(offset: u64) -> (u64, usize) {
    (
        offset / PAGE_SPAN,
        usize::try_from(offset % PAGE_SPAN / SECTOR).unwrap_or(usize::MAX),
    )
}
