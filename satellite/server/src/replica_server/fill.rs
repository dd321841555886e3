//! The interface between the replicas that fill and the agent's jobs that fetch for them.
//!
//! A job gets the blocks for which requests wait, and the requests of the jobs on other nodes. It gives pieces to the
//! replica's data thread. Nothing here blocks, and the job limits what it has under way.

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use stor_host::lock;
use stor_replication::bitmap::Bitmap;
use stor_replication::body::Body;
use stor_replication::ids::{ConnId, VolumeId};
use stor_replication::metadata_format::Source;
use stor_replication::replica::{Content, DiskError, Event, Piece};
use stor_replication::wire::{Header, Status};
use stor_satellite_network::payload::Data;

use super::Server;
use super::event_loop::{Key, Loop, Slot};
use super::listener::Listener;
use super::shared::Shared;

/// The receiver of one answer. It gets `None` if the question is dropped.
pub struct Reply<T>(Option<Box<dyn FnOnce(Option<T>) + Send>>);

impl<T> Reply<T> {
    /// `receive` must not block.
    pub fn new(receive: impl FnOnce(Option<T>) + Send + 'static) -> Self {
        Self(Some(Box::new(receive)))
    }

    /// Gives the answer.
    pub fn send(mut self, answer: T) {
        if let Some(receive) = self.0.take() {
            receive(Some(answer));
        }
    }
}

impl<T> Drop for Reply<T> {
    fn drop(&mut self) {
        if let Some(receive) = self.0.take() {
            receive(None);
        }
    }
}

impl<T> fmt::Debug for Reply<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reply")
    }
}

/// The job that fetches for this node's replica of a volume. Its methods must not block.
pub trait Fetcher: Send + Sync + fmt::Debug {
    /// A request waits for these blocks. The call is repeated until they have arrived.
    fn fetch(&self, blocks: Range<u64>);

    /// Answers the job on `node`. Dropping `reply` closes the connection.
    fn answer(&self, node: &str, request: &[u8], reply: Reply<Vec<u8>>);
}

/// How far a served replica has filled.
#[derive(Debug)]
pub enum FillState {
    /// It lacks these blocks of this source.
    Filling(Source, Bitmap),
    /// It is an ordinary replica.
    Full,
}

/// What a job asks of a data thread.
#[derive(Debug)]
pub(super) enum FillRequest {
    State(Reply<FillState>),
    Store {
        piece: Piece<Bytes>,
        is_background: bool,
        reply: Reply<Result<(), DiskError>>,
    },
}

/// The pieces that a replica is writing, by their numbers.
#[derive(Debug, Default)]
pub(super) struct Pieces {
    next: u64,
    replies: HashMap<u64, Reply<Result<(), DiskError>>>,
}

impl Pieces {
    pub(super) fn done(&mut self, id: u64, result: Result<(), DiskError>) {
        if let Some(reply) = self.replies.remove(&id) {
            reply.send(result);
        }
    }
}

/// A job's handle on its replica. A question is dropped unless the replica is being served.
#[derive(Debug)]
pub struct FillTarget {
    shared: Arc<Shared>,
    key: Key,
}

impl FillTarget {
    /// Asks what the replica lacks.
    pub fn state(&self, reply: Reply<FillState>) {
        self.post(FillRequest::State(reply));
    }

    /// Gives the replica a piece. The answer comes when it is written, which is before it is durable.
    pub fn store(&self, piece: Piece<Bytes>, is_background: bool, reply: Reply<Result<(), DiskError>>) {
        self.post(FillRequest::Store {
            piece,
            is_background,
            reply,
        });
    }

    fn post(&self, request: FillRequest) {
        if let Some(thread) = self.shared.thread_of(self.key.0) {
            thread.post(|inbox| inbox.fills.push((self.key, request)));
        }
    }
}

impl Server {
    /// The handle on a replica, which need not exist yet.
    pub fn fill_target(&self, key: Key) -> FillTarget {
        let shared = Arc::clone(&self.shared);
        FillTarget { shared, key }
    }

    /// Sets the jobs that fetch for this node's replicas.
    pub fn set_fetchers(&self, fetchers: HashMap<VolumeId, Arc<dyn Fetcher>>) {
        *lock(&self.shared.fetchers) = fetchers;
    }
}

impl Shared {
    pub(super) fn fetcher(&self, volume: VolumeId) -> Option<Arc<dyn Fetcher>> {
        lock(&self.fetchers).get(&volume).cloned()
    }
}

impl Loop<'_> {
    pub(super) fn fill_request(&mut self, key: Key, request: FillRequest) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        match request {
            _ if served.closing => {}
            FillRequest::State(reply) => {
                let filling = served
                    .core()
                    .superblock()
                    .source
                    .zip(served.core().missing_blocks());
                reply.send(filling.map_or(FillState::Full, |(source, missing)| {
                    FillState::Filling(source, missing.clone())
                }));
            }
            FillRequest::Store {
                piece: Piece { range, content },
                is_background,
                reply,
            } => {
                let content = match content {
                    Content::Data(bytes) => {
                        Content::Data(Data::unchecked(self.pool.copy_of(&bytes).into(), 0..bytes.len()))
                    }
                    Content::Hole => Content::Hole,
                    Content::Damaged => Content::Damaged,
                    Content::Unobtainable => Content::Unobtainable,
                };
                served.pieces.next += 1;
                let (id, piece) = (served.pieces.next, Piece { range, content });
                served.pieces.replies.insert(id, reply);
                self.step(
                    key,
                    Event::Fetched {
                        id,
                        piece,
                        is_background,
                    },
                );
            }
        }
    }
}

/// A job's answer to another node, or `None` to close the connection.
pub(super) type PeerAnswer = (ConnId, Header, Option<Vec<u8>>);

impl Listener<'_> {
    /// Passes the request of another node to the job of its volume.
    pub(super) fn fill_request(&mut self, conn: ConnId, header: Header, body: &Body<Data>) {
        let is_next = !header.is_reply() && self.awaiting_jobs.insert(conn);
        let Some(fetcher) = self.shared.fetcher(header.volume).filter(|_| is_next) else {
            return self.drop_conn(conn, "no job answers this request");
        };
        let (answers, waker) = (Arc::clone(&self.job_answers), self.reactor.waker());
        let reply = Reply::new(move |answer| {
            lock(&answers).push((conn, header, answer));
            waker.wake();
        });
        fetcher.answer(self.conns.node_of(conn), body.bytes(), reply);
    }

    pub(super) fn send_job_answers(&mut self) {
        let answers = std::mem::take(&mut *lock(&self.job_answers));
        for (conn, header, answer) in answers {
            self.awaiting_jobs.remove(&conn);
            match answer {
                Some(answer) => self.push(conn, &header.reply(Status::Ok), Body::Bytes(answer)),
                None => self.drop_conn(conn, "the job has refused the request"),
            }
        }
    }
}
