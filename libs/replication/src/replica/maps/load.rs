//! Loading of a replica's metadata file.
//!
//! This is the only work of a replica that grows with its size, so a driver can do it on another thread. It
//! reads the superblock, the dirty map and the out-of-sync maps that are in use, and keeps only their set bits. It also
//! replays the checksum log.

use std::collections::{BTreeMap, BTreeSet};

use thiserror::Error;

use super::{FillMap, Maps, OutOfSyncMap};
use crate::bitmap::Bitmap;
use crate::checksum::log::Record;
use crate::checksum::{Mode, PAGE_SPAN, TableMaps};
use crate::ids::{ReplicaId, VolumeId};
use crate::log_bounds::LogBounds;
use crate::metadata_format::{
    BITS, FormatError, PAGE, PageCopy, PageId, Superblock, WORDS, decode_copy, decode_superblock, newest,
};
use crate::range::{ByteRange, REGION, SECTOR};
use crate::replica::table::{Pending, Replayed};

/// The reason why a replica cannot be opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum LoadError<E> {
    /// The metadata file cannot be read.
    #[error("cannot read the replica metadata: {0}")]
    Read(E),
    /// The contents of the metadata file are unusable.
    #[error(transparent)]
    Format(#[from] FormatError),
}

/// A metadata page with at least one corrupt copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CorruptPage {
    /// The page.
    pub page: PageId,
    /// Copy A is corrupt.
    pub first: bool,
    /// Copy B is corrupt.
    pub second: bool,
}

/// The decoded metadata file of a replica.
#[derive(Debug)]
pub struct Metadata {
    pub(in crate::replica) volume: VolumeId,
    pub(in crate::replica) id: ReplicaId,
    pub(in crate::replica) superblock: Superblock,
    pub(in crate::replica) maps: Maps,
    pub(in crate::replica) log: Replayed,
    corrupt: Vec<CorruptPage>,
}

impl Metadata {
    /// Reads the superblock and the maps. `read` returns the bytes at an offset, and zeroes or nothing beyond
    /// the end of the file.
    pub fn load<E>(
        volume: VolumeId,
        id: ReplicaId,
        read: &mut dyn FnMut(u64, usize) -> Result<Vec<u8>, E>,
    ) -> Result<Self, LoadError<E>> {
        let mut file = PageReader::new(volume, id, read);
        let superblock = file.superblock()?;
        let (dirty, _) = file.map(superblock.size.div_ceil(REGION), PageId::Dirty)?;
        let blocks = Maps::blocks(&superblock);
        let mut out_of_sync = Vec::new();
        for (slot, used) in (0_u8..).zip(&superblock.maps) {
            if used.is_none() {
                out_of_sync.push(None);
                continue;
            }
            let (stored, touched) = file.map(blocks, |index| PageId::OutOfSync(slot, index))?;
            let mut map = OutOfSyncMap {
                occupied: stored.units(BITS).collect(),
                blocks: stored,
                touched,
            };
            //= docs/dev/replication.md#R10
            if !mutation!(MapWithoutDirty) {
                map.add(&dirty.regions_to_blocks(blocks));
            }
            out_of_sync.push(Some(map));
        }
        let table = (superblock.checksums != Mode::Off).then(|| file.table_maps(superblock.size));
        let log = file.log(superblock.log, superblock.size);
        let fill = superblock
            .source
            .map(|source| file.fill_map(source.blocks()))
            .transpose()?;
        let mut maps = Maps::new(dirty, out_of_sync, file.seqs);
        maps.fill = fill;
        if let Some((mut table, corrupt)) = table.transpose()? {
            //= docs/dev/replication.md#K3
            if !superblock.is_sealed && !mutation!(DirtyStaysConfirmed) {
                table.unconfirmed.or(&maps.dirty);
            }
            if log.is_damaged && !mutation!(DamagedLogTrusted) {
                table.unconfirmed = Bitmap::full(table.unconfirmed.len());
            }
            maps.adopt_table_maps(table, corrupt);
        }
        Ok(Self {
            volume,
            id,
            superblock,
            maps,
            log,
            corrupt: file.corrupt,
        })
    }

    /// Returns the superblock.
    pub fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// Treats the disk as having failed (R15), for a replica that was closed before it could store that.
    pub fn assume_disk_failed(&mut self) {
        self.superblock.failed = true;
    }

    /// Returns the pages that had a corrupt copy, in the order of the file.
    pub fn corrupt_pages(&self) -> &[CorruptPage] {
        &self.corrupt
    }
}

impl TableMaps {
    /// Reads the maps of a table for `size` bytes that no replica writes to. `read` is as in [`Metadata::load`].
    pub fn load<E>(
        size: u64,
        read: &mut dyn FnMut(u64, usize) -> Result<Vec<u8>, E>,
    ) -> Result<Self, LoadError<E>> {
        Ok(PageReader::new(VolumeId::default(), ReplicaId(0), read)
            .table_maps(size)?
            .0)
    }
}

/// A reader of the metadata file that records the sequence numbers and the corruption that it finds.
struct PageReader<'a, E> {
    volume: VolumeId,
    id: ReplicaId,
    read: &'a mut dyn FnMut(u64, usize) -> Result<Vec<u8>, E>,
    seqs: BTreeMap<PageId, u64>,
    corrupt: Vec<CorruptPage>,
}

impl<'a, E> PageReader<'a, E> {
    fn new(
        volume: VolumeId,
        id: ReplicaId,
        read: &'a mut dyn FnMut(u64, usize) -> Result<Vec<u8>, E>,
    ) -> Self {
        Self {
            volume,
            id,
            read,
            seqs: BTreeMap::new(),
            corrupt: Vec::new(),
        }
    }

