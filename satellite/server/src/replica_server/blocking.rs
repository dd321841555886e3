//! Blocking disk operations that run outside the data thread, such as scanning for holes and cloning a
//! replica's data before a resync.
//!
//! Each task has its own thread, and a replica runs at most one task of each kind, so a failing disk stalls
//! only its own replicas.

use std::io;
use std::path::Path;
use std::sync::Arc;

use stor_replication::authorization::Authorised;
use stor_replication::checksum::Mode;
use stor_replication::digest::{self, Digests};
use stor_replication::extents::Extent;
use stor_replication::ids::{ConnId, SnapshotId};
use stor_replication::pool_queue::{Lane, Request};
use stor_replication::range::ByteRange;
use stor_replication::replica::{DiskError, Event, SnapshotError, SnapshotProgress};
use stor_replication::wire::Header;
use stor_satellite_network::payload::Data;
use stor_satellite_storage::pool::file::pre_resync_clone;
use stor_satellite_storage::pool::file::snapshot::SnapshotOutcome;
use stor_satellite_storage::pool::store::SnapshotRequest;

use super::digests;
use super::event_loop::{Key, Loop, Slot, now, pool_of};
use super::pre_resync_clone::Next;
use super::replica::{RangeQuery, SnapshotAction};
use super::zero_detect;
use crate::copy_on_write::{HoleScan, NewCowSnapshot};

/// Stack size of a task thread. Tasks need little stack.
const STACK_SIZE: usize = 256 << 10;
/// Maximum number of engines that wait to open one replica. Only one engine is current; any others are
/// shutting down.
const MAX_WAITING_OPENS: usize = 16;

/// The result of a blocking task.
#[derive(Debug)]
pub(super) enum TaskResult {
    /// The extents of an operation's range.
    Extents(u64, Vec<Extent>),
    /// The digests and checksums of an operation's range, or `None` if they could not be computed.
    Digested(u64, Option<(Digests, Vec<u32>)>),
    /// The result of checking, creating or starting a snapshot, with the snapshot if it must still be copied.
    Snapshot(SnapshotId, Result<Option<NewCowSnapshot>, SnapshotError>),
    /// The result of scanning part of a replica for holes, for a copy-on-write snapshot.
    HolesScanned(u64, io::Result<HoleScan>),
    /// The ranges that a copy-on-write snapshot now shares with its replica.
    Shared(u64, io::Result<Vec<ByteRange>>),
    /// The result of a write that shares blocks with the replica's relative.
    WriteShared(u64, io::Result<()>),
    /// The result of flushing and renaming a complete copy-on-write snapshot.
    Finalized(u64, io::Result<()>),
    /// The file of an aborted snapshot was truncated.
    Truncated,
    /// The result of creating the pre-resync clone.
    CloneCreated(io::Result<pre_resync_clone::CloneOutcome>),
    /// The result of removing the pre-resync clone.
    CloneRemoved(io::Result<()>),
    /// The result of growing the files to the given size in bytes.
    Grown(u64, io::Result<()>),
    /// The result of making room for the first checksum table, for the given size in bytes.
    TableReserved(u64, io::Result<()>),
    /// The result of copying the checksum table for a snapshot.
    TableCopied(SnapshotId, io::Result<()>),
    /// The result of checking whether a failed disk may accept writes again.
    DiskChecked(Result<(), String>),
    /// The free space of a pool that was full has been checked.
    FreeSpaceChecked,
}

/// A finished blocking task and the replica that it belongs to.
pub(super) type FinishedTask = (Key, TaskResult);

