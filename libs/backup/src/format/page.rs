//! Map pages: the chunks of 64 MiB of a volume.

use std::collections::BTreeMap;

use bytes::BufMut as _;

use super::binary::{Reader, Writer};
use super::blob::Address;
use super::{BlobId, CHUNK_SIZE, PAGE_SPAN};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Chunk {
    pub(crate) id: BlobId,
    pub(crate) address: Address,
}

/// The chunks that are not all zeroes, by their offset in the volume.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct Page(pub(crate) BTreeMap<u64, Chunk>);

impl Page {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::new(self.0.values().map(|chunk| chunk.address.pack));
        for (offset, chunk) in &self.0 {
            writer.bytes.put_u16_le((offset % PAGE_SPAN / CHUNK_SIZE) as u16);
            writer.bytes.put_slice(&chunk.id);
            writer.address(chunk.address);
        }
        writer.bytes
    }

    /// Decodes the page that begins at the volume offset `start`.
    pub(crate) fn decode(start: u64, bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes)?;
        let (mut page, mut next) = (Self::default(), 0);
        while !reader.is_empty() {
            let offset = u64::from(u16::from_le_bytes(reader.array()?)) * CHUNK_SIZE;
            if !(next..PAGE_SPAN).contains(&offset) {
                return None;
            }
            next = offset + 1;
            let (id, address) = (reader.array()?, reader.address()?);
            page.0.insert(start + offset, Chunk { id, address });
        }
        Some(page)
    }
}
