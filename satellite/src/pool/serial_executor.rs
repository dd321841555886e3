//! What may hang, such as a question about a disk: done on a thread of its own, one at a time, and waited for no longer than a
//! limit. One that never comes back costs one thread, however often it is asked for again.

use std::io;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// See the head of this file.
#[derive(Clone, Debug, Default)]
pub(super) struct Turns(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// While somebody has his turn: until when he should be done.
    taken: Mutex<Option<Instant>>,
    free: Condvar,
}

/// Given back when it is dropped: also by a thread that could not be started, or that panicked.
struct Turn(Arc<Shared>);

impl Drop for Turn {
    fn drop(&mut self) {
        *lock(&self.0.taken) = None;
        self.0.free.notify_one();
    }
}

impl Turns {
    /// Does it, and waits for its end; [`io::ErrorKind::TimedOut`] when it takes longer than `limit`, or is not begun because
    /// another one does. Blocks.
    pub(super) fn run<T: Send + 'static>(
        &self,
        limit: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let turn = self.take(limit)?;
        let (tell, told) = sync_channel(1);
        std::thread::Builder::new()
            .name("may-hang".to_owned())
            .spawn(move || {
                let done = work();
                drop(turn);
                // Nobody may be waiting any more.
                drop(tell.send(done));
            })?;
        told.recv_timeout(limit)
            .map_err(|_| io::ErrorKind::TimedOut.into())
    }

    fn take(&self, limit: Duration) -> io::Result<Turn> {
        let mut taken = lock(&self.0.taken);
        while let Some(until) = *taken {
            // Of one that is late nobody knows when it ends.
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let waited = self.0.free.wait_timeout(taken, left);
            taken = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        *taken = Some(Instant::now() + limit);
        Ok(Turn(Arc::clone(&self.0)))
    }
}

fn lock(taken: &Mutex<Option<Instant>>) -> MutexGuard<'_, Option<Instant>> {
    taken.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_mins(1);

    #[test]
    fn what_hangs_keeps_one_thread_and_nobody_waiting() {
        let turns = Turns::default();
        assert_eq!(turns.run(LONG, || 1).unwrap(), 1);
        let (release, hold) = sync_channel::<()>(0);
        let hung = turns.run(Duration::from_millis(20), move || hold.recv());
        assert_eq!(hung.unwrap_err().kind(), io::ErrorKind::TimedOut);
        let (begin, begun) = sync_channel(1);
        let next = turns.clone().run(LONG, move || begin.send(()));
        assert_eq!(next.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(begun.recv().is_err(), "it is not begun later either");
        release.send(()).unwrap();
        // Its thread may still be at its end.
        let again = || turns.run(LONG, || 2).ok();
        assert_eq!(std::iter::repeat_with(again).find_map(|done| done), Some(2));
    }
}
