//! Blocking client that reads a snapshot replica from another node. It uses one connection and sends one
//! request at a time, each with a timeout.

use std::time::Duration;

use stor_replication::checksum::Verdict;
use stor_replication::extents::{decode_parts, encode_parts};
use stor_replication::ids::{OpId, View};
use stor_replication::range::{ByteRange, SECTOR};
use stor_replication::snapshot_rebuild::Digest;
use stor_replication::wire::{DIGEST, Header, Kind, SNAPSHOT_CHANGES, Status, flags};
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_server::rebuild_source::decode;
use stor_satellite_storage::pool::checked::Sectors;
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;
use stor_satellite_storage::pool::staged::Base;

use crate::data_client::DataClient;
use crate::desired::snapshots::RebuildSource;

/// Timeout for sending a request and for receiving its response. The source's disk may be busy with other
/// I/O.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

const DAMAGED: &str = "the snapshot replica is damaged";
const MISMATCH: &str = "the response does not match the request";

/// A connection to one snapshot replica on a source node.
#[derive(Debug)]
pub(super) struct SourceClient {
    connection: DataClient,
    key: SnapshotReplicaKey,
    next_op: u64,
    size: u64,
}

/// Parts of a range of a snapshot.
#[derive(Debug)]
pub(crate) struct Gathered {
    /// The hash of the checksums of the whole range.
    pub(crate) checksums: [u8; DIGEST],
    /// The data of the parts.
    pub(crate) data: Vec<u8>,
}

impl SourceClient {
    /// Connects to `source` and opens its replica of the snapshot that `key` names.
    pub(super) fn open(
        peers: &Peers,
        source: &RebuildSource,
        key: SnapshotReplicaKey,
        token: &[u8],
    ) -> Result<Self, String> {
        let key = (key.0, key.1, source.replica);
        let mut client = Self {
            connection: DataClient::connect(peers, (&source.node, &source.address), RESPONSE_TIMEOUT)?,
            key,
            next_op: 1,
            size: 0,
        };
        let mut payload = key.1.0.as_bytes().to_vec();
        payload.extend(token);
        let (response, _) = client
            .request(Kind::OpenCopy, 0, ByteRange::default(), &payload)?
            .ok_or(DAMAGED)?;
        client.size = response.offset;
        Ok(client)
    }

    /// Returns the size of the source's snapshot replica in bytes.
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Returns the digests of a range, or `None` if it has a damaged sector or, with `must_verify`, an unverified one.
    pub(super) fn digests(
        &mut self,
        range: ByteRange,
        must_verify: bool,
    ) -> Result<Option<Vec<Digest>>, String> {
        let flags = if must_verify { flags::VERIFIED } else { 0 };
        Ok(self
            .request(Kind::CopyDigests, flags, range, &[])?
            .map(|(_, payload)| decode(&payload)))
    }

    /// Returns the parts of a prefix of `range` that may differ from `base`, and the end of that prefix. Returns `None` if
    /// the source cannot tell.
    pub(super) fn changes(
        &mut self,
        base: Base,
        range: ByteRange,
    ) -> Result<Option<(Vec<ByteRange>, u64)>, String> {
        if !self.connection.has(SNAPSHOT_CHANGES) {
            return Ok(None);
        }
        let id = match base {
            Base::Snapshot((_, snapshot, _)) => snapshot.0,
            Base::Replica(..) => uuid::Uuid::nil(),
        };
        let response = self.request(Kind::CopyChanges, 0, range, id.as_bytes())?;
        Ok(response.and_then(|(_, payload)| decode_parts(&payload, range)))
    }

    /// Reads `parts` of `range`. Returns `None` as [`Self::digests`] does.
    pub(super) fn gather(
        &mut self,
        range: ByteRange,
        parts: &[ByteRange],
        must_verify: bool,
    ) -> Result<Option<Gathered>, String> {
        if !self.connection.has(SNAPSHOT_CHANGES) {
            return Ok(None);
        }
        let flags = if must_verify { flags::VERIFIED } else { 0 };
        let Some((_, payload)) = self.request(Kind::CopyGather, flags, range, &encode_parts(range, parts))?
        else {
            return Ok(None);
        };
        match payload.split_first_chunk() {
            Some((checksums, data))
                if data.len() as u64 == parts.iter().map(|part| part.len).sum::<u64>() =>
            {
                Ok(Some(Gathered {
                    checksums: *checksums,
                    data: data.to_vec(),
                }))
            }
            _ => Err(MISMATCH.to_owned()),
        }
    }

    pub(super) fn skip_hole(&mut self, offset: u64) -> Result<u64, String> {
        let response = self.request(Kind::CopySkipHole, 0, ByteRange::new(offset, 0), &[])?;
        Ok(response.ok_or(DAMAGED)?.0.offset)
    }

    /// Reads whole sectors with their verdicts.
    pub(super) fn inspect(&mut self, range: ByteRange) -> Result<Sectors, String> {
        let count = usize::try_from(range.len / SECTOR).map_err(|error| error.to_string())?;
        let (_, mut data) = self.request(Kind::CopyInspect, 0, range, &[])?.ok_or(DAMAGED)?;
        let codes = data.split_off(data.len().saturating_sub(count));
        let verdicts: Option<_> = codes.into_iter().map(Verdict::from_byte).collect();
        Ok(Sectors {
            data,
            verdicts: verdicts.ok_or("the response has an unknown verdict")?,
        })
    }

    /// Returns `None` if the range has a damaged sector.
    fn request(
        &mut self,
        kind: Kind,
        flags: u16,
        range: ByteRange,
        payload: &[u8],
    ) -> Result<Option<(Header, Vec<u8>)>, String> {
        let op = OpId(self.next_op);
        self.next_op += 1;
        let (volume, _, replica) = self.key;
        let header = Header {
            kind,
            flags,
            volume,
            replica,
            view: View::default(),
            op,
            offset: range.offset,
            length: u32::try_from(range.len).map_err(|_| "the requested range is too large".to_owned())?,
            status: Status::Ok,
        };
        let (response, payload) = self
            .connection
            .exchange(&header, payload)
            .map_err(|error| format!("connection error: {error}"))?;
        let expected = (kind, volume, replica, op, true);
        let has_data = kind == Kind::CopyInspect && response.status == Status::Ok;
        if (
            response.kind,
            response.volume,
            response.replica,
            response.op,
            response.is_reply(),
        ) != expected
            || has_data && response.length != header.length
        {
            return Err(MISMATCH.to_owned());
        }
        match response.status {
            Status::Ok => Ok(Some((response, payload))),
            Status::MediaError if response.flags & flags::DAMAGED != 0 => Ok(None),
            Status::SnapshotUnknown => Err("snapshot replica not found".to_owned()),
            Status::NotAuthorised => Err("the source node rejected the attach token".to_owned()),
            other => Err(format!("request rejected: {other:?}")),
        }
    }
}
