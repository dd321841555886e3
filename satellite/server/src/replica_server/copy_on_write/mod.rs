//! Driver for copy-on-write snapshots ([`crate::copy_on_write`]) on the server's loop. Submits
//! their reads, writes and blocking tasks, and passes the results back.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;

use stor_device::{BufPool, Completion, Outcome, Reactor, Shared, Sync};
use stor_replication::ids::SnapshotId;
use stor_replication::range::ByteRange;
use stor_replication::replica::{DiskAction, SnapshotError, SnapshotProgress};
use stor_satellite_network::payload::Data;
use stor_satellite_storage::pool::file::snapshot::finalize;

use super::blocking::TaskResult;
use super::event_loop::{ForReplica, Key, Loop, Slot, now, pool_of};
use super::replica::{Served, Tokens, Work};
use super::shared::CowSpace;
use crate::copy_on_write::blocking::{find_step, scan_holes, truncate};
use crate::copy_on_write::{CowSnapshot, CowTask, HoleScan, NewCowSnapshot, WaitingWrite};

impl Served {
    /// Queues an action that would overwrite data that a snapshot has not copied yet, and starts copying that
    /// data. Returns the action if it can run now.
    pub(super) fn copy_before_write(
        &mut self,
        op: u64,
        action: DiskAction<Data>,
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
    ) -> Option<DiskAction<Data>> {
        if !self.cow.may_hold() {
            return Some(action);
        }
        let since = now();
        self.hold(WaitingWrite { op, action, since }, reactor, pool, tokens)
    }

    fn hold(
        &mut self,
        write: WaitingWrite,
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
    ) -> Option<DiskAction<Data>> {
        let (runs, ready) = self.cow.hold(write);
        for (number, run) in runs {
            self.read_old(number, run, reactor, pool, tokens);
        }
        ready
    }

    fn read_old(
        &mut self,
        cow: u64,
        range: ByteRange,
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
    ) {
        // The length is at most 1 MiB.
        let len = usize::try_from(range.len).unwrap_or(usize::MAX);
        let token = tokens.token(Work::CowRead { cow, range });
        self.pending += 1;
        self.data.read(reactor, pool.take(len), range.offset, len, token);
    }

    /// Handles the completion of a read of old data, or of its write to the snapshot file.
    pub(super) fn cow_io_completed(
        &mut self,
        work: Work,
        completion: Completion,
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
    ) {
        let (Work::CowRead { cow, range } | Work::CowWrite { cow, range }) = work else {
            return;
        };
        let Some(state) = self.cow.find(cow) else {
            return;
        };
        let (to, snapshot) = (state.to, state.snapshot);
        let len = usize::try_from(range.len).unwrap_or(usize::MAX);
        let moved = match (completion.result, completion.buf) {
            (Err(error), _) => Err(error),
            (Ok(Outcome::Count(count)), _) if count < len => Err(io::ErrorKind::UnexpectedEof.into()),
            (Ok(_), Some(mut buf)) if matches!(work, Work::CowRead { .. }) => {
                buf.set_len(len);
                Ok(Some(buf))
            }
            (Ok(_), _) => Ok(None),
        };
        match moved {
            Ok(Some(buf)) if buf.iter().any(|byte| *byte != 0) => {
                let token = tokens.token(Work::CowWrite { cow, range });
                self.pending += 1;
                to.write(reactor, Shared::from(buf), 0..len, range.offset, Sync::No, token);
                return;
            }
            // Zeroes need no write, because the new file already reads as zeroes.
            Ok(_) => state.copied(range, matches!(work, Work::CowWrite { .. })),
            Err(error) => {
                tracing::warn!(
                    volume = %self.spec.volume, replica = %self.spec.replica, %snapshot, %error,
                    "copy-on-write snapshot aborted after an I/O error"
                );
                self.cow.abort(reactor, |one| one.number == cow);
            }
        }
        self.release(reactor, pool, tokens);
    }

    /// Starts the queued writes that no longer have to wait.
    fn release(&mut self, reactor: &mut Reactor, pool: &BufPool, tokens: &mut impl Tokens) {
        for write in self.cow.take_waiting() {
            let op = write.op;
            if let Some(action) = self.hold(write, reactor, pool, tokens) {
                self.begin(op, action, reactor, pool, tokens);
            }
        }
    }

