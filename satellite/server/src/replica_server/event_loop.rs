//! The event loop of a data thread, which serves the replicas of some of the node's volumes. One reactor
//! handles all their connections and files.
//!
//! The loop works in batches: `completions → state machines → operations and responses → submit`. Files are
//! created, opened and first read on separate threads, so a failing disk stalls only its own replicas.
//!
//! Volumes share the thread fairly. An iteration handles one limited batch of requests per connection,
//! and disk transfers wait for their turns in the queue of their pool.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use stor_attach_token::VerifiedToken;
use stor_device::{BufPool, Completion, Reactor, clock};
use stor_host::lock;
use stor_replication::body::Body;
use stor_replication::ids::{ConnId, ReplicaId, VolumeId};
use stor_replication::replica::Event;
use stor_replication::time::Time;
use stor_replication::wire::{Header, Kind, Status, flags};
use stor_satellite_network::channel::Messages;
use stor_satellite_network::fast_map::FastMap;
use stor_satellite_network::payload::Data;
use stor_satellite_storage::pool::file::rescue::Rescue;
use stor_satellite_storage::pool::file::snapshot::RestoreProgress;
use stor_satellite_storage::pool::replica::open::{Files, OpenError};

use super::blocking::{FinishedTask, into_retryable, is_no_space};
use super::connections::{Conn, Connections, KIND, RECV, SEND, WORK};
use super::disk_turns::{DiskTurns, Place};
use super::reopen::Backoff;
use super::replica::{Effects, Served, Tokens, Work};
use super::report::change_key;
use super::shared::{Handover, Mailbox, Shared};
use super::snapshot_reads::is_snapshot_read;
use super::{ReplicaSpec, ReplicaState};

/// Capacity of each result channel. A worker thread blocks while its channel is full.
pub(super) const RESULT_QUEUE_CAPACITY: usize = 64;
/// Maximum number of connections that wait for a data thread. Further connections are closed, so that a stalled
/// thread cannot use up the node's connections.
const MAX_QUEUED_HANDOVERS: usize = 256;
/// Maximum time that the thread waits for events.
const MAX_WAIT: Duration = Duration::from_secs(10);

pub(super) type Key = (VolumeId, ReplicaId);
/// The result of creating or opening a replica's files.
pub(super) type OpenResult = (Key, Result<Files, OpenError>);

/// The lifecycle state of a replica.
pub(super) enum Slot {
    /// The files are being created or opened. Holds the progress of a restore from a snapshot.
    Opening(Arc<RestoreProgress>),
    /// Served, or being closed.
    Served(Box<Served>),
    /// Not usable; retried later.
    Failed { state: ReplicaState, retry_at: Time },
}

/// An in-flight reactor operation.
pub(super) struct Operation {
    pub(super) key: Key,
    pub(super) work: Work,
    pub(super) place: Place,
}

/// In-flight reactor operations, indexed by token.
#[derive(Default)]
pub(super) struct Pending {
    next: u64,
    work: FastMap<u64, Operation>,
}

impl Pending {
    pub(super) fn get_mut(&mut self, token: u64) -> Option<&mut Operation> {
        self.work.get_mut(&token)
    }

    pub(super) fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.work.values()
    }

    /// The number of operations that have completed.
    #[cfg(test)]
    pub(super) fn completed(&self) -> u64 {
        self.next - self.work.len() as u64
    }
}

pub(super) struct ForReplica<'a>(pub(super) &'a mut Pending, pub(super) Key);

impl Tokens for ForReplica<'_> {
    fn token(&mut self, work: Work) -> u64 {
        let token = WORK | self.0.next;
        self.0.next = (self.0.next + 1) & !KIND;
        let (key, place) = (self.1, Place::Outside);
        self.0.work.insert(token, Operation { key, work, place });
        token
    }
}

