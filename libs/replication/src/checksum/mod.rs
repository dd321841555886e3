//! Checksums at rest: a CRC32C for each sector, and the table that stores them (K1 to K10).
//!
//! The table is part of the [metadata file](crate::metadata_format), together with two maps:
//!
//! * The *unconfirmed map* has a bit for each region whose entries may be stale.
//! * The *occupied map* has a bit for each table page that is in use. Any other page has only zero entries,
//!   whatever is on disk.
//!
//! None of these pages names a volume or a replica, so snapshots and clones can use them unchanged.

pub mod log;
pub mod survey;

use std::ops::Range;

use crate::bitmap::Bitmap;
use crate::ids::{ReplicaId, VolumeId};
use crate::metadata_format::{
    BITS, BODY, Page, PageCopy, PageId, StoredPage, WORDS, decode_copy, encode_page,
};
pub use crate::metadata_format::{ENTRIES, Mode, PAGE_SPAN};
use crate::range::{ByteRange, REGION};
use crate::wire::crc32c;

const SECTOR_LEN: usize = 4096;
const ZERO_SECTOR_CRC: u32 = 0x98f9_4189;

/// The entries of one table page.
pub type Entries = [u32; ENTRIES];

/// Converts the CRC32C of a sector into its checksum, which is zero for a sector of zeroes.
#[inline]
pub const fn from_crc(crc: u32) -> u32 {
    crc ^ ZERO_SECTOR_CRC
}

/// Returns the checksum of each sector of `data`.
pub fn of_sectors(data: &[u8]) -> impl Iterator<Item = u32> {
    data.chunks(SECTOR_LEN).map(|sector| from_crc(crc32c(sector)))
}

/// The CRC32C of consecutive sectors, collected from their checksums without a second pass over the data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WholeCrc(pub u32);

impl FromIterator<u32> for WholeCrc {
    fn from_iter<I: IntoIterator<Item = u32>>(checksums: I) -> Self {
        // A checksum is the linear part of a sector's CRC. The register's earlier value adds to it independently.
        Self(
            !checksums
                .into_iter()
                .fold(u32::MAX, |register, checksum| after_sector(register) ^ checksum),
        )
    }
}

/// Returns the CRC register after a sector of zeroes.
fn after_sector(register: u32) -> u32 {
    let bits = AFTER_SECTOR.iter().enumerate();
    bits.fold(0, |sum, (bit, image)| {
        sum ^ (image & (register >> bit & 1).wrapping_neg())
    })
}

/// What each bit of the CRC register becomes during a sector of zeroes.
#[expect(clippy::indexing_slicing, reason = "the compiler evaluates it")]
const AFTER_SECTOR: [u32; 32] = {
    let (mut images, mut value, mut power) = ([0; 32], 1 << 31, 0);
    while power < SECTOR_LEN * 8 + 32 {
        if power >= SECTOR_LEN * 8 {
            images[31 - power % 32] = value;
        }
        value = (value >> 1) ^ ((value & 1) * 0x82f6_3b78);
        power += 1;
    }
    images
};

/// Returns the entry that marks a sector with this checksum as damaged, even in an unconfirmed region (K8).
pub const fn damaged(checksum: u32) -> u32 {
    !checksum
}

/// The result of checking data against its entry, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Verdict {
    /// The data matches its entry.
    Verified = 0,
    /// The entry says nothing about the data.
    Unverified = 1,
    /// The data is not what was written.
    Damaged = 2,
}

impl Verdict {
    /// Decodes the byte that stands for a verdict on the wire.
    pub fn from_byte(byte: u8) -> Option<Self> {
        [Self::Verified, Self::Unverified, Self::Damaged]
            .get(usize::from(byte))
            .copied()
    }

    /// Judges a sector whose data has `checksum`.
    //= docs/dev/replication.md#K4
    #[inline]
    pub fn of(checksum: u32, entry: u32, confirmed: bool) -> Self {
        if checksum == entry && (confirmed || entry != 0 || mutation!(ZeroEntryVerifies)) {
            Self::Verified
        } else if confirmed || entry == damaged(checksum) {
            Self::Damaged
        } else if mutation!(ChecksumsRecomputed) {
            Self::Verified
        } else {
            Self::Unverified
        }
    }
}

