//! The source side of a snapshot rebuild (S6): answers to requests for the digests and data of a snapshot replica.
//!
//! These functions block on the disk. The replica server calls them on threads of their own.

use std::path::Path;
use std::sync::Arc;

use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::Digest;
use stor_replication::wire::{DIGEST, Kind, Status};

use crate::snapshot::reader::Content;

/// Bytes asked about at once: what a thread has in memory.
pub(crate) const MOST_BYTES: u64 = 4 << 20;

/// The result of a request that succeeded.
#[derive(Debug)]
pub(crate) enum Answer {
    Opened(Arc<Content>),
    Bytes(Vec<u8>),
}

/// Opens a snapshot replica for reading.
pub(crate) fn open(path: &Path) -> Result<Answer, Status> {
    match Content::open(path) {
        Ok(content) => Ok(Answer::Opened(Arc::new(content))),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "a copy of a snapshot can't be read");
            Err(Status::SnapshotFailed)
        }
    }
}

/// Reads what is asked for.
pub(crate) fn look(content: &Content, kind: Kind, range: ByteRange) -> Result<Answer, Status> {
    let found = match kind {
        Kind::CopyDigests => content.digests(range).map(|digests| encode(&digests)),
        _ => content.read(range),
    };
    found.map(Answer::Bytes).map_err(|error| {
        tracing::warn!(%error, offset = range.offset, "a copy of a snapshot can't be read");
        Status::MediaError
    })
}

/// As on the wire.
fn encode(digests: &[Digest]) -> Vec<u8> {
    let bytes = |digest: &Digest| match digest {
        Digest::Zero => [0; DIGEST],
        Digest::Of(bytes) => *bytes,
    };
    digests.iter().flat_map(bytes).collect()
}

/// From the wire.
pub(super) fn decode(bytes: &[u8]) -> Vec<Digest> {
    let one = |bytes: &[u8; DIGEST]| match bytes {
        [0, rest @ ..] if rest.iter().all(|byte| *byte == 0) => Digest::Zero,
        bytes => Digest::Of(*bytes),
    };
    let (chunks, _) = bytes.as_chunks::<DIGEST>();
    chunks.iter().map(one).collect()
}
