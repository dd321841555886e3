//! Sparse bitmap for dirty maps (one bit per region) and out-of-sync maps (one bit per block).
//!
//! The bits are stored in chunks. A chunk whose bits are all clear or all set stores no words, so memory and
//! time follow the contents and not the size of the volume.
//!
//! Reading a bit beyond the length returns `false`, and setting one has no effect. A caller that must not
//! lose a bit has to check the length first.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::range::BLOCKS_PER_REGION;

/// Words per chunk: 2 KiB, which cover 1 GiB in an out-of-sync map.
const CHUNK_WORDS: u64 = 256;
const CHUNK_BITS: u64 = CHUNK_WORDS * 64;

/// A part of a bitmap with at least one set bit.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Chunk {
    ones: u64,
    /// `None` if all bits are set.
    words: Option<Box<[u64]>>,
}

impl Chunk {
    const FULL: Self = Self {
        ones: CHUNK_BITS,
        words: None,
    };

    /// Returns the word that has `index` in the whole bitmap.
    fn word(&self, index: u64) -> u64 {
        let words = self.words.as_ref();
        words.map_or(u64::MAX, |words| words.get(in_chunk(index)).copied().unwrap_or(0))
    }
}

/// A fixed-length bitmap that tracks the number of set bits.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Bitmap {
    chunks: BTreeMap<u64, Chunk>,
    bits: u64,
    ones: u64,
}

impl Bitmap {
    /// Creates a bitmap with all bits clear.
    pub fn new(bits: u64) -> Self {
        Self {
            bits,
            ..Self::default()
        }
    }

    /// Creates a bitmap with all bits set.
    pub fn full(bits: u64) -> Self {
        let mut map = Self::new(bits);
        map.set_range(0..bits);
        map
    }

    /// Extends the bitmap to `bits` bits and initializes the new bits to `set`. Never shrinks it.
    pub fn grow(&mut self, bits: u64, set: bool) {
        let from = self.bits;
        self.bits = bits.max(from);
        if set {
            self.set_range(from..bits);
        }
    }

    /// Returns the length in bits.
    pub fn len(&self) -> u64 {
        self.bits
    }

    /// Returns whether the length is zero. See also [`Bitmap::is_clear`].
    pub fn is_empty(&self) -> bool {
        self.bits == 0
    }

    /// Returns whether no bit is set.
    pub fn is_clear(&self) -> bool {
        self.ones == 0
    }

    /// Returns the number of set bits.
    pub fn count(&self) -> u64 {
        self.ones
    }

    /// Returns the number of set bits in `range`.
    pub fn count_in(&self, range: Range<u64>) -> u64 {
        let masks = word_masks(range.start..range.end.min(self.bits));
        masks
            .map(|(index, mask)| u64::from((self.word(index) & mask).count_ones()))
            .sum()
    }

    /// Returns whether `bit` is set.
    pub fn get(&self, bit: u64) -> bool {
        self.word(bit / 64) >> (bit % 64) & 1 == 1
    }

    /// Sets `bit`. Returns whether it changed.
    pub fn set(&mut self, bit: u64) -> bool {
        bit < self.bits && self.put_word(bit / 64, 1 << (bit % 64), true)
    }

    /// Clears `bit`. Returns whether it changed.
    pub fn clear(&mut self, bit: u64) -> bool {
        self.put_word(bit / 64, 1 << (bit % 64), false)
    }

    /// Sets all bits in `range`. Returns whether any changed.
    pub fn set_range(&mut self, range: Range<u64>) -> bool {
        self.put_range(range, true)
    }

    /// Sets all bits in `range`. Once the chunks could take `max_bytes`, a new chunk is set whole, so it needs no words.
    pub fn set_at_least(&mut self, range: Range<u64>, max_bytes: usize) {
        for (index, part) in split(range, CHUNK_BITS) {
            let has_room = (self.chunks.len() as u64) < max_bytes as u64 / (CHUNK_WORDS * 8);
            let is_exact = has_room || self.chunks.contains_key(&index);
            let whole = index * CHUNK_BITS..(index + 1) * CHUNK_BITS;
            self.set_range(if is_exact { part } else { whole });
        }
    }

    /// Clears all bits in `range`.
    pub fn clear_range(&mut self, range: Range<u64>) {
        self.put_range(range, false);
    }

    /// Returns whether any bit in `range` is set.
    pub fn any(&self, range: Range<u64>) -> bool {
        self.first_set(range).is_some()
    }

    /// Returns whether all bits in `range` are set.
    pub fn all(&self, range: Range<u64>) -> bool {
        word_masks(range).all(|(index, mask)| self.word(index) & mask == mask)
    }

    /// Returns the first set bit at or after `from`.
    pub fn next_set(&self, from: u64) -> Option<u64> {
        self.first_set(from..self.bits)
    }

