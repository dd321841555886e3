//! Per-client limit on a shared resource, so that no single client can use all of it.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex};

use stor_host::lock;

/// Counts the permits that each client holds.
#[derive(Debug)]
pub(crate) struct PerClientLimit<K>(Arc<Mutex<HashMap<K, usize>>>);

impl<K> Clone for PerClientLimit<K> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<K> Default for PerClientLimit<K> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

/// One unit of the limited resource, released on drop.
pub(crate) struct ClientPermit<K: Eq + Hash> {
    limit: PerClientLimit<K>,
    client: K,
}

impl<K: Eq + Hash + Clone> PerClientLimit<K> {
    /// Acquires a permit, or returns `None` if the client already holds `max` permits.
    pub(crate) fn try_acquire(&self, client: K, max: usize) -> Option<ClientPermit<K>> {
        let mut counts = lock(&self.0);
        let count = counts.entry(client.clone()).or_default();
        if *count >= max {
            return None;
        }
        *count += 1;
        Some(ClientPermit {
            limit: self.clone(),
            client,
        })
    }
}

impl<K: Eq + Hash> Drop for ClientPermit<K> {
    fn drop(&mut self) {
        let mut counts = lock(&self.limit.0);
        if let Some(count) = counts.get_mut(&self.client) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_at_its_limit_does_not_block_others() {
        let limit = PerClientLimit::default();
        let mut permits: Vec<ClientPermit<&str>> =
            (0..9).filter_map(|_| limit.try_acquire("one", 9)).collect();
        assert_eq!(permits.len(), 9);
        assert!(limit.try_acquire("one", 9).is_none() && limit.try_acquire("other", 9).is_some());
        permits.pop();
        assert!(limit.try_acquire("one", 9).is_some());
        drop(permits);
        assert!(limit.0.lock().unwrap().is_empty());
    }
}
