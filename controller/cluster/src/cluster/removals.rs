//! The shared state of the removal guard: its lock, and the leader's own removals that wait for evidence.

use std::sync::Mutex;

use stor_catalogue::Action;
use stor_host::lock;
use tokio::sync::Notify;

/// Further removals are dropped. A later reconciliation pass decides on them again.
const MAX_QUEUED: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Removals {
    /// Held from the check of a removal to its commit, so that two removals cannot rely on each other's replica.
    pub(crate) turn: tokio::sync::Mutex<()>,
    /// Each command with the applied log index at which it was last decided.
    queue: Mutex<Vec<(Action, u64)>>,
    queued: Notify,
}

impl Removals {
    pub(crate) fn submit(&self, action: Action, index: u64) {
        let mut queue = lock(&self.queue);
        queue.retain(|(queued, _)| *queued != action);
        if queue.len() < MAX_QUEUED {
            queue.push((action, index));
        }
        self.queued.notify_one();
    }

    /// Waits for a submission, and empties the queue. Cancel-safe.
    pub(crate) async fn take(&self) -> Vec<(Action, u64)> {
        self.queued.notified().await;
        std::mem::take(&mut lock(&self.queue))
    }
}
