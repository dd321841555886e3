//! State shared by both reactor backends: the tables of operations and descriptors, the queues, and the
//! handling of results.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::fair_queue::{FairQueue, Limits};
use super::held::Held;
use super::op::{DiskClass, Kind, Next, Op, OpId, Ops, Return};
use super::segment::{Outgoing, Segment};
use super::slot::{Fd, Slots};
use super::{Completion, MAX_OPS, Outcome, socket_options};
use crate::buffer::Buf;

/// Maximum number of empty segment vectors cached for later sends, and the maximum capacity of each.
const MAX_SPARE_VECTORS: usize = 32;
const MAX_SPARE_CAPACITY: usize = 128;

/// Limits on the reads, writes and flushes that a pool has in the backend. The per-file limit matches the
/// queue depth of a ublk device.
pub(super) const TRANSFER_LIMITS: Limits = Limits {
    per_file: 128,
    total: 512,
};

/// The disk operations of one pool.
#[derive(Debug)]
struct Pool {
    name: PathBuf,
    /// Transfers that wait to be submitted to the backend. May contain the IDs of cancelled operations.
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
    /// Operations other than transfers that wait to be submitted to the backend. May contain the IDs of
    /// cancelled operations.
    ready: VecDeque<OpId>,
    /// Completions of operations that never reached the kernel.
    pub(super) early: Vec<Completion>,
    /// The queues of all pools. Index 0 is for files that were registered without a pool.
    pools: Vec<Pool>,
    /// Accepted operations on sockets and streams that have not completed.
    stream_ops: usize,
    pub(super) spare: Vec<Vec<Segment>>,
    /// The new transfers, if they need the caller's permission.
    pub(super) held: Option<Vec<Held>>,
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
            held: None,
        }
    }

    /// Returns the number of pools, excluding the default pool at index 0.
    pub(super) fn named_pools(&self) -> usize {
        self.pools.len() - 1
    }

    /// Returns the index of the pool with this name, and adds the pool if it is new.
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

    /// Returns the counter that is checked against [`MAX_OPS`] for an operation of this kind.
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
            return self.reject(token, kind, Errno::NOBUFS.into());
        }
        let Some(slot) = self.slots.get_mut(fd) else {
            return self.reject(token, kind, Errno::BADF.into());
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
        match &mut self.held {
            _ if !is_transfer => self.ready.push_back(id),
            Some(held) => held.extend(self.ops.get(id).map(|op| Held::new(id, token, &op.kind))),
            None => self.queue_transfer(id),
        }
    }

    /// Adds a transfer to the queue of its pool, unless it has been cancelled.
    pub(super) fn queue_transfer(&mut self, id: OpId) {
        let Some(file) = self.ops.get(id).map(|op| op.slot) else {
            return;
        };
        match self.pool_of(file) {
            Some(pool) => pool.transfers.push(file, id),
            None => self.ready.push_back(id),
        }
    }

    /// Queues a send, unless one is in flight on this descriptor.
    pub(super) fn admit_send(&mut self, fd: Fd, token: u64, out: Outgoing) {
        if let Some(slot) = self.slots.get_mut(fd)
            && self.stream_ops < MAX_OPS
        {
            if slot.sending {
                return self.reject(token, Kind::Send { out }, Errno::BUSY.into());
            }
            slot.sending = true;
        }
        self.admit(fd, token, Kind::Send { out });
    }

    /// Completes an operation with an error, without starting it.
    pub(super) fn reject(&mut self, token: u64, kind: Kind, error: io::Error) {
        let (buf, segments) = kind.into_parts();
        self.recycle(segments);
        self.early(token, Err(error), buf);
    }

    pub(super) fn early(&mut self, token: u64, result: io::Result<Outcome>, buf: Option<Buf>) {
        self.early.push(Completion { token, result, buf });
    }

    /// Returns the next operation that the backend may start. Only transfers are ever held back, and only by
    /// other transfers of the same pool.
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

    /// Processes a result from the kernel: either requeues the operation or adds its completion to `done`.
    pub(super) fn handle_result(&mut self, id: OpId, result: io::Result<Return>, done: &mut Vec<Completion>) {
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
                    // Requeue it at the front, because it is older than all other queued operations.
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

    /// Completes an operation with `ECANCELED` because its descriptor was closed. The kernel must not be
    /// using the operation's memory.
    pub(super) fn complete_cancelled(&mut self, id: OpId) {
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
            (Kind::Connect { .. }, Ok(_)) if !closing => Ok(Outcome::Connected(self.slots.handle(op.slot))),
            (Kind::Accept, Ok(Return::Socket(socket))) if !closing => {
                Ok(Outcome::Accepted(self.accepted(socket)))
            }
            // The caller has closed the descriptor and would never use this connection, so drop it.
            (Kind::Connect { .. } | Kind::Accept, Ok(_)) => Err(Errno::CANCELED.into()),
            (Kind::Connect { .. }, Err(error)) => {
                self.slots.retire(self.slots.handle(op.slot));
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
        let (buf, segments) = op.kind.into_parts();
        self.recycle(segments);
        Completion {
            token: op.token,
            result,
            buf,
        }
    }

    fn accepted(&mut self, socket: OwnedFd) -> Fd {
        if let Err(error) = socket_options::tune(&socket) {
            tracing::debug!(%error, "cannot set the options of an accepted connection");
        }
        self.slots.insert(socket)
    }

    fn recycle(&mut self, segments: Option<Vec<Segment>>) {
        if let Some(segments) = segments
            && segments.capacity() <= MAX_SPARE_CAPACITY
            && segments.capacity() > 0
            && self.spare.len() < MAX_SPARE_VECTORS
        {
            self.spare.push(segments);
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
    fn backlog_on_one_file_does_not_delay_other_files() {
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