    /// Advances background copying by at most one step per snapshot. Submits the reads and returns the
    /// blocking tasks.
    fn continue_background_copy(
        &mut self,
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
    ) -> Vec<CowTask> {
        let (tasks, reads) = self.cow.next_work(self.data);
        for (number, run) in reads {
            self.read_old(number, run, reactor, pool, tokens);
        }
        self.pending += tasks.len();
        tasks
    }
}

impl Loop<'_> {
    /// Starts a copy-on-write snapshot. Writes from this point on are not included in it.
    pub(super) fn begin_cow(
        &mut self,
        key: Key,
        snapshot: SnapshotId,
        new: NewCowSnapshot,
    ) -> Result<SnapshotProgress, SnapshotError> {
        self.changed.insert(key);
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return Err(SnapshotError::Failed);
        };
        if served.closing {
            return Err(SnapshotError::Failed);
        }
        let pool = pool_of(&served.spec);
        if let Err(error) = served.cow.begin(snapshot, new, &mut self.reactor, &pool) {
            tracing::warn!(pool = %pool.display(), %snapshot, %error, "cannot start a copy-on-write snapshot");
            return Err(SnapshotError::Failed);
        }
        Ok(SnapshotProgress::Started)
    }

    /// Advances the background copying for a replica's snapshots.
    pub(super) fn advance_cow(&mut self, key: Key) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        let mut tokens = ForReplica(&mut self.pending, key);
        let tasks = served.continue_background_copy(&mut self.reactor, &self.pool, &mut tokens);
        self.changed.extend(served.cow.progress_changed().then_some(key));
        for task in tasks {
            self.spawn_cow_task(key, task);
        }
    }

    fn spawn_cow_task(&mut self, key: Key, task: CowTask) {
        match task {
            CowTask::Truncate(file) => self.spawn_task(
                key,
                move || {
                    truncate(file);
                    TaskResult::Truncated
                },
                |_| TaskResult::Truncated,
            ),
            CowTask::ScanHoles {
                number,
                from,
                data,
                path: beside,
            } => {
                let data = data.duplicate(&mut self.reactor);
                self.spawn_task(
                    key,
                    move || {
                        TaskResult::HolesScanned(
                            number,
                            data.and_then(|data| scan_holes(&data, from, &beside)),
                        )
                    },
                    move |error| TaskResult::HolesScanned(number, Err(error)),
                );
            }
            CowTask::FindStep {
                number,
                from,
                data,
                rests,
            } => {
                let data = data.duplicate(&mut self.reactor);
                self.spawn_task(
                    key,
                    move || TaskResult::HolesScanned(number, data.map(|data| find_step(&data, from, rests))),
                    move |error| TaskResult::HolesScanned(number, Err(error)),
                );
            }
            CowTask::Share {
                number,
                ranges,
                data,
                to,
            } => {
                let (data, to) = (data.duplicate(&mut self.reactor), to.duplicate(&mut self.reactor));
                let share = move || to?.share(&data?, ranges.clone()).map(|()| ranges);
                self.spawn_task(
                    key,
                    move || TaskResult::Shared(number, share()),
                    move |error| TaskResult::Shared(number, Err(error)),
                );
            }
            CowTask::Finalize {
                number,
                to,
                path: copy,
            } => {
                let file = to.duplicate(&mut self.reactor);
                self.spawn_task(
                    key,
                    move || TaskResult::Finalized(number, file.and_then(|file| finalize(&file, &copy))),
                    move |error| TaskResult::Finalized(number, Err(error)),
                );
            }
        }
    }

    /// Handles the result of a hole scan.
    pub(super) fn holes_scanned(&mut self, key: Key, number: u64, found: io::Result<HoleScan>) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        served.pending -= 1;
        let Some(cow) = served.cow.find(number) else {
            return;
        };
        if let Err(reason) = cow.apply_hole_scan(found) {
            return self.abort_cow_where(key, &reason, |one| one.number == number);
        }
        // A write may have waited for a hole.
        served.release(
            &mut self.reactor,
            &self.pool,
            &mut ForReplica(&mut self.pending, key),
        );
    }

    /// Handles the result of sharing ranges with a snapshot.
    pub(super) fn cow_shared(&mut self, key: Key, number: u64, shared: io::Result<Vec<ByteRange>>) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        served.pending -= 1;
        match (served.cow.find(number), shared) {
            (None, _) => {}
            (Some(cow), Ok(ranges)) => {
                cow.shared(&ranges);
                served.release(
                    &mut self.reactor,
                    &self.pool,
                    &mut ForReplica(&mut self.pending, key),
                );
            }
            (Some(_), Err(error)) => {
                self.abort_cow_where(key, &error.to_string(), |one| one.number == number);
            }
        }
    }

    /// Handles the result of flushing and renaming a snapshot file.
    pub(super) fn cow_finalized(&mut self, key: Key, number: u64, outcome: io::Result<()>) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        served.pending -= 1;
        let Some(snapshot) = served.cow.finish(number, &mut self.reactor) else {
            return;
        };
        match outcome {
            Ok(()) => {
                tracing::info!(volume = %key.0, replica = %key.1, %snapshot, "copy-on-write snapshot is complete");
            }
            Err(error) => {
                tracing::warn!(
                    volume = %key.0, replica = %key.1, %snapshot, %error, "cannot make the copy-on-write snapshot durable"
                );
            }
        }
        self.changed.insert(key);
        // Another snapshot attempt may have been waiting for this step.
        self.start_snapshot_task(key);
    }

    /// Aborts a replica's incomplete snapshots (all of them, or only the given one) and releases the writes
    /// that wait for them.
    pub(super) fn abort_cow(&mut self, key: Key, reason: &str, only: Option<SnapshotId>) {
        self.abort_cow_where(key, reason, |one| {
            only.is_none_or(|snapshot| one.snapshot == snapshot)
        });
    }

    fn abort_cow_where(&mut self, key: Key, reason: &str, predicate: impl Fn(&CowSnapshot) -> bool) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        let count = served.cow.abort(&mut self.reactor, predicate);
        if count == 0 {
            return;
        }
        tracing::warn!(volume = %key.0, replica = %key.1, count, reason, "aborting copy-on-write snapshots");
        self.changed.insert(key);
        let mut tokens = ForReplica(&mut self.pending, key);
        served.release(&mut self.reactor, &self.pool, &mut tokens);
        self.advance_cow(key);
    }

    /// Aborts snapshots that have blocked a write for too long.
    pub(super) fn abort_slow_cow(&mut self, key: Key) {
        let Some(Slot::Served(served)) = self.slots.get(&key) else {
            return;
        };
        let slow = served.cow.too_slow(now());
        if !slow.is_empty() {
            self.abort_cow_where(key, "a write waited too long for the snapshot", |one| {
                slow.contains(&one.number)
            });
        }
    }

    /// Whether copy-on-write snapshots in the replica's pool hold space that is being freed or can be freed.
    pub(super) fn can_reclaim_space(&self, key: Key) -> bool {
        self.cow_space_in_pool(key).reclaimable
    }

    /// The bytes that in-progress snapshots in the replica's pool may still allocate.
    pub(super) fn reserved_in_pool(&self, key: Key) -> u64 {
        self.cow_space_in_pool(key).reserved
    }

    /// The space of the snapshots of all data threads in the replica's pool.
    fn cow_space_in_pool(&self, key: Key) -> CowSpace {
        let Some(Slot::Served(served)) = self.slots.get(&key) else {
            return CowSpace::default();
        };
        let pool = pool_of(&served.spec);
        let own = self.cow_space().remove(&pool).unwrap_or_default();
        own.plus(self.shared.cow_space_of_others(&self.mailbox, &pool))
    }

    /// The space of this thread's snapshots, by pool.
    pub(super) fn cow_space(&self) -> HashMap<PathBuf, CowSpace> {
        let mut pools: HashMap<PathBuf, CowSpace> = HashMap::new();
        for slot in self
            .with_cow
            .union(&self.changed)
            .filter_map(|key| self.slots.get(key))
        {
            let Slot::Served(served) = slot else { continue };
            let (reserved, reclaimable) = (served.cow.reserved(), served.cow.can_reclaim_space());
            if reserved > 0 || reclaimable {
                let space = pools.entry(pool_of(&served.spec)).or_default();
                *space = space.plus(CowSpace {
                    reserved,
                    reclaimable,
                });
            }
        }
        pools
    }
}

#[cfg(test)]
mod tests;
