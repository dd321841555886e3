//! The limits on what one connection may add to an iteration of an event loop.

/// The size of a receive that is expected to end in a large payload. It has room for a few headers. Whatever it gets
/// of the payload must be copied to the payload's own buffer.
pub const LOOKAHEAD: usize = 512;

/// Four large requests share the fixed costs of a batch, and still fit in the CPU's cache.
const MAX_BYTES: usize = 512 << 10;
/// The 4 KiB writes of one receive. A larger batch takes less CPU time, but the next process idles while it is
/// collected, so fewer requests complete.
const MAX_MESSAGES: usize = 7;

/// What a connection has received since its last completion. Without a limit, a fast sender would starve the
/// other connections of the thread.
#[derive(Debug, Default)]
pub struct ReceiveBatch {
    bytes: usize,
}

impl ReceiveBatch {
    /// Records a receive of `count` bytes, after which the batch has `messages` messages. Returns whether
    /// another receive may follow.
    pub fn continues(&mut self, count: usize, messages: usize) -> bool {
        self.bytes += count;
        self.bytes < MAX_BYTES && messages < MAX_MESSAGES
    }
}
