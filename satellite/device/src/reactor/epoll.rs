//! The epoll backend: edge-triggered readiness for pollable descriptors, and worker threads for disk files.
//!
//! Each operation is attempted immediately, and waits for an edge only if it would block. A descriptor is
//! added to the epoll set on its first wait and stays there until it is closed.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::io::Errno;
use rustix::net::{self, RecvFlags, SendAncillaryBuffer, SendFlags, SocketFlags};

use super::core::Core;
use super::disk::DiskThreads;
use super::op::{Kind, Op, OpId, Return};
use super::segment::{MAX_SEGMENTS_PER_CALL, Outgoing};
use super::slot::Slot;
use super::waker::Waker;
use super::{Completion, ReactorError};

/// Maximum number of events per `epoll_wait` call.
const MAX_EVENTS: usize = 256;
/// Maximum number of consecutive waits that return immediately completed operations without polling the other
/// descriptors. This saves system calls for a busy connection without starving the others.
const MAX_SKIPPED_POLLS: u32 = 16;
/// The event data of the waker. It cannot collide with a slot index, which has 32 bits.
const WAKE: u64 = u64::MAX;
/// How long dropping the reactor waits for disk operations. The io_uring backend uses the same value.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) struct Epoll {
    set: OwnedFd,
    waker: Waker,
    events: Vec<epoll::Event>,
    disk: DiskThreads,
    disk_done: Vec<(OpId, io::Result<usize>)>,
    skipped_polls: u32,
}

impl Epoll {
    pub(super) fn new(waker: Waker) -> Result<Self, ReactorError> {
        let set =
            epoll::create(epoll::CreateFlags::CLOEXEC).map_err(|e| ReactorError::SetUpEpoll(e.into()))?;
        epoll::add(
            &set,
            waker.event(),
            epoll::EventData::new_u64(WAKE),
            epoll::EventFlags::IN,
        )
        .map_err(|e| ReactorError::SetUpEpoll(e.into()))?;
        Ok(Self {
            set,
            disk: DiskThreads::new(waker.clone()),
            waker,
            events: Vec::with_capacity(MAX_EVENTS),
            disk_done: Vec::new(),
            skipped_polls: 0,
        })
    }

    /// Returns whether a started operation runs on a worker thread. Any other operation can be cancelled
    /// immediately.
    pub(super) fn is_running(core: &Core, id: OpId) -> bool {
        core.ops.get(id).is_some_and(|op| op.kind.disk_class().is_some())
    }

