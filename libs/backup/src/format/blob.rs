//! Blobs: chunks and map pages as they are stored in a pack.

use std::ops::Range;

use zstd::bulk::{Compressor, Decompressor};

use super::keys::Keys;
use super::names::PackId;
use super::{BlobId, CHUNK_BYTES};
use crate::error::{Error, Result};

/// Maximum size of a blob's content. A map page can be slightly larger than a chunk.
const MAX_CONTENT: usize = CHUNK_BYTES + (4 << 10);
/// Maximum size of a stored blob.
pub(crate) const MAX_STORED: u32 = 72 << 10;
/// Values of the byte that follows the payload.
const RAW: u8 = 0;
const ZSTD: u8 = 1;
/// The fastest regular level, because backups share the CPU with the volumes' I/O.
const ZSTD_LEVEL: i32 = 1;
/// Room for the encoding byte, the tag and the nonce.
const TRAILER: usize = 29;

/// The position of a blob.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Address {
    pub(crate) pack: PackId,
    pub(crate) offset: u32,
    pub(crate) length: u32,
}

impl Address {
    pub(crate) fn range(&self) -> Range<u64> {
        u64::from(self.offset)..u64::from(self.offset) + u64::from(self.length)
    }
}

pub(crate) struct Encoder<'a> {
    keys: &'a Keys,
    zstd: Compressor<'static>,
    compressed: Vec<u8>,
}

impl<'a> Encoder<'a> {
    pub(crate) fn new(keys: &'a Keys) -> Result<Self> {
        Ok(Self {
            keys,
            zstd: Compressor::new(ZSTD_LEVEL).map_err(Error::local)?,
            compressed: Vec::with_capacity(MAX_STORED as usize),
        })
    }

    pub(crate) fn encode(&mut self, id: &BlobId, content: &[u8]) -> Result<Vec<u8>> {
        let (payload, encoding) = match self.zstd.compress_to_buffer(content, &mut self.compressed) {
            Ok(length) if length < content.len() => (self.compressed.as_slice(), ZSTD),
            _ => (content, RAW),
        };
        let mut blob = Vec::with_capacity(payload.len() + TRAILER);
        blob.extend_from_slice(payload);
        blob.push(encoding);
        self.keys.seal(id, blob)
    }
}

pub(crate) struct Decoder<'a> {
    keys: &'a Keys,
    zstd: Decompressor<'static>,
}

impl<'a> Decoder<'a> {
    pub(crate) fn new(keys: &'a Keys) -> Result<Self> {
        let zstd = Decompressor::new().map_err(Error::local)?;
        Ok(Self { keys, zstd })
    }

    /// Returns the content of a blob, or `None` unless it matches the ID.
    pub(crate) fn decode(&mut self, id: &BlobId, stored: &[u8]) -> Option<Vec<u8>> {
        let mut payload = self.keys.open(id, stored.to_vec())?;
        let content = match payload.pop()? {
            RAW => payload,
            ZSTD => {
                let mut content = Vec::with_capacity(MAX_CONTENT);
                self.zstd.decompress_to_buffer(&payload, &mut content).ok()?;
                content
            }
            _ => return None,
        };
        (self.keys.id(&content) == *id).then_some(content)
    }
}
