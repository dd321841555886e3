//! The engine's NBD transport: a server on a unix socket, for the kernel's nbd driver or for other programs.

mod client;

use std::collections::VecDeque;
use std::fs;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use stor_device::{BufPool, Completion, Fd, Outcome, Reactor};
use stor_host::log_limit::LogLimiter;
use stor_replication::engine::Request;
use stor_replication::extents::{Extent, MAX_RANGE};
use stor_replication::range::ByteRange;
use stor_replication::time::Time;
use stor_satellite_control::engine_control::{Config, Transport};
use stor_satellite_control::inherited_client::ClientMarker;
use stor_satellite_control::maintenance;
use stor_satellite_network::fast_map::FastMap;
use stor_satellite_network::payload::Data;
use stor_transport::nbd::{self, Export};

use super::{Connections, Context, Frontend};
use crate::engine::EngineError;
use crate::engine::event_loop::{FRONTEND, now};
use crate::engine::request::{Outcome as Done, ReplyKind, Requester, Room};
use client::{Client, Incoming};

/// Maximum number of concurrent clients.
const MAX_CLIENTS: usize = 64;
/// The limit for the replies to a client in user space.
const MAX_QUEUED_REPLY_BYTES: usize = 32 << 20;
/// Delay before retrying a failed accept.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The bits of a reactor token that hold the client's number.
const CLIENT_MASK: u64 = (1 << 48) - 1;
const ACCEPT: u64 = FRONTEND | (1 << 48);
const CLIENT_RECV: u64 = FRONTEND | (2 << 48);
const CLIENT_SEND: u64 = FRONTEND | (3 << 48);

/// The listening socket and its clients.
pub(super) struct Server {
    export: Export,
    /// The client is the kernel's nbd driver or the agent, which repeat their requests on a new connection.
    client_retries: bool,
    /// The most bytes of replies that may be queued for a client. Above this, no more requests are read from it.
    max_replies: usize,
    /// `None` after a handover.
    listener: Option<Fd>,
    /// When to retry after a failed accept.
    accept_at: Option<Time>,
    clients: FastMap<u64, Client>,
    next_client: u64,
    /// Clients with replies to send.
    to_flush: Vec<u64>,
    /// Clients with queued requests, in the order of their turns.
    queued: VecDeque<u64>,
    marker: ClientMarker,
    /// Rate-limits log messages about rejected clients.
    log_limiter: LogLimiter,
}

impl Server {
    /// Starts accepting clients on the socket `path`.
    pub(super) fn open(
        path: &Path,
        config: &Config,
        control: &Path,
        reactor: &mut Reactor,
    ) -> Result<Self, EngineError> {
        let mut export = Export::new(config.name.clone(), config.row.size);
        export.read_only = config.read_only;
        export.min_block = config.sector_size;
        export.multi_conn = true;
        let listener = listen(path, reactor).map_err(|source| EngineError::Listen {
            path: path.to_owned(),
            source,
        })?;
        reactor.accept(listener, ACCEPT);
        let is_kernel = matches!(config.transport, Transport::Nbd { .. });
        Ok(Self {
            export,
            client_retries: is_kernel,
            // The kernel's queue depth is a limit already. Its check of a late request can keep it from reading
            // replies until it has sent the next request, so waiting for it could be a deadlock.
            max_replies: if is_kernel {
                usize::MAX
            } else {
                MAX_QUEUED_REPLY_BYTES
            },
            listener: Some(listener),
            accept_at: None,
            clients: FastMap::default(),
            next_client: 1,
            to_flush: Vec::new(),
            queued: VecDeque::new(),
            marker: ClientMarker::new(control),
            log_limiter: LogLimiter::default(),
        })
    }

