//! The times of this node's last contact with each member and with a leader.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use stor_host::lock;

/// A shared handle to the last contact times.
#[derive(Debug, Clone)]
pub(crate) struct Contacts {
    times: Arc<Mutex<ContactTimes>>,
}

#[derive(Debug)]
pub(crate) struct ContactTimes {
    /// When each member last sent a request or a response, by member id.
    members: BTreeMap<u64, Instant>,
    /// When a leader last sent entries or a heartbeat. Initially the time at which the node was opened.
    pub(crate) leader: Instant,
}

impl Default for Contacts {
    fn default() -> Self {
        let times = ContactTimes {
            members: BTreeMap::new(),
            leader: Instant::now(),
        };
        Self {
            times: Arc::new(Mutex::new(times)),
        }
    }
}

impl Contacts {
    /// Records a request or response from a member. Entries are never removed: members are few, and their ids
    /// are never reused.
    pub(crate) fn record(&self, id: u64) {
        self.lock().members.insert(id, Instant::now());
    }

    /// Records an accepted request from the leader.
    pub(crate) fn record_leader(&self, leader: u64) {
        let now = Instant::now();
        let mut times = self.lock();
        times.members.insert(leader, now);
        times.leader = now;
    }

    pub(crate) fn lock(&self) -> std::sync::MutexGuard<'_, ContactTimes> {
        // Poisoning can be ignored: a panic cannot leave a timestamp partly written.
        lock(&self.times)
    }
}

impl ContactTimes {
    pub(crate) fn is_silent(&self, id: u64, timeout: Duration) -> bool {
        self.members
            .get(&id)
            .is_none_or(|last_contact| last_contact.elapsed() >= timeout)
    }
}
