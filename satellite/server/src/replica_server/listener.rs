//! The event loop of the listener thread, which accepts and authenticates all data connections.
//!
//! A connection's first request selects its thread. A request for a replica moves the connection to the data
//! thread of that volume. Relay connections and snapshot readers use no replica and stay here, so their limits
//! apply to the whole node. Handshakes never delay replica I/O.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use stor_device::{Buf, BufPool, Completion, Fd, Outcome, Reactor};
use stor_host::lock;
use stor_host::log_limit::LogLimiter;
use stor_replication::authorization::AttachTokenRejection;
use stor_replication::body::Body;
use stor_replication::ids::ConnId;
use stor_replication::time::Time;
use stor_replication::wire::{Header, Kind, Status};
use stor_satellite_network::channel::Messages;
use stor_satellite_network::payload::Data;
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;
use stor_satellite_storage::pool::store::ReplicaStore;

use super::connections::{ACCEPT, Connections, KIND, MAX_CONNECTIONS, RECV, SEND};
use super::event_loop::{RESULT_QUEUE_CAPACITY, now, wait};
use super::fill::PeerAnswer;
use super::handshake::Handshakes;
use super::relay::Relay;
use super::shared::{Handover, Shared};
use super::snapshot_reads::{ReadDone, Reader, is_snapshot_read};

/// The reactor token of the unix socket.
const ACCEPT_LOCAL: u64 = ACCEPT | 1;

/// Delay before accepting again after an accept failed.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of `Echo` requests on a connection: one for each direction. They need no attach token, so
/// they must not be able to fill the send queue.
const MAX_ECHOES: u8 = 2;

/// A listening socket.
struct Acceptor {
    fd: Fd,
    token: u64,
    /// When to retry after a failed accept.
    retry_at: Option<Time>,
}

/// The state of the listener thread.
pub(super) struct Listener<'a> {
    pub(super) reactor: Reactor,
    pub(super) pool: BufPool,
    pub(super) shared: &'a Shared,
    acceptors: Vec<Acceptor>,
    pub(super) conns: Connections,
    next_conn: u64,
    pub(super) handshakes: Handshakes,
    /// The inbox and the unhandled requests of each connection that moves to a data thread once its output is
    /// sent. These connections have no receive in flight.
    leaving: HashMap<ConnId, (Buf, Messages)>,
    /// The snapshot replicas that other nodes may read. The next two fields hold their readers and the read
    /// results.
    pub(super) readable_snapshots: BTreeMap<SnapshotReplicaKey, ReplicaStore>,
    pub(super) readers: HashMap<ConnId, Reader>,
    pub(super) reads: (SyncSender<ReadDone>, Receiver<ReadDone>),
    /// The number of read threads whose connections have closed.
    pub(super) reads_abandoned: usize,
    /// The connections whose request a job that fills a replica has not answered, and the answers of such jobs.
    pub(super) awaiting_jobs: HashSet<ConnId>,
    pub(super) job_answers: Arc<Mutex<Vec<PeerAnswer>>>,
    /// Forwards requests between secondaries and their primary engines.
    pub(super) relay: Relay,
    /// Rate limit for log messages about connections that could not be accepted or did not authenticate.
    pub(super) rejection_log: LogLimiter,
}

impl<'a> Listener<'a> {
    pub(super) fn new(
        mut reactor: Reactor,
        socket: TcpListener,
        local: Option<UnixListener>,
        shared: &'a Shared,
        peers: Peers,
    ) -> io::Result<Self> {
        shared.peers.get_or_init(|| peers.clone());
        let mut acceptors = Vec::new();
        let local = local.map(|local| (local.into(), ACCEPT_LOCAL));
        for (socket, token) in local.into_iter().chain([(socket.into(), ACCEPT)]) {
            let fd = reactor.register(socket)?;
            reactor.accept(fd, token);
            acceptors.push(Acceptor {
                fd,
                token,
                retry_at: None,
            });
        }
        Ok(Self {
            reactor,
            pool: BufPool::for_event_loop(),
            shared,
            acceptors,
            conns: Connections::default(),
            next_conn: 1,
            handshakes: Handshakes::new(peers),
            leaving: HashMap::new(),
            readable_snapshots: BTreeMap::new(),
            readers: HashMap::new(),
            reads: sync_channel(RESULT_QUEUE_CAPACITY),
            reads_abandoned: 0,
            awaiting_jobs: HashSet::new(),
            job_answers: Arc::default(),
            relay: Relay::default(),
            rejection_log: LogLimiter::default(),
        })
    }

