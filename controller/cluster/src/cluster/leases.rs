//! The leases of transfers: when the leader last heard from each client, and what it has to tell it.
//!
//! They are not replicated. A new leader gives every transfer a full lease.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use stor_host::lock;
use uuid::Uuid;

#[derive(Debug)]
struct Lease {
    renewed: Instant,
    has_read_unverified: bool,
}

/// The lease of each transfer.
#[derive(Debug, Default)]
pub(crate) struct Leases(Mutex<BTreeMap<Uuid, Lease>>);

impl Leases {
    pub(crate) fn renew(&self, id: Uuid) {
        self.with(id, |lease| lease.renewed = Instant::now());
    }

    /// How long a client has been silent during the `leader_uptime` of this controller.
    pub(crate) fn silence(&self, id: Uuid, leader_uptime: Duration) -> Duration {
        self.with(id, |lease| lease.renewed.elapsed().min(leader_uptime))
    }

    /// Records that an export has read data that no checksum covers.
    pub(crate) fn note_unverified(&self, id: Uuid) {
        self.with(id, |lease| lease.has_read_unverified = true);
    }

    pub(crate) fn has_read_unverified(&self, id: Uuid) -> bool {
        self.with(id, |lease| lease.has_read_unverified)
    }

    pub(crate) fn retain(&self, exists: impl Fn(Uuid) -> bool) {
        lock(&self.0).retain(|id, _| exists(*id));
    }

    fn with<T>(&self, id: Uuid, access: impl FnOnce(&mut Lease) -> T) -> T {
        let new = || Lease {
            renewed: Instant::now(),
            has_read_unverified: false,
        };
        access(lock(&self.0).entry(id).or_insert_with(new))
    }
}
