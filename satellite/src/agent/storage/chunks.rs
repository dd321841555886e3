//! The chunks of imports and exports, which the leader relays for its clients.

use std::io;

use stor_api::transfer::{MAX_CHUNK_BYTES, chunk_checksum};
use stor_proto::satellite::{self as proto, ChunkRequest, ChunkResponse};
use stor_replication::ids::ReplicaId;
use stor_replication::range::ByteRange;
use tokio::sync::{Semaphore, mpsc};

use super::Storage;
use crate::desired::snapshots::decode_rebuild;
use crate::desired::{ImportPhase, volume_row};
use crate::snapshot_reader::{Others, SnapshotReader};

/// Limits the chunks in progress, and with them the threads that a hung disk can block. The leader sends fewer,
/// but repeats those that time out.
static PERMITS: Semaphore = Semaphore::const_new(8);

/// Blocking I/O for one chunk. It returns the data that was read and whether some of that is unverified, or the
/// response for its failure.
type Job = Box<dyn FnOnce() -> Result<(Vec<u8>, bool), ChunkResponse> + Send>;

fn failure(error: String, is_transient: bool) -> ChunkResponse {
    ChunkResponse {
        error,
        is_transient,
        ..ChunkResponse::default()
    }
}

impl Storage {
    /// Writes or reads a chunk on a blocking thread and sends the response, unless the session has closed.
    pub(in crate::agent) fn serve_chunk(
        &self,
        request: ChunkRequest,
        responses: mpsc::Sender<ChunkResponse>,
    ) {
        let id = request.id;
        let message = move |response| ChunkResponse { id, ..response };
        let admitted = PERMITS
            .try_acquire()
            .map_err(|_| "the node's disks are busy".to_owned());
        let job = if request.snapshot_id.is_empty() {
            self.write_job(request)
        } else {
            self.read_job(request)
        };
        match admitted.and_then(|permit| Ok((permit, job?))) {
            // The desired state or the pool may not be ready yet. If the queue is full, the leader times out.
            Err(error) => drop(responses.try_send(message(failure(error, true)))),
            Ok((permit, job)) => drop(tokio::task::spawn_blocking(move || {
                let response = match job() {
                    Ok((data, unverified)) => ChunkResponse {
                        checksum: chunk_checksum(&data).to_vec(),
                        data: data.into(),
                        unverified,
                        ..ChunkResponse::default()
                    },
                    Err(response) => response,
                };
                drop(responses.blocking_send(message(response)));
                drop(permit);
            })),
        }
    }

    fn write_job(&self, request: ChunkRequest) -> Result<Job, String> {
        let volume = volume_row::volume_id(&request.volume_id).map_err(|error| error.to_string())?;
        let key = (volume, ReplicaId(request.replica));
        let wanted = self.desired.replicas.get(&key);
        let wanted = wanted.filter(|wanted| wanted.import == Some(ImportPhase::Receiving));
        let pool = &wanted.ok_or("the replica does not accept data")?.pool;
        let target = self
            .imports
            .writable(key)
            .ok_or_else(|| format!("pool {pool} is not available"))?;
        if request.checksum != chunk_checksum(&request.data) {
            return Err("the data does not match its checksum".to_owned());
        }
        Ok(Box::new(move || {
            target
                .write(request.offset, &request.data)
                .map(|()| (Vec::new(), false))
                .map_err(|error| failure(error, false))
        }))
    }

    fn read_job(&self, request: ChunkRequest) -> Result<Job, String> {
        let (query, size) = self.query_of(&proto::FindChangedBlocks {
            volume_id: request.volume_id,
            snapshot_id: request.snapshot_id,
            replica: request.replica,
            ..Default::default()
        })?;
        let (offset, length) = (request.offset, request.length);
        let spec = request
            .others
            .map(decode_rebuild)
            .transpose()
            .map_err(|error| error.to_string())?;
        let peers = self.server.as_ref().ok_or("the node serves no replicas")?.peers();
        let others = Others::new(peers, spec.as_ref());
        let checksums = self
            .desired
            .snapshot_replicas
            .get(&query.snapshot)
            .is_some_and(|one| one.checksums);
        Ok(Box::new(move || {
            let range = ByteRange::new(offset, length);
            if length > MAX_CHUNK_BYTES as u64 || !range.lies_in(size) {
                return Err(failure(
                    format!("invalid chunk of {length} bytes at offset {offset}"),
                    false,
                ));
            }
            let path = query.store.snapshot_path(query.snapshot);
            let content = query
                .store
                .open_snapshot(query.snapshot)
                .and_then(|own| SnapshotReader::new(query.snapshot, Some(own), others, checksums).read(range))
                .map_err(|error| {
                    failure(
                        format!("cannot read {}: {error}", path.display()),
                        error.kind() == io::ErrorKind::TimedOut,
                    )
                })?;
            let may_pass = content.failure.is_some();
            content.into_usable().map_err(|error| ChunkResponse {
                source_damaged: true,
                ..failure(error.to_string(), may_pass)
            })
        }))
    }
}
