//! Worker threads for blocking disk operations. The epoll backend uses them for all disk operations, and the
//! io_uring backend for zeroing and [some writes](super::hashed_writes).
//!
//! Each pool has its own threads for each [`DiskClass`], so a pool that hangs blocks no other pool, and
//! zeroing blocks no read or write. Threads start on demand, run until the reactor is dropped, and signal
//! results through the reactor's [`Waker`].

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate, fdatasync};
use rustix::io::{Errno, ReadWriteFlags, pread, pwrite, pwritev2};
use stor_host::lock;

use super::fair_queue::{FairQueue, Limits};
use super::op::{DiskClass, Kind, Op, OpId, Sync};
use super::slot::Slot;
use super::waker::Waker;

const STACK_SIZE: usize = 128 << 10;

/// Returns the maximum number of threads for one file and for one pool.
fn thread_limits(class: DiskClass) -> Limits {
    let (per_file, total) = match class {
        DiskClass::Transfer => (4, 16),
        DiskClass::Zeroing => (4, 8),
    };
    Limits { per_file, total }
}

/// An operation for a worker thread. Its memory and `fd` stay valid until the result is collected; see
/// [`DiskThreads::submit`].
struct Job {
    id: OpId,
    fd: RawFd,
    work: Work,
}

enum Work {
    Read {
        start: *mut u8,
        len: usize,
        offset: u64,
    },
    Write {
        start: *const u8,
        len: usize,
        offset: u64,
        sync: Sync,
    },
    Datasync,
    PunchHole {
        offset: u64,
        len: u64,
    },
    ZeroRange {
        offset: u64,
        len: u64,
    },
    Discard {
        offset: u64,
        len: u64,
        chunk: u64,
    },
}

// SAFETY: the pointers refer to buffers that no other code accesses until the result is collected (see
// `DiskThreads::submit`).
unsafe impl Send for Job {}

/// The disk worker threads of all pools.
pub(super) struct DiskThreads {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    state: Mutex<State>,
    work_ended: Condvar,
    waker: Waker,
}

/// Identifies a lane by pool index and operation class.
type LaneId = (usize, DiskClass);

#[derive(Default)]
struct State {
    lanes: BTreeMap<LaneId, Lane>,
    done: Vec<(OpId, io::Result<usize>)>,
    busy: usize,
    stopping: bool,
}

/// The queue and the threads for one operation class of one pool. The reactor's operation limit bounds the
/// queue.
struct Lane {
    jobs: FairQueue<Job>,
    threads: usize,
    /// The number of sleeping threads that have not been woken.
    idle: usize,
    /// The number of wake-ups that no thread has consumed yet.
    wakeups: usize,
    work_available: Arc<Condvar>,
}

impl Shared {
    /// Locks the state and ignores poisoning. A panic cannot leave a partial update, because every change is
    /// a single push or pop.
    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl DiskThreads {
    pub(super) fn new(waker: Waker) -> Self {
        let shared = Shared {
            state: Mutex::default(),
            work_ended: Condvar::new(),
            waker,
        };
        Self {
            shared: Arc::new(shared),
            threads: Vec::new(),
        }
    }

    /// Queues a disk operation. The caller keeps the descriptor open and the operation's memory alive and
    /// untouched until [`DiskThreads::take_done`] returned its result or [`DiskThreads::stop`] returned true.
    pub(super) fn submit(&mut self, id: OpId, op: &mut Op, slot: &Slot) -> io::Result<()> {
        let fd = slot.raw().ok_or(Errno::BADF)?;
        let (class, work) = op.kind.disk_class().zip(disk_work(op)).ok_or(Errno::INVAL)?;
        let (lane_id, limits) = ((slot.pool, class), thread_limits(class));
        let mut state = self.shared.lock();
        let lane = state.lanes.entry(lane_id).or_insert_with(|| Lane {
            jobs: FairQueue::new(limits),
            threads: 0,
            idle: 0,
            wakeups: 0,
            work_available: Arc::default(),
        });
        // A job above its file's limit needs no thread now. The thread that finishes an earlier job picks it
        // up.
        let needs_thread = lane.jobs.is_below_limit(op.slot);
        let mut wake = None;
        if needs_thread && lane.idle > 0 {
            lane.idle -= 1;
            lane.wakeups += 1;
            wake = Some(Arc::clone(&lane.work_available));
        } else if needs_thread && lane.threads < limits.total {
            let (shared, work_available) = (Arc::clone(&self.shared), Arc::clone(&lane.work_available));
            let spawned = std::thread::Builder::new()
                .name(format!("stor-disk-{}", self.threads.len()))
                .stack_size(STACK_SIZE)
                .spawn(move || serve(&shared, lane_id, &work_available));
            match spawned {
                Ok(thread) => {
                    lane.threads += 1;
                    self.threads.push(thread);
                }
                Err(error) if lane.threads == 0 => return Err(error),
                Err(error) => tracing::warn!(%error, "cannot start an additional disk thread"),
            }
        }
        lane.jobs.push(op.slot, Job { id, fd, work });
        drop(state);
        if let Some(work_available) = wake {
            work_available.notify_one();
        }
        Ok(())
    }

    /// Moves all available results to `into`.
    pub(super) fn take_done(&self, into: &mut Vec<(OpId, io::Result<usize>)>) {
        if !self.threads.is_empty() {
            into.append(&mut self.shared.lock().done);
        }
    }

    /// Cancels the queued jobs and waits for the running ones. Returns whether they all finished within
    /// `timeout`.
    pub(super) fn stop(&mut self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let mut state = self.shared.lock();
        state.stopping = true;
        let State { lanes, done, .. } = &mut *state;
        for lane in lanes.values_mut() {
            done.extend(lane.jobs.drain().map(|job| (job.id, Err(Errno::CANCELED.into()))));
            lane.work_available.notify_all();
        }
        while state.busy > 0 {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return false;
            }
            let waited = self.shared.work_ended.wait_timeout(state, remaining);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        drop(state);
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a disk thread panicked");
            }
        }
        true
    }
}