    /// Removes a descriptor that is being closed from the epoll set.
    pub(super) fn deregister(&mut self, core: &mut Core, slot: u32) {
        let Some(slot) = core.slots.at(slot) else { return };
        slot.readiness.readers.clear();
        slot.readiness.writers.clear();
        if slot.readiness.watched
            && let Some(fd) = slot.fd()
            && let Err(error) = epoll::delete(&self.set, fd)
        {
            tracing::warn!(%error, "cannot remove a descriptor from the epoll set");
        }
        slot.readiness.watched = false;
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
            while let Some(id) = core.next() {
                self.start(core, id, out);
            }
            let has_completions = out.len() > before;
            if has_completions && self.skipped_polls < MAX_SKIPPED_POLLS {
                self.skipped_polls += 1;
                return Ok(true);
            }
            self.skipped_polls = 0;
            let woken = self.collect(
                core,
                if has_completions {
                    Some(Duration::ZERO)
                } else {
                    remaining
                },
                out,
            )?;
            if woken || out.len() > before {
                return Ok(true);
            }
            remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if remaining == Some(Duration::ZERO) {
                return Ok(false);
            }
        }
    }

    /// Waits for events and runs the operations that they unblock. Returns whether the waker fired.
    fn collect(
        &mut self,
        core: &mut Core,
        timeout: Option<Duration>,
        out: &mut Vec<Completion>,
    ) -> io::Result<bool> {
        // A timeout that overflows the kernel's type is treated as no timeout.
        let limit = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        self.events.clear();
        match epoll::wait(&self.set, spare_capacity(&mut self.events), limit.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let mut woken = false;
        let mut events = std::mem::take(&mut self.events);
        for event in events.drain(..) {
            if event.data.u64() == WAKE {
                woken = true;
                self.handle_wakeup(core, out)?;
            } else if let Ok(slot) = u32::try_from(event.data.u64()) {
                Self::handle_ready(core, slot, event.flags, out);
            }
        }
        self.events = events;
        Ok(woken)
    }

    fn handle_wakeup(&mut self, core: &mut Core, out: &mut Vec<Completion>) -> io::Result<()> {
        match rustix::io::read(self.waker.event(), &mut [0; 8]) {
            Ok(_) | Err(Errno::AGAIN | Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        self.waker.clear_pending();
        let mut done = std::mem::take(&mut self.disk_done);
        self.disk.take_done(&mut done);
        for (id, result) in done.drain(..) {
            core.handle_result(id, result.map(Return::Count), out);
        }
        self.disk_done = done;
        Ok(())
    }

    /// Runs the operations that were waiting for an edge on this descriptor, until one would block.
    fn handle_ready(core: &mut Core, index: u32, flags: epoll::EventFlags, out: &mut Vec<Completion>) {
        use epoll::EventFlags as Flag;
        let Some(slot) = core.slots.at(index) else { return };
        let ended = flags.intersects(Flag::ERR | Flag::HUP);
        slot.readiness.hung_up |= ended || flags.contains(Flag::RDHUP);
        slot.readiness.readable |= ended || flags.intersects(Flag::IN | Flag::RDHUP);
        slot.readiness.writable |= ended || flags.contains(Flag::OUT);
        for reading in [true, false] {
            while let Some(slot) = core.slots.at(index)
                && let Some(id) = slot.readiness.first(reading)
            {
                let Some(result) = Self::attempt(core, id) else {
                    break;
                };
                if let Some(slot) = core.slots.at(index) {
                    slot.readiness.queue(reading).pop_front();
                }
                core.handle_result(id, result, out);
            }
        }
    }

    /// Starts an operation. A disk operation goes to a worker thread; any other is attempted immediately.
    fn start(&mut self, core: &mut Core, id: OpId, out: &mut Vec<Completion>) {
        let Some(op) = core.ops.get_mut(id) else { return };
        let Some(slot) = core.slots.at(op.slot) else {
            return;
        };
        if op.kind.disk_class().is_some() {
            if let Err(error) = self.disk.submit(id, op, slot) {
                core.handle_result(id, Err(error), out);
            }
            return;
        }
        let reading = is_reading(&op.kind);
        // An operation must queue behind earlier ones in the same direction, or bytes would be reordered.
        if slot.readiness.queue(reading).is_empty()
            && let Some(result) = Self::attempt(core, id)
        {
            return core.handle_result(id, result, out);
        }
        if let Err(error) = self.park(core, id, reading) {
            core.handle_result(id, Err(error), out);
        }
    }

    /// Queues an operation until the next edge on its descriptor.
    fn park(&mut self, core: &mut Core, id: OpId, reading: bool) -> io::Result<()> {
        use epoll::EventFlags as Flag;
        let Some(op) = core.ops.get_mut(id) else {
            return Ok(());
        };
        let (index, Some(slot)) = (op.slot, core.slots.at(op.slot)) else {
            return Ok(());
        };
        if !slot.readiness.watched
            && let Some(fd) = slot.fd()
        {
            let edges = Flag::IN | Flag::OUT | Flag::RDHUP | Flag::ET;
            epoll::add(&self.set, fd, epoll::EventData::new_u64(u64::from(index)), edges)?;
            slot.readiness.watched = true;
        }
        slot.readiness.queue(reading).push_back(id);
        Ok(())
    }

    /// Attempts an operation without blocking. Returns `None` if it would block.
    fn attempt(core: &mut Core, id: OpId) -> Option<io::Result<Return>> {
        let op = core.ops.get_mut(id)?;
        let slot = core.slots.at(op.slot)?;
        let reading = is_reading(&op.kind);
        if !slot.readiness.may_try(reading) {
            return None;
        }
        let requested = if let Kind::Recv { buf, from } = &op.kind {
            buf.len() - from
        } else {
            0
        };
        let result = loop {
            match perform(op, slot) {
                Err(Errno::INTR) => {}
                result => break result,
            }
        };
        match result {
            Err(Errno::AGAIN | Errno::INPROGRESS) => {
                slot.readiness.exhausted(reading);
                None
            }
            // A short receive means that the socket is empty, so the next receive can wait for an edge
            // without trying first.
            Ok(Return::Count(count))
                if count < requested && !slot.readiness.hung_up && slot.readiness.watched =>
            {
                slot.readiness.exhausted(reading);
                Some(Ok(Return::Count(count)))
            }
            result => Some(result.map_err(Into::into)),
        }
    }

    /// Waits until no worker thread uses the buffers. Leaks them on timeout.
    pub(super) fn shut_down(&mut self, core: &mut Core) {
        if !self.disk.stop(DRAIN_TIMEOUT) {
            tracing::error!("timed out waiting for a disk operation at shutdown; its buffer is leaked");
            Box::leak(Box::new((
                std::mem::take(&mut core.ops),
                std::mem::take(&mut core.slots),
            )));
        }
    }
}

fn is_reading(kind: &Kind) -> bool {
    matches!(
        kind,
        Kind::Accept | Kind::Recv { .. } | Kind::ReadStream { .. } | Kind::PollIn
    )
}

/// Makes the system call for an operation on a socket or stream.
fn perform(op: &mut Op, slot: &Slot) -> Result<Return, Errno> {
    let fd = slot.fd().ok_or(Errno::BADF)?;
    match &mut op.kind {
        Kind::Accept => {
            net::accept_with(fd, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK).map(Return::Socket)
        }
        Kind::Connect { addr, started } => {
            if std::mem::replace(started, true) {
                // Woken after `EINPROGRESS`. The socket's error field holds the result of the connect.
                if !poll_now(fd, PollFlags::OUT)? {
                    return Err(Errno::AGAIN);
                }
                net::sockopt::socket_error(fd)??;
            } else {
                net::connect(fd, &addr.as_socket().ok_or(Errno::AFNOSUPPORT)?)?;
            }
            Ok(Return::Count(0))
        }
        Kind::Recv { buf, from } => {
            let target = buf.get_mut(*from..).unwrap_or_default();
            net::recv(fd, target, RecvFlags::empty()).map(|(count, _)| Return::Count(count))
        }
        Kind::Send { out } => send(fd, out).map(Return::Count),
        Kind::ReadStream { buf } => rustix::io::read(fd, &mut **buf).map(Return::Count),
        Kind::WriteStream { out } => {
            let mut parts = [IoSlice::new(&[]); MAX_SEGMENTS_PER_CALL];
            let count = out.slices(&mut parts);
            rustix::io::writev(fd, parts.get(..count).unwrap_or_default()).map(Return::Count)
        }
        Kind::PollIn => {
            if poll_now(fd, PollFlags::IN)? {
                Ok(Return::Count(0))
            } else {
                Err(Errno::AGAIN)
            }
        }
        _ => Err(Errno::INVAL),
    }
}

fn send(fd: impl AsFd, out: &Outgoing) -> Result<usize, Errno> {
    let mut parts = [IoSlice::new(&[]); MAX_SEGMENTS_PER_CALL];
    let count = out.slices(&mut parts);
    let parts = parts.get(..count).unwrap_or_default();
    net::sendmsg(
        fd,
        parts,
        &mut SendAncillaryBuffer::default(),
        SendFlags::NOSIGNAL,
    )
}

fn poll_now(fd: impl AsFd, flags: PollFlags) -> Result<bool, Errno> {
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    Ok(poll(&mut [PollFd::new(&fd, flags)], Some(&now))? > 0)
}
