//! The volumes whose primary a user has detached since the last reconciliation pass.
//!
//! If the leader is already detaching that primary, the user's request changes no row. The reconciler must still
//! learn of it, or it would attach the node again.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use stor_replication::ids::VolumeId;

/// Has at most one entry for each volume, and every pass empties it.
#[derive(Debug, Default)]
pub(crate) struct UserDetaches(Mutex<BTreeSet<VolumeId>>);

impl UserDetaches {
    pub(super) fn record(&self, volume: VolumeId) {
        self.lock().insert(volume);
    }

    pub(crate) fn take(&self) -> BTreeSet<VolumeId> {
        std::mem::take(&mut self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<VolumeId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
