//! Copy-on-write snapshots in file pools. A snapshot starts while writes are quiesced, and its data is copied
//! afterwards. With reflink, a copy shares the blocks, in [steps](stor_satellite_storage::pool::sharing).
//!
//! ```text
//!   started ---> scanned, copied in parts ---> complete ---> flushed and renamed
//!      |                   |                                         |
//!      +-------------------+---> aborted: no space, error, replica closed, new attempt, no longer needed
//! ```
//!
//! Once a snapshot has started, a write to the replica waits until the data that it would overwrite is copied
//! ([`pending_blocks`]). The rest is copied while the disk is idle. Progress is not persisted: a snapshot
//! that a process leaves incomplete is invalid, and its file name marks it as unfinished.
//!
//! The volume has priority. A snapshot is aborted if it blocks a write for too long or uses space that a
//! write needs.

pub(crate) mod blocking;
mod pending_blocks;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use stor_device::Reactor;
use stor_replication::ids::SnapshotId;
use stor_replication::range::ByteRange;
use stor_replication::replica::DiskAction;
use stor_replication::time::Time;
use stor_satellite_network::payload::Data;
use stor_satellite_storage::pool::data::ReplicaData;
use stor_satellite_storage::pool::file::snapshot::{EmptySnapshot, Fill};
use stor_satellite_storage::pool::registered::RegisteredData;

use pending_blocks::{PendingBlocks, UNIT};

/// Bytes covered by one hole scan.
const HOLE_SCAN_BYTES: u64 = 256 << 20;
/// Approximate limit on the bytes of a replica that are copied concurrently for waiting writes. These bytes
/// are held in memory, and a discard of a whole volume waits for all of its data.
pub(crate) const MAX_IN_FLIGHT_BYTES: u64 = 32 << 20;
/// Maximum time that a write may wait for a snapshot, unless the copies only wait for their turns on a busy disk. The
/// engine removes a replica that makes no progress for ten seconds.
const WRITE_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A newly started snapshot.
#[derive(Debug)]
pub(crate) struct NewCowSnapshot {
    file: EmptySnapshot,
    /// Initially all blocks of the replica. Allocated in advance, because that is slow for a large volume and
    /// writes are quiesced.
    pending: PendingBlocks,
}

impl NewCowSnapshot {
    /// Do not call this on the data thread: it allocates a bit for each block.
    pub(crate) fn new(file: EmptySnapshot) -> Self {
        let pending = PendingBlocks::new(file.data.size);
        Self { file, pending }
    }
}

/// A copy-on-write snapshot in progress.
#[derive(Debug)]
pub(crate) struct CowSnapshot {
    pub(crate) snapshot: SnapshotId,
    /// Distinguishes this attempt's operations from those of an aborted attempt.
    pub(crate) number: u64,
    pub(crate) to: RegisteredData,
    path: PathBuf,
    pending: PendingBlocks,
    fill: Fill,
    /// The bytes that were written to the snapshot.
    written: u64,
    /// The claimed ranges that wait to be shared, and whether others are being shared. Two tasks would only take turns.
    to_share: Vec<ByteRange>,
    is_sharing: bool,
    /// The offset up to which the data file has been scanned for holes.
    scanned_to: u64,
    background: Background,
    /// The last reported progress in percent.
    reported_percent: u64,
}

/// The background work that is running for a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Background {
    Idle,
    Scanning,
    Copying(ByteRange),
    Finalizing,
}

/// The copy-on-write snapshots of one replica, and the writes that wait for them.
#[derive(Debug, Default)]
pub(crate) struct CowSnapshots {
    all: Vec<CowSnapshot>,
    /// Waiting writes, oldest first.
    waiting: VecDeque<WaitingWrite>,
    /// Files of aborted snapshots that must be truncated to free their space.
    aborted: Vec<ReplicaData>,
    /// The number of files that are being truncated.
    truncating: usize,
    /// When the replica's transfers last waited for their turns.
    waited_turn: Time,
    /// Whether the replica has had a request since the last scan started.
    is_in_use: bool,
    last: u64,
}

/// Ranges of the replica to read, each with the number of the snapshot that needs it.
pub(crate) type Reads = Vec<(u64, ByteRange)>;

/// A write that would overwrite data that a snapshot has not copied yet.
#[derive(Debug)]
pub(crate) struct WaitingWrite {
    pub(crate) op: u64,
    pub(crate) action: DiskAction<Data>,
    pub(crate) since: Time,
}