    /// Runs one iteration: waits for events and processes them. `completions` is a reusable buffer.
    pub(super) fn run_once(&mut self, completions: &mut Vec<Completion>) {
        let retries = self.acceptors.iter().filter_map(|acceptor| acceptor.retry_at);
        let next = retries.chain(self.handshakes.due()).min();
        wait(&mut self.reactor, next, completions);
        for conn in self.conns.with_revoked_keys(self.shared) {
            self.drop_conn(conn, "the key of the peer was revoked");
        }
        let readable = lock(&self.shared.readable_snapshots).take();
        if let Some(readable) = readable {
            self.set_readable_snapshots(readable);
        }
        for completion in completions.drain(..) {
            self.complete(completion);
        }
        self.pool.trim(now().0);
        for (conn, completion) in self.handshakes.next_batch(self.relay.is_in_use()) {
            self.received(conn, completion);
        }
        self.tick();
        self.process_snapshot_reads();
        self.send_job_answers();
        for (conn, error) in self.conns.flush(&mut self.reactor, &self.pool) {
            self.drop_conn(conn, &error.to_string());
        }
    }

    fn complete(&mut self, completion: Completion) {
        let id = ConnId(completion.token & !KIND);
        match completion.token & KIND {
            ACCEPT => self.accepted(completion),
            RECV if self.handshakes.is_waiting(id) => self.handshakes.enqueue(id, completion),
            RECV => self.received(id, completion),
            SEND => {
                let Some(conn) = self.conns.get_mut(id) else {
                    return;
                };
                if let Err(error) = conn.channel.sent(completion, &mut self.reactor, &self.pool) {
                    self.drop_conn(id, &error.to_string());
                } else if self.relay.is_closing(id) {
                    self.close_if_flushed(id);
                } else {
                    self.hand_over_if_flushed(id);
                }
            }
            _ => {}
        }
    }

    fn accepted(&mut self, completion: Completion) {
        let token = completion.token;
        let Some(acceptor) = self.acceptors.iter_mut().find(|acceptor| acceptor.token == token) else {
            return;
        };
        let socket = acceptor.fd;
        match completion.result {
            Ok(Outcome::Accepted(fd)) => self.admit(fd, token == ACCEPT_LOCAL),
            Ok(_) => {}
            Err(error) => {
                // Usually the process is out of file descriptors. Retry later, without blocking I/O.
                if let Some(times) = self.rejection_log.admit(now().0, &error.to_string()) {
                    tracing::warn!(%error, times, "cannot accept a connection");
                }
                acceptor.retry_at = Some(now() + ACCEPT_RETRY_INTERVAL);
                return;
            }
        }
        self.reactor.accept(socket, token);
    }

    fn admit(&mut self, fd: Fd, is_local: bool) {
        let Some(permit) = self.shared.connections.acquire() else {
            if let Some(times) = self.rejection_log.admit(now().0, "too many") {
                tracing::warn!(
                    limit = MAX_CONNECTIONS,
                    times,
                    "connection rejected: too many connections"
                );
            }
            return self.reactor.close(fd);
        };
        let id = ConnId(self.next_conn);
        self.next_conn += 1;
        if !is_local && let Err(error) = self.enable_keepalive(fd) {
            tracing::warn!(%error, "cannot enable TCP keepalive: a peer that loses power will not be detected");
        }
        self.start_handshake(id, fd, is_local, permit);
    }

    /// Enables TCP keepalive, so that a dead peer is detected in about twenty seconds.
    fn enable_keepalive(&mut self, fd: Fd) -> io::Result<()> {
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
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        let mut messages = Messages::new();
        let decoded = conn
            .channel
            .decode(completion, &mut self.reactor, &self.pool, &mut messages);
        if conn.channel.peer().is_some() {
            self.handshakes.forget(id);
        }
        if let Some(notice) = conn.channel.progress_notice(now) {
            self.relay_notice(id, &notice);
        }
        self.conns.flush_later(id);
        let mut messages = messages.into_iter().peekable();
        while let Some((header, body)) = messages.next_if(|(header, _)| self.handles(id, header)) {
            self.request(id, header, body);
        }
        match decoded {
            Ok(inbox) => match self.conns.get_mut(id) {
                Some(_) if messages.peek().is_some() => {
                    self.leaving.insert(id, (inbox, messages.collect()));
                    self.hand_over_if_flushed(id);
                }
                Some(conn) => conn.channel.receive_next(inbox, &mut self.reactor),
                None => {}
            },
            Err(error) => {
                self.log_rejection(id, &error);
                self.drop_conn(id, &error.to_string());
            }
        }
    }

