//! Rate limit on changes to a node's registration, each of which is written to the catalogue.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use stor_host::lock;

/// The burst size and refill interval of each node's registration updates. Every update is written to the
/// catalogue. A node normally sends one when it starts, is upgraded or changes its address.
const UPDATE_LIMIT: (u32, Duration) = (20, Duration::from_mins(1));

/// Token-bucket rate limiter for registration updates, with one bucket per node.
#[derive(Debug, Default)]
pub(crate) struct RegistrationLimiter(Mutex<BTreeMap<String, (u32, Instant)>>);

impl RegistrationLimiter {
    /// Takes a token for a registered node. Returns whether the node's update may be written.
    pub(crate) fn try_acquire(&self, node: &str, now: Instant) -> bool {
        let mut all = lock(&self.0);
        // Drop the buckets that have refilled completely.
        all.retain(|_, (used, since)| now.saturating_duration_since(*since) < UPDATE_LIMIT.1 * *used);
        let (used, since) = all.entry(node.to_owned()).or_insert((0, now));
        while *used > 0 && now.saturating_duration_since(*since) >= UPDATE_LIMIT.1 {
            *used -= 1;
            *since += UPDATE_LIMIT.1;
        }
        let allowed = *used < UPDATE_LIMIT.0;
        if allowed {
            *used += 1;
        }
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_registration_updates_are_rate_limited_per_node() {
        let (limiter, start) = (RegistrationLimiter::default(), Instant::now());
        let admitted = |node, at| (0..100).filter(|_| limiter.try_acquire(node, at)).count();
        assert_eq!(admitted("k1", start), 20);
        assert_eq!(admitted("k1", start + UPDATE_LIMIT.1 / 2), 0);
        assert_eq!(admitted("k1", start + UPDATE_LIMIT.1 * 3), 3);
        assert_eq!(admitted("s1", start), 20, "each node must have its own limit");
        assert_eq!(admitted("k1", start + UPDATE_LIMIT.1 * 60), 20);
        assert_eq!(
            limiter.0.lock().unwrap().len(),
            1,
            "the bucket of an idle node must be dropped"
        );
    }
}