/// The state of a data thread.
pub(super) struct Loop<'a> {
    pub(super) reactor: Reactor,
    pub(super) pool: BufPool,
    pub(super) shared: &'a Arc<Shared>,
    pub(super) mailbox: Arc<Mailbox>,
    handovers: Receiver<Box<Handover>>,
    pub(super) conns: Connections,
    pub(super) wanted: HashMap<Key, ReplicaSpec>,
    /// The generation of the placement that `wanted` is from.
    pub(super) generation: u64,
    pub(super) slots: FastMap<Key, Slot>,
    pub(super) pending: Pending,
    pub(super) turns: DiskTurns,
    /// Deadlines of the state machines. Entries may be stale, because an extra tick is harmless.
    pub(super) due: BTreeSet<(Time, Key)>,
    pub(super) open_results: (SyncSender<OpenResult>, Receiver<OpenResult>),
    /// Channel for the results of blocking tasks.
    pub(super) task_results: (SyncSender<FinishedTask>, Receiver<FinishedTask>),
    /// Blocking tasks whose threads could not be started.
    pub(super) unstarted_tasks: Vec<FinishedTask>,
    /// Whether an open may be able to start. The search visits every replica, so it does not run in each
    /// iteration.
    pub(super) opens_due: bool,
    /// The result of the last failed attempt for each replica that cannot be served.
    pub(super) last_errors: HashMap<Key, ReplicaState>,
    /// The replicas that were closed for a fault in their files. The thread that opens one holds its lock.
    pub(super) rescues: HashMap<Key, Arc<Mutex<Rescue>>>,
    /// Retry backoff for replicas whose disks failed.
    pub(super) backoff: Backoff,
    /// The number of connections that are bound to a replica.
    pub(super) sessions: usize,
    /// The replicas whose report must be published again.
    pub(super) changed: BTreeSet<Key>,
    /// The wanted replicas that may have no slot.
    pub(super) unopened: BTreeSet<Key>,
    /// The replicas that had a copy-on-write snapshot when their report was last published.
    pub(super) with_cow: BTreeSet<Key>,
    /// Empty between uses. They keep their capacity, so that a request allocates nothing here.
    messages: Messages,
    effects: Effects,
}

impl<'a> Loop<'a> {
    /// Creates the next data thread's loop, and adds its mailbox to `shared`.
    pub(super) fn new(mut reactor: Reactor, shared: &'a Arc<Shared>) -> Self {
        reactor.hold_transfers();
        let (sender, handovers) = sync_channel(MAX_QUEUED_HANDOVERS);
        let mailbox = Arc::new(Mailbox {
            waker: reactor.waker(),
            handovers: sender,
            inbox: Mutex::default(),
            published: Mutex::default(),
        });
        shared.add_thread(&mailbox);
        Self {
            turns: DiskTurns::new(reactor.waker()),
            reactor,
            pool: BufPool::for_disk_io(),
            shared,
            mailbox,
            handovers,
            conns: Connections::default(),
            wanted: HashMap::new(),
            generation: 0,
            slots: FastMap::default(),
            pending: Pending::default(),
            due: BTreeSet::new(),
            open_results: sync_channel(RESULT_QUEUE_CAPACITY),
            task_results: sync_channel(RESULT_QUEUE_CAPACITY),
            unstarted_tasks: Vec::new(),
            opens_due: false,
            last_errors: HashMap::new(),
            rescues: HashMap::new(),
            backoff: Backoff::default(),
            sessions: 0,
            changed: BTreeSet::new(),
            unopened: BTreeSet::new(),
            with_cow: BTreeSet::new(),
            messages: Messages::new(),
            effects: Effects::default(),
        }
    }
}