/// The result of a hole scan: the holes, the end offset, and whether the pool has enough free space to
/// continue.
#[derive(Debug)]
pub(crate) struct HoleScan {
    holes: Vec<ByteRange>,
    end: u64,
    has_space: bool,
}

/// A blocking task that must not run on the data thread.
pub(crate) enum CowTask {
    ScanHoles {
        number: u64,
        from: u64,
        data: RegisteredData,
        path: PathBuf,
    },
    /// Finds the next step of a snapshot that shares blocks. It `rests` first, so that requests get their turn.
    FindStep {
        number: u64,
        from: u64,
        data: RegisteredData,
        rests: bool,
    },
    Share {
        number: u64,
        ranges: Vec<ByteRange>,
        data: RegisteredData,
        to: RegisteredData,
    },
    Finalize {
        number: u64,
        to: RegisteredData,
        path: PathBuf,
    },
    Truncate(ReplicaData),
}

impl CowSnapshots {
    /// The copied bytes and total bytes of each snapshot in progress.
    pub(crate) fn progress(&self) -> BTreeMap<SnapshotId, (u64, u64)> {
        let one = |cow: &CowSnapshot| {
            let size = cow.pending.size();
            (cow.snapshot, (size - cow.pending.remaining(), size))
        };
        self.all.iter().map(one).collect()
    }

    /// The bytes that the snapshots may still allocate.
    pub(crate) fn reserved(&self) -> u64 {
        self.all.iter().map(CowSnapshot::reserved).sum()
    }

    /// Whether no snapshot is in progress and no aborted file is waiting for truncation.
    pub(crate) fn is_idle(&self) -> bool {
        self.all.is_empty() && self.aborted.is_empty()
    }

    /// Whether the snapshots hold space that is being freed or can be freed.
    pub(crate) fn can_reclaim_space(&self) -> bool {
        let can_abort = |cow: &CowSnapshot| cow.background != Background::Finalizing;
        self.truncating > 0 || !self.aborted.is_empty() || self.all.iter().any(can_abort)
    }

    /// Records that the file of an aborted snapshot was truncated.
    pub(crate) fn truncate_finished(&mut self) {
        self.truncating = self.truncating.saturating_sub(1);
    }

    /// Whether a write may have to wait. If not, it need not go through [`CowSnapshots::hold`].
    pub(crate) fn may_hold(&self) -> bool {
        !self.all.is_empty() || !self.waiting.is_empty()
    }

    /// Whether a write waits for ranges that [`CowSnapshots::next_work`] has not returned yet.
    pub(crate) fn has_ranges_to_share(&self) -> bool {
        self.all.iter().any(|cow| !cow.to_share.is_empty())
    }

    /// Queues a write if it would change data that is not copied yet. Returns the ranges to read for it now, and
    /// its action if it need not wait.
    pub(crate) fn hold(&mut self, write: WaitingWrite) -> (Reads, Option<DiskAction<Data>>) {
        self.is_in_use = true;
        let Some(range) = modified_range(&write.action) else {
            return (Vec::new(), Some(write.action));
        };
        let (runs, holds) = self.claim(range);
        // Overlapping writes keep their arrival order.
        let earlier =
            |other: &WaitingWrite| modified_range(&other.action).is_some_and(|other| other.overlaps(range));
        if holds || self.waiting.iter().any(earlier) {
            self.waiting.push_back(write);
            return (runs, None);
        }
        (runs, Some(write.action))
    }

    /// Empties the queue of writes. The caller passes each to [`CowSnapshots::hold`] again, in order.
    pub(crate) fn take_waiting(&mut self) -> VecDeque<WaitingWrite> {
        std::mem::take(&mut self.waiting)
    }

    #[cfg(test)]
    pub(crate) fn waiting(&mut self) -> &mut VecDeque<WaitingWrite> {
        &mut self.waiting
    }

    /// The bytes that are currently being copied.
    pub(crate) fn in_flight(&self) -> u64 {
        self.all.iter().map(|cow| cow.pending.in_flight()).sum()
    }

