//! Cross-thread wake-up of a reactor, through an eventfd.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::event::{EventfdFlags, eventfd};

/// Wakes a reactor's [`wait`](super::Reactor::wait) from any thread. Cheap to clone. While a wake-up is
/// pending, further calls make no system call.
#[derive(Debug, Clone)]
pub struct Waker {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    event: OwnedFd,
    /// A wake-up was written to the eventfd and has not been consumed yet.
    pending: AtomicBool,
}

impl Waker {
    pub(super) fn new() -> io::Result<Self> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Self {
            inner: Arc::new(Inner {
                event,
                pending: AtomicBool::new(false),
            }),
        })
    }

    /// Makes the current or the next `wait` return.
    pub fn wake(&self) {
        if self.inner.pending.swap(true, Ordering::SeqCst) {
            return;
        }
        // The write cannot block: the counter holds up to 2^64 - 2, and at most one wake-up is pending.
        if let Err(error) = rustix::io::write(&self.inner.event, &1_u64.to_ne_bytes()) {
            tracing::error!(%error, "cannot wake a reactor");
        }
    }

    /// Clears the pending flag. Call this after reading the eventfd, and before the caller of `wait` checks
    /// for new work.
    pub(super) fn clear_pending(&self) {
        self.inner.pending.store(false, Ordering::SeqCst);
    }

    pub(super) fn event(&self) -> BorrowedFd<'_> {
        self.inner.event.as_fd()
    }
}