impl Loop<'_> {
    /// Runs `work` on a new thread. If the thread cannot be started, the task completes with the result of
    /// `failed` in the next loop iteration.
    pub(super) fn spawn_task(
        &mut self,
        key: Key,
        work: impl FnOnce() -> TaskResult + Send + 'static,
        failed: impl FnOnce(io::Error) -> TaskResult,
    ) {
        let (sender, waker) = (self.task_results.0.clone(), self.reactor.waker());
        let thread = std::thread::Builder::new()
            .name("blocking-task".to_owned())
            .stack_size(STACK_SIZE)
            .spawn(move || {
                // The receiver lives as long as the process.
                drop(sender.send((key, work())));
                waker.wake();
            });
        if let Err(error) = thread {
            tracing::warn!(%error, "cannot start a thread for a blocking task");
            self.unstarted_tasks.push((key, failed(error)));
            self.reactor.waker().wake();
        }
    }

    /// Processes the results of finished tasks.
    pub(super) fn process_finished_tasks(&mut self) {
        for (key, done) in std::mem::take(&mut self.unstarted_tasks) {
            self.task_finished(key, done);
        }
        while let Ok((key, done)) = self.task_results.1.try_recv() {
            self.task_finished(key, done);
        }
    }

    fn task_finished(&mut self, key: Key, done: TaskResult) {
        // A replica is never closed or replaced while one of its tasks is running.
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        let (volume, replica) = key;
        match done {
            TaskResult::Extents(op, mut extents) => {
                if served.is_truncated(&mut self.reactor) {
                    extents.clear();
                }
                served.range_query_finished();
                self.step(key, Event::ExtentsFound { op, extents });
            }
            TaskResult::Digested(op, digests) => {
                let (digests, checksums) = digests
                    .filter(|_| !served.is_truncated(&mut self.reactor))
                    .unzip();
                let checksums = checksums.unwrap_or_default();
                served.range_query_finished();
                self.step(
                    key,
                    Event::Digested {
                        op,
                        digests,
                        checksums,
                    },
                );
            }
            TaskResult::Snapshot(snapshot, result) => {
                let operations = served.snapshot_finished();
                let frozen = operations
                    .first()
                    .and_then(|op| served.checksums.frozen.remove(op));
                self.mark_changed(key);
                let result = result.and_then(|taken| match taken {
                    None => Ok(SnapshotProgress::Complete),
                    Some(new) => self.begin_cow(key, snapshot, new),
                });
                if let Some(frozen) = frozen.filter(|_| result.is_ok()) {
                    self.copy_table(key, snapshot, frozen);
                }
                for op in operations {
                    self.step(key, Event::SnapshotDone { op, result });
                }
            }
            TaskResult::HolesScanned(number, _) if served.is_truncated(&mut self.reactor) => {
                self.holes_scanned(key, number, Err(io::ErrorKind::UnexpectedEof.into()));
            }
            TaskResult::HolesScanned(number, found) => self.holes_scanned(key, number, found),
            TaskResult::Shared(number, ranges) => self.cow_shared(key, number, ranges),
            TaskResult::WriteShared(op, outcome) => self.shared_write_finished(key, op, outcome),
            TaskResult::Finalized(number, outcome) => self.cow_finalized(key, number, outcome),
            TaskResult::Truncated => {
                served.pending -= 1;
                served.cow.truncate_finished();
                self.changed.insert(key);
            }
            TaskResult::CloneCreated(outcome) => {
                // A failed attempt may have left a file behind.
                let may_exist = matches!(outcome, Ok(pre_resync_clone::CloneOutcome::Created) | Err(_));
                match outcome {
                    Ok(clone_outcome) => {
                        tracing::info!(%volume, %replica, ?clone_outcome, "finished the attempt to clone the replica before its resync");
                    }
                    Err(error) => {
                        tracing::warn!(%volume, %replica, %error, "cannot clone the replica before its resync");
                    }
                }
                served.pre_sync_created(may_exist);
            }
            TaskResult::CloneRemoved(outcome) => {
                if let Err(error) = outcome {
                    tracing::warn!(%volume, %replica, %error, "cannot remove the replica's pre-resync clone");
                }
                served.pre_sync_removed();
            }
            TaskResult::Grown(size, outcome) => {
                served.growing = false;
                served.pending -= 1;
                if outcome.is_ok() && served.checksums.reserved > 0 {
                    served.table_reserved(size);
                }
                served.grow_error = outcome.as_ref().err().map_or_default(ToString::to_string);
                self.changed.insert(key);
                match outcome {
                    Ok(()) => {
                        self.step(key, Event::Grown { size });
                        self.apply_checksums(key);
                    }
                    // Retried with the next desired state, or after the next pool scan.
                    Err(error) => tracing::warn!(%volume, %replica, size, %error, "cannot grow the replica"),
                }
            }
            TaskResult::TableReserved(size, outcome) => self.reservation_finished(key, size, outcome),
            TaskResult::TableCopied(snapshot, outcome) => {
                served.pending -= 1;
                if let Err(error) = outcome {
                    tracing::warn!(%volume, %replica, %snapshot, %error, "the snapshot replica gets no checksums");
                }
                // The write-back of the table has waited for the copy.
                self.step(key, Event::Tick);
            }
            TaskResult::DiskChecked(found) => {
                served.pending -= 1;
                self.disk_checked(key, found);
            }
            TaskResult::FreeSpaceChecked => served.pending -= 1,
        }
        self.advance_cow(key);
        self.advance_pre_sync(key);
        self.close_when_idle(key);
    }

    /// Starts a replica's next queued query for extents or digests.
    pub(super) fn start_range_query(&mut self, key: Key) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        let Some((op, range, query)) = served.next_range_query() else {
            return;
        };
        let known_hole = u32::try_from(served.thin_hole_at(now(), range)).unwrap_or(0);
        // Give the task its own descriptor. The reactor's descriptor stays open until the task finishes and
        // may be closed right after.
        let file = served.data.duplicate(&mut self.reactor);
        let empty_result = move || match query {
            RangeQuery::Extents => TaskResult::Extents(op, Vec::new()),
            RangeQuery::Digests => TaskResult::Digested(op, None),
        };
        // The whole query is one turn, because the engine holds a range lock until it ends.
        let request = Request {
            volume: key.0,
            class: served.core().class_of(op),
            lane: Lane::Data,
            bytes: range.len.min(digest::MAX_READ),
            is_timed: false,
            is_client_write: false,
            transfer: None,
        };
        let queue = served.spec.store.queue().clone();
        self.spawn_task(
            key,
            move || match (file, query) {
                (Ok(_), RangeQuery::Extents) if known_hole > 0 => TaskResult::Extents(
                    op,
                    vec![Extent {
                        length: known_hole,
                        hole: true,
                    }],
                ),
                // A file system knows its holes without reading the data.
                (Ok(file), RangeQuery::Extents) if file.reports_holes() => {
                    TaskResult::Extents(op, zero_detect::find_extents(&file, range))
                }
                (Ok(file), RangeQuery::Extents) => {
                    TaskResult::Extents(op, queue.run(request, || zero_detect::find_extents(&file, range)))
                }
                (Ok(file), RangeQuery::Digests) => TaskResult::Digested(
                    op,
                    queue.run(request, || digests::find(&file, range, known_hole.into())),
                ),
                (Err(_), _) => empty_result(),
            },
            move |_| empty_result(),
        );
    }

    /// Starts a replica's next queued snapshot task. Only snapshots announced by the agent are accepted,
    /// because the agent may be about to remove the files of any other.
    pub(super) fn start_snapshot_task(&mut self, key: Key) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        let Some((snapshot, action)) = served.next_snapshot() else {
            return;
        };
        let known = served.spec.snapshots.contains(&snapshot);
        let (store, size) = (served.spec.store.clone(), served.core().size());
        let files = Arc::clone(&served.files);
        let has_checksums = served.checksums.status.mode != Mode::Off;
        let in_progress = served.cow.progress().contains_key(&snapshot);
        if action == SnapshotAction::Create {
            // Abort any earlier attempt.
            self.abort_cow(key, "the snapshot is being retried", Some(snapshot));
        }
        let reserved = self.reserved_in_pool(key);
        self.mark_changed(key);
        self.spawn_task(
            key,
            move || {
                let request = SnapshotRequest {
                    key,
                    snapshot,
                    files: &files,
                    size,
                    reserved,
                    has_checksums,
                };
                let result = match action {
                    _ if !known => Err(SnapshotError::Unknown),
                    SnapshotAction::Check => store.check_snapshot(request, in_progress).map(|()| None),
                    SnapshotAction::Create => store.snapshot(request).map(|outcome| match outcome {
                        SnapshotOutcome::Complete => None,
                        SnapshotOutcome::Started(file) => Some(NewCowSnapshot::new(file)),
                    }),
                };
                TaskResult::Snapshot(snapshot, result)
            },
            move |_| TaskResult::Snapshot(snapshot, Err(SnapshotError::Failed)),
        );
    }

    /// Handles an Open for a resync. If the replica was in sync, its data is cloned first.
    //= docs/dev/replication.md#R13
    pub(super) fn open_for_resync(&mut self, conn: ConnId, header: Header, authorised: Authorised) {
        let key = (header.volume, header.replica);
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        if served.waiting_opens.len() >= MAX_WAITING_OPENS {
            return self.drop_conn(conn, "too many engines are waiting to open the replica");
        }
        served.waiting_opens.push((conn, header, authorised));
        self.advance_pre_sync(key);
    }

    /// Performs the next step for a replica's pre-resync clone.
    pub(super) fn advance_pre_sync(&mut self, key: Key) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        match served.next_for_pre_sync() {
            Next::Wait => {}
            Next::Create => {
                let data = served.spec.data.clone();
                self.spawn_task(
                    key,
                    move || TaskResult::CloneCreated(pre_resync_clone::create(&data)),
                    |error| TaskResult::CloneCreated(Err(error)),
                );
            }
            Next::Remove => {
                let data = served.spec.data.clone();
                self.spawn_task(
                    key,
                    move || TaskResult::CloneRemoved(pre_resync_clone::remove_all(&data)),
                    |error| TaskResult::CloneRemoved(Err(error)),
                );
            }
            Next::Proceed => {
                for (conn, header, authorised) in std::mem::take(&mut served.waiting_opens) {
                    let open = Event::Open {
                        conn,
                        header,
                        authorised,
                    };
                    self.step(key, open);
                }
            }
        }
    }

    /// Starts growing a replica's files if the desired size is larger than the current size.
    //= docs/dev/replication.md#G3
    pub(super) fn grow_if_wanted(&mut self, key: Key) {
        let (Some(spec), Some(Slot::Served(served))) = (self.wanted.get(&key), self.slots.get_mut(&key))
        else {
            return;
        };
        let from = served.core().superblock().size;
        if served.growing || served.closing || from >= spec.size {
            return;
        }
        served.growing = true;
        served.pending += 1;
        let reserved = served.checksums.reserved;
        let (spec, size, files) = (spec.clone(), spec.size, Arc::clone(&served.files));
        self.spawn_task(
            key,
            move || {
                // Growing would hide a truncation.
                let intact = files.check(from).map_err(io::Error::other);
                let mut grown = intact.and_then(|()| spec.store.grow(&spec, from));
                if reserved > 0 {
                    grown = grown.and_then(|()| spec.store.reserve_table(&spec, reserved, size));
                }
                TaskResult::Grown(size, grown)
            },
            move |error| TaskResult::Grown(size, Err(error)),
        );
    }

    /// Frees space in a full pool for its replicas, by removing pre-resync clones and aborting copy-on-write
    /// snapshots on all data threads.
    pub(super) fn reclaim_space(&mut self, replica_key: Key) {
        let Some(Slot::Served(served)) = self.slots.get(&replica_key) else {
            return;
        };
        let pool = pool_of(&served.spec);
        for thread in self.shared.other_threads(&self.mailbox) {
            thread.post(|inbox| inbox.full_pools.extend([pool.clone()]));
        }
        self.reclaim_space_in(&pool);
    }

    /// Frees the space that this thread's replicas can spare in a full pool.
    pub(super) fn reclaim_space_in(&mut self, pool: &Path) {
        for key in self.served_in(pool) {
            if let Some(Slot::Served(served)) = self.slots.get_mut(&key) {
                served.reclaim_space();
            }
            self.abort_cow(key, "the pool is full", None);
            self.advance_pre_sync(key);
        }
    }

    /// The replicas of a pool that this thread serves.
    pub(super) fn served_in(&self, pool: &Path) -> Vec<Key> {
        let is_in = |slot: &Slot| matches!(slot, Slot::Served(served) if pool_of(&served.spec) == pool);
        let slots = self.slots.iter();
        slots
            .filter(|(_, slot)| is_in(slot))
            .map(|(key, _)| *key)
            .collect()
    }
}

