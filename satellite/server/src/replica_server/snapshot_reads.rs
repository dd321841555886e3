//! Serving of snapshot replicas to other satellites (S6).
//!
//! A connection that opens a snapshot replica is dedicated to it. It sends one request at a time, and a
//! separate thread handles each request. The volume's replica and its state machine are not involved, and
//! that replica may no longer exist.

use std::collections::BTreeMap;
use std::sync::Arc;

use stor_replication::body::Body;
use stor_replication::ids::{ConnId, ReplicaId, SnapshotId};
use stor_replication::wire::{Header, Kind, SNAPSHOT_ID, Status, flags};
use stor_satellite_network::payload::Data;
use stor_satellite_storage::pool::data::ReplicaData;
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;
use stor_satellite_storage::pool::staged::Base;
use stor_satellite_storage::pool::store::ReplicaStore;
use uuid::Uuid;

use super::listener::Listener;
use crate::rebuild_source::{Response, changes, is_valid_range, open, read_range};

/// Maximum number of snapshot replicas that are read concurrently. A rejected client retries later.
const MAX_READERS: usize = 32;
/// Stack size of a read thread.
const STACK_SIZE: usize = 256 << 10;

/// The snapshot replica that a connection has open.
#[derive(Debug)]
pub(super) struct Reader {
    key: SnapshotReplicaKey,
    content: Option<Arc<ReplicaData>>,
    busy: bool,
}

/// The result of a read thread.
#[derive(Debug)]
pub(super) struct ReadDone {
    conn: ConnId,
    header: Header,
    response: Result<Response, Status>,
}

/// Whether a message is a snapshot read request.
pub(super) fn is_snapshot_read(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::OpenCopy
            | Kind::CopyDigests
            | Kind::CopySkipHole
            | Kind::CopyInspect
            | Kind::CopyChanges
            | Kind::CopyGather
    )
}