    /// The next background work, at most one task or read for each snapshot. `data` is the replica's data
    /// file.
    pub(crate) fn next_work(&mut self, data: RegisteredData) -> (Vec<CowTask>, Reads) {
        let mut tasks: Vec<CowTask> = self.aborted.drain(..).map(CowTask::Truncate).collect();
        self.truncating += tasks.len();
        let mut reads = Vec::new();
        // Client writes have priority over background copying.
        let idle = self.waiting.is_empty();
        for cow in self
            .all
            .iter_mut()
            .filter(|one| one.background == Background::Idle)
        {
            let number = cow.number;
            if cow.pending.is_complete() {
                cow.background = Background::Finalizing;
                let path = cow.path.clone();
                tasks.push(CowTask::Finalize {
                    number,
                    to: cow.to,
                    path,
                });
            } else if cow.fill == Fill::Share {
                tasks.extend(cow.next_step(data, &mut self.is_in_use));
            } else if !idle {
            } else if let Some(run) = cow.pending.next(cow.scanned_to) {
                cow.background = Background::Copying(run);
                reads.push((number, run));
            } else if cow.scanned_to < cow.pending.size() {
                cow.background = Background::Scanning;
                tasks.push(CowTask::ScanHoles {
                    number,
                    from: cow.scanned_to,
                    data,
                    path: cow.path.clone(),
                });
            }
        }
        for cow in self
            .all
            .iter_mut()
            .filter(|cow| !cow.is_sharing && !cow.to_share.is_empty())
        {
            cow.is_sharing = true;
            tasks.push(CowTask::Share {
                number: cow.number,
                ranges: std::mem::take(&mut cow.to_share),
                data,
                to: cow.to,
            });
        }
        (tasks, reads)
    }

    /// Removes a snapshot whose finalization has ended, and returns its id.
    pub(crate) fn finish(&mut self, number: u64, reactor: &mut Reactor) -> Option<SnapshotId> {
        let cow = self.find(number)?;
        // The attempt is over, whatever its result. Do not truncate the file, because it may already have its
        // final name.
        let (snapshot, to) = (cow.snapshot, cow.to);
        self.all.retain(|one| one.number != number);
        to.close(reactor);
        Some(snapshot)
    }

    /// The ranges to copy now for a write to `range`, and whether the write must wait.
    fn claim(&mut self, range: ByteRange) -> (Reads, bool) {
        // A small write must not queue behind the discard of a whole volume.
        let min_bytes = if range.len <= UNIT { 2 * UNIT } else { 0 };
        let mut in_flight = self.in_flight();
        let (mut runs, mut holds) = (Vec::new(), false);
        for cow in &mut self.all {
            let max_bytes = MAX_IN_FLIGHT_BYTES.saturating_sub(in_flight).max(min_bytes);
            for run in cow.pending.claim(range, max_bytes) {
                in_flight += run.len;
                match cow.fill {
                    Fill::Share => cow.to_share.push(run),
                    Fill::Copy { .. } => runs.push((cow.number, run)),
                }
            }
            holds |= cow.pending.holds(range);
        }
        (runs, holds)
    }

    /// Restarts [`WRITE_WAIT_TIMEOUT`], because the engine has been told that the disk works (L1).
    pub(crate) fn note_waiting_turn(&mut self, now: Time) {
        self.waited_turn = now;
    }

    fn deadline_of(&self, write: &WaitingWrite) -> Time {
        write.since.max(self.waited_turn) + WRITE_WAIT_TIMEOUT
    }

    /// The time at which the oldest waiting write reaches [`WRITE_WAIT_TIMEOUT`].
    pub(crate) fn write_deadline(&self) -> Option<Time> {
        let first = self.waiting.front().filter(|_| !self.all.is_empty())?;
        Some(self.deadline_of(first))
    }

    /// The numbers of the snapshots that have blocked a write for too long.
    pub(crate) fn too_slow(&self, now: Time) -> Vec<u64> {
        let overdue = self
            .waiting
            .iter()
            .take_while(|write| now >= self.deadline_of(write));
        let overdue: Vec<ByteRange> = overdue
            .filter_map(|write| modified_range(&write.action))
            .collect();
        let holds = |cow: &&CowSnapshot| overdue.iter().any(|range| cow.pending.holds(*range));
        self.all.iter().filter(holds).map(|cow| cow.number).collect()
    }

    /// Whether a snapshot file is being flushed and renamed. No other attempt may start in the meantime.
    pub(crate) fn is_finalizing(&self) -> bool {
        self.all
            .iter()
            .any(|cow| cow.background == Background::Finalizing)
    }

    pub(crate) fn find(&mut self, number: u64) -> Option<&mut CowSnapshot> {
        self.all.iter_mut().find(|cow| cow.number == number)
    }

