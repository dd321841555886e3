//! Free space checks for full pools. A replica that ran out of space is resynced only after its pool has free
//! space again.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use stor_device::file;
use stor_replication::replica::Event;
use stor_replication::time::Time;

use super::blocking::TaskResult;
use super::event_loop::{Key, Loop, Slot, now, pool_of};
use crate::pool::MIN_POOL_FREE_BYTES;
use crate::pool::backing::ReplicaStore;

/// Minimum interval between checks of one pool. Hundreds of its replicas may run out of space together, and
/// each is polled once per second.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The earliest time of the next check for each full pool; `None` while a check is running.
#[derive(Debug, Default)]
pub(super) struct SpaceChecks(HashMap<PathBuf, Option<Time>>);

impl SpaceChecks {
    /// Returns whether a check is due, and if so marks it as running.
    fn begin(&mut self, pool: PathBuf, now: Time) -> bool {
        let next = self.0.entry(pool).or_insert(Some(now));
        next.take_if(|next| *next <= now).is_some()
    }

    fn end(&mut self, pool: PathBuf, now: Time) {
        self.0.retain(|_, next| next.is_none_or(|next| now < next));
        self.0.insert(pool, Some(now + CHECK_INTERVAL));
    }
}

impl Loop<'_> {
    /// Starts a free space check of a replica's pool, unless one is running or has just finished.
    //= docs/dev/replication.md#R15
    pub(super) fn check_free_space(&mut self, key: Key) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        let (store, pool) = (served.spec.store.clone(), pool_of(&served.spec));
        if !self.space_checks.begin(pool.clone(), now()) {
            return;
        }
        served.pending += 1;
        let same = pool.clone();
        self.spawn_task(
            key,
            move || TaskResult::FreeSpace(pool, free(&store)),
            |error| TaskResult::FreeSpace(same, Err(error)),
        );
    }

    /// Handles the result of a free space check.
    pub(super) fn free_space_checked(&mut self, pool: PathBuf, free: io::Result<u64>) {
        match free {
            Ok(free) if free >= MIN_POOL_FREE_BYTES => {
                tracing::info!(pool = %pool.display(), free, "the pool has free space again");
                for key in self.served_in(&pool) {
                    self.step(key, Event::SpaceAvailable);
                }
            }
            Ok(_) => {}
            // The agent also monitors the pool and reports its errors.
            Err(error) => {
                tracing::debug!(pool = %pool.display(), %error, "cannot check the pool's free space");
            }
        }
        self.space_checks.end(pool, now());
    }
}

/// The pool's free bytes, as reported by the kernel.
fn free(store: &ReplicaStore) -> io::Result<u64> {
    match store {
        ReplicaStore::Directory(path) => Ok(file::space(path)?.available),
        ReplicaStore::Thin(store) => {
            let (_, status) = store.mapped().map_err(io::Error::other)?;
            Ok(status.free_bytes())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_requests_share_one_space_check() {
        let (mut checks, start) = (SpaceChecks::default(), Time::default());
        assert!(checks.begin("a".into(), start));
        assert!(
            !checks.begin("a".into(), start + 9 * CHECK_INTERVAL),
            "a check is running"
        );
        assert!(checks.begin("b".into(), start));
        checks.end("a".into(), start);
        assert!(!checks.begin("a".into(), start + CHECK_INTERVAL / 2));
        assert!(checks.begin("a".into(), start + CHECK_INTERVAL));
    }
}
