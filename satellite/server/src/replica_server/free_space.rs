//! Free space checks for full pools. A replica that ran out of space is resynced only after its pool has free
//! space again.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use stor_host::lock;
use stor_replication::replica::Event;
use stor_replication::time::Time;
use stor_satellite_storage::pool::MIN_POOL_FREE_BYTES;

use super::blocking::TaskResult;
use super::event_loop::{Key, Loop, Slot, now, pool_of};
use super::shared::Shared;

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
        if !lock(&self.shared.space_checks).begin(pool.clone(), now()) {
            return;
        }
        served.pending += 1;
        let (shared, same) = (self.shared, pool.clone());
        let in_task = Arc::clone(shared);
        self.spawn_task(
            key,
            move || finish_check(&in_task, pool, store.free_bytes()),
            |error| finish_check(shared, same, Err(error)),
        );
    }

    /// Tells this thread's replicas in a pool that it has free space again.
    pub(super) fn space_available(&mut self, pool: &Path) {
        for key in self.served_in(pool) {
            self.step(key, Event::SpaceAvailable);
        }
    }
}

/// Passes the result of a check to all data threads. It runs in the task, so that the other threads do not
/// depend on the one that started the check.
fn finish_check(shared: &Shared, pool: PathBuf, free: io::Result<u64>) -> TaskResult {
    match free {
        Ok(free) if free >= MIN_POOL_FREE_BYTES => {
            tracing::info!(pool = %pool.display(), free, "the pool has free space again");
            for thread in shared.threads() {
                thread.post(|inbox| inbox.freed_pools.extend([pool.clone()]));
            }
        }
        Ok(_) => {}
        // The agent also monitors the pool and reports its errors.
        Err(error) => {
            tracing::debug!(pool = %pool.display(), %error, "cannot check the pool's free space");
        }
    }
    lock(&shared.space_checks).end(pool, now());
    TaskResult::FreeSpaceChecked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_is_announced_to_every_data_thread() {
        let shared = Shared::new();
        let reactor = || stor_device::Reactor::new(stor_device::BackendChoice::Epoll).unwrap();
        let threads = [Loop::new(reactor(), &shared), Loop::new(reactor(), &shared)];
        finish_check(&shared, "full".into(), Ok(0));
        finish_check(&shared, "freed".into(), Ok(MIN_POOL_FREE_BYTES));
        for thread in threads {
            assert_eq!(lock(&thread.mailbox.inbox).freed_pools, ["freed".into()].into());
        }
    }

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