    pub(crate) fn begin(
        &mut self,
        snapshot: SnapshotId,
        new: NewCowSnapshot,
        reactor: &mut Reactor,
        pool: &Path,
    ) -> io::Result<()> {
        let to = new.file.data.register(reactor, pool)?;
        self.last += 1;
        self.all.push(CowSnapshot {
            snapshot,
            number: self.last,
            to,
            path: new.file.path,
            pending: new.pending,
            fill: new.file.fill,
            written: 0,
            to_share: Vec::new(),
            is_sharing: false,
            scanned_to: 0,
            background: Background::Idle,
            reported_percent: 0,
        });
        Ok(())
    }

    /// Aborts the snapshots that match `predicate`, and returns their number. Their files keep the unfinished
    /// names and are removed later.
    pub(crate) fn abort(&mut self, reactor: &mut Reactor, predicate: impl Fn(&CowSnapshot) -> bool) -> usize {
        let before = self.all.len();
        let aborted = &mut self.aborted;
        self.all.retain(|cow| {
            // Finalization cannot be cancelled, and the snapshot is already complete.
            if !predicate(cow) || cow.background == Background::Finalizing {
                return true;
            }
            aborted.extend(cow.to.duplicate(reactor).ok());
            cow.to.close(reactor);
            false
        });
        before - self.all.len()
    }

    /// Whether any progress percentage has changed since the last call.
    pub(crate) fn progress_changed(&mut self) -> bool {
        let mut any_changed = false;
        for cow in &mut self.all {
            let size = cow.pending.size();
            let percent = (size - cow.pending.remaining()) * 100 / size.max(1);
            any_changed |= std::mem::replace(&mut cow.reported_percent, percent) != percent;
        }
        any_changed
    }
}

impl CowSnapshot {
    /// Claims the step that was found, or returns the task that finds the next. Waiting writes do not stop it, because
    /// scattered ones would always be waiting.
    fn next_step(&mut self, data: RegisteredData, is_in_use: &mut bool) -> Option<CowTask> {
        while let Some(run) = self.pending.next(self.scanned_to) {
            self.background = Background::Copying(run);
            self.to_share.push(run);
        }
        (self.background == Background::Idle && self.scanned_to < self.pending.size()).then(|| {
            self.background = Background::Scanning;
            CowTask::FindStep {
                number: self.number,
                from: self.scanned_to,
                data,
                rests: std::mem::take(is_in_use),
            }
        })
    }

    /// Records that the snapshot shares these ranges.
    pub(crate) fn shared(&mut self, ranges: &[ByteRange]) {
        self.is_sharing = false;
        for range in ranges {
            self.copied(*range, false);
        }
    }

    /// Records that a range is in the snapshot. `written` is false for zeroes, which take no space.
    pub(crate) fn copied(&mut self, range: ByteRange, written: bool) {
        self.pending.copied(range);
        if written {
            self.written += range.len;
        }
        if self.background == Background::Copying(range) {
            self.background = Background::Idle;
        }
    }

    /// Records the holes that a scan found. An error is the reason to abort the snapshot.
    pub(crate) fn apply_hole_scan(&mut self, found: io::Result<HoleScan>) -> Result<(), String> {
        let found = found.map_err(|error| error.to_string())?;
        if !found.has_space {
            return Err("the pool no longer has enough free space for the snapshot".to_owned());
        }
        for hole in found.holes {
            self.pending.hole(hole);
        }
        self.scanned_to = found.end.min(self.pending.size());
        self.background = Background::Idle;
        Ok(())
    }

    /// The bytes that the snapshot may still allocate. Holes are not copied but are known only after the
    /// scan, so the replica's allocation bounds the estimate.
    fn reserved(&self) -> u64 {
        match self.fill {
            Fill::Share => 0,
            Fill::Copy { allocated } => self
                .pending
                .remaining()
                .min(allocated.saturating_sub(self.written)),
        }
    }
}

/// The range that an action modifies, if any.
fn modified_range(action: &DiskAction<Data>) -> Option<ByteRange> {
    match action {
        DiskAction::Write { range, .. } | DiskAction::Zero { range, .. } => Some(*range),
        DiskAction::Read { .. }
        | DiskAction::Flush
        | DiskAction::Extents { .. }
        | DiskAction::Digest { .. }
        | DiskAction::MaySnapshot(_)
        | DiskAction::Snapshot(_) => None,
    }
}