impl Listener<'_> {
    /// Replaces the set of readable snapshot replicas, and disconnects the readers of any others.
    pub(super) fn set_readable_snapshots(&mut self, snapshots: BTreeMap<SnapshotReplicaKey, ReplicaStore>) {
        self.readable_snapshots = snapshots;
        let revoked: Vec<ConnId> = self
            .readers
            .iter()
            .filter(|(_, reader)| !self.readable_snapshots.contains_key(&reader.key))
            .map(|(conn, _)| *conn)
            .collect();
        for conn in revoked {
            self.drop_conn(conn, "the snapshot replica is being removed");
        }
    }

    /// Handles a snapshot read request.
    pub(super) fn snapshot_request(&mut self, conn: ConnId, header: Header, body: &Body<Data>) {
        if header.kind == Kind::OpenCopy {
            return self.open_snapshot(conn, header, body.bytes());
        }
        let Some(reader) = self.readers.get_mut(&conn) else {
            return self.push(conn, &header.reply(Status::NotOpen), Body::None);
        };
        let Some(content) = reader.content.clone().filter(|_| !reader.busy) else {
            return self.drop_conn(conn, "request received before the previous response was sent");
        };
        let range = header.range();
        if !is_valid_range(&content, header.kind, range) {
            return self.push(conn, &header.reply(Status::Invalid), Body::None);
        }
        reader.busy = true;
        let (key, payload) = (reader.key, body.bytes().to_vec());
        if header.kind != Kind::CopyChanges {
            return self.spawn_snapshot_read(conn, header, move || read_range(&content, &header, &payload));
        }
        let base = self.base_of(key, &payload);
        self.spawn_snapshot_read(conn, header, move || {
            Ok(base.map_or(Response::Damaged, |(store, base)| {
                changes(store, key, base, range)
            }))
        });
    }

    /// The base that a request names, if it is in the pool of the snapshot replica `key`.
    fn base_of(&self, key: SnapshotReplicaKey, id: &[u8]) -> Option<(ReplicaStore, Base)> {
        let (store, id) = (self.readable_snapshots.get(&key)?, Uuid::from_slice(id).ok()?);
        if id.is_nil() {
            return Some((store.clone(), Base::Replica(key.0, key.2)));
        }
        let [first, last] = [0, u32::MAX].map(|replica| (key.0, SnapshotId(id), ReplicaId(replica)));
        let (base, _) = self
            .readable_snapshots
            .range(first..=last)
            .find(|(_, other)| *other == store)?;
        Some((store.clone(), Base::Snapshot(*base)))
    }

    //= docs/dev/replication.md#R14
    fn open_snapshot(&mut self, conn: ConnId, header: Header, payload: &[u8]) {
        let Some((id, token)) = payload.split_first_chunk::<{ SNAPSHOT_ID as usize }>() else {
            return self.push(conn, &header.reply(Status::Invalid), Body::None);
        };
        let snapshot = SnapshotId(Uuid::from_bytes(*id));
        let node = self.conns.node_of(conn);
        let checked = self.shared.authorizer().check_snapshot(node, snapshot, token);
        if let Err(reason) = checked {
            return self.reject(conn, &header, reason);
        }
        if self.readers.contains_key(&conn) {
            return self.drop_conn(conn, "the connection already has a snapshot open");
        }
        if self.readers.len() + self.reads_abandoned >= MAX_READERS {
            return self.drop_conn(conn, "too many concurrent snapshot readers");
        }
        let key = (header.volume, snapshot, header.replica);
        let Some(store) = self.readable_snapshots.get(&key).cloned() else {
            return self.push(conn, &header.reply(Status::SnapshotUnknown), Body::None);
        };
        tracing::debug!(volume = %key.0, snapshot = %key.1, replica = %key.2, "opening a snapshot replica for reading");
        let reader = Reader {
            key,
            content: None,
            busy: true,
        };
        self.readers.insert(conn, reader);
        self.spawn_snapshot_read(conn, header, move || open(&store, key));
    }

    fn spawn_snapshot_read(
        &mut self,
        conn: ConnId,
        header: Header,
        work: impl FnOnce() -> Result<Response, Status> + Send + 'static,
    ) {
        let (sender, waker) = (self.reads.0.clone(), self.reactor.waker());
        let thread = std::thread::Builder::new()
            .name("read-copy".to_owned())
            .stack_size(STACK_SIZE)
            .spawn(move || {
                let response = work();
                // The receiver lives as long as the process.
                drop(sender.send(ReadDone {
                    conn,
                    header,
                    response,
                }));
                waker.wake();
            });
        if let Err(error) = thread {
            tracing::warn!(%error, "cannot start a thread to read a snapshot replica");
            self.readers.remove(&conn);
            self.drop_conn(conn, "cannot start a read thread");
        }
    }

    /// Removes the reader of a closed connection. A running read continues, possibly for a long time on a
    /// failing disk, and counts against the limit until it finishes.
    pub(super) fn forget_reader(&mut self, conn: ConnId) {
        let reader = self.readers.remove(&conn);
        self.reads_abandoned += usize::from(reader.is_some_and(|reader| reader.busy));
    }

    /// Sends the responses for finished reads.
    pub(super) fn process_snapshot_reads(&mut self) {
        while let Ok(done) = self.reads.1.try_recv() {
            let ReadDone {
                conn,
                mut header,
                response,
            } = done;
            let Some(reader) = self.readers.get_mut(&conn) else {
                self.reads_abandoned = self.reads_abandoned.saturating_sub(1);
                continue;
            };
            reader.busy = false;
            match response {
                Ok(Response::Opened(content)) => {
                    let offset = content.size;
                    reader.content = Some(content);
                    let header = Header {
                        offset,
                        ..header.reply(Status::Ok)
                    };
                    self.push(conn, &header, Body::None);
                }
                Ok(Response::Offset(offset)) => {
                    let header = Header {
                        offset,
                        ..header.reply(Status::Ok)
                    };
                    self.push(conn, &header, Body::None);
                }
                Ok(Response::Damaged) => {
                    header.flags |= flags::DAMAGED;
                    self.push(conn, &header.reply(Status::MediaError), Body::None);
                }
                Ok(Response::Bytes(bytes)) => {
                    self.push(conn, &header.reply(Status::Ok), Body::Bytes(bytes));
                }
                Err(status) => self.push(conn, &header.reply(status), Body::None),
            }
        }
    }
}
