//! The source side of a read of a snapshot from another node (S6): handles requests for the digests and data of a
//! snapshot replica.
//!
//! These functions block on disk I/O. The replica server calls them on separate threads.

use std::io;
use std::sync::{Arc, LazyLock};

use stor_replication::extents::{self, MAX_RANGE};
use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::Digest;
use stor_replication::wire::{DIGEST, Header, Kind, Status, flags};
use stor_satellite_storage::pool::changes::cache::{ChangeMapCache, Query};
use stor_satellite_storage::pool::changes::merge;
use stor_satellite_storage::pool::checked::{Sectors, is_damage};
use stor_satellite_storage::pool::data::ReplicaData;
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;
use stor_satellite_storage::pool::staged::Base;
use stor_satellite_storage::pool::store::ReplicaStore;

/// Maximum length of the range in one request, in bytes. It bounds the memory that a thread uses.
pub const MAX_REQUEST_BYTES: u64 = 4 << 20;

static CHANGE_MAPS: LazyLock<ChangeMapCache> = LazyLock::new(ChangeMapCache::default);

/// The result of a request.
#[derive(Debug)]
pub(crate) enum Response {
    Opened(Arc<ReplicaData>),
    /// A payload.
    Bytes(Vec<u8>),
    /// The range has a damaged sector, or its changes are unknown.
    Damaged,
    /// The end of a hole.
    Offset(u64),
}

/// Opens a snapshot replica for reading.
pub(crate) fn open(store: &ReplicaStore, key: SnapshotReplicaKey) -> Result<Response, Status> {
    let path = store.snapshot_path(key);
    match store.open_snapshot(key) {
        Ok(content) => Ok(Response::Opened(Arc::new(content))),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot open snapshot replica");
            Err(Status::SnapshotFailed)
        }
    }
}

/// Returns whether a request of this kind may name this range.
pub(crate) fn is_valid_range(content: &ReplicaData, kind: Kind, range: ByteRange) -> bool {
    match kind {
        Kind::CopySkipHole => range.is_aligned() && range.offset < content.size,
        Kind::CopyChanges => range.lies_in(content.size) && range.len <= u64::from(MAX_RANGE),
        _ => range.lies_in(content.size) && range.len <= MAX_REQUEST_BYTES,
    }
}

/// Lists the sectors of `range` in which a snapshot replica may differ from `base`.
pub(crate) fn changes(
    store: ReplicaStore,
    snapshot: SnapshotReplicaKey,
    base: Base,
    range: ByteRange,
) -> Response {
    let query = Query {
        store,
        snapshot,
        base: Some(base),
        base_size: 0,
    };
    let map = CHANGE_MAPS.get(&query).ok().filter(|map| map.knows_sharing());
    map.and_then(|map| map.ranges(range).ok())
        .map_or(Response::Damaged, |changed| {
            let sectors = merge(changed.iter().map(|part| part.widened()).collect());
            Response::Bytes(extents::encode_parts(range, &sectors))
        })
}

fn gather(
    content: &ReplicaData,
    range: ByteRange,
    parts: &[ByteRange],
    must_verify: bool,
) -> io::Result<Response> {
    let Some(hash) = content
        .hash_of_checksums(range)
        .or((!must_verify).then_some([0; DIGEST]))
    else {
        return Ok(Response::Damaged);
    };
    let mut bytes = hash.to_vec();
    for part in parts {
        bytes.extend(content.read(*part)?);
    }
    Ok(Response::Bytes(bytes))
}

/// Reads the digests or the data of a range, or skips the hole at its start, depending on the request.
pub(crate) fn read_range(
    content: &ReplicaData,
    request: &Header,
    payload: &[u8],
) -> Result<Response, Status> {
    let (range, must_verify) = (request.range(), request.flags & flags::VERIFIED != 0);
    let result = match request.kind {
        Kind::CopySkipHole => return Ok(Response::Offset(content.skip_hole(range.offset))),
        Kind::CopyGather => match extents::decode_parts(payload, range) {
            Some((parts, _)) if parts.iter().all(|part| part.is_aligned()) => {
                gather(content, range, &parts, must_verify)
            }
            _ => return Err(Status::Invalid),
        },
        Kind::CopyDigests if must_verify && !content.is_confirmed(range) => {
            return Ok(Response::Damaged);
        }
        Kind::CopyDigests => content
            .digests(range)
            .map(|digests| Response::Bytes(encode(&digests))),
        _ => content.inspect(range).map(with_verdicts),
    };
    match result {
        Ok(response) => Ok(response),
        Err(error) if is_damage(&error) => Ok(Response::Damaged),
        Err(error) => {
            tracing::warn!(%error, offset = range.offset, "cannot read snapshot replica");
            Err(Status::MediaError)
        }
    }
}

fn with_verdicts(Sectors { mut data, verdicts }: Sectors) -> Response {
    data.extend(verdicts.iter().map(|verdict| *verdict as u8));
    Response::Bytes(data)
}

/// Encodes digests in the wire format.
fn encode(digests: &[Digest]) -> Vec<u8> {
    let bytes = |digest: &Digest| match digest {
        Digest::Zero => [0; DIGEST],
        Digest::Hash(bytes) => *bytes,
    };
    digests.iter().flat_map(bytes).collect()
}

/// Decodes digests from the wire format.
pub fn decode(bytes: &[u8]) -> Vec<Digest> {
    let decode_one = |bytes: &[u8; DIGEST]| match bytes {
        [0, rest @ ..] if rest.iter().all(|byte| *byte == 0) => Digest::Zero,
        bytes => Digest::Hash(*bytes),
    };
    let (chunks, _) = bytes.as_chunks::<DIGEST>();
    chunks.iter().map(decode_one).collect()
}