    /// Starts the private export of a maintenance engine.
    pub(super) fn for_maintenance(
        config: &Config,
        control: &Path,
        reactor: &mut Reactor,
    ) -> Result<Self, EngineError> {
        let path = maintenance::socket(control);
        let mut server = Self::open(&path, config, control, reactor)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))
            .map_err(|source| EngineError::Listen { path, source })?;
        server.export.name = maintenance::export(config.row.volume, config.epoch);
        server.client_retries = true;
        // A restore starts again with the next engine, so that engine inherits no client.
        server.marker = ClientMarker::default();
        Ok(server)
    }

    fn accepted(&mut self, completion: Completion, reactor: &mut Reactor, pool: &BufPool) {
        match completion.result {
            // The listener was closed for a handover.
            Ok(Outcome::Accepted(fd)) if self.listener.is_none() => reactor.close(fd),
            Err(_) if self.listener.is_none() => {}
            Ok(Outcome::Accepted(fd)) if self.clients.len() < MAX_CLIENTS => {
                let id = self.next_client;
                self.next_client += 1;
                let tokens = (CLIENT_RECV | id, CLIENT_SEND | id);
                match Client::new(fd, &self.export, tokens, reactor, pool) {
                    Ok(client) => {
                        self.clients.insert(id, client);
                    }
                    Err(error) => {
                        tracing::error!(%error, "cannot export the volume over NBD");
                        reactor.close(fd);
                    }
                }
            }
            Ok(Outcome::Accepted(fd)) => {
                if let Some(times) = self.log_limiter.admit(now().0, "client rejected") {
                    tracing::warn!(
                        limit = MAX_CLIENTS,
                        times,
                        "rejected a client: too many connections"
                    );
                }
                reactor.close(fd);
            }
            Ok(_) => {}
            Err(error) => {
                if let Some(times) = self.log_limiter.admit(now().0, &error.to_string()) {
                    tracing::warn!(%error, times, "cannot accept a client");
                }
                // Usually the process is out of descriptors. An immediate retry would fail again and starve
                // I/O.
                self.accept_at = Some(now() + ACCEPT_RETRY_INTERVAL);
                return;
            }
        }
        if let Some(listener) = self.listener {
            reactor.accept(listener, ACCEPT);
        }
    }

    fn received(&mut self, id: u64, completion: Completion, context: &mut Context<'_>) {
        let Some(client) = self.clients.get_mut(&id) else {
            return;
        };
        let pause = context.in_flight.is_full() || client.must_wait(self.max_replies);
        // An interrupted receive pauses the client even if the handover has been abandoned since.
        context.arrivals.paused |= pause || completion.result.is_err();
        let received = client.received(completion, pause, context.reactor, context.pool, &self.export);
        self.flush_later(id);
        if !self.queued.contains(&id) {
            self.queued.push_back(id);
        }
        self.deliver_queued(context);
        if let Err(error) = received {
            tracing::debug!(client = id, %error, "client dropped");
            self.drop_client(id, context);
        }
    }

    /// Delivers as many queued requests of a client as fit. Returns whether it has more.
    fn deliver(&mut self, id: u64, room: &mut Room, context: &mut Context<'_>) -> bool {
        match self.clients.get(&id) {
            Some(client) if client.incoming.is_empty() => return false,
            Some(client) if client.is_backlogged(self.max_replies) => return true,
            Some(_) => {}
            None => return false,
        }
        if self.is_abandoned(id, context.reactor) {
            tracing::debug!(
                client = id,
                "discarding requests from a connection that its client has abandoned"
            );
            self.drop_client(id, context);
        }
        let Some(client) = self.clients.get_mut(&id) else {
            return false;
        };
        self.marker.record();
        while room.is_left()
            && let Some(incoming) = client.incoming.pop_front()
        {
            let (requester, request) = to_volume_request(id, incoming);
            room.take(&request);
            context.arrivals.requests.push((requester, request));
        }
        !client.incoming.is_empty()
    }

    /// Whether the client has abandoned a connection. It then resends the unanswered requests on another
    /// connection, before any new request. A request from the old connection that starts now could overwrite
    /// one that was sent later. Requests that have already started are safe, because overlapping requests
    /// execute in the order in which they started.
    fn is_abandoned(&self, id: u64, reactor: &mut Reactor) -> bool {
        if !self.client_retries {
            return false;
        }
        let fd = self.clients.get(&id).map(Client::fd);
        fd.and_then(|fd| reactor.descriptor(fd)).is_none_or(is_hung_up)
    }

    fn flush_later(&mut self, id: u64) {
        if !self.to_flush.contains(&id) {
            self.to_flush.push(id);
        }
    }

    fn drop_client(&mut self, id: u64, context: &mut Context<'_>) {
        if let Some(client) = self.clients.remove(&id) {
            self.queued.retain(|queued| *queued != id);
            context.reactor.close(client.fd());
            // A client may disconnect without waiting for its writes. One that retries sends them again instead.
            let requests = client
                .incoming
                .into_iter()
                .map(|incoming| to_volume_request(id, incoming));
            let changes =
                requests.filter(|(_, request)| !matches!(request, Request::Read(_) | Request::Extents(_)));
            for change in changes.filter(|_| !self.client_retries) {
                self.marker.record();
                context.arrivals.requests.push(change);
            }
            context.arrivals.disconnected.push(id);
        }
    }
}

impl Frontend for Server {
    fn completed(&mut self, completion: Completion, context: &mut Context<'_>) {
        let id = completion.token & CLIENT_MASK;
        match completion.token & !CLIENT_MASK {
            ACCEPT => self.accepted(completion, context.reactor, context.pool),
            CLIENT_RECV => self.received(id, completion, context),
            CLIENT_SEND => {
                if let Some(Err(error)) = self.clients.get_mut(&id).map(|client| client.sent(completion)) {
                    tracing::debug!(client = id, %error, "client dropped");
                    self.drop_client(id, context);
                } else {
                    self.to_flush.push(id);
                }
            }
            _ => {}
        }
    }

    fn reply(&mut self, requester: Requester, outcome: Done, _: &mut Reactor) {
        if let Requester::Nbd {
            client,
            cookie,
            reply_kind,
        } = requester
            && let Some(to) = self.clients.get_mut(&client)
        {
            to.reply(cookie, reply_kind, outcome);
            self.flush_later(client);
        }
    }

    fn pause(&mut self, reactor: &mut Reactor) {
        for client in self.clients.values() {
            client.interrupt(reactor);
        }
    }

