//! The event loop of the data thread, which serves all replicas of the node. One reactor handles every
//! connection and file.
//!
//! The loop works in batches: `completions → state machines → operations and responses → submit`. Files are
//! created, opened and first read on separate threads, so a failing disk stalls only its own replicas.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use stor_attach_token::VerifiedToken;
use stor_device::{BackendChoice, BufPool, Completion, Fd, Outcome, Reactor, ReactorError, Waker, clock};
use stor_host::log_limit::LogLimiter;
use stor_replication::authorization::AttachTokenRejection;
use stor_replication::body::Body;
use stor_replication::ids::{ConnId, ReplicaId, VolumeId};
use stor_replication::replica::Event;
use stor_replication::time::Time;
use stor_replication::wire::{Header, Kind, Status, flags};

use super::authorize::Authorizer;
use super::blocking::{FinishedTask, into_retryable, is_no_space};
use super::free_space::SpaceChecks;
use super::handshake::Handshakes;
use super::open::{Files, OpenError};
use super::relay::Relay;
use super::reopen::Backoff;
use super::replica::{Effects, Served, Tokens, Work};
use super::report::change_key;
use super::snapshot_reads::{ReadDone, Reader, is_snapshot_read};
use super::{ReplicaSpec, ReplicaState, Shared};
use crate::channel::Channel;
use crate::desired::snapshots::SnapshotReplicaKey;
use crate::payload::Data;
use crate::peer_tls::Peers;
use crate::snapshot::create::RestoreProgress;

/// Bytes of unused buffers to keep: enough for a busy replica, and little overhead for an idle node.
const MAX_IDLE_BUFFER_BYTES: usize = 4 << 20;
/// Capacity of each result channel. A worker thread blocks while its channel is full.
const RESULT_QUEUE_CAPACITY: usize = 64;
/// Maximum number of concurrent connections. An engine needs one per replica that it uses.
const MAX_CONNECTIONS: usize = 8192;
/// Delay before accepting again after an accept failed.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time that the thread waits for events.
const MAX_WAIT: Duration = Duration::from_secs(10);

pub(super) type Key = (VolumeId, ReplicaId);
/// The result of creating or opening a replica's files.
pub(super) type OpenResult = (Key, (PathBuf, bool), Result<Files, OpenError>);

const ACCEPT: u64 = 1 << 56;
pub(super) const RECV: u64 = 2 << 56;
pub(super) const SEND: u64 = 3 << 56;
const WORK: u64 = 4 << 56;
const KIND: u64 = 0xff << 56;

pub(super) struct Conn {
    pub(super) channel: Channel,
    key: Option<Key>,
    /// Whether a token was already rejected on this connection. A second rejection closes it.
    rejected: bool,
}

impl Conn {
    pub(super) fn new(channel: Channel) -> Self {
        Self {
            channel,
            key: None,
            rejected: false,
        }
    }
}

/// The lifecycle state of a replica.
pub(super) enum Slot {
    /// The files are being created or opened. Holds the progress of a restore from a snapshot.
    Opening(Arc<RestoreProgress>),
    /// Served, or being closed.
    Served(Box<Served>),
    /// Not usable; retried later.
    Failed { state: ReplicaState, retry_at: Time },
}

/// In-flight reactor operations, indexed by token.
#[derive(Default)]
pub(super) struct Pending {
    next: u64,
    work: HashMap<u64, (Key, Work)>,
}

pub(super) struct ForReplica<'a>(pub(super) &'a mut Pending, pub(super) Key);

impl Tokens for ForReplica<'_> {
    fn token(&mut self, work: Work) -> u64 {
        let token = WORK | self.0.next;
        self.0.next = (self.0.next + 1) & !KIND;
        self.0.work.insert(token, (self.1, work));
        token
    }
}