    /// Iterates over the set bits in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u64> + '_ {
        self.units(1)
    }

    /// Iterates over the indices of the groups of `unit` bits that have a set bit, in ascending order.
    pub fn units(&self, unit: u64) -> impl Iterator<Item = u64> + '_ {
        let mut from = 0;
        std::iter::from_fn(move || {
            let index = self.next_set(from)? / unit;
            from = (index + 1) * unit;
            Some(index)
        })
    }

    /// Sets every bit that is set in `other`.
    pub fn or(&mut self, other: &Self) {
        for (index, chunk) in &other.chunks {
            match &chunk.words {
                None => {
                    self.set_range(index * CHUNK_BITS..(index + 1) * CHUNK_BITS);
                }
                Some(words) => self.or_words(index * CHUNK_WORDS, words.iter().copied()),
            }
        }
    }

    /// Returns the bitmap whose set bits are the clear bits of this one.
    #[must_use]
    pub fn inverted(&self) -> Self {
        let mut map = Self::full(self.bits);
        for (index, chunk) in &self.chunks {
            for word in index * CHUNK_WORDS..(index + 1) * CHUNK_WORDS {
                map.put_word(word, chunk.word(word), false);
            }
        }
        map
    }

    /// Converts a bitmap of regions into a bitmap of blocks, for a volume of `blocks` blocks.
    #[must_use]
    pub fn regions_to_blocks(&self, blocks: u64) -> Self {
        let mut map = Self::new(blocks);
        for region in self.iter() {
            map.set_range(region * BLOCKS_PER_REGION..(region + 1) * BLOCKS_PER_REGION);
        }
        map
    }

    /// Returns up to `count` words, starting at word `first`, as little-endian bytes.
    pub fn bytes(&self, first: u64, count: usize) -> Vec<u8> {
        let end = first.saturating_add(count as u64).min(self.bits.div_ceil(64));
        let mut bytes = Vec::new();
        for (index, part) in split(first..end, CHUNK_WORDS) {
            let chunk = self.chunks.get(&index);
            for word in part {
                bytes.extend_from_slice(&chunk.map_or(0, |chunk| chunk.word(word)).to_le_bytes());
            }
        }
        bytes
    }

    /// ORs `bytes`, read as little-endian words, into the bitmap starting at word `first`.
    pub fn or_bytes(&mut self, first: u64, bytes: &[u8]) {
        let word = |bytes: &[u8]| bytes.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte));
        self.or_words(first, bytes.chunks(8).map(word));
    }

    fn or_words(&mut self, first: u64, words: impl Iterator<Item = u64>) {
        for ((index, valid), word) in word_masks(first.saturating_mul(64)..self.bits).zip(words) {
            if word != 0 {
                self.put_word(index, word & valid, true);
            }
        }
    }

    fn first_set(&self, range: Range<u64>) -> Option<u64> {
        let (start, end) = (range.start, range.end.min(self.bits));
        if start >= end {
            return None;
        }
        let mut chunks = self.chunks.range(start / CHUNK_BITS..end.div_ceil(CHUNK_BITS));
        chunks.find_map(|(index, chunk)| {
            let part = start.max(index * CHUNK_BITS)..end.min((index + 1) * CHUNK_BITS);
            word_masks(part).find_map(|(index, mask)| {
                let word = chunk.word(index) & mask;
                (word != 0).then(|| index * 64 + u64::from(word.trailing_zeros()))
            })
        })
    }

    fn word(&self, index: u64) -> u64 {
        let chunk = self.chunks.get(&(index / CHUNK_WORDS));
        chunk.map_or(0, |chunk| chunk.word(index))
    }

    fn put_range(&mut self, range: Range<u64>, value: bool) -> bool {
        let before = self.ones;
        for (index, part) in split(range.start..range.end.min(self.bits), CHUNK_BITS) {
            if part.end - part.start < CHUNK_BITS {
                for (word, mask) in word_masks(part) {
                    self.put_word(word, mask, value);
                }
                continue;
            }
            let old = if value {
                self.ones += CHUNK_BITS;
                self.chunks.insert(index, Chunk::FULL)
            } else {
                self.chunks.remove(&index)
            };
            self.ones -= old.map_or(0, |chunk| chunk.ones);
        }
        self.ones != before
    }

    /// Sets or clears the bits `mask` of a word. Returns whether any changed.
    fn put_word(&mut self, index: u64, mask: u64, value: bool) -> bool {
        let old = self.word(index);
        let new = if value { old | mask } else { old & !mask };
        if new == old {
            return false;
        }
        let filled = |word: u64| (0..CHUNK_WORDS).map(|_| word).collect::<Box<[u64]>>();
        let chunk = self.chunks.entry(index / CHUNK_WORDS).or_insert_with(|| Chunk {
            ones: 0,
            words: Some(filled(0)),
        });
        let words = chunk.words.get_or_insert_with(|| filled(u64::MAX));
        if let Some(word) = words.get_mut(in_chunk(index)) {
            *word = new;
        }
        let (added, removed) = (u64::from(new.count_ones()), u64::from(old.count_ones()));
        chunk.ones = chunk.ones + added - removed;
        self.ones = self.ones + added - removed;
        if chunk.ones == CHUNK_BITS {
            chunk.words = None;
        } else if chunk.ones == 0 {
            self.chunks.remove(&(index / CHUNK_WORDS));
        }
        true
    }
}

