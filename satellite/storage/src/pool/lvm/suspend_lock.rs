//! Exclusion between the operations of this process that suspend a thin volume.
//!
//! The device mapper does not count suspends. If two operations overlapped, the first to finish would resume the
//! volume under the other, and a write could run while the kernel creates a snapshot.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use stor_host::lock;

use super::thin_volumes::ThinStore;

static LOCKED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
static RELEASED: Condvar = Condvar::new();

/// The right to suspend one volume, until it is dropped.
#[derive(Debug)]
pub(super) struct SuspendLock(PathBuf);

impl SuspendLock {
    /// Waits for the lock. Its holders run one LVM command, which has a timeout, or a few ioctls.
    pub(super) fn acquire(store: &ThinStore, volume: &str) -> Self {
        let node = store.node(volume);
        let free = RELEASED.wait_while(locked(), |locked| locked.contains(&node));
        free.unwrap_or_else(PoisonError::into_inner).insert(node.clone());
        Self(node)
    }

    /// Returns `None` if another operation holds the lock.
    pub(super) fn try_acquire(store: &ThinStore, volume: &str) -> Option<Self> {
        let node = store.node(volume);
        let is_free = locked().insert(node.clone());
        is_free.then(|| Self(node))
    }
}

impl Drop for SuspendLock {
    fn drop(&mut self) {
        locked().remove(&self.0);
        RELEASED.notify_all();
    }
}

fn locked() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    lock(&LOCKED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::lvm::fixture::Machine;
    use crate::pool::lvm::placeholder::Vacated;

    #[test]
    fn volume_is_not_suspended_while_another_operation_holds_it() {
        let (_machine, store) = Machine::with_replica();
        let held = SuspendLock::acquire(&store, "locked");
        let error = store
            .snapshot_into("locked", "placeholder", Vacated::default())
            .unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ResourceBusy);
        assert!(SuspendLock::try_acquire(&store, "unlocked").is_some());
        drop(held);
        assert!(SuspendLock::try_acquire(&store, "locked").is_some());
    }
}