    /// Also returns the indices of the corrupt pages of the occupied map.
    fn table_maps(&mut self, size: u64) -> Result<(TableMaps, BTreeSet<u64>), LoadError<E>> {
        let (mut unconfirmed, _) = self.map(size.div_ceil(REGION), PageId::Unconfirmed)?;
        let (occupied, corrupt) = self.map(size.div_ceil(PAGE_SPAN), PageId::Occupied)?;
        // Table pages that are no longer in use now count as occupied, and their entries are stale.
        for index in &corrupt {
            unconfirmed.set_range(ByteRange::new(index * BITS * PAGE_SPAN, BITS * PAGE_SPAN).units(REGION));
        }
        Ok((
            TableMaps {
                unconfirmed,
                occupied,
            },
            corrupt,
        ))
    }

    /// Replays the log of a replica of `size` bytes.
    //= docs/dev/replication.md#K9
    fn log(&mut self, bounds: LogBounds, size: u64) -> Replayed {
        let mut log = Replayed {
            bounds,
            ..Replayed::default()
        };
        let is_inside = |record: &Record| match record {
            Record::Entry(sector, _) => *sector < size.div_ceil(SECTOR),
            Record::Merged(index) => *index < size.div_ceil(PAGE_SPAN),
        };
        for position in bounds.first..bounds.end() {
            let page = bounds.page_at(position);
            let mut copy = |second| {
                let records = bounds.decode_page(position, &(self.read)(page.offset(second), PAGE).ok()?);
                records.filter(|records| records.iter().all(is_inside))
            };
            let records = copy(false).or_else(|| {
                let records = copy(true);
                let (first, second) = (true, records.is_none());
                self.corrupt.push(CorruptPage { page, first, second });
                records
            });
            if records.is_none() {
                // The page may have replaced any earlier record.
                (log.pending, log.is_damaged) = (Pending::default(), true);
            }
            for record in records.unwrap_or_default() {
                log.pending.replay(record);
            }
        }
        log
    }

    fn superblock(&mut self) -> Result<Superblock, LoadError<E>> {
        let both = self.read_copies(PageId::Superblock)?;
        let (a, b) = both.split_at(PAGE);
        self.decode(PageId::Superblock, &both);
        let (seq, superblock) = decode_superblock(a, b, self.volume, self.id)?;
        self.seqs.insert(PageId::Superblock, seq);
        Ok(superblock)
    }

    /// Reads a map of `bits` bits. Also returns the indices of its corrupt pages.
    fn map(
        &mut self,
        bits: u64,
        page: impl Fn(u64) -> PageId,
    ) -> Result<(Bitmap, BTreeSet<u64>), LoadError<E>> {
        let (mut bitmap, mut corrupt) = (Bitmap::new(bits), BTreeSet::new());
        for index in 0..bits.div_ceil(BITS) {
            let both = self.read_copies(page(index))?;
            let (a, b) = self.decode(page(index), &both);
            //= docs/dev/replication.md#R11
            // If either copy is corrupt, set all bits of the page. The valid copy may be the older one,
            // because the corruption may have happened after the write.
            if (a == PageCopy::Corrupt || b == PageCopy::Corrupt) && !mutation!(DamagedIsClean) {
                bitmap.set_range(index * BITS..(index + 1) * BITS);
                corrupt.insert(index);
            }
            match newest(a, b) {
                PageCopy::Valid { seq, body } => {
                    self.seqs.insert(page(index), seq);
                    bitmap.or_bytes(index * WORDS, body);
                }
                PageCopy::Blank | PageCopy::Corrupt => {}
                PageCopy::Newer(version) => return Err(FormatError::Newer(version).into()),
            }
        }
        Ok((bitmap, corrupt))
    }

    /// A corrupt copy beside a valid or blank one is a torn write, for whose bits no client has an acknowledgement.
    fn fill_map(&mut self, blocks: u64) -> Result<FillMap, LoadError<E>> {
        let (mut stored, mut touched) = (Bitmap::new(blocks), BTreeSet::new());
        for index in 0..blocks.div_ceil(BITS) {
            let both = self.read_copies(PageId::Fill(index))?;
            let (a, b) = self.decode(PageId::Fill(index), &both);
            match newest(a, b) {
                PageCopy::Valid { seq, body } => {
                    self.seqs.insert(PageId::Fill(index), seq);
                    stored.or_bytes(index * WORDS, body);
                    let is_same = |copy| matches!(copy, PageCopy::Valid { body: own, .. } if own == body);
                    touched.extend((!is_same(a) || !is_same(b)).then_some(index));
                }
                PageCopy::Corrupt if b != PageCopy::Blank => return Err(FormatError::FillMap.into()),
                PageCopy::Blank | PageCopy::Corrupt => {}
                PageCopy::Newer(version) => return Err(FormatError::Newer(version).into()),
            }
        }
        Ok(FillMap::new(stored, touched))
    }

    fn read_copies(&mut self, page: PageId) -> Result<Vec<u8>, LoadError<E>> {
        let mut both = (self.read)(page.offset(false), 2 * PAGE).map_err(LoadError::Read)?;
        both.resize(2 * PAGE, 0);
        Ok(both)
    }

    fn decode<'b>(&mut self, page: PageId, both: &'b [u8]) -> (PageCopy<'b>, PageCopy<'b>) {
        let (a, b) = both.split_at(PAGE);
        let [a, b] = [a, b].map(|copy| decode_copy(copy, page, self.volume, self.id));
        let (first, second) = (a == PageCopy::Corrupt, b == PageCopy::Corrupt);
        if first || second {
            self.corrupt.push(CorruptPage { page, first, second });
        }
        (a, b)
    }
}
