//! The bounds of the [checksum log](crate::checksum::log), which are part of the superblock.
//!
//! Format: the number of pages (u32), the capacity (u32) and the first position (u64), little-endian.

use crate::reader::Reader;

/// Maximum number of pages in the ring.
pub const LOG_SLOTS: u32 = 24 << 10;

/// The part of the ring that is in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogBounds {
    /// The position of the oldest page.
    pub first: u64,
    /// The number of pages.
    pub len: u32,
    /// The number of pages in the ring. It changes only while the log is empty.
    pub capacity: u32,
}

impl LogBounds {
    /// The position of the next page.
    pub fn end(self) -> u64 {
        self.first + u64::from(self.len)
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.extend(self.len.to_le_bytes());
        out.extend(self.capacity.to_le_bytes());
        out.extend(self.first.to_le_bytes());
    }

    /// A body that ends before the bounds has no log.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut from = Reader(bytes);
        let bounds = Self {
            len: from.u32().unwrap_or(0),
            capacity: from.u32().unwrap_or(0),
            first: from.u64().unwrap_or(0),
        };
        if bounds.len == 0 {
            return Some(Self::default());
        }
        (bounds.len <= bounds.capacity && bounds.capacity <= LOG_SLOTS && bounds.first < 1 << 63)
            .then_some(bounds)
    }
}
