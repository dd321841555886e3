//! The blocking part of a backup: reading, hashing, compressing and encrypting chunks.

use std::io;

use bytes::Bytes;

use crate::data::Source;
use crate::error::{Error, Result};
use crate::format::blob::Encoder;
use crate::format::{BlobId, CHUNK_BYTES, CHUNK_SIZE, chunk_length};
use crate::volume::Volume;

static ZEROES: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];

/// A chunk to read.
#[derive(Clone, Copy)]
pub(super) struct Request {
    pub(super) offset: u64,
    /// The ID of the chunk that the map has at this offset, unless it must be stored again.
    pub(super) reusable: Option<BlobId>,
}

pub(super) enum Content {
    Zeroes,
    Unchanged,
    Blob(BlobId, Bytes),
}

/// Reads chunks of a volume of `size` bytes. Adjacent chunks are read together.
pub(super) fn read(
    volume: &Volume,
    source: &dyn Source,
    size: u64,
    requests: &[Request],
) -> Result<Vec<(u64, Content)>> {
    let mut encoder = Encoder::new(&volume.keys)?;
    let mut contents = Vec::with_capacity(requests.len());
    for run in requests.chunk_by(|left, right| left.offset + CHUNK_SIZE == right.offset) {
        volume.progress().step()?;
        let start = run.first().map_or(0, |request| request.offset);
        let length = run.iter().map(|request| chunk_length(request.offset, size)).sum();
        let failed =
            |reason: String| Error::local(format!("cannot read the snapshot at offset {start}: {reason}"));
        let data = source
            .read_at(start, length)
            .map_err(|error| match error.kind() {
                // The source names the sector and the remedy, and the local disk may be fine.
                io::ErrorKind::InvalidData => Error::local(error).with_remedy(""),
                _ => failed(error.to_string()),
            })?;
        if data.len() != length {
            return Err(failed(format!("got {} of {length} bytes", data.len())));
        }
        for (request, chunk) in run.iter().zip(data.chunks(CHUNK_BYTES)) {
            let content = match (!ZEROES.starts_with(chunk)).then(|| volume.keys.id(chunk)) {
                None => Content::Zeroes,
                Some(id) if Some(id) == request.reusable => Content::Unchanged,
                Some(id) => Content::Blob(id, encoder.encode(&id, chunk)?.into()),
            };
            contents.push((request.offset, content));
        }
    }
    Ok(contents)
}
