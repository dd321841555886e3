//! Disk transfers that wait for their caller's permission, so that it can schedule a disk that several reactors share.

use super::Reactor;
use super::op::{Kind, OpId};

/// A read, write or flush that does not start until it is passed to [`Reactor::release`]. Closing its descriptor
/// cancels it like any other operation.
#[derive(Debug)]
pub struct Held {
    /// The token of the operation.
    pub token: u64,
    /// The bytes that it transfers. A flush has none.
    pub bytes: usize,
    id: OpId,
}

impl Held {
    pub(super) fn new(id: OpId, token: u64, kind: &Kind) -> Self {
        let bytes = match kind {
            Kind::ReadAt { len, .. } => *len,
            Kind::WriteAt { range, .. } => range.len(),
            _ => 0,
        };
        Self { token, bytes, id }
    }
}

impl Reactor {
    /// Holds all further reads, writes and flushes of files. Zeroing is not held: it has its own threads and limits.
    pub fn hold_transfers(&mut self) {
        self.core.held.get_or_insert_default();
    }

    /// Moves the operations that were held since the last call to `into`.
    pub fn take_held(&mut self, into: &mut Vec<Held>) {
        if let Some(held) = &mut self.core.held {
            into.append(held);
        }
    }

    /// Lets an operation start, unless it has been cancelled.
    #[expect(clippy::needless_pass_by_value, reason = "an operation must start only once")]
    pub fn release(&mut self, held: Held) {
        self.core.queue_transfer(held.id);
    }
}