/// Returns the data that table page `index` covers.
pub fn span_of(index: u64) -> ByteRange {
    ByteRange::new(index * PAGE_SPAN, PAGE_SPAN)
}

/// Encodes table page `index`.
pub fn encode_table_page(index: u64, entries: &Entries) -> StoredPage {
    let id = PageId::Table(index);
    let mut body = [[0; 4]; ENTRIES];
    for (bytes, entry) in body.iter_mut().zip(entries) {
        *bytes = entry.to_le_bytes();
    }
    StoredPage {
        id,
        offset: id.offset(false),
        page: encode(id, 0, body.as_flattened()),
    }
}

/// Decodes table page `index`. Returns `None` if it is damaged. An occupied page is never blank.
pub fn decode_table_page(index: u64, bytes: &[u8]) -> Option<Entries> {
    let mut entries = [0; ENTRIES];
    decode_table_page_into(index, bytes, &mut entries).then_some(entries)
}

/// Like [`decode_table_page`], without a copy. Returns false, and leaves `entries` alone, if the page is damaged.
pub(crate) fn decode_table_page_into(index: u64, bytes: &[u8], entries: &mut Entries) -> bool {
    let copy = decode_copy(bytes, PageId::Table(index), VolumeId::default(), ReplicaId(0));
    let PageCopy::Valid { body, .. } = copy else {
        return false;
    };
    for (entry, bytes) in entries.iter_mut().zip(body.as_chunks().0) {
        *entry = u32::from_le_bytes(*bytes);
    }
    true
}

fn encode(id: PageId, seq: u64, body: &[u8]) -> Page {
    encode_page(id, VolumeId::default(), ReplicaId(0), seq, body)
}

/// The two maps of a table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableMaps {
    /// The regions whose entries may be stale.
    pub unconfirmed: Bitmap,
    /// The table pages that are in use.
    pub occupied: Bitmap,
}

impl TableMaps {
    /// The maps for `size` bytes of zeroes. Pages that were never written have this content.
    pub fn empty(size: u64) -> Self {
        Self {
            unconfirmed: Bitmap::new(size.div_ceil(REGION)),
            occupied: Bitmap::new(size.div_ceil(PAGE_SPAN)),
        }
    }

    /// The maps for `size` bytes of unknown data.
    pub fn unknown(size: u64) -> Self {
        Self {
            unconfirmed: Bitmap::full(size.div_ceil(REGION)),
            ..Self::empty(size)
        }
    }

    /// Returns the parts of the metadata file that hold the maps for `size` bytes. A replica needs them
    /// preallocated, like its dirty map.
    pub fn file_ranges(size: u64) -> [Range<u64>; 2] {
        let range = |page: fn(u64) -> PageId, unit: u64| {
            page(0).offset(false)..page(size.div_ceil(unit * BITS)).offset(false)
        };
        [
            range(PageId::Unconfirmed, REGION),
            range(PageId::Occupied, PAGE_SPAN),
        ]
    }

    /// Encodes both copies of every page of the maps.
    pub fn pages(&self) -> impl Iterator<Item = StoredPage> {
        self.page_ids().flat_map(|id| {
            let body = self.body(id);
            [0, 1].map(|seq| StoredPage {
                id,
                offset: id.offset(seq == 1),
                page: encode(id, seq, &body),
            })
        })
    }

    fn page_ids(&self) -> impl Iterator<Item = PageId> {
        let indices = |map: &Bitmap| 0..map.len().div_ceil(BITS);
        let unconfirmed = indices(&self.unconfirmed).map(PageId::Unconfirmed);
        unconfirmed.chain(indices(&self.occupied).map(PageId::Occupied))
    }

    pub(crate) fn body(&self, id: PageId) -> Vec<u8> {
        match id {
            PageId::Unconfirmed(index) => self.unconfirmed.bytes(index * WORDS, BODY / 8),
            PageId::Occupied(index) => self.occupied.bytes(index * WORDS, BODY / 8),
            _ => Vec::new(),
        }
    }
}

/// Returns the length that the metadata file needs for the table of `size` bytes.
pub fn file_len(size: u64) -> u64 {
    PageId::Table(size.div_ceil(PAGE_SPAN)).offset(false)
}