    /// Whether this thread handles a request. Any other request is for a replica, or follows one that closed
    /// the connection.
    fn handles(&self, id: ConnId, header: &Header) -> bool {
        let is_reader = is_snapshot_read(header.kind) || self.readers.contains_key(&id);
        let needs_no_replica = matches!(header.kind, Kind::Echo | Kind::Fill);
        self.conns.get(id).is_some() && (is_reader || needs_no_replica || self.relay.handles(id, header.kind))
    }

    fn request(&mut self, id: ConnId, header: Header, body: Body<Data>) {
        if is_snapshot_read(header.kind) {
            self.snapshot_request(id, header, &body);
        } else if self.readers.contains_key(&id) {
            self.drop_conn(id, "unexpected request on a snapshot connection");
        } else if self.relay.handles(id, header.kind) {
            self.relay_message(id, header, body);
        } else if header.kind == Kind::Fill {
            self.fill_request(id, header, &body);
        } else {
            self.echo(id, &header);
        }
    }

    /// Responds to a test of the network path.
    fn echo(&mut self, id: ConnId, header: &Header) {
        match self.conns.get_mut(id) {
            Some(conn) if conn.echoes < MAX_ECHOES && !header.is_reply() => conn.echoes += 1,
            _ => return self.drop_conn(id, "unexpected echo message"),
        }
        self.push(
            id,
            &header.reply(Status::Ok),
            Body::Bytes(vec![0; header.length as usize]),
        );
    }

    /// Moves a leaving connection to its data thread, unless it has pending output.
    fn hand_over_if_flushed(&mut self, id: ConnId) {
        if self.conns.get(id).is_none_or(|conn| conn.channel.is_sending()) {
            return;
        }
        let Some((inbox, messages)) = self.leaving.remove(&id) else {
            return;
        };
        let volume = messages.first().map(|(header, _)| header.volume);
        let Some(thread) = volume.and_then(|volume| self.shared.thread_of(volume)) else {
            return self.drop_conn(id, "the replica is not served on this node");
        };
        let Some(conn) = self.conns.remove(id) else {
            return;
        };
        let sent = conn
            .channel
            .detach(inbox, messages, &mut self.reactor)
            .and_then(|channel| {
                let handover = Handover {
                    id,
                    channel,
                    rejected: conn.rejected,
                    permit: conn.permit,
                };
                let sent = thread.handovers.try_send(Box::new(handover));
                sent.map_err(|_| io::Error::other("the data thread does not respond"))
            });
        thread.waker.wake();
        if let Err(error) = sent
            && let Some(times) = self.rejection_log.admit(now().0, "handover")
        {
            tracing::warn!(%error, times, "data connection closed: cannot pass it to its data thread");
        }
    }

    /// Queues a message.
    pub(super) fn push(&mut self, id: ConnId, header: &Header, body: Body<Data>) {
        self.conns.push(id, header, body);
    }

    /// Rejects a request without a valid attach token.
    pub(super) fn reject(&mut self, id: ConnId, header: &Header, reason: AttachTokenRejection) {
        if let Some(reason) = self
            .conns
            .reject(id, header, reason, &mut self.reactor, self.shared)
        {
            self.drop_conn(id, reason);
        }
    }

    pub(super) fn drop_conn(&mut self, id: ConnId, reason: &str) {
        if self.conns.close(id, reason, &mut self.reactor).is_some() {
            self.handshakes.forget(id);
            self.leaving.remove(&id);
            self.awaiting_jobs.remove(&id);
            self.forget_reader(id);
            self.remove_endpoint(id);
        }
    }

    fn tick(&mut self) {
        let now = now();
        for acceptor in &mut self.acceptors {
            if acceptor.retry_at.take_if(|at| *at <= now).is_some() {
                self.reactor.accept(acceptor.fd, acceptor.token);
            }
        }
        for conn in self.handshakes.timed_out(now) {
            self.drop_conn(conn, "the TLS handshake timed out");
        }
    }
}
