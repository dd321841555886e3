//! Format 1 of the repository, without I/O. Every decoder treats its input as untrusted.

mod binary;
pub(crate) mod blob;
pub(crate) mod header;
pub(crate) mod keys;
pub(crate) mod manifest;
pub(crate) mod names;
pub(crate) mod page;
pub(crate) mod records;

/// The unit of deduplication in bytes. A write to the volume makes the next backup store its whole chunk.
pub const CHUNK_SIZE: u64 = CHUNK_BYTES as u64;
pub(crate) const CHUNK_BYTES: usize = 64 << 10;
/// The part of a volume that one map page covers.
pub(crate) const PAGE_SPAN: u64 = 1024 * CHUNK_SIZE;
/// Size of the largest volume.
pub(crate) const MAX_SIZE: u64 = 64 << 40;

/// The BLAKE3 hash of a chunk or a map page.
pub(crate) type BlobId = [u8; 32];

/// Returns the length of the chunk at `offset` in a volume of `size` bytes.
pub(crate) fn chunk_length(offset: u64, size: u64) -> usize {
    usize::try_from(size.saturating_sub(offset)).map_or(CHUNK_BYTES, |rest| rest.min(CHUNK_BYTES))
}
