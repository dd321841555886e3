//! The leases of transfers: when the leader last heard from each client.
//!
//! They are not replicated. A new leader gives every transfer a full lease.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use uuid::Uuid;

/// The time of the last request of each transfer.
#[derive(Debug, Default)]
pub(crate) struct Leases(Mutex<BTreeMap<Uuid, Instant>>);

impl Leases {
    pub(crate) fn renew(&self, id: Uuid) {
        self.lock().insert(id, Instant::now());
    }

    /// How long a client has been silent during the `leader_uptime` of this controller.
    pub(crate) fn silence(&self, id: Uuid, leader_uptime: Duration) -> Duration {
        self.lock()
            .entry(id)
            .or_insert_with(Instant::now)
            .elapsed()
            .min(leader_uptime)
    }

    pub(crate) fn retain(&self, exists: impl Fn(Uuid) -> bool) {
        self.lock().retain(|id, _| exists(*id));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Uuid, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