pub(super) struct Loop<'a> {
    pub(super) reactor: Reactor,
    pub(super) pool: BufPool,
    pub(super) shared: &'a Mutex<Shared>,
    listener: Fd,
    pub(super) conns: HashMap<ConnId, Conn>,
    next_conn: u64,
    pub(super) wanted: HashMap<Key, ReplicaSpec>,
    pub(super) slots: HashMap<Key, Slot>,
    pub(super) pending: Pending,
    pub(super) authorizer: Authorizer,
    pub(super) handshakes: Handshakes,
    /// Deadlines of the state machines. Entries may be stale, because an extra tick is harmless.
    pub(super) due: BTreeSet<(Time, Key)>,
    pub(super) open_results: (SyncSender<OpenResult>, Receiver<OpenResult>),
    /// Channel for the results of blocking tasks.
    pub(super) task_results: (SyncSender<FinishedTask>, Receiver<FinishedTask>),
    /// The snapshot replicas that other nodes may read. The next two fields hold their readers and the read
    /// results.
    pub(super) readable_snapshots: BTreeMap<SnapshotReplicaKey, PathBuf>,
    pub(super) readers: HashMap<ConnId, Reader>,
    pub(super) reads: (SyncSender<ReadDone>, Receiver<ReadDone>),
    /// Forwards requests between secondaries and their primary engines.
    pub(super) relay: Relay,
    /// The number of read threads whose connections have closed.
    pub(super) reads_abandoned: usize,
    /// Blocking tasks whose threads could not be started.
    pub(super) unstarted_tasks: Vec<FinishedTask>,
    /// The number of replicas being opened in each pool. Restores from snapshots are counted separately.
    pub(super) opening: HashMap<(PathBuf, bool), usize>,
    /// Connections with pending output.
    to_flush: Vec<ConnId>,
    /// The result of the last failed attempt for each replica that cannot be served.
    pub(super) last_errors: HashMap<Key, ReplicaState>,
    /// Retry backoff for replicas whose disks failed.
    pub(super) backoff: Backoff,
    pub(super) space_checks: SpaceChecks,
    /// The number of connections that are bound to a replica.
    pub(super) sessions: usize,
    /// Rate limit for log messages about connections that could not be accepted or did not authenticate.
    pub(super) rejection_log: LogLimiter,
    /// When to retry after a failed accept.
    accept_at: Option<Time>,
    pub(super) changed: bool,
}

