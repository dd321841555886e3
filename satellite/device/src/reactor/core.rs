//! What both backends share: the operations, the descriptors, the queue, and what a result leads to.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::net::sockopt;

use super::fair_queue::{FairQueue, Limits};
use super::op::{DiskClass, Kind, Next, Op, OpId, Ops, Return};
use super::segment::{Outgoing, Piece};
use super::slot::{Fd, Slots};
use super::{Completion, MAX_OPS, Outcome};
use crate::buffer::Buf;

/// Emptied vectors of pieces kept for later sends, and the largest kept.
const SPARE_VECTORS: usize = 32;
const SPARE_CAPACITY: usize = 64;

/// Reads, writes and flushes that one pool has in the backend. One file can fill the queue of a ublk device.
pub(super) const TRANSFER_LIMITS: Limits = Limits {
    per_file: 128,
    total: 512,
};

/// The disk operations of one pool.
#[derive(Debug)]
struct Pool {
    name: PathBuf,
    /// Transfers that wait for a place in the backend. May name some that are gone.
    transfers: FairQueue<OpId>,
    /// Accepted operations that have not completed.
    ops: usize,
}

impl Pool {
    fn new(name: PathBuf) -> Self {
        Self {
            name,
            transfers: FairQueue::new(TRANSFER_LIMITS),
            ops: 0,
        }
    }
}

#[derive(Debug)]
pub(super) struct Core {
    pub(super) ops: Ops,
    pub(super) slots: Slots,
    /// Operations other than transfers that were not yet given to the backend. May name some that are gone.
    ready: VecDeque<OpId>,
    /// Completions of operations that never reached the kernel.
    pub(super) early: Vec<Completion>,
    /// The first pool has the files that were registered without one.
    pools: Vec<Pool>,
    /// Accepted operations on sockets and streams that have not completed.
    stream_ops: usize,
    pub(super) spare: Vec<Vec<Piece>>,
}

impl Core {
    pub(super) fn new() -> Self {
        Self {
            ops: Ops::default(),
            slots: Slots::default(),
            ready: VecDeque::new(),
            early: Vec::new(),
            pools: vec![Pool::new(PathBuf::new())],
            stream_ops: 0,
            spare: Vec::new(),
        }
    }

    /// The number of pools that were named.
    pub(super) fn named_pools(&self) -> usize {
        self.pools.len() - 1
    }

    /// The index of the pool with this name, which is added if it is new.
    pub(super) fn pool_named(&mut self, name: &Path) -> usize {
        let known = self.pools.iter().position(|pool| pool.name == name);
        known.unwrap_or_else(|| {
            self.pools.push(Pool::new(name.to_owned()));
            self.pools.len() - 1
        })
    }

    fn pool_of(&mut self, slot: u32) -> Option<&mut Pool> {
        self.pools.get_mut(self.slots.at(slot)?.pool)
    }

    /// The counter that holds an operation of this kind against [`MAX_OPS`].
    fn counter(&mut self, slot: u32, kind: &Kind) -> &mut usize {
        let pool = kind.disk_class().and_then(|_| self.slots.at(slot));
        match pool.and_then(|slot| self.pools.get_mut(slot.pool)) {
            Some(pool) => &mut pool.ops,
            None => &mut self.stream_ops,
        }
    }

    /// Queues an operation.
    pub(super) fn admit(&mut self, fd: Fd, token: u64, kind: Kind) {
        if *self.counter(fd.index, &kind) >= MAX_OPS {
            return self.refuse(token, kind, Errno::NOBUFS.into());
        }
        let Some(slot) = self.slots.get_mut(fd) else {
            return self.refuse(token, kind, Errno::BADF.into());
        };
        slot.ops += 1;
        *self.counter(fd.index, &kind) += 1;
        let is_transfer = kind.disk_class() == Some(DiskClass::Transfer);
        let id = self.ops.insert(Op {
            token,
            slot: fd.index,
            started: false,
            needs_thread: kind.disk_class() == Some(DiskClass::Zeroing),
            kind,
        });
        match self.pool_of(fd.index) {
            Some(pool) if is_transfer => pool.transfers.push(fd.index, id),
            _ => self.ready.push_back(id),
        }
    }

    /// Queues a send, unless one is in flight on this descriptor.
    pub(super) fn admit_send(&mut self, fd: Fd, token: u64, out: Outgoing) {
        if let Some(slot) = self.slots.get_mut(fd)
            && self.stream_ops < MAX_OPS
        {
            debug_assert!(!slot.sending, "a second send on one descriptor");
            if slot.sending {
                return self.refuse(token, Kind::Send { out }, Errno::BUSY.into());
            }
            slot.sending = true;
        }
        self.admit(fd, token, Kind::Send { out });
    }

    /// Answers an operation that cannot be started.
    pub(super) fn refuse(&mut self, token: u64, kind: Kind, error: io::Error) {
        let (buf, pieces) = kind.into_parts();
        self.keep(pieces);
        self.early(token, Err(error), buf);
    }

    pub(super) fn early(&mut self, token: u64, result: io::Result<Outcome>, buf: Option<Buf>) {
        self.early.push(Completion { token, result, buf });
    }

