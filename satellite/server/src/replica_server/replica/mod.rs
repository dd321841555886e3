//! A served replica: its state machine, its files and their in-flight operations.

mod completion;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use stor_attach_token::Seconds;
use stor_device::{BufPool, Fd, Reactor, Shared, Sync};
use stor_host::log_limit::LogLimiter;
use stor_replication::authorization::Authorised;
use stor_replication::ids::{ConnId, SnapshotId};
use stor_replication::metadata_format::{PAGE, PageId};
use stor_replication::range::ByteRange;
use stor_replication::replica::{Command, DiskAction, Event, Replica, StoredPage};
use stor_replication::time::Time;
use stor_replication::wire::Header;
use stor_satellite_network::payload::Data;
use stor_satellite_storage::pool::lvm::holes::ThinHoles;
use stor_satellite_storage::pool::opened_files::OpenedFiles;
use stor_satellite_storage::pool::registered::RegisteredData;

use self::completion::Batch;
use super::ReplicaSpec;
use super::checksums::Checksums;
use super::engine_activity::ActivityTracker;
use super::fill::Pieces;
use super::pre_resync_clone::{CloneState, Next};
use super::reopen::Retry;
use super::shared_writes::SharedWrites;
use crate::copy_on_write::CowSnapshots;

/// Maximum number of threads that find extents or digests for one replica. A repair compares four ranges at a
/// time, and flushes may be waiting for it.
const MAX_RUNNING_QUERIES: usize = 4;

/// The purpose of a replica's reactor operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Work {
    /// A read for the state machine's operation `op`.
    Read { op: u64, len: usize },
    /// A write that does not have to be durable yet.
    Write { op: u64 },
    /// A durable write, or a flush if `flush` is set. A flush is never retried, whatever its result.
    Sync { op: u64, flush: bool },
    /// A zeroing. If `flush` is set, it must be durable and a flush follows. `keep` is the range if its space
    /// must stay allocated.
    Zero {
        op: u64,
        flush: bool,
        keep: Option<ByteRange>,
    },
    /// An empty read in place of a write that would hide a truncation. It completes as a disk failure.
    Refused { op: u64 },
    /// A write of one metadata page of the current batch.
    Page,
    /// A read of `len` bytes of the checksum table, from page `index` on.
    TableRead { index: u64, len: usize },
    /// A write of adjacent pages of the current batch of the checksum table.
    TablePage,
    /// The flush that ends that batch.
    TableFlush,
    /// A read of old data for a copy-on-write snapshot.
    CowRead { cow: u64, range: ByteRange },
    /// A write of that data to the snapshot file.
    CowWrite { cow: u64, range: ByteRange },
}

/// A response to send.
pub(super) type Response = (ConnId, Header, stor_replication::body::Body<Data>);

/// An open replica with its state machine, files and queued work.
#[derive(Debug)]
pub(super) struct Served {
    pub(super) spec: ReplicaSpec,
    core: Replica<Data>,
    pub(super) data: RegisteredData,
    pub(super) meta: Fd,
    pub(super) files: Arc<OpenedFiles>,
    /// The index of its pool in the thread's [`super::disk_turns::DiskTurns`].
    pub(super) pool_index: usize,
    /// The connections that are bound to this replica.
    pub(super) conns: BTreeSet<ConnId>,
    /// The number of reactor operations and blocking tasks in flight.
    pub(super) pending: usize,
    map_batch: Batch,
    table_batch: Batch,
    pub(super) checksums: Checksums,
    /// The deadline that was last registered with the server.
    pub(super) due: Option<Time>,
    /// Whether the replica accepts no more connections and closes when idle.
    pub(super) closing: bool,
    commands: Vec<Command<Data>>,
    /// Queued queries for extents and digests.
    range_queries: VecDeque<(u64, ByteRange, RangeQuery)>,
    running_queries: usize,
    thin_holes: ThinHoles,
    /// Queued snapshot checks and creations. The first is running if `snapshot_running` is set.
    snapshots: VecDeque<(u64, SnapshotId, SnapshotAction)>,
    snapshot_running: bool,
    /// Copy-on-write snapshots in progress.
    pub(super) cow: CowSnapshots,
    pub(super) shared_writes: SharedWrites,
    pub(super) pieces: Pieces,
    /// The state of the pre-resync clone.
    pre_sync: CloneState,
    /// Whether the files are being grown.
    pub(super) growing: bool,
    /// The error of the last attempt to grow the replica; empty if it did not fail.
    pub(super) grow_error: String,
    pub(super) activity: ActivityTracker,
    /// A description of the metadata corruption found at open; empty if there was none.
    pub(super) repair: String,
    /// The time at which the replica was opened, in seconds since the Unix epoch.
    pub(super) opened_at: u64,
    /// Rate limit for log messages about failed disk operations.
    pub(super) failures: LogLimiter,
    /// Opens that wait for the pre-resync clone.
    pub(super) waiting_opens: Vec<(ConnId, Header, Authorised)>,
    /// The state of the reopen after a disk failure.
    pub(super) retry: Option<Retry>,
}

