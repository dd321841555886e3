//! How Stor divides a volume group: a thin pool's data, its metadata, LVM's spare copy of that, and a reserve.

use super::report::Group;

/// The metadata for each chunk. A mapping takes about 50 bytes when the mapping trees are half full. The rest is for
/// snapshots.
const METADATA_PER_CHUNK: u64 = 128;
/// Minimum and maximum size of the pool's metadata. Smaller metadata cannot be repaired in practice, and
/// larger metadata cannot be addressed.
const METADATA_SIZE: (u64, u64) = (16 << 20, 15 << 30);
/// The reserve lets the metadata grow to this many times its first size.
const METADATA_GROWTH: u64 = 4;
/// The reserve takes at most this part of a group.
const RESERVE_DIVISOR: u64 = 50;
/// Minimum and maximum size of the LVM metadata area on each disk. LVM stores about 430 bytes per volume,
/// twice. The default area of 1 MiB is full at about 1,200 volumes, after which no volume can be changed or
/// removed.
pub(super) const METADATA_AREA_SIZE: (u64, u64) = (1 << 20, 64 << 20);
/// Ratio of the size of the smallest disk to the size of the LVM metadata area.
const METADATA_AREA_DIVISOR: u64 = 128;
/// The smallest possible chunk size. It equals the block size in which replicas are copied.
const MIN_CHUNK_SIZE: u64 = 64 << 10;
/// The number of chunks that metadata of the maximum size can map, with a safety margin.
const MAX_CHUNKS: u64 = 256 << 20;
/// A new pool can grow to this many times its size, because its chunk size cannot change.
const DATA_GROWTH: u64 = 4;

/// The size of LVM's metadata area, for disks of which the smallest has `size` bytes.
pub(super) fn metadata_area(size: u64) -> u64 {
    (size / METADATA_AREA_DIVISOR).clamp(METADATA_AREA_SIZE.0, METADATA_AREA_SIZE.1)
}

/// The chunk size of a new pool of `size` bytes.
pub(super) fn chunk_size(size: u64) -> u64 {
    size.saturating_mul(DATA_GROWTH)
        .div_ceil(MAX_CHUNKS)
        .next_power_of_two()
        .max(MIN_CHUNK_SIZE)
}

/// The size of the largest pool that the metadata can map with chunks of this size.
pub(super) fn max_size(chunk: u64) -> u64 {
    chunk.max(MIN_CHUNK_SIZE).saturating_mul(MAX_CHUNKS)
}

impl Group {
    /// Rounds `bytes` down to whole extents.
    pub(super) fn in_extents(&self, bytes: u64) -> u64 {
        bytes - bytes.checked_rem(self.extent).unwrap_or(0)
    }

    /// The metadata that a thin pool of `size` bytes starts with.
    pub(super) fn metadata_for(&self, size: u64, chunk: u64) -> u64 {
        let bytes =
            (size / chunk.max(MIN_CHUNK_SIZE) * METADATA_PER_CHUNK).clamp(METADATA_SIZE.0, METADATA_SIZE.1);
        bytes.next_multiple_of(self.extent.max(1))
    }

    /// The size closest to `wanted` to which metadata of `size` bytes can grow in `room`, together with its spare.
    pub(super) fn grown_metadata(&self, size: u64, wanted: u64, room: u64) -> u64 {
        let missing = wanted.min(METADATA_SIZE.1).saturating_sub(size);
        size + self.in_extents(missing.min(room / 2))
    }

    /// The part of `free` bytes that the data of Stor's own pool may take, beside metadata of `metadata` bytes.
    pub(super) fn room_for_data(&self, free: u64, metadata: u64, chunk: u64) -> u64 {
        let largest = METADATA_GROWTH * self.metadata_for(self.size, chunk);
        let growth = self.grown_metadata(metadata, largest, self.size / RESERVE_DIVISOR) - metadata;
        self.in_extents(free.saturating_sub(2 * growth))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;
    const TIB: u64 = 1 << 40;

    #[test]
    fn new_pool_of_any_size_can_grow_fourfold() {
        for (tebibytes, kibibytes) in [(1, 64), (4, 64), (7, 128), (20, 512), (200, 4096)] {
            let size = tebibytes << 40;
            assert_eq!(chunk_size(size), kibibytes << 10);
            assert!(max_size(chunk_size(size)) >= 4 * size);
        }
    }

    #[test]
    fn reserve_lets_the_metadata_grow_and_is_never_given_to_the_data() {
        for (size, first, last) in [
            (GIB, 16 * MIB, 24 * MIB),
            (TIB, 2 * GIB, 8 * GIB),
            (4 * TIB, 8 * GIB, 15 * GIB),
            (100 * TIB, 15 * GIB, 15 * GIB),
        ] {
            let group = Group {
                size,
                extent: 4 * MIB,
                ..Group::default()
            };
            assert_eq!(group.metadata_for(size, MIN_CHUNK_SIZE), first);
            let free = size - 2 * first;
            let reserve = free - group.room_for_data(free, first, MIN_CHUNK_SIZE);
            assert_eq!(group.room_for_data(reserve, first, MIN_CHUNK_SIZE), 0);
            assert_eq!(group.grown_metadata(first, u64::MAX, reserve), last);
        }
    }
}