/// Turns a no-space error into a transient error, so that the engine retries after space is reclaimed.
pub(super) fn into_retryable(event: Event<Data>) -> Event<Data> {
    match event {
        Event::DiskDone {
            op,
            result: Err(DiskError::NoSpace),
        } => Event::DiskDone {
            op,
            result: Err(DiskError::Transient),
        },
        Event::PagesStored {
            result: Err(DiskError::NoSpace),
        } => Event::PagesStored {
            result: Err(DiskError::Transient),
        },
        other => other,
    }
}

/// Whether the event reports that the pool is full.
pub(super) fn is_no_space(event: &Event<Data>) -> bool {
    let error = match event {
        Event::DiskDone { result, .. } => result.as_ref().err(),
        Event::PagesStored { result } | Event::TableStored { result } => result.as_ref().err(),
        Event::Request { .. }
        | Event::Open { .. }
        | Event::Disconnected { .. }
        | Event::ExtentsFound { .. }
        | Event::Digested { .. }
        | Event::SnapshotDone { .. }
        | Event::Grown { .. }
        | Event::DiskResponsive
        | Event::Format(_)
        | Event::SpaceAvailable
        | Event::TableRead { .. }
        | Event::Checksums(_)
        | Event::Closing
        | Event::Fetched { .. }
        | Event::Tick => None,
    };
    error == Some(&DiskError::NoSpace)
}
