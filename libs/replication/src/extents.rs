//! Extent lists: which parts of a range hold data and which are holes. A hole reads as zeroes and uses no
//! space.
//!
//! Wire format: the length and state of each extent, as little-endian u32 values. The extents are contiguous
//! from the start of the range. The list may cover only a prefix of the range.

use crate::range::ByteRange;
use crate::reader::Reader;

/// Maximum length of the range in one extent query, in bytes. The query's lock blocks writes until the
/// response arrives.
pub const MAX_RANGE: u32 = 1 << 30;
/// Maximum number of extents in one response. Bounds its size and the time to compute it.
pub const MAX_EXTENTS: usize = 4096;
/// Encoded size of one extent, in bytes.
pub(crate) const EXTENT_SIZE: usize = 8;

const DATA: u32 = 0;
const HOLE: u32 = 1;

/// A contiguous part of a range that is either data or a hole.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Extent {
    /// The length in bytes. Never zero.
    pub length: u32,
    /// The extent reads as zeroes and uses no space. If false, it may have any content, including zeroes.
    pub hole: bool,
}

impl Extent {
    /// Creates a data extent, which is a valid description of any range.
    pub fn data(length: u64) -> Self {
        let length = u32::try_from(length).unwrap_or(u32::MAX);
        Self { length, hole: false }
    }
}

/// Encodes an extent list. Extents beyond [`MAX_EXTENTS`] are omitted.
pub fn encode(extents: &[Extent]) -> Vec<u8> {
    let bytes = |extent: &Extent| {
        let state = if extent.hole { HOLE } else { DATA };
        [extent.length.to_le_bytes(), state.to_le_bytes()].concat()
    };
    extents.iter().take(MAX_EXTENTS).flat_map(bytes).collect()
}

/// Encodes `range` with the sorted, separate `parts` of it as its data.
pub fn encode_parts(range: ByteRange, parts: &[ByteRange]) -> Vec<u8> {
    let (mut extents, mut at) = (Vec::new(), range.offset);
    for part in parts.iter().chain([&ByteRange::new(range.end(), 0)]) {
        let hole = Extent {
            hole: true,
            ..Extent::data(part.offset - at)
        };
        extents.extend(
            [hole, Extent::data(part.len)]
                .into_iter()
                .filter(|one| one.length > 0),
        );
        at = part.end();
    }
    encode(&extents)
}

/// Reverses [`encode_parts`]. Also returns the end of the prefix of `range` that the list describes.
pub fn decode_parts(bytes: &[u8], range: ByteRange) -> Option<(Vec<ByteRange>, u64)> {
    let (mut parts, mut at) = (Vec::new(), range.offset);
    for extent in decode(bytes, range.len)? {
        let part = ByteRange::new(at, extent.length.into());
        parts.extend((!extent.hole).then_some(part));
        at = part.end();
    }
    Some((parts, at))
}

/// Returns the length of the hole with which a response for `length` bytes starts. An invalid response has none.
pub fn leading_hole(bytes: &[u8], length: u64) -> u64 {
    let extents = decode(bytes, length).unwrap_or_default();
    let holes = extents.iter().take_while(|extent| extent.hole);
    holes.map(|hole| u64::from(hole.length)).sum()
}

/// Decodes an extent list for a range of `length` bytes. Returns `None` if it does not describe a prefix of
/// the range.
pub fn decode(bytes: &[u8], length: u64) -> Option<Vec<Extent>> {
    if bytes.is_empty() || !bytes.len().is_multiple_of(EXTENT_SIZE) || bytes.len() > MAX_EXTENTS * EXTENT_SIZE
    {
        return None;
    }
    let mut from = Reader(bytes);
    let mut extents = Vec::new();
    let mut total = 0;
    while let (Some(length), Some(state)) = (from.u32(), from.u32()) {
        let hole = match state {
            DATA => false,
            HOLE => true,
            _ => return None,
        };
        total += u64::from(length);
        if length == 0 {
            return None;
        }
        extents.push(Extent { length, hole });
    }
    (total <= length).then_some(extents)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_round_trip() {
        let extents = [
            Extent::data(4096),
            Extent {
                length: 8192,
                hole: true,
            },
        ];
        assert_eq!(decode(&encode(&extents), 12288), Some(extents.to_vec()));
        assert_eq!(decode(&encode(&extents), 1 << 20), Some(extents.to_vec()));
        let many = vec![Extent::data(1); MAX_EXTENTS + 1];
        assert_eq!(
            decode(&encode(&many), 1 << 20).map(|all| all.len()),
            Some(MAX_EXTENTS)
        );
    }

    #[test]
    fn malformed_extent_list_is_rejected() {
        let good = encode(&[Extent::data(4096)]);
        assert_eq!(decode(&[], 4096), None, "empty payload");
        assert_eq!(decode(&good[..7], 4096), None, "truncated payload");
        assert_eq!(decode(&good, 4095), None, "longer than the requested range");
        assert_eq!(
            decode(&encode(&[Extent::data(0)]), 4096),
            None,
            "zero-length extent"
        );
        let mut unknown_state = good;
        unknown_state[4] = 2;
        assert_eq!(decode(&unknown_state, 4096), None, "unknown state");
        assert_eq!(
            decode(&vec![1; (MAX_EXTENTS + 1) * EXTENT_SIZE], u64::MAX),
            None,
            "too many extents"
        );
    }
}