    fn resume(&mut self, context: &mut Context<'_>) -> bool {
        for client in self.clients.values_mut() {
            if client.must_wait(self.max_replies) {
                context.arrivals.paused = true;
            } else {
                client.resume(context.reactor);
            }
        }
        false
    }

    fn is_at_rest(&self) -> bool {
        self.clients.values().all(Client::is_at_rest)
    }

    fn reply_extents(&mut self, requester: Requester, extents: &[Extent]) {
        if let Requester::Nbd {
            client,
            reply_kind: ReplyKind::Extents(request),
            ..
        } = requester
            && let Some(to) = self.clients.get_mut(&client)
        {
            to.extents(&request, extents);
            self.flush_later(client);
        }
    }

    fn deliver_queued(&mut self, context: &mut Context<'_>) {
        let mut room = context.in_flight.room();
        for _ in 0..self.queued.len() {
            if room.is_left()
                && let Some(id) = self.queued.pop_front()
                && self.deliver(id, &mut room, context)
            {
                self.queued.push_back(id);
            }
        }
    }

    fn flush(&mut self, context: &mut Context<'_>) {
        while let Some(id) = self.to_flush.pop() {
            let client = self.clients.get_mut(&id);
            if client.is_some_and(|client| client.flush(context.reactor)) {
                self.drop_client(id, context);
            }
        }
    }

    /// Only new clients see the size, because the protocol has no resize notification.
    fn set_size(&mut self, size: u64, _: &mut Reactor) {
        self.export.size = size;
    }

    fn deadline(&self) -> Option<Time> {
        self.accept_at
    }

    fn tick(&mut self, reactor: &mut Reactor) -> Result<(), EngineError> {
        if self.accept_at.take_if(|at| *at <= now()).is_some()
            && let Some(listener) = self.listener
        {
            reactor.accept(listener, ACCEPT);
        }
        Ok(())
    }

    /// A connection that cannot be registered is closed.
    fn take_over(&mut self, connections: Connections, reactor: &mut Reactor, pool: &BufPool) {
        for (connection, socket) in connections {
            let id = self.next_client;
            self.next_client += 1;
            match reactor.register(socket) {
                Ok(fd) => {
                    let tokens = (CLIENT_RECV | id, CLIENT_SEND | id);
                    let client = Client::continued(fd, &connection, tokens, reactor, pool);
                    self.clients.insert(id, client);
                }
                Err(error) => tracing::warn!(%error, "cannot take over a client of the previous engine"),
            }
        }
    }

    fn hand_over(&mut self, reactor: &mut Reactor) -> Connections {
        if let Some(listener) = self.listener.take() {
            reactor.close(listener);
        }
        let mut connections = Vec::new();
        for (_, client) in self.clients.drain() {
            let socket = reactor.descriptor(client.fd());
            let socket = socket.and_then(|socket| socket.try_clone_to_owned().ok());
            connections.extend(client.connection().zip(socket));
            reactor.close(client.fd());
        }
        connections
    }
}

fn to_volume_request(client: u64, (request, payload): Incoming) -> (Requester, Request<Data>) {
    let range = ByteRange::new(request.offset, u64::from(request.length));
    let fua = request.fua;
    let (reply_kind, io_request) = match (request.command, payload) {
        (nbd::Command::Read { .. }, _) => (ReplyKind::Read { offset: range.offset }, Request::Read(range)),
        (nbd::Command::Write, Some(payload)) => (
            ReplyKind::Done,
            Request::Write {
                range,
                data: Data::unchecked(payload.into(), 0..request.length as usize),
                fua,
            },
        ),
        (nbd::Command::Trim, _) => (
            ReplyKind::Done,
            Request::Zero {
                range,
                discard: true,
                fua,
            },
        ),
        (nbd::Command::WriteZeroes { no_hole, .. }, _) => (
            ReplyKind::Done,
            Request::Zero {
                range,
                discard: !no_hole,
                fua,
            },
        ),
        (nbd::Command::BlockStatus { .. }, _) => {
            // NBD allows the reply to cover less than the requested range.
            let len = range.len.min(u64::from(MAX_RANGE));
            let range = ByteRange::new(range.offset, len);
            (ReplyKind::Extents(request), Request::Extents(range))
        }
        _ => (ReplyKind::Done, Request::Flush),
    };
    let requester = Requester::Nbd {
        client,
        cookie: request.cookie,
        reply_kind,
    };
    (requester, io_request)
}

/// Listens on the client socket, replacing any socket file left by an earlier engine.
fn listen(path: &Path, reactor: &mut Reactor) -> io::Result<Fd> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    reactor.register(UnixListener::bind(path)?.into())
}

/// Whether both directions of a unix socket are shut down.
fn is_hung_up(socket: BorrowedFd<'_>) -> bool {
    let mut fds = [PollFd::from_borrowed_fd(socket, PollFlags::empty())];
    // Treat a socket that cannot be polled as closed. This is safe: the kernel resends unanswered requests.
    let closed = PollFlags::HUP | PollFlags::ERR | PollFlags::NVAL;
    poll(&mut fds, Some(&Timespec::default())).is_err()
        || fds.iter().any(|fds| fds.revents().intersects(closed))
}
