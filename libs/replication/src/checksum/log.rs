//! The format of the checksum log: entries that are durable, but not yet in their table pages (K9).
//!
//! The log is a ring of pages. A page's sequence number is its *position*, which only grows, and both of its copies
//! have the same content. Its body holds records of nine bytes, until one is all zeroes:
//!
//! ```text
//! 0 number (38 bits) and kind (2 bits)   5 entry u32
//! ```

use crate::ids::{ReplicaId, VolumeId};
use crate::log_bounds::LogBounds;
use crate::metadata_format::{BODY, PageCopy, PageId, StoredPage, decode_copy};

/// Number of records in a page.
pub const RECORDS: usize = BODY / RECORD_LEN;

const RECORD_LEN: usize = 9;
const NUMBER_BITS: u32 = 38;

/// A change of the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Record {
    /// The sector with this number has this entry.
    Entry(u64, u32),
    /// The stored table page with this index replaces all earlier records of its sectors.
    Merged(u64),
}

impl Record {
    fn encode(self) -> impl Iterator<Item = u8> {
        let (kind, number, entry) = match self {
            Self::Entry(sector, entry) => (1, sector, entry),
            Self::Merged(index) => (2, index, 0),
        };
        let bits = u128::from(entry) << 40 | u128::from(kind << NUMBER_BITS | number);
        bits.to_le_bytes().into_iter().take(RECORD_LEN)
    }

    /// Decodes the body of a log page. Returns `None` if a record is invalid.
    pub fn decode_all(body: &[u8]) -> Option<Vec<Self>> {
        let records = body.as_chunks::<RECORD_LEN>().0.iter();
        let decode = |&[a, b, c, d, e, entry @ ..]: &[u8; RECORD_LEN]| {
            let key = u64::from_le_bytes([a, b, c, d, e, 0, 0, 0]);
            let number = key % (1 << NUMBER_BITS);
            match (key >> NUMBER_BITS, u32::from_le_bytes(entry)) {
                (1, entry) => Some(Self::Entry(number, entry)),
                (2, 0) => Some(Self::Merged(number)),
                _ => None,
            }
        };
        records
            .take_while(|bytes| **bytes != [0; RECORD_LEN])
            .map(decode)
            .collect()
    }

    /// Encodes the body of a log page.
    pub fn encode_all(records: &[Self]) -> Vec<u8> {
        records.iter().flat_map(|record| record.encode()).collect()
    }
}

impl LogBounds {
    /// Returns the page that holds `position`.
    pub fn page_at(self, position: u64) -> PageId {
        PageId::Log(position % u64::from(self.capacity.max(1)))
    }

    /// Adds a page with up to [`RECORDS`] records, and returns its two copies.
    pub fn push(&mut self, records: &[Record]) -> [StoredPage; 2] {
        let id = self.page_at(self.end());
        let page = super::encode(id, self.end(), &Record::encode_all(records));
        self.len += 1;
        [false, true].map(|second| StoredPage {
            id,
            offset: id.offset(second),
            page: page.clone(),
        })
    }

    /// Decodes a copy of the page at `position`. Returns `None` if it is damaged, or from an earlier turn of the ring.
    pub fn decode_page(self, position: u64, bytes: &[u8]) -> Option<Vec<Record>> {
        match decode_copy(bytes, self.page_at(position), VolumeId::default(), ReplicaId(0)) {
            PageCopy::Valid { seq, body } if seq == position => Record::decode_all(body),
            _ => None,
        }
    }
}
