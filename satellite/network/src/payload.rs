//! Payload buffers for volume data that passes through this process.

use std::ops::Range;
use std::rc::Rc;

use stor_device::{Buf, Shared, crc};
use stor_replication::body::Payload;
use stor_replication::checksum::{self, WholeCrc};
use stor_replication::range::ByteRange;
use stor_replication::wire::crc32c;

/// A range of a shared buffer with its checksums. One pass over the bytes serves the wire, every replica to which
/// they go, and the checksum table.
#[derive(Clone, Debug)]
pub struct Data {
    /// The buffer, which may hold more than this payload.
    pub buffer: Shared,
    /// The payload's position in the buffer.
    pub range: Range<usize>,
    /// The CRC32C of the payload, if it was computed.
    crc: Option<u32>,
    /// The checksum of each sector, if there are several and they were computed.
    sectors: Option<Rc<[u32]>>,
}

impl Data {
    /// Wraps `range` of a buffer that is no longer modified, and computes its CRC.
    #[inline]
    pub fn new(buffer: Shared, range: Range<usize>) -> Self {
        Self::unchecked(buffer, range).checked()
    }

    /// Like [`Data::new`], for an entire buffer.
    #[inline]
    pub fn whole(buffer: Shared) -> Self {
        let end = buffer.len();
        Self::new(buffer, 0..end)
    }

    /// Like [`Data::new`], for bytes that may never need a checksum, such as plaintext.
    #[inline]
    pub fn unchecked(buffer: Shared, range: Range<usize>) -> Self {
        Self {
            buffer,
            range,
            crc: None,
            sectors: None,
        }
    }

    /// Computes the CRC, unless it is known.
    #[must_use]
    pub fn checked(mut self) -> Self {
        self.crc = Some(self.crc());
        self
    }

    /// Computes the checksum of each sector, and derives the CRC from them.
    #[must_use]
    pub fn checked_by_sector(mut self) -> Self {
        let (sectors @ [_, _, ..], []) = self.bytes().as_chunks() else {
            return self.checked();
        };
        let checksums: Rc<[u32]> = match crc::of_blocks(sectors) {
            Some(checksums) => checksums.collect(),
            None => checksum::of_sectors(self.bytes()).collect(),
        };
        self.crc = Some(checksums.iter().copied().collect::<WholeCrc>().0);
        self.sectors = Some(checksums);
        self
    }

    /// Returns the CRC32C of the payload.
    pub fn crc(&self) -> u32 {
        self.crc.unwrap_or_else(|| {
            let (sectors, rest) = self.bytes().as_chunks();
            match crc::of_blocks(sectors).filter(|_| rest.is_empty()) {
                Some(checksums) => checksums.collect::<WholeCrc>().0,
                None => crc32c(self.bytes()),
            }
        })
    }

    /// Returns the payload.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        self.buffer.get(self.range.clone()).unwrap_or_default()
    }

    /// Number of bytes.
    #[inline]
    #[expect(clippy::len_without_is_empty, reason = "no caller tests for an empty payload")]
    pub fn len(&self) -> usize {
        self.range.len()
    }
}

impl Payload for Data {
    fn slice(&self, range: ByteRange) -> Self {
        let Range { start, end } = within(range, self.len());
        if end - start == self.len() {
            return self.clone();
        }
        Self::new(
            self.buffer.clone(),
            self.range.start + start..self.range.start + end,
        )
    }

    fn patched(&self, range: ByteRange, new: Option<&Self>) -> Self {
        let mut copy = Buf::new(self.len());
        copy_prefix(&mut copy, self);
        let target = copy.get_mut(within(range, self.len())).unwrap_or_default();
        match new {
            Some(new) => copy_prefix(target, new),
            None => target.fill(0),
        }
        Self::whole(copy.into())
    }

    fn joined(&self, next: &Self) -> Self {
        let mut both = Buf::new(self.len() + next.len());
        let (first, second) = both.split_at_mut(self.len());
        copy_prefix(first, self);
        copy_prefix(second, next);
        Self::whole(both.into())
    }

    #[inline]
    fn checksums(&self) -> impl Iterator<Item = u32> {
        let single = (self.len() == crc::BLOCK).then(|| checksum::from_crc(self.crc()));
        let known = self.sectors.as_deref();
        let unknown = if single.is_none() && known.is_none() {
            self.bytes()
        } else {
            &[]
        };
        let known = single
            .into_iter()
            .chain(known.unwrap_or_default().iter().copied());
        known.chain(checksum::of_sectors(unknown))
    }
}

/// Converts `range` to indices, limited to `len` because a peer may have sent too little data.
fn within(range: ByteRange, len: usize) -> Range<usize> {
    let index = |at| usize::try_from(at).map_or(len, |at| at.min(len));
    index(range.offset)..index(range.end())
}

/// Copies as many bytes as both sides have.
fn copy_prefix(to: &mut [u8], from: &Data) {
    to.iter_mut().zip(from.bytes()).for_each(|(to, from)| *to = *from);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The reference is `crc-fast`, with one pass for the wire and one for the sectors.
        #[test]
        fn one_pass_gives_the_checksums_of_two(
            seed: u64, sectors in 0_usize..6, extra in prop_oneof![Just(0_usize), 0..4096_usize], start in 0..100_usize,
        ) {
            let range = start..start + sectors * 4096 + extra;
            let (mut buf, mut state) = (Buf::new(range.end), seed);
            buf.fill_with(|| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                state.to_be_bytes()[0]
            });
            let data = Data::unchecked(buf.into(), range);
            let expected: Vec<u32> = checksum::of_sectors(data.bytes()).collect();
            for data in [data.clone().checked(), data.clone().checked_by_sector(), data] {
                prop_assert_eq!(data.crc(), crc32c(data.bytes()));
                prop_assert_eq!(&data.checksums().collect::<Vec<_>>(), &expected);
            }
        }
    }
}
