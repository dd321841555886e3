//! Content digests, which allow replicas to be compared without transferring their data.
//!
//! A range is described unit by unit. The unit is a sector for a range of at most one 64 KiB block, and a
//! block for a longer range. Holes are not read and compare equal to written zeroes. An unreadable unit is
//! reported as such and does not fail the request.
//!
//! Wire format, little-endian: the number of bytes read (u32), then for each unit its state (u32) and its
//! 32-byte digest (zero if it has none). The list may cover only a prefix of the range, because writes are
//! blocked while the replica reads.

use crate::range::{BLOCK, ByteRange, SECTOR};
use crate::reader::Reader;

/// Maximum length of the range in one digest request, in bytes.
pub const MAX_RANGE: u32 = 16 << 20;
/// Approximate limit on the bytes that a replica reads for one response.
pub const MAX_READ: u64 = 256 << 10;
/// Maximum number of units in one response.
pub const MAX_UNITS: usize = 256;
const _: () = assert!(MAX_RANGE as u64 == MAX_UNITS as u64 * BLOCK);
/// Encoded size of one unit. `HEADER_SIZE` bytes precede the first unit.
const UNIT_SIZE: usize = 36;
const HEADER_SIZE: usize = 4;
/// Maximum size of a response payload, in bytes.
pub(crate) const MAX_RESPONSE_SIZE: usize = HEADER_SIZE + MAX_UNITS * UNIT_SIZE;

const ZEROES: u32 = 0;
const DATA: u32 = 1;
const UNREADABLE: u32 = 2;

/// The digest of one sector or block.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Unit {
    /// The unit contains only zeroes, allocated or not.
    Zeroes,
    /// The BLAKE3 hash of the unit's data.
    Data([u8; 32]),
    /// The unit could not be read.
    Unreadable,
}

impl Unit {
    /// Computes the digest of `bytes`.
    pub fn of(bytes: &[u8]) -> Self {
        if bytes.iter().all(|byte| *byte == 0) {
            Self::Zeroes
        } else {
            Self::Data(*blake3::hash(bytes).as_bytes())
        }
    }
}

/// The response to a digest request. Covers the requested range or a prefix of it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Digests {
    /// Number of bytes that the replica read from disk.
    pub read: u32,
    /// The digests in ascending order of offset.
    pub units: Vec<Unit>,
}

/// Returns the unit size for `range`, in bytes. The last unit may be shorter.
pub fn unit(range: ByteRange) -> u64 {
    if range.len > BLOCK { BLOCK } else { SECTOR }
}

/// Returns whether `range` is valid in a digest request for a volume of `size` bytes.
pub fn is_valid_range(range: ByteRange, size: u64) -> bool {
    range.lies_in(size) && range.len <= u64::from(MAX_RANGE) && range.offset.is_multiple_of(unit(range))
}

/// Encodes a response. Units beyond [`MAX_UNITS`] are omitted.
pub fn encode(digests: &Digests) -> Vec<u8> {
    let mut bytes = digests.read.to_le_bytes().to_vec();
    for unit in digests.units.iter().take(MAX_UNITS) {
        let (state, digest) = match unit {
            Unit::Zeroes => (ZEROES, [0; 32]),
            Unit::Data(digest) => (DATA, *digest),
            Unit::Unreadable => (UNREADABLE, [0; 32]),
        };
        bytes.extend(state.to_le_bytes());
        bytes.extend(digest);
    }
    bytes
}

/// Decodes a response for `range`. Returns `None` if it does not describe a prefix of the range.
pub fn decode(bytes: &[u8], range: ByteRange) -> Option<Digests> {
    let max_units = usize::try_from(range.len.div_ceil(unit(range))).ok()?;
    let mut from = Reader(bytes);
    let read = from.u32()?;
    let mut units = Vec::new();
    while let Some(state) = from.u32() {
        let digest = from.digest()?;
        units.push(match state {
            ZEROES => Unit::Zeroes,
            DATA => Unit::Data(digest),
            UNREADABLE => Unit::Unreadable,
            _ => return None,
        });
    }
    let valid = from.0.is_empty() && !units.is_empty() && units.len() <= max_units.min(MAX_UNITS);
    // Validate the byte count, because the scrub's rate limit computes its delay from it.
    let valid = valid && u64::from(read) <= units.len() as u64 * unit(range);
    valid.then_some(Digests { read, units })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Digests {
        let units = vec![Unit::of(&[7; 4096]), Unit::of(&[0; 4096]), Unit::Unreadable];
        Digests { read: 8192, units }
    }

    #[test]
    fn digests_round_trip() {
        let bytes = encode(&sample());
        assert_eq!(decode(&bytes, ByteRange::new(0, BLOCK)), Some(sample()));
        assert_eq!(decode(&bytes, ByteRange::new(0, 3 * SECTOR)), Some(sample()));
        assert_eq!(decode(&bytes, ByteRange::new(0, 1 << 20)), Some(sample()));
        let units = vec![Unit::Zeroes; MAX_UNITS + 1];
        let many = encode(&Digests { read: 0, units });
        assert_eq!(many.len(), MAX_RESPONSE_SIZE);
    }

    #[test]
    fn malformed_response_is_rejected() {
        let (good, block) = (encode(&sample()), ByteRange::new(0, BLOCK));
        assert_eq!(decode(&[], block), None, "empty payload");
        assert_eq!(decode(&good[..4], block), None, "no unit");
        assert_eq!(decode(&good[..good.len() - 1], block), None, "truncated payload");
        assert_eq!(
            decode(&good, ByteRange::new(0, 2 * SECTOR)),
            None,
            "more units than the requested range has"
        );
        let more = Digests {
            read: 3 * 4096 + 1,
            ..sample()
        };
        assert_eq!(
            decode(&encode(&more), block),
            None,
            "byte count exceeds the size of the units"
        );
        let mut unknown_state = good;
        unknown_state[4] = 3;
        assert_eq!(decode(&unknown_state, block), None, "unknown state");
    }

    #[test]
    fn all_zero_data_has_the_zeroes_digest() {
        assert_eq!(Unit::of(&[0; 4096]), Unit::Zeroes);
        assert_ne!(Unit::of(&[1; 4096]), Unit::of(&[2; 4096]));
    }

    #[test]
    fn range_must_be_aligned_and_within_limits() {
        let size = (1 << 20) + 4096;
        assert!(is_valid_range(ByteRange::new(4096, BLOCK), size));
        assert!(
            is_valid_range(ByteRange::new(BLOCK, size - BLOCK), size),
            "the last unit may be short"
        );
        assert!(
            !is_valid_range(ByteRange::new(4096, 2 * BLOCK), size),
            "not aligned to a block"
        );
        assert!(
            !is_valid_range(ByteRange::new(0, size + 4096), size),
            "beyond the end"
        );
        assert!(
            !is_valid_range(ByteRange::new(0, u64::from(MAX_RANGE) + BLOCK), 1 << 40),
            "too long"
        );
    }
}