impl Loop<'_> {
    /// Runs one iteration: waits for events and processes them. `completions` is a reusable buffer.
    pub(super) fn run_once(&mut self, completions: &mut Vec<Completion>) {
        self.exchange_turns();
        let next = self.due.first().map(|(due, _)| *due);
        let next = next.into_iter().chain(self.turns.deadline()).min();
        self.reactor.set_queue_depth(self.pending.work.len());
        wait(&mut self.reactor, next, completions);
        for conn in self.conns.with_revoked_keys(self.shared) {
            self.drop_conn(conn, "the key of the peer was revoked");
        }
        for completion in completions.drain(..) {
            self.complete(completion);
        }
        self.tick();
        self.process_inbox();
        self.process_open_results();
        self.start_opens();
        self.process_finished_tasks();
        while let Ok(handover) = self.handovers.try_recv() {
            self.take_over(*handover);
        }
        self.send_notices();
        for (conn, error) in self.conns.flush(&mut self.reactor, &self.pool) {
            self.drop_conn(conn, &error.to_string());
        }
        self.publish();
    }

    fn complete(&mut self, completion: Completion) {
        let id = completion.token & !KIND;
        match completion.token & KIND {
            RECV => self.received(ConnId(id), completion),
            SEND => {
                let Some(conn) = self.conns.get_mut(ConnId(id)) else {
                    return;
                };
                if let Err(error) = conn.channel.sent(completion, &mut self.reactor, &self.pool) {
                    self.drop_conn(ConnId(id), &error.to_string());
                }
            }
            WORK => {
                let Some(Operation { key, work, .. }) = self.pending.work.remove(&completion.token) else {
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

    /// Adds a connection from the listener thread, and handles the requests that came with it.
    fn take_over(&mut self, handover: Handover) {
        let Handover {
            id,
            channel,
            rejected,
            permit,
        } = handover;
        let (tokens, mut messages) = ((RECV | id.0, SEND | id.0), Messages::new());
        match channel.attach(tokens, &mut self.reactor, &self.pool, &mut messages) {
            Ok(channel) => self.conns.insert(
                id,
                Conn {
                    rejected,
                    ..Conn::new(channel, permit)
                },
            ),
            Err(error) => return tracing::debug!(%error, "cannot set up a data connection"),
        }
        for (header, body) in messages {
            self.request(id, header, body);
        }
    }

    fn received(&mut self, id: ConnId, completion: Completion) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        let mut messages = std::mem::take(&mut self.messages);
        let received = conn
            .channel
            .received(completion, &mut self.reactor, &self.pool, &mut messages);
        if let Some(notice) = conn.channel.progress_notice(now) {
            conn.channel.push(&notice, Body::None);
        }
        if conn.channel.has_more() {
            self.conns.flush_later(id);
        }
        for (header, body) in messages.drain(..) {
            self.request(id, header, body);
        }
        self.messages = messages;
        if let Err(error) = received {
            self.drop_conn(id, &error.to_string());
        }
    }

    /// Routes a request to the replica that it names. An Open binds the connection to that replica.
    fn request(&mut self, id: ConnId, header: Header, body: Body<Data>) {
        if is_snapshot_read(header.kind) || matches!(header.kind, Kind::Secondary | Kind::Serve | Kind::Fill)
        {
            return self.drop_conn(id, "snapshot or relay request on a replica connection");
        }
        let key = (header.volume, header.replica);
        let Some(conn) = self.conns.get_mut(id) else {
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
            return self.conns.push(id, &header.reply(Status::NotOpen), Body::None);
        }
        if header.kind == Kind::Open {
            let fenced = served.core().superblock().fence;
            let node = conn.channel.peer().unwrap_or_default();
            let checked = self
                .shared
                .authorizer()
                .check(node, &header, body.bytes(), fenced);
            match checked {
                Ok(granted) => self.open(id, key, header, &granted),
                Err(reason) => {
                    if let Some(reason) =
                        self.conns
                            .reject(id, &header, reason, &mut self.reactor, self.shared)
                    {
                        self.drop_conn(id, reason);
                    }
                }
            }
            return;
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
        let (Some(conn), Some(Slot::Served(served))) = (self.conns.get_mut(id), self.slots.get_mut(&key))
        else {
            return;
        };
        if conn.key.replace(key).is_none() {
            self.sessions += 1;
            self.changed.insert(key);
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

    pub(super) fn step(&mut self, key: Key, event: Event<Data>) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        let before = change_key(served);
        let mut effects = std::mem::take(&mut self.effects);
        let mut tokens = ForReplica(&mut self.pending, key);
        let time = now();
        let request = match &event {
            Event::Open { header, .. } | Event::Request { header, .. } => Some(header.kind),
            _ => None,
        };
        if request == Some(Kind::MaySnapshot) {
            served
                .spec
                .store
                .queue()
                .with(|queue, now| queue.hurry(now, key.0));
        }
        if request == Some(Kind::Confirm) {
            served.spec.store.note_checksums_recomputed(key.0);
        }
        self.due
            .extend(served.activity.advance(time, request).map(|due| (due, key)));
        served.step(
            time,
            event,
            &mut self.reactor,
            &self.pool,
            &mut tokens,
            &mut effects,
        );
        if served.update_checksum_status(time) || before != change_key(served) {
            self.changed.insert(key);
        }
        let deadline = served.core().deadline();
        if deadline.is_some() && deadline != served.due {
            served.due = deadline;
            self.due.extend(deadline.map(|due| (due, key)));
        }
        self.due.extend(served.cow.write_deadline().map(|due| (due, key)));
        let must_share = served.cow.has_ranges_to_share();
        let service_time = self.turns.service_time(served.pool_index);
        for (conn, mut header, body) in effects.responses.drain(..) {
            if let Some(time) = service_time {
                header.set_service_time(time);
            }
            if matches!(header.kind, Kind::Ping | Kind::StoreView)
                && let Some(to) = self.conns.get_mut(conn)
            {
                let slots = &self.shared.resync_slots;
                slots.on_response(now(), &mut to.resync_ticket, &mut header);
            }
            self.conns.push(conn, &header, body);
        }
        for conn in effects.drop.drain(..) {
            self.drop_conn(conn, "replaced by another connection");
        }
        for blocks in effects.fetches.drain(..) {
            if let Some(fetcher) = self.shared.fetcher(key.0) {
                fetcher.fetch(blocks);
            }
        }
        if std::mem::take(&mut effects.check_free_space) {
            self.check_free_space(key);
        }
        self.effects = effects;
        if must_share {
            self.advance_cow(key);
        }
        self.start_shared_writes(key);
        self.start_range_query(key);
        self.start_snapshot_task(key);
        self.advance_pre_sync(key);
        self.retry_failed_disk(key);
    }

    /// Marks the replica report as changed.
    pub(super) fn mark_changed(&mut self, key: Key) {
        self.changed.insert(key);
    }

    pub(super) fn drop_conn(&mut self, id: ConnId, reason: &str) {
        let Some(conn) = self.conns.close(id, reason, &mut self.reactor) else {
            return;
        };
        if let Some(key) = conn.key {
            self.sessions = self.sessions.saturating_sub(1);
            self.changed.insert(key);
            if let Some(Slot::Served(served)) = self.slots.get_mut(&key) {
                served.conns.remove(&id);
                served.waiting_opens.retain(|(conn, ..)| *conn != id);
            }
            self.step(key, Event::Disconnected { conn: id });
        }
    }

    fn tick(&mut self) {
        let now = now();
        self.pool.trim(now.0);
        if self.due.first().is_none_or(|(due, _)| *due > now) {
            return;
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
                    self.open_again(key);
                }
                _ => {}
            }
        }
    }

    pub(super) fn serve_files(&mut self, key: Key, spec: ReplicaSpec, files: Files) -> Result<(), OpenError> {
        let mut core = stor_replication::replica::Replica::new(*files.metadata, spec.cache, now());
        core.set_cache_budget(Arc::clone(&lock(&self.shared.checksum_cache)));
        self.reactor.set_max_poll(*lock(&self.shared.max_poll));
        let register = |source| OpenError::File {
            operation: "use",
            path: spec.data.clone(),
            source,
        };
        let (pre_sync, metadata_damage) = (files.pre_sync, files.repair);
        let pool = pool_of(&spec);
        let data = files.data.register(&mut self.reactor, &pool).map_err(register)?;
        let meta = self
            .reactor
            .register_in_pool(files.meta, &pool)
            .map_err(register)?;
        let mut served = Served::new(spec, core, (data, meta), files.opened, pre_sync);
        served.repair = metadata_damage;
        served.pool_index = self.turns.index_of(served.spec.store.queue());
        self.slots.insert(key, Slot::Served(Box::new(served)));
        self.last_errors.remove(&key);
        self.rescues.remove(&key);
        self.record_format(key);
        self.grow_if_wanted(key);
        self.apply_checksums(key);
        Ok(())
    }
}

/// The path that identifies the replica's pool.
pub(super) fn pool_of(spec: &ReplicaSpec) -> PathBuf {
    spec.store.location()
}

/// Waits for completions, a wake-up or the time `next`.
pub(super) fn wait(reactor: &mut Reactor, next: Option<Time>, completions: &mut Vec<Completion>) {
    let timeout = next.map_or(MAX_WAIT, |due| due.since(now())).min(MAX_WAIT);
    if let Err(error) = reactor.wait(Some(timeout), completions) {
        tracing::error!(%error, "a thread of the replica server cannot wait for I/O events");
        std::thread::sleep(Duration::from_millis(100));
    }
}

pub(super) fn now() -> Time {
    Time(clock::boottime())
}
