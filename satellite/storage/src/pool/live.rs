//! What this process knows about one pool, shared by all threads that use it.
//!
//! It belongs to the pool's identity, so a new disk at the same path starts without the old one's load and errors. It
//! ends with its last handle.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};

use stor_host::lock;
use uuid::Uuid;

use super::disk_queue::DiskQueue;
use super::table::findings::PoolFindings;
use super::usage::PoolUsage;

/// The pools that have a handle. The location tells a copy of a pool from its original.
static POOLS: Mutex<BTreeMap<(Uuid, PathBuf), Weak<LivePool>>> = Mutex::new(BTreeMap::new());

/// The state in memory of one pool.
#[derive(Default)]
pub(super) struct LivePool {
    pub(super) queue: DiskQueue,
    pub(super) findings: Mutex<PoolFindings>,
    /// The last scan of a thin pool's metadata has failed.
    pub(super) is_scan_failing: AtomicBool,
    pub(super) usage: Mutex<PoolUsage>,
}

impl LivePool {
    pub(super) fn of(id: Uuid, location: PathBuf) -> Arc<Self> {
        let mut pools = lock(&POOLS);
        pools.retain(|_, pool| pool.strong_count() > 0);
        let known = pools.entry((id, location)).or_default();
        let pool = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&pool);
        pool
    }
}

impl PartialEq for LivePool {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for LivePool {}

impl std::fmt::Debug for LivePool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LivePool")
    }
}

/// Returns the bytes per second that all pools have read and written during the last few seconds.
pub fn node_rate() -> u64 {
    let pools = lock(&POOLS);
    pools
        .values()
        .filter_map(Weak::upgrade)
        .map(|pool| pool.queue.load().rate)
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::store::{Location, ReplicaStore};

    #[test]
    fn new_pool_at_the_same_path_has_no_errors() {
        let open = |id| ReplicaStore::new(Uuid::from_u128(id), Location::Directory("/live".into()));
        let old = open(1);
        old.count_checksum_errors(3, 1);
        assert_eq!(open(1).checksum_totals(), (3, 1));
        assert_eq!(open(2).checksum_totals(), (0, 0));
        drop(old);
        assert_eq!(open(1).checksum_totals(), (0, 0));
    }
}
