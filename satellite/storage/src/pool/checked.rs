//! The checksums of a [`ReplicaData`]. The reads of a snapshot replica are checked against its table. Staged data
//! builds a table from all that is read or written, so its user must compare what it reads with the source.

use std::io;

use rustix::io::Errno;
use stor_device::Buf;
use stor_replication::checksum::{self, Verdict};
use stor_replication::metadata_format::PAGE;
use stor_replication::range::{ByteRange, SECTOR};
use stor_replication::wire::crc32c;
use thiserror::Error;

use super::data::{ReplicaData, length};
use super::table::reader::TableReader;
use super::table::writer::TableWriter;

/// The table of a [`ReplicaData`]. A served replica has none here, because its state machine checks the reads.
#[derive(Debug)]
pub(super) enum Table {
    None,
    Sealed(Box<TableReader>),
    Building(Box<TableWriter>),
}

/// Data of another snapshot replica, and whether its own table has verified it.
pub type Candidate = (Vec<u8>, bool);

#[derive(Debug, Error)]
#[error("the sector at offset {0} is damaged: it does not match its checksum")]
struct Damaged(u64);

/// Whether a read has failed because the snapshot replica has a damaged sector.
pub fn is_damage(error: &io::Error) -> bool {
    matches!(error.get_ref(), Some(inner) if inner.is::<Damaged>())
}

pub(super) fn is_media_error(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::IO | Errno::NODATA | Errno::ILSEQ)
    )
}

pub(super) fn checksum_of(sector: &[u8]) -> u32 {
    checksum::from_crc(crc32c(sector))
}

impl ReplicaData {
    pub(super) fn sealed_table(&self) -> Option<&TableReader> {
        match &self.table {
            Table::Sealed(table) => Some(table),
            Table::None | Table::Building(_) => None,
        }
    }

    /// Whether reads are checked.
    pub fn is_checked(&self) -> bool {
        self.sealed_table().is_some()
    }

    /// Fills `buf` with whole sectors from `offset`, or fails. The buffer must be aligned for direct I/O, as a
    /// [`Buf`] is.
    pub fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        match self.read_and_check(buf, offset)? {
            Some(damaged) => Err(io::Error::new(io::ErrorKind::InvalidData, Damaged(damaged))),
            None => self.record(ByteRange::new(offset, buf.len() as u64), buf),
        }
    }

    /// Reads whole sectors, even if they are damaged. One that the disk cannot read becomes zeroes.
    pub fn read_with_damage(&self, range: ByteRange) -> io::Result<Vec<u8>> {
        let mut buf = Buf::new(length(range.len)?);
        self.read_and_check(&mut buf, range.offset)?;
        Ok(buf.to_vec())
    }

    /// Adds all damaged sectors to the pool's findings, and returns the offset of the first.
    //= docs/dev/replication.md#K4
    fn read_and_check(&self, buf: &mut [u8], offset: u64) -> io::Result<Option<u64>> {
        let Some(table) = self.sealed_table() else {
            return self.read_unchecked(buf, offset).map(|()| None);
        };
        // The failure of a whole disk may pass, so it does not make its sectors damaged.
        let read = |buf: &mut [u8], offset| match self.read_unchecked(buf, offset) {
            Err(error) if is_media_error(&error) && table.is_readable() => {
                buf.fill(0);
                Ok(false)
            }
            result => result.map(|()| true),
        };
        let (was_read, mut first) = (read(buf, offset)?, None);
        for (offset, sector) in (offset..).step_by(PAGE).zip(buf.chunks_mut(PAGE)) {
            let is_intact = |sector: &[u8]| table.verdict(offset, checksum_of(sector)) != Verdict::Damaged;
            if was_read && is_intact(sector) {
                continue;
            }
            if first.is_none() {
                table.drop_cache();
            }
            if !(read(sector, offset)? && is_intact(sector)) {
                table
                    .store
                    .note_damage(table.key, offset, is_marked(table, offset, sector));
                first = first.or(Some(offset));
            }
        }
        Ok(first)
    }

    /// Whether the table proves that `sector` is the content at `offset`.
    pub fn verifies(&self, offset: u64, sector: &[u8]) -> bool {
        sector.len() == PAGE
            && self
                .sealed_table()
                .is_some_and(|table| table.verdict(offset, checksum_of(sector)) == Verdict::Verified)
    }

    /// Durably replaces a damaged sector of a snapshot replica with the first of `candidates` that matches its
    /// entry. Returns whether the sector is intact now.
    ///
    /// If the entry here is only a mark, the candidate's own table decides.
    pub fn repair(&self, offset: u64, mut candidates: impl Iterator<Item = Candidate>) -> io::Result<bool> {
        let (Some(table), mut old) = (self.sealed_table(), Buf::new(PAGE)) else {
            return Ok(false);
        };
        if self.read_and_check(&mut old, offset)?.is_some() {
            let has_entry = table.entry(offset).is_some();
            let is_marked = is_marked(table, offset, &old);
            let fits = |(new, is_verified): &Candidate| {
                if is_marked {
                    *is_verified
                } else {
                    self.verifies(offset, new)
                }
            };
            let Some((new, _)) = candidates.find(fits) else {
                return Ok(false);
            };
            if !has_entry {
                // Every sector of the damaged page is marked, and then repaired like this one.
                let span = table.span(offset);
                let marks: Vec<u32> = checksum::of_sectors(&self.read_with_damage(span)?)
                    .map(checksum::damaged)
                    .collect();
                table.replace_entries(span.offset, &marks)?;
                table.store.count_checksum_errors(1, 1);
            }
            // The entry goes first, so that a crash leaves damage that the next attempt can repair.
            if is_marked {
                table.replace_entries(offset, &[checksum_of(&new)])?;
            }
            let writable = Self::open_to_write(&table.store.snapshot_path(table.key))?;
            writable.write(ByteRange::new(offset, SECTOR), &new)?;
            writable.flush()?;
            if self.read_and_check(&mut old, offset)?.is_some() {
                return Ok(false);
            }
            table.store.count_checksum_errors(0, u64::from(!is_marked));
        }
        table.store.findings(table.key, |findings| {
            findings.repaired += u64::from(findings.damaged.clear(offset / SECTOR));
        });
        Ok(true)
    }

    /// Notes that `range` of staged data holds `data`, or zeroes if that is empty.
    pub(super) fn record(&self, range: ByteRange, data: &[u8]) -> io::Result<()> {
        let Table::Building(table) = &self.table else {
            return Ok(());
        };
        let mut checksums = checksum::of_sectors(data);
        table.update(range, &mut |_| checksums.next().unwrap_or(0))
    }

    /// Marks a sector of staged data as damaged, after it was read or written. Returns false without a table.
    //= docs/dev/replication.md#K8
    pub fn mark_damaged(&self, offset: u64) -> io::Result<bool> {
        let Table::Building(table) = &self.table else {
            return Ok(false);
        };
        table
            .update(ByteRange::new(offset, SECTOR), &mut checksum::damaged)
            .map(|()| true)
    }

    /// Completes the table of staged data. All data that is not zero must have been read or written, and flushed.
    pub fn seal(&self) -> io::Result<()> {
        match &self.table {
            Table::Building(table) => table.seal(),
            Table::None | Table::Sealed(_) => Ok(()),
        }
    }
}

/// Whether the table rejects a sector without knowing its right content.
fn is_marked(table: &TableReader, offset: u64, sector: &[u8]) -> bool {
    table
        .entry(offset)
        .is_none_or(|entry| entry == checksum::damaged(checksum_of(sector)))
}
