//! The nodes that have just asked this controller for a session. A node keeps asking a follower only while it cannot reach
//! the leader.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use stor_host::lock;

/// A satellite that searches for a leader asks again within this time.
const WINDOW: Duration = Duration::from_secs(3);

/// The time of each node's last call.
#[derive(Debug, Default)]
pub(crate) struct Callers(Mutex<BTreeMap<String, Instant>>);

impl Callers {
    pub(crate) fn record(&self, node: &str) {
        lock(&self.0).insert(node.to_owned(), Instant::now());
    }

    /// Also forgets the others. The leader asks each controller regularly.
    pub(crate) fn recent(&self) -> Vec<String> {
        let mut all = lock(&self.0);
        all.retain(|_, at| at.elapsed() < WINDOW);
        all.keys().cloned().collect()
    }
}
