//! When this node last heard from each member, and from a leader.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// When members were last heard.
#[derive(Debug, Clone)]
pub(crate) struct Contacts {
    heard: Arc<Mutex<Heard>>,
}

#[derive(Debug)]
pub(crate) struct Heard {
    /// Members that answered a call or made one, by id.
    members: BTreeMap<u64, Instant>,
    /// When a leader last sent entries or a heartbeat; at first, when the node was opened.
    pub(crate) led: Instant,
}

impl Default for Contacts {
    fn default() -> Self {
        let heard = Heard {
            members: BTreeMap::new(),
            led: Instant::now(),
        };
        Self {
            heard: Arc::new(Mutex::new(heard)),
        }
    }
}

impl Contacts {
    /// A member answered, or asked. Members are few, and their ids never used again.
    pub(crate) fn heard(&self, id: u64) {
        self.lock().members.insert(id, Instant::now());
    }

    /// The leader sent something that was accepted.
    pub(crate) fn led(&self, leader: u64) {
        let now = Instant::now();
        let mut heard = self.lock();
        heard.members.insert(leader, now);
        heard.led = now;
    }

    pub(crate) fn lock(&self) -> std::sync::MutexGuard<'_, Heard> {
        // A panic while it was held can't have left a time half written.
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Heard {
    pub(crate) fn silent(&self, id: u64, patience: Duration) -> bool {
        self.members
            .get(&id)
            .is_none_or(|heard| heard.elapsed() >= patience)
    }
}
