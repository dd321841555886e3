//! Serial executor for calls that may hang, such as a query of a disk.
//!
//! Each call runs on its own thread, one call at a time, and the caller waits with a timeout. A call that
//! never returns costs one thread, no matter how often it is retried.

use std::io;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use stor_host::lock;

/// Runs calls that may hang, one at a time, with a timeout.
#[derive(Clone, Debug, Default)]
pub(super) struct SerialExecutor(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// The deadline of the running call, if there is one.
    deadline: Mutex<Option<Instant>>,
    free: Condvar,
}

/// The permit to run a call. Released on drop, including when the thread fails to start or panics.
struct Permit(Arc<Shared>);

impl Drop for Permit {
    fn drop(&mut self) {
        *lock(&self.0.deadline) = None;
        self.0.free.notify_one();
    }
}

impl SerialExecutor {
    /// Runs `work` and blocks until it finishes. Returns [`io::ErrorKind::TimedOut`] if it takes longer than
    /// `timeout`, or if it cannot start because an earlier call is overdue.
    pub(super) fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let permit = self.acquire(timeout)?;
        let (sender, receiver) = sync_channel(1);
        std::thread::Builder::new()
            .name("may-hang".to_owned())
            .spawn(move || {
                let result = work();
                drop(permit);
                // The caller may have timed out.
                drop(sender.send(result));
            })?;
        receiver
            .recv_timeout(timeout)
            .map_err(|_| io::ErrorKind::TimedOut.into())
    }

    fn acquire(&self, timeout: Duration) -> io::Result<Permit> {
        let mut deadline = lock(&self.0.deadline);
        while let Some(until) = *deadline {
            // Do not wait for an overdue call, because it may never finish.
            let remaining = until.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let waited = self.0.free.wait_timeout(deadline, remaining);
            deadline = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        *deadline = Some(Instant::now() + timeout);
        Ok(Permit(Arc::clone(&self.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_mins(1);

    #[test]
    fn hung_call_costs_one_thread_and_later_calls_time_out() {
        let executor = SerialExecutor::default();
        assert_eq!(executor.run(LONG, || 1).unwrap(), 1);
        let (release, hold) = sync_channel::<()>(0);
        let hung = executor.run(Duration::from_millis(20), move || hold.recv());
        assert_eq!(hung.unwrap_err().kind(), io::ErrorKind::TimedOut);
        let (begin, begun) = sync_channel(1);
        let next = executor.clone().run(LONG, move || begin.send(()));
        assert_eq!(next.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(begun.recv().is_err(), "the rejected call must never start");
        release.send(()).unwrap();
        // The hung call's thread may still be finishing.
        let again = || executor.run(LONG, || 2).ok();
        assert_eq!(std::iter::repeat_with(again).find_map(|done| done), Some(2));
    }
}