/// The kind of a query about a range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RangeQuery {
    /// Which parts are holes.
    Extents,
    /// The digests of the range's contents.
    Digests,
}

/// The kind of a snapshot request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SnapshotAction {
    /// Check whether the snapshot can be created.
    Check,
    /// Create the snapshot.
    Create,
}

/// The actions that a state machine step requests from the server.
#[derive(Debug, Default)]
pub(super) struct Effects {
    pub(super) responses: Vec<Response>,
    pub(super) drop: Vec<ConnId>,
    pub(super) check_free_space: bool,
    pub(super) fetches: Vec<std::ops::Range<u64>>,
}

/// Allocates the tokens that identify reactor operations.
pub(super) trait Tokens {
    /// Registers `work` and returns its token.
    fn token(&mut self, work: Work) -> u64;
}

impl Served {
    /// Creates the state for an open replica. `pre_sync` is true if a pre-resync clone exists.
    pub(super) fn new(
        spec: ReplicaSpec,
        core: Replica<Data>,
        (data, meta): (RegisteredData, Fd),
        files: Arc<OpenedFiles>,
        pre_sync: bool,
    ) -> Self {
        Self {
            spec,
            checksums: Checksums::new(&core),
            core,
            data,
            meta,
            files,
            pool_index: 0,
            conns: BTreeSet::new(),
            pending: 0,
            map_batch: Batch::default(),
            table_batch: Batch::default(),
            due: None,
            closing: false,
            commands: Vec::new(),
            range_queries: VecDeque::new(),
            running_queries: 0,
            thin_holes: ThinHoles::default(),
            snapshots: VecDeque::new(),
            snapshot_running: false,
            cow: CowSnapshots::default(),
            shared_writes: SharedWrites::default(),
            pieces: Pieces::default(),
            pre_sync: CloneState::new(pre_sync),
            growing: false,
            grow_error: String::new(),
            activity: ActivityTracker::default(),
            repair: String::new(),
            opened_at: Seconds::now().0,
            failures: LogLimiter::default(),
            waiting_opens: Vec::new(),
            retry: None,
        }
    }

    pub(super) fn core(&self) -> &Replica<Data> {
        &self.core
    }

    /// Whether no operation is in flight on the replica's files.
    pub(super) fn is_idle(&self) -> bool {
        self.pending == 0
    }

    /// Starts the next range query, unless the limit is reached.
    pub(super) fn next_range_query(&mut self) -> Option<(u64, ByteRange, RangeQuery)> {
        if self.running_queries >= MAX_RUNNING_QUERIES {
            return None;
        }
        let (op, range, query) = self.range_queries.pop_front()?;
        self.running_queries += 1;
        Some((op, range, query))
    }

    /// Returns the length of the hole at the start of `range` that a thin pool's metadata proves.
    pub(super) fn thin_hole_at(&mut self, now: Time, range: ByteRange) -> u64 {
        let (spec, size) = (&self.spec, self.core.size());
        let mapped = || spec.store.mapped_chunks((spec.volume, spec.replica), size);
        self.thin_holes
            .hole_at(now, (range, size), mapped, self.core.writes_in_flight())
    }

    /// Records that a range query has finished.
    pub(super) fn range_query_finished(&mut self) {
        self.running_queries -= 1;
        self.pending -= 1;
    }

    /// Starts the next snapshot request, unless one is running.
    pub(super) fn next_snapshot(&mut self) -> Option<(SnapshotId, SnapshotAction)> {
        if self.snapshot_running || self.cow.is_finalizing() {
            return None;
        }
        let (_, snapshot, action) = *self.snapshots.front()?;
        self.snapshot_running = true;
        Some((snapshot, action))
    }