/// The main function of the data thread.
pub(super) fn run(
    listener: TcpListener,
    shared: &Mutex<Shared>,
    peers: Peers,
    ready: &SyncSender<Result<(Waker, &'static str), ReactorError>>,
) {
    stor_device::process::become_io_flusher();
    let mut reactor = match Reactor::new(BackendChoice::Auto) {
        Ok(reactor) => reactor,
        // The thread's creator waits for this result. If the receiver was dropped, the satellite is exiting.
        Err(error) => return drop(ready.send(Err(error))),
    };
    let listener = match reactor.register(listener.into()) {
        Ok(listener) => listener,
        Err(error) => return drop(ready.send(Err(ReactorError::SetUpEpoll(error)))),
    };
    if ready.send(Ok((reactor.waker(), reactor.backend()))).is_err() {
        return;
    }
    let mut server = Loop::new(reactor, listener, shared, peers);
    let mut completions = Vec::new();
    loop {
        server.run_once(&mut completions);
    }
}

impl<'a> Loop<'a> {
    pub(super) fn new(mut reactor: Reactor, listener: Fd, shared: &'a Mutex<Shared>, peers: Peers) -> Self {
        reactor.accept(listener, ACCEPT);
        Self {
            reactor,
            pool: BufPool::with_limit(MAX_IDLE_BUFFER_BYTES),
            shared,
            listener,
            conns: HashMap::new(),
            next_conn: 1,
            wanted: HashMap::new(),
            slots: HashMap::new(),
            pending: Pending::default(),
            authorizer: Authorizer::new(),
            handshakes: Handshakes::new(peers),
            due: BTreeSet::new(),
            open_results: sync_channel(RESULT_QUEUE_CAPACITY),
            task_results: sync_channel(RESULT_QUEUE_CAPACITY),
            readable_snapshots: BTreeMap::new(),
            readers: HashMap::new(),
            reads: sync_channel(RESULT_QUEUE_CAPACITY),
            relay: Relay::default(),
            reads_abandoned: 0,
            unstarted_tasks: Vec::new(),
            opening: HashMap::new(),
            to_flush: Vec::new(),
            last_errors: HashMap::new(),
            backoff: Backoff::default(),
            space_checks: SpaceChecks::default(),
            sessions: 0,
            rejection_log: LogLimiter::default(),
            accept_at: None,
            changed: false,
        }
    }
}

impl Loop<'_> {
    /// Runs one iteration: waits for events and processes them. `completions` is a reusable buffer.
    pub(super) fn run_once(&mut self, completions: &mut Vec<Completion>) {
        let next = self
            .due
            .first()
            .map(|(due, _)| *due)
            .into_iter()
            .chain(self.accept_at)
            .chain(self.handshakes.due())
            .min();
        let timeout = next.map_or(MAX_WAIT, |due| due.since(now())).min(MAX_WAIT);
        if let Err(error) = self.reactor.wait(Some(timeout), completions) {
            tracing::error!(%error, "the data thread cannot wait for I/O events");
            std::thread::sleep(Duration::from_millis(100));
        }
        for completion in completions.drain(..) {
            self.complete(completion);
        }
        for (conn, completion) in self.handshakes.next_batch(!self.pending.work.is_empty()) {
            self.received(conn, completion);
        }
        self.tick();
        self.apply_desired_state();
        self.process_open_results();
        self.start_opens();
        self.process_finished_tasks();
        self.process_snapshot_reads();
        for conn in std::mem::take(&mut self.to_flush) {
            let flushed = self
                .conns
                .get_mut(&conn)
                .map(|conn| conn.channel.flush(&mut self.reactor, &self.pool));
            if let Some(Err(error)) = flushed {
                self.drop_conn(conn, &error.to_string());
            }
        }
        self.publish();
    }

    fn complete(&mut self, completion: Completion) {
        let id = completion.token & !KIND;
        match completion.token & KIND {
            ACCEPT => self.accepted(completion),
            RECV if self.handshakes.is_waiting(ConnId(id)) => self.handshakes.enqueue(ConnId(id), completion),
            RECV => self.received(ConnId(id), completion),
            SEND => {
                let Some(conn) = self.conns.get_mut(&ConnId(id)) else {
                    return;
                };
                if let Err(error) = conn.channel.sent(completion, &mut self.reactor, &self.pool) {
                    self.drop_conn(ConnId(id), &error.to_string());
                } else if self.relay.is_closing(ConnId(id)) {
                    self.close_if_flushed(ConnId(id));
                }
            }
            WORK => {
                let Some((key, work)) = self.pending.work.remove(&completion.token) else {
                    return;
                };
                let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
                    return;
                };
                let mut tokens = ForReplica(&mut self.pending, key);
                let (reactor, pool) = (&mut self.reactor, &self.pool);
                if let Some(event) = served.completed(now(), work, completion, reactor, pool, &mut tokens) {
                    let full = is_no_space(&event);
                    let flush = matches!(work, Work::Sync { flush: true, .. });
                    if full && !flush && self.can_reclaim_space(key) {
                        // Sacrifice the snapshot, so that the replica stays in the in-sync set.
                        self.reclaim_space(key);
                        self.step(key, into_retryable(event));
                    } else {
                        self.step(key, event);
                        if full {
                            self.reclaim_space(key);
                        }
                    }
                }
                self.advance_cow(key);
                self.close_when_idle(key);
            }
            _ => {}
        }
    }

    fn accepted(&mut self, completion: Completion) {
        match completion.result {
            Ok(Outcome::Accepted(fd)) if self.conns.len() < MAX_CONNECTIONS => {
                let id = ConnId(self.next_conn);
                self.next_conn += 1;
                if let Err(error) = self.enable_keepalive(fd) {
                    tracing::warn!(%error, "cannot enable TCP keepalive: a peer that loses power will not be detected");
                }
                self.start_handshake(id, fd);
            }
            Ok(Outcome::Accepted(fd)) => {
                if let Some(times) = self.rejection_log.admit(now().0, "too many") {
                    tracing::warn!(
                        limit = MAX_CONNECTIONS,
                        times,
                        "connection rejected: too many connections"
                    );
                }
                self.reactor.close(fd);
            }
            Ok(_) => {}
            Err(error) => {
                // Usually the process is out of file descriptors. Retry later, without blocking I/O.
                if let Some(times) = self.rejection_log.admit(now().0, &error.to_string()) {
                    tracing::warn!(%error, times, "cannot accept a connection");
                }
                self.accept_at = Some(now() + ACCEPT_RETRY_INTERVAL);
                return;
            }
        }
        self.reactor.accept(self.listener, ACCEPT);
    }

    /// Enables TCP keepalive, so that a dead peer is detected in about twenty seconds.
    fn enable_keepalive(&mut self, fd: Fd) -> std::io::Result<()> {
        use rustix::net::sockopt;
        let Some(socket) = self.reactor.descriptor(fd) else {
            return Ok(());
        };
        sockopt::set_socket_keepalive(socket, true)?;
        sockopt::set_tcp_keepidle(socket, Duration::from_secs(10))?;
        sockopt::set_tcp_keepintvl(socket, Duration::from_secs(3))?;
        sockopt::set_tcp_keepcnt(socket, 3)?;
        sockopt::set_tcp_user_timeout(socket, 20_000)?;
        Ok(())
    }

    fn received(&mut self, id: ConnId, completion: Completion) {
        let Some(conn) = self.conns.get_mut(&id) else {
            return;
        };
        let mut messages = Vec::new();
        let received = conn
            .channel
            .received(completion, &mut self.reactor, &self.pool, &mut messages);
        if conn.channel.has_more() {
            self.to_flush.push(id);
        }
        if conn.channel.peer().is_some() {
            self.handshakes.forget(id);
        }
        for (header, body) in messages {
            self.request(id, header, body);
        }
        if let Err(error) = received {
            self.log_auth_failure(id, &error);
            self.drop_conn(id, &error.to_string());
        }
    }

    /// The name of the peer node of a connection.
    pub(super) fn node_of(&self, id: ConnId) -> &str {
        let conn = self.conns.get(&id);
        conn.and_then(|conn| conn.channel.peer()).unwrap_or_default()
    }

    /// Routes a request to the replica that it names. An Open binds the connection to that replica.
    fn request(&mut self, id: ConnId, header: Header, body: Body<Data>) {
        if is_snapshot_read(header.kind) {
            return self.snapshot_request(id, header, &body);
        }
        if self.readers.contains_key(&id) {
            return self.drop_conn(id, "unexpected request on a snapshot connection");
        }
        if self.relay.handles(id, header.kind) {
            return self.relay_message(id, header, body);
        }
        let key = (header.volume, header.replica);
        let Some(conn) = self.conns.get_mut(&id) else {
            return;
        };
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            // The replica is not on this node, or is not open yet. The engine sees an unreachable replica,
            // which has no consequences for the duration of a restart.
            return self.drop_conn(id, "the replica is not served on this node");
        };
        if served.closing {
            return self.drop_conn(id, "the replica is being closed");
        }
        let other = conn.key.is_some_and(|bound| bound != key);
        if other || (conn.key.is_none() && header.kind != Kind::Open) {
            conn.channel.push(&header.reply(Status::NotOpen), Body::None);
            return self.to_flush.push(id);
        }
        if header.kind == Kind::Open {
            let fenced = served.core().superblock().fence;
            let node = conn.channel.peer().unwrap_or_default();
            return match self.authorizer.check(node, &header, body.bytes(), fenced) {
                Ok(granted) => self.open(id, key, header, &granted),
                Err(reason) => self.reject(id, &header, reason),
            };
        }
        self.step(
            key,
            Event::Request {
                conn: id,
                header,
                body,
            },
        );
    }

    /// Handles an Open whose attach token was verified, and binds the connection to the replica.
    fn open(&mut self, id: ConnId, key: Key, header: Header, granted: &VerifiedToken) {
        let (Some(conn), Some(Slot::Served(served))) = (self.conns.get_mut(&id), self.slots.get_mut(&key))
        else {
            return;
        };
        if conn.key.replace(key).is_none() {
            self.sessions += 1;
            self.changed = true;
        }
        served.conns.insert(id);
        let node = granted.claims.node.as_str();
        tracing::debug!(volume = %key.0, replica = %key.1, epoch = %header.view.epoch, node, "an engine is opening the replica");
        let authorised = granted.authorised;
        // A full replica rejects the Open. Its pre-resync clone is created when a later Open succeeds.
        if header.flags & flags::IN_SYNC == 0 && !served.core().is_full() {
            return self.open_for_resync(id, header, authorised);
        }
        self.step(
            key,
            Event::Open {
                conn: id,
                header,
                authorised,
            },
        );
    }

    /// Whether the connection is bound to a replica.
    pub(super) fn is_bound(&self, id: ConnId) -> bool {
        self.conns.get(&id).is_none_or(|conn| conn.key.is_some())
    }

    /// Queues a message.
    pub(super) fn push(&mut self, id: ConnId, header: &Header, body: Body<Data>) {
        if let Some(conn) = self.conns.get_mut(&id) {
            conn.channel.push(header, body);
            self.to_flush.push(id);
        }
    }

    /// Rejects an Open without a valid attach token. No state changes, and the replica's current engine is
    /// not affected.
    pub(super) fn reject(&mut self, id: ConnId, header: &Header, reason: AttachTokenRejection) {
        let peer = self.peer_address(id);
        let Some(conn) = self.conns.get_mut(&id) else {
            return;
        };
        let node = conn.channel.peer().unwrap_or_default();
        self.authorizer.log_rejection(now(), header, reason, (node, peer));
        if std::mem::replace(&mut conn.rejected, true) {
            return self.drop_conn(id, "no valid attach token for the replica");
        }
        conn.channel.push(&header.reject_token(reason), Body::None);
        self.to_flush.push(id);
    }

    pub(super) fn step(&mut self, key: Key, event: Event<Data>) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        let before = change_key(served);
        let mut effects = Effects::default();
        let mut tokens = ForReplica(&mut self.pending, key);
        served.step(
            now(),
            event,
            &mut self.reactor,
            &self.pool,
            &mut tokens,
            &mut effects,
        );
        self.changed |= before != change_key(served);
        let deadline = served.core().deadline();
        if deadline.is_some() && deadline != served.due {
            served.due = deadline;
            self.due.extend(deadline.map(|due| (due, key)));
        }
        self.due.extend(served.cow.write_deadline().map(|due| (due, key)));
        for (conn, header, body) in effects.responses {
            if let Some(to) = self.conns.get_mut(&conn) {
                to.channel.push(&header, body);
                if self.to_flush.last() != Some(&conn) {
                    self.to_flush.push(conn);
                }
            }
        }
        for conn in effects.drop {
            self.drop_conn(conn, "replaced by another connection");
        }
        if effects.check_free_space {
            self.check_free_space(key);
        }
        self.start_range_query(key);
        self.start_snapshot_task(key);
        self.advance_pre_sync(key);
        self.retry_failed_disk(key);
    }

    /// Marks the replica report as changed.
    pub(super) fn mark_changed(&mut self) {
        self.changed = true;
    }

    pub(super) fn drop_conn(&mut self, id: ConnId, reason: &str) {
        let Some(conn) = self.conns.remove(&id) else {
            return;
        };
        tracing::debug!(conn = %id, reason, "closing connection");
        self.handshakes.forget(id);
        self.forget_reader(id);
        self.reactor.close(conn.channel.fd());
        self.remove_endpoint(id);
        if let Some(key) = conn.key {
            self.sessions = self.sessions.saturating_sub(1);
            self.changed = true;
            if let Some(Slot::Served(served)) = self.slots.get_mut(&key) {
                served.conns.remove(&id);
                served.waiting_opens.retain(|(conn, ..)| *conn != id);
            }
            self.step(key, Event::Disconnected { conn: id });
        }
    }

    fn tick(&mut self) {
        let now = now();
        if self.accept_at.take_if(|at| *at <= now).is_some() {
            self.reactor.accept(self.listener, ACCEPT);
        }
        for conn in self.handshakes.timed_out(now) {
            self.drop_conn(conn, "the TLS handshake timed out");
        }
        // A deadline that a step sets in the past is handled in the next iteration, so that I/O runs in
        // between.
        let later = self
            .due
            .split_off(&(now + Duration::from_nanos(1), Key::default()));
        for (_, key) in std::mem::replace(&mut self.due, later) {
            match self.slots.get_mut(&key) {
                Some(Slot::Served(served)) => {
                    served.due = None;
                    self.abort_slow_cow(key);
                    self.step(key, Event::Tick);
                }
                Some(Slot::Failed { retry_at: again, .. }) if *again <= now => {
                    self.slots.remove(&key);
                }
                _ => {}
            }
        }
    }

    pub(super) fn serve_files(&mut self, key: Key, spec: ReplicaSpec, files: Files) -> Result<(), OpenError> {
        let core = stor_replication::replica::Replica::new(*files.metadata, spec.cache, now());
        let register = |source| OpenError::File {
            operation: "use",
            path: spec.data.clone(),
            source,
        };
        let (pre_sync, chunk, metadata_damage) = (files.pre_sync, files.chunk, files.repair);
        let pool = pool_of(&spec);
        let data = self
            .reactor
            .register_in_pool(files.data, &pool)
            .map_err(register)?;
        let meta = self
            .reactor
            .register_in_pool(files.meta, &pool)
            .map_err(register)?;
        let mut served = Served::new(spec, core, (data, meta), chunk, pre_sync);
        served.repair = metadata_damage;
        self.slots.insert(key, Slot::Served(Box::new(served)));
        self.last_errors.remove(&key);
        self.grow_if_wanted(key);
        Ok(())
    }
}

/// The path that identifies the replica's pool.
pub(super) fn pool_of(spec: &ReplicaSpec) -> PathBuf {
    spec.store.location()
}

pub(super) fn now() -> Time {
    Time(clock::boottime())
}
