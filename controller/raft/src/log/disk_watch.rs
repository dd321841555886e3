//! Detection of a disk that hangs. Raft sends and answers heartbeats without the disk, so such a member would stay the
//! leader although it can apply nothing, or count as a working follower.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use stor_host::lock;

/// A write to the log has not ended for a long time. The member stays out of Raft until it does.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("a write to its disk has not ended for {} s", .0.as_secs())]
pub struct DiskHangs(Duration);

/// A shared handle to the start of the write in progress.
#[derive(Debug, Clone)]
pub(crate) struct DiskWatch {
    started: Arc<Mutex<Option<Instant>>>,
    limit: Duration,
}

impl DiskWatch {
    pub(crate) fn new(limit: Duration) -> Self {
        Self {
            started: Arc::default(),
            limit,
        }
    }

    /// Runs one write. Not cancel-safe.
    pub(super) async fn during<T>(&self, write: impl Future<Output = T>) -> T {
        *lock(&self.started) = Some(Instant::now());
        let result = write.await;
        if let Err(hang) = self.check() {
            tracing::warn!(
                seconds = hang.0.as_secs(),
                "the disk works again after a hang; rejoining the other controllers"
            );
        }
        *lock(&self.started) = None;
        result
    }

    pub(crate) fn check(&self) -> Result<(), DiskHangs> {
        let waited = lock(&self.started).map(|started| started.elapsed());
        waited
            .filter(|waited| *waited >= self.limit)
            .map_or(Ok(()), |waited| Err(DiskHangs(waited)))
    }
}