    /// Records that the running snapshot request has finished. Returns the operations that its result
    /// completes.
    pub(super) fn snapshot_finished(&mut self) -> Vec<u64> {
        self.snapshot_running = false;
        let completed = pop_completed(&mut self.snapshots);
        self.pending -= completed.len();
        completed
    }

    /// The snapshots whose files may be written: those that may be created and those in progress.
    pub(super) fn snapshots(&self) -> BTreeSet<SnapshotId> {
        let queued = self.snapshots.iter().map(|(_, snapshot, _)| *snapshot);
        let in_progress = self.cow.progress().into_keys();
        let all = self.spec.snapshots.iter().copied();
        all.chain(queued).chain(in_progress).collect()
    }

    /// Returns the next action for the pre-resync clone and records that it has started.
    pub(super) fn next_for_pre_sync(&mut self) -> Next {
        let in_sync = self.core.superblock().in_sync.contains(&self.spec.replica);
        let next = self.pre_sync.next(in_sync, !self.waiting_opens.is_empty());
        // Keep the replica open while the task runs.
        self.pending += usize::from(matches!(next, Next::Create | Next::Remove));
        next
    }

    /// Records the end of an attempt to create the pre-resync clone. `may_exist` is true if a complete or
    /// partial clone may exist.
    pub(super) fn pre_sync_created(&mut self, may_exist: bool) {
        self.pending -= 1;
        self.pre_sync.create_finished(may_exist);
    }

    /// Records the end of an attempt to remove the pre-resync clone.
    pub(super) fn pre_sync_removed(&mut self) {
        self.pending -= 1;
        self.pre_sync.remove_finished();
    }

    /// Marks the pre-resync clone for removal because the pool is full.
    pub(super) fn reclaim_space(&mut self) {
        self.pre_sync.reclaim_space();
    }

    /// Closes the replica's files.
    pub(super) fn close(&self, reactor: &mut Reactor) {
        self.data.close(reactor);
        reactor.close(self.meta);
    }

    /// Passes an event to the state machine and executes the resulting commands.
    pub(super) fn step(
        &mut self,
        now: Time,
        event: Event<Data>,
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
        effects: &mut Effects,
    ) {
        self.thin_holes.drop_if_idle(now);
        if matches!(event, Event::Disconnected { .. }) && self.conns.is_empty() {
            self.thin_holes = ThinHoles::default();
        }
        let mut commands = std::mem::take(&mut self.commands);
        self.core.step(now, event, &mut commands);
        for command in commands.drain(..) {
            match command {
                Command::Reply { conn, header, body } => effects.responses.push((conn, header, body)),
                Command::Drop { conn } => effects.drop.push(conn),
                Command::CheckFreeSpace => effects.check_free_space = true,
                Command::Fetch(blocks) => effects.fetches.push(blocks),
                Command::PieceDone { id, result } => self.pieces.done(id, result),
                Command::Disk { op, action } => self.start(op, action, reactor, pool, tokens),
                Command::StorePages(pages) => {
                    self.map_batch.remaining =
                        self.store(pages.chunks(1), (Work::Page, Sync::Dsync), reactor, pool, tokens);
                }
                Command::StoreTable(pages) => {
                    let runs = pages.chunk_by(|one, next| one.offset + PAGE as u64 == next.offset);
                    self.table_batch.remaining =
                        self.store(runs, (Work::TablePage, Sync::No), reactor, pool, tokens);
                }
                Command::ReadTable { index, count } => {
                    self.pending += 1;
                    let (offset, len) = (PageId::Table(index).offset(false), count * PAGE);
                    let token = tokens.token(Work::TableRead { index, len });
                    reactor.read_at(self.meta, pool.take(len), offset, len, token);
                }
            }
        }
        self.commands = commands;
    }

    fn start(
        &mut self,
        op: u64,
        action: DiskAction<Data>,
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
    ) {
        self.pending += 1;
        if let Some(action) = self.copy_before_write(op, action, reactor, pool, tokens) {
            self.begin(op, action, reactor, pool, tokens);
        }
    }

