//! The thread that serves the node's replicas: one reactor, every connection, every file.
//!
//! `completions → state machines → operations and answers → submit`, in batches. Files are made, opened and
//! first read on threads of their own: a sick disk holds up its own replicas and nothing else.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use stor_attach_token::Granted;
use stor_device::{BufPool, Choice, Completion, Fd, Outcome, Reactor, ReactorError, Waker, clock};
use stor_host::log_limit::LogLimiter;
use stor_replication::authorization::RightRefusal;
use stor_replication::body::Body;
use stor_replication::ids::{ConnId, ReplicaId, VolumeId};
use stor_replication::replica::Event;
use stor_replication::time::Time;
use stor_replication::wire::{Header, Kind, Status, flags};

use super::authorize::Gate;
use super::blocking::{Errand, says_full, to_be_repeated};
use super::free_space::Looks;
use super::handshake::Greeter;
use super::open::{Files, OpenError};
use super::relay::Relay;
use super::reopen::Pauses;
use super::replica::{Asked, Served, Tokens, Work};
use super::report::stored;
use super::snapshot_reads::{ReadDone, Reader, is_for_copy};
use super::{ReplicaSpec, ReplicaState, Shared};
use crate::channel::Channel;
use crate::desired::snapshots::CopyKey;
use crate::payload::Data;
use crate::peer_tls::Peers;
use crate::snapshot::create::Restored;

/// Unused buffers kept: enough for a busy replica, little for an idle node.
const KEEP: usize = 4 << 20;
/// Outcomes waiting to be taken; a thread with one more waits for its place.
const MADE: usize = 64;
/// Connections at once. An engine needs one per replica it uses.
const MAX_CONNECTIONS: usize = 8192;
/// Pause after a connection could not be accepted.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);
/// How long the thread sleeps at most.
const NAP: Duration = Duration::from_secs(10);

pub(super) type Key = (VolumeId, ReplicaId);
/// How the making or opening of a replica's files went.
pub(super) type Made = (Key, (PathBuf, bool), Result<Files, OpenError>);

const ACCEPT: u64 = 1 << 56;
pub(super) const RECV: u64 = 2 << 56;
pub(super) const SEND: u64 = 3 << 56;
const WORK: u64 = 4 << 56;
const KIND: u64 = 0xff << 56;

pub(super) struct Conn {
    pub(super) channel: Channel,
    key: Option<Key>,
    /// It was refused once; the next time ends it.
    refused: bool,
}

impl Conn {
    pub(super) fn new(channel: Channel) -> Self {
        Self {
            channel,
            key: None,
            refused: false,
        }
    }
}

/// A replica as far as it has come.
pub(super) enum Slot {
    /// Its files are being made: how far, if of a snapshot.
    Making(Arc<Restored>),
    /// Served, or being closed.
    Served(Box<Served>),
    /// Not usable; tried again later.
    Failed { state: ReplicaState, again: Time },
}

/// Work under way, by token.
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
    pub(super) gate: Gate,
    pub(super) greeter: Greeter,
    /// Deadlines of state machines; entries may be outdated, a tick too many does no harm.
    pub(super) due: BTreeSet<(Time, Key)>,
    pub(super) made: (SyncSender<Made>, Receiver<Made>),
    /// What others do for this thread.
    pub(super) errands: (SyncSender<Errand>, Receiver<Errand>),
    /// Copies of snapshots that may be read, who reads some, and what was read.
    pub(super) copies: BTreeMap<CopyKey, PathBuf>,
    pub(super) readers: HashMap<ConnId, Reader>,
    pub(super) reads: (SyncSender<ReadDone>, Receiver<ReadDone>),
    /// Guests of volumes, and engines that serve them.
    pub(super) relay: Relay,
    /// Threads that read for connections that are gone.
    pub(super) reads_abandoned: usize,
    /// Errands that could not begin.
    pub(super) errands_failed: Vec<Errand>,
    /// By pool; those that are made of snapshots for themselves.
    pub(super) making: HashMap<(PathBuf, bool), usize>,
    /// Connections with something to send.
    stirred: Vec<ConnId>,
    /// Why replicas can't be served, by what was tried last.
    pub(super) troubles: HashMap<Key, ReplicaState>,
    /// Between tries of replicas whose disks failed.
    pub(super) pauses: Pauses,
    pub(super) room_looks: Looks,
    /// Connections bound to a replica.
    pub(super) sessions: usize,
    /// Connections that could not be taken, or did not show who they are.
    pub(super) turned_away: LogLimiter,
    /// When to accept again after that failed.
    accept_at: Option<Time>,
    pub(super) changed: bool,
}

