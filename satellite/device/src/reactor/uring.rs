//! The io_uring backend: one ring, and one system call per wait.
//!
//! Memory safety depends on two rules. First, an entry points only into memory owned by its
//! [`Op`](super::op::Op) or by this struct. Second, an operation leaves [`Core`] only after its completion
//! was reaped; if the ring cannot be drained at shutdown, the operation is leaked. The kernel reads message
//! headers and addresses during submission (`IORING_FEAT_SUBMIT_STABLE`), but gathers still live as long as
//! their operation.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::{Duration, Instant};

use io_uring::squeue::Entry;
use io_uring::types::{FsyncFlags, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode, types};
use nix::libc;

use super::core::{Core, TRANSFER_LIMITS};
use super::disk::DiskThreads;
use super::gather::Gathers;
use super::op::{Kind, OpId, Return, Sync};
use super::ring::{GENERATIONS, Generation, check};
use super::segment::{MAX_SEGMENTS_PER_CALL, Outgoing};
use super::waker::Waker;
use super::{Completion, ReactorError};

/// How long dropping the reactor waits for the kernel to release its buffers. It is longer than any disk's
/// own timeout.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(1);

/// `user_data` values of entries that are not operations. Operation IDs never have the top bit set.
const WAKE: u64 = 1 << 63;
const CANCEL: u64 = WAKE | 1;

/// `IORING_RECVSEND_POLL_FIRST`: wait for readiness before attempting the receive.
const POLL_FIRST: u16 = 1;

/// The limit on the system calls that fetch further completions after a wait. They cover a queue depth of 128.
const MAX_EXTRA_ENTERS: usize = 7;

pub(super) struct Uring {
    ring: IoUring,
    waker: Waker,
    /// The target buffer of the eventfd read. Its value is never used.
    wake_count: Box<u64>,
    wake_armed: bool,
    cancels: VecDeque<OpId>,
    /// The number of submitted entries whose completion has not been reaped.
    in_kernel: usize,
    poll_first: bool,
    reaped: Vec<(u64, i32, u32)>,
    gathers: Gathers,
    /// The pool whose [hashed writes](super::hashed_writes) go to the kernel's workers.
    hashing_pool: Option<usize>,
    /// Worker threads for zeroing, and for writes that must not go to the kernel's workers.
    disk: DiskThreads,
    disk_done: Vec<(OpId, io::Result<usize>)>,
}