    /// Submits an action that is already counted in `pending` and does not have to wait for a snapshot.
    pub(super) fn begin(
        &mut self,
        op: u64,
        action: DiskAction<Data>,
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
    ) {
        match action {
            DiskAction::Write { range, .. } | DiskAction::Zero { range, .. }
                if range.end() >= self.core.size() && self.is_truncated(reactor) =>
            {
                let token = tokens.token(Work::Refused { op });
                self.data
                    .read(reactor, pool.take(PAGE), self.core.size(), PAGE, token);
            }
            DiskAction::Write {
                range,
                data,
                fua: false,
            } if self.shares_write(op) => {
                self.thin_holes.note_write(range);
                self.shared_writes.queued.insert(op, (range, data));
            }
            DiskAction::Write { range, data, fua } => {
                self.thin_holes.note_write(range);
                let (sync, work) = if fua {
                    (Sync::Dsync, Work::Sync { op, flush: false })
                } else {
                    (Sync::No, Work::Write { op })
                };
                let token = tokens.token(work);
                self.data
                    .write(reactor, data.buffer, data.range, range.offset, sync, token);
            }
            DiskAction::Zero { range, discard, fua } => {
                let keep = (!discard).then_some(range);
                let token = tokens.token(Work::Zero { op, flush: fua, keep });
                if discard {
                    self.data.discard(reactor, range, token);
                } else {
                    self.data.zero(reactor, range, token);
                }
            }
            DiskAction::Read { range } => {
                // The state machine has checked that the length is at most 32 MiB.
                let len = usize::try_from(range.len).unwrap_or(usize::MAX);
                let token = tokens.token(Work::Read { op, len });
                self.data.read(reactor, pool.take(len), range.offset, len, token);
            }
            DiskAction::Extents { range } => self.range_queries.push_back((op, range, RangeQuery::Extents)),
            DiskAction::Digest { range } => self.range_queries.push_back((op, range, RangeQuery::Digests)),
            DiskAction::MaySnapshot(snapshot) => {
                self.snapshots.push_back((op, snapshot, SnapshotAction::Check));
            }
            DiskAction::Snapshot(snapshot) => {
                if let Some(frozen) = self.core.freeze_table() {
                    self.spec
                        .store
                        .note_snapshot_taken((self.spec.volume, snapshot, self.spec.replica));
                    self.checksums
                        .frozen
                        .insert(op, (frozen, self.core.superblock().size));
                }
                self.snapshots.push_back((op, snapshot, SnapshotAction::Create));
            }
            DiskAction::Flush => {
                let token = tokens.token(Work::Sync { op, flush: true });
                self.data.flush(reactor, token);
            }
        }
    }

    /// Writes each run of adjacent pages with one request. Returns the number of requests.
    fn store<'a>(
        &mut self,
        runs: impl Iterator<Item = &'a [StoredPage]>,
        (work, sync): (Work, Sync),
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
    ) -> usize {
        let mut count = 0;
        for run in runs {
            let (Some(first), len) = (run.first(), run.len() * PAGE) else {
                continue;
            };
            let mut buf = pool.take(len);
            for (to, stored) in buf.as_chunks_mut().0.iter_mut().zip(run) {
                *to = *stored.page;
            }
            reactor.write_at(
                self.meta,
                Shared::from(buf),
                0..len,
                first.offset,
                sync,
                tokens.token(work),
            );
            count += 1;
        }
        self.pending += count;
        count
    }
}

/// Removes the first request from the queue and returns its operation. If it is a check, also removes and
/// returns all identical checks.
///
/// Engines repeat the check several times per second, and LVM may be slower than that. A creation must not
/// wait behind these checks.
fn pop_completed(queue: &mut VecDeque<(u64, SnapshotId, SnapshotAction)>) -> Vec<u64> {
    let Some((first, snapshot, action)) = queue.pop_front() else {
        return Vec::new();
    };
    let mut completed = vec![first];
    queue.retain(|&(op, other_snapshot, other_action)| {
        let same = (other_snapshot, other_action) == (snapshot, SnapshotAction::Check)
            && action == SnapshotAction::Check;
        if same {
            completed.push(op);
        }
        !same
    });
    completed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_result_completes_all_identical_checks() {
        let (one, other) = (
            SnapshotId(uuid::Uuid::from_u128(1)),
            SnapshotId(uuid::Uuid::from_u128(2)),
        );
        let mut queue = VecDeque::from([
            (1, one, SnapshotAction::Check),
            (2, one, SnapshotAction::Check),
            (3, other, SnapshotAction::Check),
            (4, one, SnapshotAction::Create),
            (5, one, SnapshotAction::Check),
        ]);
        assert_eq!(pop_completed(&mut queue), [1, 2, 5]);
        assert_eq!(pop_completed(&mut queue), [3]);
        queue.push_back((6, one, SnapshotAction::Create));
        assert_eq!(pop_completed(&mut queue), [4], "creations are never merged");
        assert_eq!(queue.len(), 1);
    }
}