/// The thread's whole life.
pub(super) fn run(
    listener: TcpListener,
    shared: &Mutex<Shared>,
    peers: Peers,
    tell: &SyncSender<Result<(Waker, &'static str), ReactorError>>,
) {
    stor_device::process::become_io_flusher();
    let mut reactor = match Reactor::new(Choice::Auto) {
        Ok(reactor) => reactor,
        // Whoever started this thread waits for the word; when it is gone, so is the satellite.
        Err(error) => return drop(tell.send(Err(error))),
    };
    let listener = match reactor.register(listener.into()) {
        Ok(listener) => listener,
        Err(error) => return drop(tell.send(Err(ReactorError::SetUpEpoll(error)))),
    };
    if tell.send(Ok((reactor.waker(), reactor.backend()))).is_err() {
        return;
    }
    let mut server = Loop::new(reactor, listener, shared, peers);
    let mut completions = Vec::new();
    loop {
        server.turn(&mut completions);
    }
}

impl<'a> Loop<'a> {
    pub(super) fn new(mut reactor: Reactor, listener: Fd, shared: &'a Mutex<Shared>, peers: Peers) -> Self {
        reactor.accept(listener, ACCEPT);
        Self {
            reactor,
            pool: BufPool::keeping(KEEP),
            shared,
            listener,
            conns: HashMap::new(),
            next_conn: 1,
            wanted: HashMap::new(),
            slots: HashMap::new(),
            pending: Pending::default(),
            gate: Gate::new(),
            greeter: Greeter::new(peers),
            due: BTreeSet::new(),
            made: sync_channel(MADE),
            errands: sync_channel(MADE),
            copies: BTreeMap::new(),
            readers: HashMap::new(),
            reads: sync_channel(MADE),
            relay: Relay::default(),
            reads_abandoned: 0,
            errands_failed: Vec::new(),
            making: HashMap::new(),
            stirred: Vec::new(),
            troubles: HashMap::new(),
            pauses: Pauses::default(),
            room_looks: Looks::default(),
            sessions: 0,
            turned_away: LogLimiter::default(),
            accept_at: None,
            changed: false,
        }
    }
}

impl Loop<'_> {
    /// Waits for something to do and does it. `completions`: room for them.
    pub(super) fn turn(&mut self, completions: &mut Vec<Completion>) {
        let next = self
            .due
            .first()
            .map(|(due, _)| *due)
            .into_iter()
            .chain(self.accept_at)
            .chain(self.greeter.due())
            .min();
        let timeout = next.map_or(NAP, |due| due.since(now())).min(NAP);
        if let Err(error) = self.reactor.wait(Some(timeout), completions) {
            tracing::error!(%error, "the data thread cannot wait for its work");
            std::thread::sleep(Duration::from_millis(100));
        }
        for completion in completions.drain(..) {
            self.complete(completion);
        }
        for (conn, completion) in self.greeter.turn(!self.pending.work.is_empty()) {
            self.received(conn, completion);
        }
        self.tick();
        self.take_wanted();
        self.take_made();
        self.begin_making();
        self.take_errands();
        self.take_reads();
        for conn in std::mem::take(&mut self.stirred) {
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
            RECV if self.greeter.is_waiting(ConnId(id)) => self.greeter.hear(ConnId(id), completion),
            RECV => self.received(ConnId(id), completion),
            SEND => {
                let Some(conn) = self.conns.get_mut(&ConnId(id)) else {
                    return;
                };
                if let Err(error) = conn.channel.sent(completion, &mut self.reactor, &self.pool) {
                    self.drop_conn(ConnId(id), &error.to_string());
                } else if self.relay.is_leaving(ConnId(id)) {
                    self.leave(ConnId(id));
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
                    let full = says_full(&event);
                    let flush = matches!(work, Work::Sync { flush: true, .. });
                    if full && !flush && self.can_make_room(key) {
                        // The snapshot goes, not the member.
                        self.make_room(key);
                        self.step(key, to_be_repeated(event));
                    } else {
                        self.step(key, event);
                        if full {
                            self.make_room(key);
                        }
                    }
                }
                self.fill(key);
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
                if let Err(error) = self.watch_peer(fd) {
                    tracing::warn!(%error, "a peer that loses power will not be noticed");
                }
                self.greet(id, fd);
            }
            Ok(Outcome::Accepted(fd)) => {
                if let Some(times) = self.turned_away.admit(now().0, "too many") {
                    tracing::warn!(
                        limit = MAX_CONNECTIONS,
                        times,
                        "a connection is refused: there are too many"
                    );
                }
                self.reactor.close(fd);
            }
            Ok(_) => {}
            Err(error) => {
                // Out of descriptors, mostly: tried again when some may be free, without holding I/O up.
                if let Some(times) = self.turned_away.admit(now().0, &error.to_string()) {
                    tracing::warn!(%error, times, "a connection could not be accepted");
                }
                self.accept_at = Some(now() + ACCEPT_AGAIN);
                return;
            }
        }
        self.reactor.accept(self.listener, ACCEPT);
    }

    /// A peer whose machine is gone without a word is noticed in about twenty seconds.
    fn watch_peer(&mut self, fd: Fd) -> std::io::Result<()> {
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
            self.stirred.push(id);
        }
        if conn.channel.peer().is_some() {
            self.greeter.forget(id);
        }
        for (header, body) in messages {
            self.request(id, header, body);
        }
        if let Err(error) = received {
            self.tell_stranger(id, &error);
            self.drop_conn(id, &error.to_string());
        }
    }

    /// The node at the other end of a connection.
    pub(super) fn node_of(&self, id: ConnId) -> &str {
        let conn = self.conns.get(&id);
        conn.and_then(|conn| conn.channel.peer()).unwrap_or_default()
    }

    /// A request: to the replica it names, which its connection is then bound to.
    fn request(&mut self, id: ConnId, header: Header, body: Body<Data>) {
        if is_for_copy(header.kind) {
            return self.copy_request(id, header, &body);
        }
        if self.readers.contains_key(&id) {
            return self.drop_conn(id, "it is for a copy");
        }
        if self.relay.is_for(id, header.kind) {
            return self.pass_on(id, header, body);
        }
        let key = (header.volume, header.replica);
        let Some(conn) = self.conns.get_mut(&id) else {
            return;
        };
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            // Not here, or not yet: its files may be about to be opened. To the engine this is a replica it
            // can't reach, which costs nothing for as long as a restart takes.
            return self.drop_conn(id, "the replica is not served here");
        };
        if served.closing {
            return self.drop_conn(id, "the replica is being closed");
        }
        let other = conn.key.is_some_and(|bound| bound != key);
        if other || (conn.key.is_none() && header.kind != Kind::Open) {
            conn.channel.push(&header.reply(Status::NotOpen), Body::None);
            return self.stirred.push(id);
        }
        if header.kind == Kind::Open {
            let fenced = served.core().superblock().fence;
            let node = conn.channel.peer().unwrap_or_default();
            return match self.gate.check(node, &header, body.bytes(), fenced) {
                Ok(granted) => self.open(id, key, header, &granted),
                Err(why) => self.refuse(id, &header, why),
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

    /// An Open whose right was checked. The connection is bound to the replica from here on.
    fn open(&mut self, id: ConnId, key: Key, header: Header, granted: &Granted) {
        let (Some(conn), Some(Slot::Served(served))) = (self.conns.get_mut(&id), self.slots.get_mut(&key))
        else {
            return;
        };
        if conn.key.replace(key).is_none() {
            self.sessions += 1;
            self.changed = true;
        }
        served.conns.insert(id);
        let node = granted.statement.node.as_str();
        tracing::debug!(volume = %key.0, replica = %key.1, epoch = %header.view.epoch, node, "an engine opens");
        let authorised = granted.authorised;
        // One without room refuses: what it holds is kept when it is opened at last.
        if header.flags & flags::MEMBER == 0 && !served.core().is_full() {
            return self.open_to_catch_up(id, header, authorised);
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

    /// Whether it is for a replica.
    pub(super) fn is_bound(&self, id: ConnId) -> bool {
        self.conns.get(&id).is_none_or(|conn| conn.key.is_some())
    }

    /// Queues a message.
    pub(super) fn push(&mut self, id: ConnId, header: &Header, body: Body<Data>) {
        if let Some(conn) = self.conns.get_mut(&id) {
            conn.channel.push(header, body);
            self.stirred.push(id);
        }
    }

    /// An Open without a right to it: nothing is changed, and whoever has the replica goes on.
    pub(super) fn refuse(&mut self, id: ConnId, header: &Header, why: RightRefusal) {
        let peer = self.peer_address(id);
        let Some(conn) = self.conns.get_mut(&id) else {
            return;
        };
        let node = conn.channel.peer().unwrap_or_default();
        self.gate.refused(now(), header, why, (node, peer));
        if std::mem::replace(&mut conn.refused, true) {
            return self.drop_conn(id, "it has no right to the replica");
        }
        conn.channel.push(&header.refuse_right(why), Body::None);
        self.stirred.push(id);
    }

    pub(super) fn step(&mut self, key: Key, event: Event<Data>) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        let before = stored(served);
        let mut asked = Asked::default();
        let mut tokens = ForReplica(&mut self.pending, key);
        served.step(
            now(),
            event,
            &mut self.reactor,
            &self.pool,
            &mut tokens,
            &mut asked,
        );
        self.changed |= before != stored(served);
        let deadline = served.core().deadline();
        if deadline.is_some() && deadline != served.due {
            served.due = deadline;
            self.due.extend(deadline.map(|due| (due, key)));
        }
        self.due
            .extend(served.fillings.patience_ends().map(|due| (due, key)));
        for (conn, header, body) in asked.answers {
            if let Some(to) = self.conns.get_mut(&conn) {
                to.channel.push(&header, body);
                if self.stirred.last() != Some(&conn) {
                    self.stirred.push(conn);
                }
            }
        }
        for conn in asked.drop {
            self.drop_conn(conn, "another connection took its place");
        }
        if asked.look_for_room {
            self.look_for_room(key);
        }
        self.look(key);
        self.copy(key);
        self.tend_pre_sync(key);
        self.tend_failed(key);
    }

    /// There is something new to report.
    pub(super) fn stir(&mut self) {
        self.changed = true;
    }

    pub(super) fn drop_conn(&mut self, id: ConnId, why: &str) {
        let Some(conn) = self.conns.remove(&id) else {
            return;
        };
        tracing::debug!(conn = %id, why, "connection ends");
        self.greeter.forget(id);
        self.forget_reader(id);
        self.reactor.close(conn.channel.fd());
        self.forget_end(id);
        if let Some(key) = conn.key {
            self.sessions = self.sessions.saturating_sub(1);
            self.changed = true;
            if let Some(Slot::Served(served)) = self.slots.get_mut(&key) {
                served.conns.remove(&id);
                served.held.retain(|(conn, ..)| *conn != id);
            }
            self.step(key, Event::Gone { conn: id });
        }
    }

    fn tick(&mut self) {
        let now = now();
        if self.accept_at.take_if(|at| *at <= now).is_some() {
            self.reactor.accept(self.listener, ACCEPT);
        }
        for conn in self.greeter.late(now) {
            self.drop_conn(conn, "it does not show who it is");
        }
        // A deadline that a step leaves in the past is for the next turn: I/O comes in between.
        let later = self
            .due
            .split_off(&(now + Duration::from_nanos(1), Key::default()));
        for (_, key) in std::mem::replace(&mut self.due, later) {
            match self.slots.get_mut(&key) {
                Some(Slot::Served(served)) => {
                    served.due = None;
                    self.end_patience(key);
                    self.step(key, Event::Tick);
                }
                Some(Slot::Failed { again, .. }) if *again <= now => {
                    self.slots.remove(&key);
                }
                _ => {}
            }
        }
    }

    pub(super) fn serve_files(&mut self, key: Key, spec: ReplicaSpec, files: Files) -> Result<(), OpenError> {
        let core = files.load(&spec, now())?;
        let register = |source| OpenError::File {
            what: "use",
            path: spec.data.clone(),
            source,
        };
        let (pre_sync, chunk, mended) = (files.pre_sync, files.chunk, files.mended);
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
        served.mended = mended;
        self.slots.insert(key, Slot::Served(Box::new(served)));
        self.troubles.remove(&key);
        self.grow_if_wanted(key);
        Ok(())
    }
}

/// What names the pool.
pub(super) fn pool_of(spec: &ReplicaSpec) -> PathBuf {
    spec.room.place()
}

pub(super) fn now() -> Time {
    Time(clock::boottime())
}
