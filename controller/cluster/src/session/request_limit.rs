//! The limit on the requests of one satellite.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Maximum number of concurrent requests of one satellite.
const MAX_REQUESTS: usize = 256;
/// Maximum number of requests of a tenant's node per [`TENANT_REQUEST_WINDOW`]. Each request can become a log
/// entry that all controllers write. The limit is enough for all volumes of such a node when a storage node
/// fails.
const MAX_TENANT_REQUESTS: usize = 64;
const TENANT_REQUEST_WINDOW: Duration = Duration::from_secs(1);

pub(super) struct RequestLimit {
    slots: Arc<Semaphore>,
    /// Minimum time for which a request occupies its slot.
    window: Option<Duration>,
}

/// The place of one request. Dropping it frees the place.
pub(super) struct Slot {
    _permit: OwnedSemaphorePermit,
    held_until: Option<Instant>,
}

impl RequestLimit {
    pub(super) fn new(is_tenant_node: bool) -> Self {
        let (slots, window) = if is_tenant_node {
            (MAX_TENANT_REQUESTS, Some(TENANT_REQUEST_WINDOW))
        } else {
            (MAX_REQUESTS, None)
        };
        Self {
            slots: Arc::new(Semaphore::new(slots)),
            window,
        }
    }

    /// Waits for a free slot. Its window starts when it is granted. Cancel-safe.
    pub(super) async fn admit(&self, now: impl FnOnce() -> Instant) -> Result<Slot, AcquireError> {
        Ok(Slot {
            _permit: Arc::clone(&self.slots).acquire_owned().await?,
            held_until: self.window.map(|window| now() + window),
        })
    }
}

impl Slot {
    /// Frees the slot at the end of its window.
    pub(super) async fn release(self) {
        if let Some(end) = self.held_until {
            tokio::time::sleep_until(end).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::task::unconstrained;

    use super::*;

    fn fill(limit: &RequestLimit, now: Instant) -> Vec<Slot> {
        std::iter::from_fn(|| unconstrained(limit.admit(|| now)).now_or_never()?.ok()).collect()
    }

    #[tokio::test]
    async fn tenant_node_gets_64_requests_per_second() {
        let limit = RequestLimit::new(true);
        // A window that cannot end during the test.
        let start = Instant::now() + Duration::from_hours(24);
        let mut slots = fill(&limit, start);
        assert_eq!(slots.len(), 64);
        let slot = slots.pop().unwrap();
        assert_eq!(slot.held_until, Some(start + Duration::from_secs(1)));
        let mut release = Box::pin(slot.release());
        assert!(release.as_mut().now_or_never().is_none());
        assert!(fill(&limit, start).is_empty(), "a served request keeps its slot");
        drop(release);

        let slot = fill(&limit, Instant::now() - TENANT_REQUEST_WINDOW)
            .pop()
            .unwrap();
        slot.release().await;
        assert_eq!(fill(&limit, start).len(), 1);
    }

    #[tokio::test]
    async fn other_node_is_limited_only_in_concurrent_requests() {
        let limit = RequestLimit::new(false);
        let start = Instant::now();
        let mut slots = fill(&limit, start);
        assert_eq!(slots.len(), 256);
        assert!(slots.pop().unwrap().release().now_or_never().is_some());
        assert_eq!(fill(&limit, start).len(), 1);
    }
}