    /// The next operation for the backend, if it may start one now. Only transfers ever wait here, and only
    /// for other transfers of their pool.
    pub(super) fn next(&mut self) -> Option<OpId> {
        while let Some(id) = self.ready.pop_front() {
            if let Some(op) = self.ops.get_mut(id) {
                op.started = true;
                return Some(id);
            }
        }
        for pool in &mut self.pools {
            while let Some((file, id)) = pool.transfers.start() {
                if let Some(op) = self.ops.get_mut(id) {
                    op.started = true;
                    return Some(id);
                }
                pool.transfers.finish(file);
            }
        }
        None
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty() || self.pools.iter().any(|pool| pool.transfers.can_start())
    }

    /// Takes a result in: the operation goes on or its completion is added to `done`.
    pub(super) fn settle(&mut self, id: OpId, result: io::Result<Return>, done: &mut Vec<Completion>) {
        let Some(op) = self.ops.get_mut(id) else { return };
        let result = match op.advance(result) {
            Next::Finished(result) => result,
            Next::Again if self.slots.at(op.slot).is_some_and(|slot| !slot.closing) => {
                op.started = false;
                let (file, is_transfer) = (op.slot, op.kind.disk_class() == Some(DiskClass::Transfer));
                return match self.pool_of(file) {
                    Some(pool) if is_transfer => {
                        pool.transfers.finish(file);
                        pool.transfers.push(file, id);
                    }
                    // First in the queue: it is older than everything there.
                    _ => self.ready.push_front(id),
                };
            }
            Next::Again => Err(Errno::CANCELED.into()),
        };
        if let Some(op) = self.ops.remove(id) {
            let completion = self.complete(op, result);
            done.push(completion);
        }
    }

    /// Completes an operation that the kernel does not know (any more), because its descriptor is closed.
    pub(super) fn cancelled(&mut self, id: OpId) {
        let Some(op) = self.ops.remove(id) else { return };
        let completion = self.complete(op, Err(Errno::CANCELED.into()));
        self.early.push(completion);
    }

    fn complete(&mut self, op: Op, result: io::Result<Return>) -> Completion {
        *self.counter(op.slot, &op.kind) -= 1;
        if op.started
            && op.kind.disk_class() == Some(DiskClass::Transfer)
            && let Some(pool) = self.pool_of(op.slot)
        {
            pool.transfers.finish(op.slot);
        }
        let mut closing = true;
        if let Some(slot) = self.slots.at(op.slot) {
            slot.ops -= 1;
            slot.sending &= !matches!(op.kind, Kind::Send { .. });
            closing = slot.closing;
        }
        let result = match (&op.kind, result) {
            (Kind::Connect { .. }, Ok(_)) if !closing => Ok(Outcome::Connected(self.slots.name(op.slot))),
            (Kind::Accept, Ok(Return::Socket(socket))) if !closing => {
                Ok(Outcome::Accepted(self.accepted(socket)))
            }
            // Nobody would look for the connection of a listener that is closed: it ends here.
            (Kind::Connect { .. } | Kind::Accept, Ok(_)) => Err(Errno::CANCELED.into()),
            (Kind::Connect { .. }, Err(error)) => {
                self.slots.retire(self.slots.name(op.slot));
                Err(error)
            }
            (Kind::Datasync | Kind::PunchHole { .. } | Kind::ZeroRange { .. } | Kind::PollIn, Ok(_)) => {
                Ok(Outcome::Done)
            }
            (_, Ok(Return::Count(count))) => Ok(Outcome::Count(count)),
            (_, Ok(Return::Socket(_))) => Ok(Outcome::Done),
            (_, Err(error)) => Err(error),
        };
        self.slots.release(op.slot);
        let (buf, pieces) = op.kind.into_parts();
        self.keep(pieces);
        Completion {
            token: op.token,
            result,
            buf,
        }
    }

    fn accepted(&mut self, socket: OwnedFd) -> Fd {
        // Fails on unix sockets, which have nothing to delay.
        if let Err(error) = sockopt::set_tcp_nodelay(&socket, true) {
            tracing::trace!(%error, "no TCP_NODELAY on an accepted connection");
        }
        self.slots.insert(socket)
    }

    fn keep(&mut self, pieces: Option<Vec<Piece>>) {
        if let Some(pieces) = pieces
            && pieces.capacity() <= SPARE_CAPACITY
            && pieces.capacity() > 0
            && self.spare.len() < SPARE_VECTORS
        {
            self.spare.push(pieces);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn started_tokens(core: &mut Core) -> Vec<u64> {
        let ids: Vec<_> = std::iter::from_fn(|| core.next()).collect();
        ids.into_iter()
            .map(|id| core.ops.get(id).unwrap().token)
            .collect()
    }

    #[test]
    fn a_backlog_on_one_file_does_not_delay_another_file_of_its_pool() {
        let mut core = Core::new();
        let mut file = || core.slots.insert(tempfile::tempfile().unwrap().into());
        let (busy, other) = (file(), file());
        for _ in 0..10_000 {
            core.admit(busy, 1, Kind::Datasync);
        }
        assert_eq!(started_tokens(&mut core), [1; TRANSFER_LIMITS.per_file]);
        core.admit(other, 2, Kind::Datasync);
        assert_eq!(started_tokens(&mut core), [2]);
    }
}
