//! The checksums of a [`ReplicaData`]. The reads of a snapshot replica are checked against its table. Staged data
//! builds a table from all that is read or written, so its user must compare what it reads with the source.

use std::io;

use rustix::io::Errno;
use stor_device::Buf;
use stor_replication::checksum::{self, Verdict};
use stor_replication::metadata_format::PAGE;
use stor_replication::range::{ByteRange, REGION, SECTOR};
use stor_replication::wire::{DIGEST, crc32c};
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

/// Whole sectors of a snapshot replica, as they are stored.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sectors {
    /// The data. A sector that the disk cannot read is zeroes.
    pub data: Vec<u8>,
    /// What the table says about each sector.
    pub verdicts: Vec<Verdict>,
}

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

    /// Whether the table has a confirmed entry for every sector of `range`.
    pub fn is_confirmed(&self, range: ByteRange) -> bool {
        self.sealed_table()
            .is_some_and(|table| !table.maps.unconfirmed.any(range.units(REGION)))
    }

    /// A hash of the table's entries for `range`. Returns `None` if the table lacks any.
    pub fn hash_of_checksums(&self, range: ByteRange) -> Option<[u8; DIGEST]> {
        let mut entries = Vec::new();
        match &self.table {
            Table::Sealed(table) if self.is_confirmed(range) => {
                for sector in range.units(SECTOR) {
                    entries.extend(table.entry(sector * SECTOR)?.to_le_bytes());
                }
            }
            Table::Building(table) => {
                let mut keep = |entry: u32| {
                    entries.extend(entry.to_le_bytes());
                    entry
                };
                table.update(range, &mut keep).ok()?;
            }
            Table::None | Table::Sealed(_) => return None,
        }
        Some(blake3::hash(&entries).into())
    }

    /// Whether the table's pages for a region are intact.
    pub fn has_entries(&self, region: ByteRange) -> bool {
        let ends = [region.offset, region.end() - SECTOR];
        self.sealed_table()
            .is_some_and(|table| ends.iter().all(|offset| table.entry(*offset).is_some()))
    }

    /// Whether `range` has a hole where the table has data.
    pub fn has_lost_data(&self, range: ByteRange) -> bool {
        let mut at = range.offset;
        self.extents(range).iter().any(|extent| {
            let part = ByteRange::new(at, extent.length.into());
            at = part.end();
            extent.hole && self.first_lost(part).is_some()
        })
    }

    /// Fills `buf` with whole sectors from `offset`, or fails. The buffer must be aligned for direct I/O, as a
    /// [`Buf`] is.
    pub fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let verdicts = self.read_and_check(buf, offset)?;
        match (offset..)
            .step_by(PAGE)
            .zip(verdicts)
            .find(|(_, verdict)| *verdict == Verdict::Damaged)
        {
            Some((damaged, _)) => Err(io::Error::new(io::ErrorKind::InvalidData, Damaged(damaged))),
            None => self.record(ByteRange::new(offset, buf.len() as u64), buf),
        }
    }

    /// Reads whole sectors, even if they are damaged.
    pub fn inspect(&self, range: ByteRange) -> io::Result<Sectors> {
        let mut buf = Buf::new(length(range.len)?);
        let verdicts = self.read_and_check(&mut buf, range.offset)?;
        Ok(Sectors {
            data: buf.to_vec(),
            verdicts,
        })
    }

    /// Returns the verdict of each sector, and adds the damaged ones to the pool's findings.
    //= docs/dev/replication.md#K4
    fn read_and_check(&self, buf: &mut [u8], offset: u64) -> io::Result<Vec<Verdict>> {
        let Some(table) = self.sealed_table() else {
            self.read_unchecked(buf, offset)?;
            return Ok(vec![Verdict::Unverified; buf.len().div_ceil(PAGE)]);
        };
        // The failure of a whole disk may pass, so it does not make its sectors damaged.
        let read = |buf: &mut [u8], offset| match self.read_unchecked(buf, offset) {
            Err(error) if is_media_error(&error) && table.is_readable() => {
                buf.fill(0);
                Ok(false)
            }
            result => result.map(|()| true),
        };
        let (was_read, mut verdicts, mut is_cached) = (read(buf, offset)?, Vec::new(), true);
        for (offset, sector) in (offset..).step_by(PAGE).zip(buf.chunks_mut(PAGE)) {
            let check = |was_read, sector: &[u8]| {
                if was_read {
                    table.verdict(offset, checksum_of(sector))
                } else {
                    Verdict::Damaged
                }
            };
            let mut verdict = check(was_read, sector);
            if verdict == Verdict::Damaged {
                if std::mem::take(&mut is_cached) {
                    table.drop_cache();
                }
                verdict = check(read(sector, offset)?, sector);
            }
            if verdict == Verdict::Damaged {
                table
                    .store
                    .note_damage(table.key, offset, is_marked(table, offset, sector));
            }
            verdicts.push(verdict);
        }
        Ok(verdicts)
    }

    /// What the table says about `other` as the content of the sector at `offset`, which holds `own`.
    pub fn judge(&self, offset: u64, own: &[u8], other: &[u8]) -> Verdict {
        self.sealed_table()
            .filter(|table| !is_marked(table, offset, own))
            .map_or(Verdict::Unverified, |table| {
                table.verdict(offset, checksum_of(other))
            })
    }

    /// Durably gives a sector of a snapshot replica its right content, unless the table knows a different one. Returns
    /// whether the sector has that content now.
    pub fn repair(&self, offset: u64, right: &[u8]) -> io::Result<bool> {
        let Some(table) = self.sealed_table() else {
            return Ok(false);
        };
        let range = ByteRange::new(offset, SECTOR);
        let is_right = |found: &Sectors| found.data == right && found.verdicts != [Verdict::Damaged];
        let old = self.inspect(range)?;
        if !is_right(&old) {
            if self.judge(offset, &old.data, right) == Verdict::Damaged {
                return Ok(false);
            }
            let is_marked = is_marked(table, offset, &old.data);
            if table.entry(offset).is_none() {
                // Every sector of the damaged page is marked, and then repaired like this one.
                let span = table.span(offset);
                let marks: Vec<u32> = checksum::of_sectors(&self.inspect(span)?.data)
                    .map(checksum::damaged)
                    .collect();
                table.replace_entries(span.offset, &marks)?;
                table.store.count_checksum_errors(1, 1);
            }
            // The entry goes first, so that a crash leaves damage that the next attempt can repair.
            if table.entry(offset) != Some(checksum_of(right)) && table.is_stored(offset) {
                table.replace_entries(offset, &[checksum_of(right)])?;
            }
            let writable = Self::open_to_write(&table.store.snapshot_path(table.key))?;
            writable.write(range, right)?;
            writable.flush()?;
            if !is_right(&self.inspect(range)?) {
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

    /// Records that nothing has verified a sector of staged data, after it was read or written.
    //= docs/dev/replication.md#K3
    pub fn mark_unverified(&self, offset: u64) -> io::Result<()> {
        match &self.table {
            Table::Building(table) => table.unconfirm(offset),
            Table::None | Table::Sealed(_) => Ok(()),
        }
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