/// Returns the position of a word in its chunk.
fn in_chunk(index: u64) -> usize {
    usize::try_from(index % CHUNK_WORDS).unwrap_or(0)
}

/// Splits `range` at the multiples of `unit`. Yields the index of each unit and its part of the range.
pub(crate) fn split(range: Range<u64>, unit: u64) -> impl Iterator<Item = (u64, Range<u64>)> {
    let Range { start, end } = range;
    let indices = if start < end {
        start / unit..end.div_ceil(unit)
    } else {
        0..0
    };
    indices.map(move |index| {
        (
            index,
            start.max(index * unit)..end.min((index + 1).saturating_mul(unit)),
        )
    })
}

/// Yields the index of each word that a range of bits overlaps, and the mask of those bits in it.
fn word_masks(range: Range<u64>) -> impl Iterator<Item = (u64, u64)> {
    let mask = |part: Range<u64>| (u64::MAX >> (64 - (part.end - part.start))) << (part.start % 64);
    split(range, 64).map(move |(index, part)| (index, mask(part)))
}

/// Joins ascending numbers into runs.
pub fn runs(numbers: impl IntoIterator<Item = u64>) -> Vec<Range<u64>> {
    let mut runs: Vec<Range<u64>> = Vec::new();
    for number in numbers {
        match runs.last_mut() {
            Some(last) if last.end == number => last.end += 1,
            _ => runs.push(number..number + 1),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn chunks_with_words(map: &Bitmap) -> usize {
        map.chunks.values().filter(|chunk| chunk.words.is_some()).count()
    }

    #[test]
    fn uniform_chunks_store_no_words() {
        let bits = crate::range::MAX_VOLUME / crate::range::BLOCK;
        let mut map = Bitmap::new(bits);
        map.set(bits - 1);
        assert_eq!((map.chunks.len(), map.next_set(0)), (1, Some(bits - 1)));
        map.set_range(0..bits);
        assert_eq!((chunks_with_words(&map), map.count()), (0, bits));
        map.clear(7);
        assert_eq!((chunks_with_words(&map), map.count()), (1, bits - 1));
        map.clear_range(0..u64::MAX);
        assert_eq!(map, Bitmap::new(bits));
    }

    #[test]
    fn bitmap_at_its_memory_limit_sets_whole_chunks() {
        let mut map = Bitmap::new(4 * CHUNK_BITS);
        for bit in [0, CHUNK_BITS, 2 * CHUNK_BITS, 5] {
            map.set_at_least(bit..bit + 1, 4096);
        }
        assert_eq!((chunks_with_words(&map), map.count()), (2, 3 + CHUNK_BITS));
    }

    #[test]
    fn bitmap_matches_a_set_of_bits() {
        let bits = 2 * CHUNK_BITS + 70;
        let edges = [
            0,
            1,
            63,
            64,
            200,
            CHUNK_BITS - 1,
            CHUNK_BITS,
            2 * CHUNK_BITS,
            bits - 1,
            bits + 9,
        ];
        let mut seed = 1_usize;
        let mut edge = || {
            seed = seed * 75 % 65_537;
            edges[seed % edges.len()]
        };
        let (mut map, mut set) = (Bitmap::new(bits), BTreeSet::new());
        for round in 0..60 {
            let range = edge()..edge();
            if round % 2 == 0 {
                let before = set.len();
                set.extend(range.clone().filter(|bit| *bit < bits));
                assert_eq!(map.set_range(range), set.len() > before);
            } else {
                set.retain(|bit| !range.contains(bit));
                map.clear_range(range);
            }
            assert!(map.iter().eq(set.iter().copied()));
            assert_eq!(map.count(), set.len() as u64);
            let range = edge()..edge();
            let inside = set.iter().filter(|bit| range.contains(bit)).count();
            assert_eq!(map.count_in(range.clone()), inside as u64);
            assert_eq!(map.any(range.clone()), inside > 0);
            assert_eq!(map.all(range.clone()), inside == range.count());
            let (mut decoded, mut merged) = (Bitmap::new(bits), Bitmap::new(bits));
            decoded.or_bytes(0, &map.bytes(0, 3));
            decoded.or_bytes(3, &map.bytes(3, usize::MAX));
            merged.or(&map);
            assert!(decoded == map && merged == map);
        }
    }

    #[test]
    fn bits_beyond_the_length_are_ignored() {
        let mut map = Bitmap::new(70);
        map.or(&Bitmap::full(CHUNK_BITS));
        map.or_bytes(1, &[0xff; 20]);
        map.or_bytes(u64::MAX, &[0xff; 20]);
        assert!(!map.set(70) && map.bytes(u64::MAX, 9).is_empty());
        map.grow(200, false);
        assert_eq!((map.count(), map.next_set(70)), (70, None));
    }
}