fn serve(shared: &Shared, lane_id: LaneId, work_available: &Condvar) {
    let mut state = shared.lock();
    while !state.stopping {
        let Some(lane) = state.lanes.get_mut(&lane_id) else {
            return;
        };
        let Some((file, job)) = lane.jobs.start() else {
            lane.idle += 1;
            // No timeout is needed: an idle thread has nothing else to do, and `stop` wakes it.
            state = work_available
                .wait_while(state, |state| !state.stopping && !state.take_wakeup(lane_id))
                .unwrap_or_else(PoisonError::into_inner);
            continue;
        };
        state.busy += 1;
        drop(state);
        let result = perform(&job);
        state = shared.lock();
        state.busy -= 1;
        if let Some(lane) = state.lanes.get_mut(&lane_id) {
            lane.jobs.finish(file);
        }
        state.done.push((job.id, result));
        shared.waker.wake();
    }
    shared.work_ended.notify_all();
}

impl State {
    fn take_wakeup(&mut self, lane_id: LaneId) -> bool {
        let lane = self.lanes.get_mut(&lane_id).filter(|lane| lane.wakeups > 0);
        lane.map(|lane| lane.wakeups -= 1).is_some()
    }
}

fn disk_work(op: &mut Op) -> Option<Work> {
    Some(match &mut op.kind {
        Kind::ReadAt {
            buf,
            offset,
            len,
            done,
        } => {
            let target = buf.get_mut(*done..*len).unwrap_or_default();
            Work::Read {
                start: target.as_mut_ptr(),
                len: target.len(),
                offset: *offset + *done as u64,
            }
        }
        Kind::WriteAt {
            data,
            range,
            offset,
            done,
            sync,
        } => {
            let rest = data.get(range.start + *done..range.end).unwrap_or_default();
            let offset = *offset + *done as u64;
            Work::Write {
                start: rest.as_ptr(),
                len: rest.len(),
                offset,
                sync: *sync,
            }
        }
        Kind::Datasync => Work::Datasync,
        Kind::PunchHole { offset, len } => Work::PunchHole {
            offset: *offset,
            len: *len,
        },
        Kind::ZeroRange { offset, len } => Work::ZeroRange {
            offset: *offset,
            len: *len,
        },
        Kind::Discard { offset, len, chunk } => Work::Discard {
            offset: *offset,
            len: *len,
            chunk: *chunk,
        },
        _ => return None,
    })
}

fn perform(job: &Job) -> io::Result<usize> {
    // SAFETY: the descriptor stays open until the result is collected (see `DiskThreads::submit`).
    let fd = unsafe { BorrowedFd::borrow_raw(job.fd) };
    match job.work {
        Work::Read { start, len, offset } => {
            // SAFETY: the `len` bytes are initialised, and no other code accesses them during the job (see
            // `DiskThreads::submit`).
            let target = unsafe { std::slice::from_raw_parts_mut(start, len) };
            Ok(pread(fd, target, offset)?)
        }
        Work::Write {
            start,
            len,
            offset,
            sync,
        } => {
            // SAFETY: the `len` bytes are initialised, and no other code writes to them during the job (see
            // `DiskThreads::submit`).
            let data = unsafe { std::slice::from_raw_parts(start, len) };
            Ok(match sync {
                Sync::No => pwrite(fd, data, offset)?,
                Sync::Dsync => pwritev2(fd, &[io::IoSlice::new(data)], offset, ReadWriteFlags::DSYNC)?,
            })
        }
        Work::Datasync => Ok(fdatasync(fd).map(|()| 0)?),
        Work::PunchHole { offset, len } => {
            let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            match fallocate(fd, mode, offset, len) {
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
                    let size = u64::try_from(rustix::fs::fstat(fd)?.st_size).unwrap_or(0);
                    let end = offset.saturating_add(len).min(size);
                    crate::zeroing::overwrite_data(fd, offset, end).map(|()| 0)
                }
                result => Ok(result.map(|()| 0)?),
            }
        }
        Work::Discard { offset, len, chunk } => crate::blockdev::free(fd, offset, len, chunk).map(|()| 0),
        Work::ZeroRange { offset, len } => Ok(fallocate(
            fd,
            FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE,
            offset,
            len,
        )
        .map(|()| 0)?),
    }
}
