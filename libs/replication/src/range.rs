//! Byte ranges and their units: the 64 KiB blocks of out-of-sync maps and the 1 MiB regions of dirty maps.

use std::fmt;

/// The smallest unit of a request to a replica, in bytes. The engine aligns client requests to it (R17).
pub const SECTOR: u64 = 4096;
/// Bytes covered by one bit of an out-of-sync map.
pub const BLOCK: u64 = 64 << 10;
/// Bytes covered by one bit of a dirty map.
pub const REGION: u64 = 1 << 20;
/// Number of blocks in a region.
pub const BLOCKS_PER_REGION: u64 = REGION / BLOCK;
/// Maximum volume size in bytes. Determines the space reserved for the maps in the metadata file.
pub const MAX_VOLUME: u64 = 64 << 40;
/// Maximum request size in bytes. This is the customary NBD limit.
pub const MAX_REQUEST: u32 = 32 << 20;

/// A range of `len` bytes starting at `offset`. Never empty in a request that accesses data.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct ByteRange {
    /// The offset of the first byte.
    pub offset: u64,
    /// The length in bytes.
    pub len: u64,
}

impl ByteRange {
    /// Creates a range.
    pub const fn new(offset: u64, len: u64) -> Self {
        Self { offset, len }
    }

    /// Returns the exclusive end offset.
    pub fn end(self) -> u64 {
        self.offset.saturating_add(self.len)
    }

    /// Returns whether the two ranges overlap.
    pub fn overlaps(self, other: Self) -> bool {
        self.offset < other.end() && other.offset < self.end()
    }

    /// Returns whether the range consists of whole sectors.
    pub fn is_aligned(self) -> bool {
        self.is_aligned_to(SECTOR)
    }

    /// Returns whether the offset and the length are multiples of `unit`.
    pub fn is_aligned_to(self, unit: u64) -> bool {
        self.offset.is_multiple_of(unit) && self.len.is_multiple_of(unit)
    }

    /// Returns the smallest range of whole sectors that contains this range.
    #[must_use]
    pub fn widened(self) -> Self {
        let before = self.offset % SECTOR;
        Self::new(self.offset - before, (before + self.len).next_multiple_of(SECTOR))
    }

    /// Returns whether a replica of `size` bytes can serve the range: it is aligned, not empty, in bounds,
    /// and at most [`MAX_REQUEST`] bytes long.
    pub fn valid_for(self, size: u64) -> bool {
        self.lies_in(size) && self.len <= u64::from(MAX_REQUEST)
    }

    /// Returns whether the range is aligned, not empty, and within `size` bytes.
    pub fn lies_in(self, size: u64) -> bool {
        self.len > 0 && self.is_aligned() && self.offset.checked_add(self.len).is_some_and(|end| end <= size)
    }

    /// Returns the indices of the `unit`-sized units that the range overlaps.
    pub fn units(self, unit: u64) -> std::ops::Range<u64> {
        if self.len == 0 {
            return 0..0;
        }
        self.offset / unit..(self.end() - 1) / unit + 1
    }

    /// Returns the indices of the regions that the range overlaps.
    pub fn regions(self) -> std::ops::Range<u64> {
        let of = if mutation!(RegionOffByOne) {
            Self::new(self.offset, self.len.min(SECTOR))
        } else {
            self
        };
        of.units(REGION)
    }

    /// Returns the indices of the blocks that the range overlaps.
    pub fn blocks(self) -> std::ops::Range<u64> {
        let of = if mutation!(BlockOffByOne) {
            Self::new(self.offset, self.len.min(SECTOR))
        } else {
            self
        };
        of.units(BLOCK)
    }

    /// Returns the byte range of `blocks` in a volume of `size` bytes. The last block may be short.
    pub fn of_blocks(blocks: std::ops::Range<u64>, size: u64) -> Self {
        let start = blocks.start.saturating_mul(BLOCK).min(size);
        let end = blocks.end.saturating_mul(BLOCK).min(size);
        Self::new(start, end.saturating_sub(start))
    }
}

impl fmt::Display for ByteRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.offset, self.len)
    }
}