impl Uring {
    pub(super) fn new(waker: Waker) -> Result<Self, ReactorError> {
        let mut first_error = None;
        for generation in GENERATIONS {
            match generation.set_up() {
                Ok(ring) => return Self::with_ring(ring, generation == Generation::Deferring, waker),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        let first_error = first_error.unwrap_or_else(|| io::ErrorKind::Unsupported.into());
        Err(ReactorError::SetUpRing(first_error))
    }

    fn with_ring(ring: IoUring, modern: bool, waker: Waker) -> Result<Self, ReactorError> {
        check(&ring)?;
        Ok(Self {
            ring,
            disk: DiskThreads::new(waker.clone()),
            disk_done: Vec::new(),
            hashing_pool: None,
            waker,
            wake_count: Box::new(0),
            wake_armed: false,
            cancels: VecDeque::new(),
            in_kernel: 0,
            poll_first: modern,
            reaped: Vec::new(),
            gathers: Gathers::default(),
        })
    }

    /// Raises the kernel's worker limit to one worker for every transfer that this many pools can have in the
    /// ring.
    ///
    /// The kernel runs operations that would block, such as flushes, on workers that all files share. With
    /// the default limit of four per CPU, a pool that hangs would occupy them all.
    pub(super) fn allow_workers_for(&self, pools: usize) {
        let workers = length(pools.saturating_mul(TRANSFER_LIMITS.total));
        // The second limit is for sockets; 0 leaves it unchanged.
        if let Err(error) = self.ring.submitter().register_iowq_max_workers(&mut [workers, 0]) {
            tracing::warn!(%error, "cannot raise io_uring's worker limit; a pool that hangs may delay the others");
        }
    }

    /// Returns whether the hashed writes of this pool may go to the kernel's workers. Only the first pool to
    /// call this is allowed.
    pub(super) fn claim_hashed_writes(&mut self, pool: usize) -> bool {
        *self.hashing_pool.get_or_insert(pool) == pool
    }

    /// Requests the cancellation of an operation. The operation still produces a completion.
    pub(super) fn cancel(&mut self, id: OpId) -> bool {
        self.cancels.push_back(id);
        true
    }

    pub(super) fn wait(
        &mut self,
        core: &mut Core,
        timeout: Option<Duration>,
        before: usize,
        out: &mut Vec<Completion>,
    ) -> io::Result<bool> {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let mut remaining = timeout;
        loop {
            self.queue(core, out)?;
            let block = out.len() == before;
            self.enter(block, remaining)?;
            self.post_deferred()?;
            let woken = self.reap(core, out);
            if woken || out.len() > before {
                return Ok(true);
            }
            remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if remaining == Some(Duration::ZERO) {
                return Ok(false);
            }
        }
    }

    /// Fills the submission queue, and submits it whenever it is full.
    fn queue(&mut self, core: &mut Core, out: &mut Vec<Completion>) -> io::Result<()> {
        if !self.wake_armed && self.ensure_space()? {
            let fd = types::Fd(self.waker.event().as_raw_fd());
            let entry = opcode::Read::new(fd, std::ptr::from_mut(&mut *self.wake_count).cast(), 8);
            self.push(&entry.build().user_data(WAKE));
            self.wake_armed = true;
        }
        while !self.cancels.is_empty() && self.ensure_space()? {
            if let Some(id) = self.cancels.pop_front() {
                self.push(&opcode::AsyncCancel::new(id.to_bits()).build().user_data(CANCEL));
            }
        }
        while core.has_ready() && self.ensure_space()? {
            let Some(id) = core.next() else { break };
            if let Some(op) = core.ops.get_mut(id)
                && op.needs_thread
                && let Some(slot) = core.slots.at(op.slot)
            {
                if let Err(error) = self.disk.submit(id, op, slot) {
                    core.handle_result(id, Err(error), out);
                }
                continue;
            }
            match self.entry(core, id) {
                Some(entry) => self.push(&entry.user_data(id.to_bits())),
                None => core.handle_result(id, Err(io::ErrorKind::InvalidInput.into()), out),
            }
        }
        Ok(())
    }

    /// Returns whether the submission queue has space for one more entry. Submits the queue first if it is
    /// full.
    fn ensure_space(&mut self) -> io::Result<bool> {
        if !self.ring.submission().is_full() {
            return Ok(true);
        }
        ignore_transient(self.ring.submit())?;
        Ok(!self.ring.submission().is_full())
    }

    fn push(&mut self, entry: &Entry) {
        // SAFETY: all pointers in the entry point into the operation's own memory, its gather or
        // `wake_count`. All of these live until the completion is reaped (see the rules in the module
        // documentation).
        let pushed = unsafe { self.ring.submission().push(entry) };
        debug_assert!(pushed.is_ok(), "ensure_space() must be called before push()");
        self.in_kernel += usize::from(pushed.is_ok());
    }

    /// Builds the submission queue entry for an operation.
    fn entry(&mut self, core: &mut Core, id: OpId) -> Option<Entry> {
        let op = core.ops.get_mut(id)?;
        let slot = core.slots.at(op.slot)?;
        let fd = types::Fd(slot.raw()?);
        Some(match &mut op.kind {
            Kind::Accept => {
                let none = std::ptr::null_mut();
                opcode::Accept::new(fd, none, std::ptr::null_mut())
                    .flags(libc::SOCK_CLOEXEC)
                    .build()
            }
            Kind::Connect { addr, .. } => opcode::Connect::new(fd, addr.as_ptr().cast(), addr.len()).build(),
            Kind::Recv { buf, from } => {
                let target = buf.get_mut(*from..).unwrap_or_default();
                let hint = if self.poll_first && !slot.more_to_read {
                    POLL_FIRST
                } else {
                    0
                };
                opcode::Recv::new(fd, target.as_mut_ptr(), length(target.len()))
                    .ioprio(hint)
                    .build()
            }
            Kind::Send { out } => self.send_entry(fd, id, out)?,
            Kind::ReadAt {
                buf,
                offset,
                len,
                done,
            } => {
                let target = buf.get_mut(*done..*len).unwrap_or_default();
                let at = *offset + *done as u64;
                opcode::Read::new(fd, target.as_mut_ptr(), length(target.len()))
                    .offset(at)
                    .build()
            }
            Kind::WriteAt {
                data,
                range,
                offset,
                done,
                sync,
            } => {
                let rest = data.get(range.start + *done..range.end).unwrap_or_default();
                let at = *offset + *done as u64;
                let mut flags = if *sync == Sync::Dsync { libc::RWF_DSYNC } else { 0 };
                if slot.avoids_workers {
                    flags |= libc::RWF_NOWAIT;
                }
                opcode::Write::new(fd, rest.as_ptr(), length(rest.len()))
                    .offset(at)
                    .rw_flags(flags)
                    .build()
            }
            Kind::Datasync => opcode::Fsync::new(fd).flags(FsyncFlags::DATASYNC).build(),
            // These run on worker threads.
            Kind::PunchHole { .. } | Kind::ZeroRange { .. } | Kind::Discard { .. } => return None,
            Kind::ReadStream { buf } => {
                let (start, len) = (buf.as_mut_ptr(), length(buf.len()));
                opcode::Read::new(fd, start, len).offset(u64::MAX).build()
            }
            Kind::WriteStream { out } => {
                let gather = self.gathers.of(id)?;
                let count = gather.fill(out);
                opcode::Writev::new(fd, gather.parts.as_ptr(), length(count))
                    .offset(u64::MAX)
                    .build()
            }
            Kind::PollIn => opcode::PollAdd::new(fd, u32::from(libc::POLLIN.unsigned_abs())).build(),
            Kind::Driver(command) => opcode::UringCmd16::new(fd, command.code)
                .cmd(command.bytes)
                .build(),
        })
    }

    /// Builds the entry for a send. With `MSG_WAITALL`, newer kernels continue a partial send automatically.
    fn send_entry(&mut self, fd: types::Fd, id: OpId, out: &Outgoing) -> Option<Entry> {
        // If more segments follow immediately, the kernel need not send a partial packet yet.
        let more = if out.parts() > MAX_SEGMENTS_PER_CALL {
            libc::MSG_MORE
        } else {
            0
        };
        let flags = libc::MSG_NOSIGNAL | libc::MSG_WAITALL | more;
        if out.parts() == 1
            && let Some(part) = out.remaining().next()
        {
            return Some(
                opcode::Send::new(fd, part.as_ptr(), length(part.len()))
                    .flags(flags)
                    .build(),
            );
        }
        let gather = self.gathers.of(id)?;
        gather.fill(out);
        Some(
            opcode::SendMsg::new(fd, &raw const gather.message)
                .flags(flags.unsigned_abs())
                .build(),
        )
    }

    /// Submits the queued entries and, if `block` is set, waits for a completion. Skips the system call if
    /// there is nothing to submit or wait for.
    fn enter(&mut self, block: bool, timeout: Option<Duration>) -> io::Result<()> {
        let arrived = !self.ring.completion().is_empty();
        let want = usize::from(block && !arrived && timeout != Some(Duration::ZERO));
        if want == 0 {
            let queue = self.ring.submission();
            if queue.is_empty() && !queue.taskrun() && !queue.cq_overflow() {
                return Ok(());
            }
        }
        match timeout.filter(|_| want > 0) {
            Some(timeout) => {
                let limit = Timespec::from(timeout);
                let args = SubmitArgs::new().timespec(&limit);
                ignore_transient(self.ring.submitter().submit_with_args(want, &args))
            }
            None => ignore_transient(self.ring.submit_and_wait(want)),
        }
    }

    /// Has the kernel post the completions that it holds back. A wait in newer kernels posts only the first, and any
    /// other call twenty. Replies that are ready together would then take several sends.
    fn post_deferred(&mut self) -> io::Result<()> {
        for _ in 0..MAX_EXTRA_ENTERS {
            if !self.ring.submission().taskrun() {
                break;
            }
            self.enter(false, None)?;
        }
        Ok(())
    }

    /// Processes all available completions. Returns whether the waker fired.
    fn reap(&mut self, core: &mut Core, out: &mut Vec<Completion>) -> bool {
        let mut woken = false;
        let mut reaped = std::mem::take(&mut self.reaped);
        reaped.extend(
            self.ring
                .completion()
                .map(|entry| (entry.user_data(), entry.result(), entry.flags())),
        );
        for (user_data, result, flags) in reaped.drain(..) {
            self.in_kernel -= 1;
            match user_data {
                WAKE => {
                    self.wake_armed = false;
                    self.waker.clear_pending();
                    woken = true;
                    self.collect_thread_results(core, out);
                }
                CANCEL => {}
                _ => self.handle_completion(core, OpId::from_bits(user_data), result, flags, out),
            }
        }
        self.reaped = reaped;
        woken
    }

    /// Processes the results of the disk worker threads.
    fn collect_thread_results(&mut self, core: &mut Core, out: &mut Vec<Completion>) {
        let mut done = std::mem::take(&mut self.disk_done);
        self.disk.take_done(&mut done);
        for (id, result) in done.drain(..) {
            core.handle_result(id, result.map(Return::Count), out);
        }
        self.disk_done = done;
    }

    fn handle_completion(
        &mut self,
        core: &mut Core,
        id: OpId,
        result: i32,
        flags: u32,
        out: &mut Vec<Completion>,
    ) {
        self.gathers.release(id);
        let Some(op) = core.ops.get_mut(id) else { return };
        let is_accept = matches!(op.kind, Kind::Accept);
        if matches!(op.kind, Kind::Recv { .. })
            && let Some(slot) = core.slots.at(op.slot)
        {
            slot.more_to_read = cqueue::sock_nonempty(flags);
        }
        // File systems reject `RWF_NOWAIT` with any of these errors. If the write itself is invalid, the
        // retry on a thread reports that.
        op.needs_thread = matches!(-result, libc::EAGAIN | libc::EOPNOTSUPP | libc::EINVAL)
            && matches!(op.kind, Kind::WriteAt { .. })
            && core.slots.at(op.slot).is_some_and(|slot| slot.avoids_workers);
        let result = match usize::try_from(result) {
            // Report the write as interrupted, so that it is restarted unless its descriptor is being closed.
            Err(_) if op.needs_thread => Err(rustix::io::Errno::INTR.into()),
            Err(_) => Err(io::Error::from_raw_os_error(-result)),
            // SAFETY: a successful accept has just created this descriptor, and no other code owns it.
            Ok(_) if is_accept => Ok(Return::Socket(unsafe { OwnedFd::from_raw_fd(result) })),
            Ok(count) => Ok(Return::Count(count)),
        };
        core.handle_result(id, result, out);
    }

    /// Cancels all operations and waits until the kernel has released their memory.
    pub(super) fn shut_down(&mut self, core: &mut Core) {
        self.cancels = core
            .ops
            .iter()
            .filter(|(_, op)| op.started)
            .map(|(id, _)| id)
            .collect();
        // A driver may hold a command until the ring is destroyed. That is safe, because the command
        // references no memory.
        let waiting: Vec<_> = core
            .ops
            .iter()
            .filter(|(_, op)| !op.started || matches!(op.kind, Kind::Driver(_)))
            .map(|(id, _)| id)
            .collect();
        for id in waiting {
            core.complete_cancelled(id);
        }
        for index in core.ops.iter().map(|(_, op)| op.slot).collect::<Vec<_>>() {
            // Retire the slot so that partly completed operations are not resubmitted.
            core.slots.retire(core.slots.handle(index));
        }
        if !self.disk.stop(DRAIN_TIMEOUT) {
            return self.leak(core);
        }
        let mut discarded = Vec::new();
        self.collect_thread_results(core, &mut discarded);
        self.waker.wake();
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        let mut armed = self.wake_armed;
        while core.ops.len() > 0 || armed {
            // No operation is ready, so this queues only cancellations. Setting the flag prevents the wake-up
            // read from being rearmed.
            self.wake_armed = true;
            let outcome = self
                .queue(core, &mut discarded)
                .and_then(|()| self.enter(self.in_kernel > 0, Some(Duration::from_secs(1))));
            armed &= !self.reap(core, &mut discarded);
            discarded.clear();
            if outcome.is_err() || Instant::now() > deadline {
                return self.leak(core);
            }
        }
    }

    /// The last resort when a disk never responds: leaks the buffers, so that the kernel cannot write to
    /// freed memory.
    fn leak(&mut self, core: &mut Core) {
        tracing::error!(
            operations = core.ops.len(),
            "the kernel did not complete all operations at shutdown; their buffers are leaked"
        );
        Box::leak(Box::new((
            std::mem::take(&mut core.ops),
            std::mem::take(&mut self.gathers),
            std::mem::take(&mut self.wake_count),
            self.waker.clone(),
        )));
    }
}

/// Ignores the harmless errors of `io_uring_enter`: the timeout expired, a signal arrived, or completions
/// must be reaped first.
fn ignore_transient(result: io::Result<usize>) -> io::Result<()> {
    match result {
        Ok(_) => Ok(()),
        Err(error) => match error.raw_os_error() {
            Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN) => Ok(()),
            _ => Err(error),
        },
    }
}

/// Converts a length for the kernel. Disk I/O lengths were validated on admission, and a longer receive is
/// simply capped.
fn length(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::super::{Fd, Segment};
    use super::*;
    use crate::Buf;

    /// Rings set up with the flags of older kernels behave like the newest, as far as a single kernel can
    /// show.
    #[test]
    fn every_ring_generation_transfers_data() {
        for generation in GENERATIONS {
            let ring = match generation.set_up() {
                Ok(ring) => ring,
                Err(error) => {
                    stor_test_support::skipped("uring", format_args!("{generation:?} rings: {error}"));
                    continue;
                }
            };
            let mut uring = Uring::with_ring(ring, false, Waker::new().unwrap()).unwrap();
            let mut core = Core::new();
            let (one, two) = UnixStream::pair().unwrap();
            let (one, two): (Fd, Fd) = (core.slots.insert(one.into()), core.slots.insert(two.into()));
            core.admit(
                two,
                1,
                Kind::Recv {
                    buf: Buf::new(100),
                    from: 0,
                },
            );
            core.admit_send(
                one,
                2,
                Outgoing::new(vec![Segment::copy(b"abc"), Segment::copy(b"def")]).unwrap(),
            );
            let mut out = Vec::new();
            while out.len() < 2 {
                uring
                    .wait(&mut core, Some(Duration::from_secs(30)), out.len(), &mut out)
                    .unwrap();
            }
            out.sort_by_key(|completion| completion.token);
            assert_eq!(&out[0].buf.as_ref().unwrap()[..6], b"abcdef", "{generation:?}");
            // Leave one operation in flight for the shutdown.
            core.admit(
                two,
                3,
                Kind::Recv {
                    buf: Buf::new(100),
                    from: 0,
                },
            );
            uring.wait(&mut core, Some(Duration::ZERO), 2, &mut out).unwrap();
            uring.shut_down(&mut core);
            assert_eq!((core.ops.len(), out.len()), (0, 2), "{generation:?}");
        }
    }
}
