//! How much of something each party has, so that nobody has all of it.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex, PoisonError};

/// Counts for each party.
#[derive(Debug)]
pub(crate) struct Guests<K>(Arc<Mutex<HashMap<K, usize>>>);

impl<K> Clone for Guests<K> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<K> Default for Guests<K> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

/// One of them, given back when it is dropped.
pub(crate) struct Guest<K: Eq + Hash> {
    guests: Guests<K>,
    party: K,
}

impl<K: Eq + Hash + Clone> Guests<K> {
    /// `None` when it has too many.
    pub(crate) fn enter(&self, party: K, most: usize) -> Option<Guest<K>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let count = all.entry(party.clone()).or_default();
        if *count >= most {
            return None;
        }
        *count += 1;
        Some(Guest {
            guests: self.clone(),
            party,
        })
    }
}

impl<K: Eq + Hash> Drop for Guest<K> {
    fn drop(&mut self) {
        let mut all = self.guests.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = all.get_mut(&self.party) {
            *count -= 1;
            if *count == 0 {
                all.remove(&self.party);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_party_leaves_places_for_others() {
        let guests = Guests::default();
        let mut inside: Vec<Guest<&str>> = (0..9).filter_map(|_| guests.enter("one", 9)).collect();
        assert_eq!(inside.len(), 9);
        assert!(guests.enter("one", 9).is_none() && guests.enter("other", 9).is_some());
        inside.pop();
        assert!(guests.enter("one", 9).is_some());
        drop(inside);
        assert!(guests.0.lock().unwrap().is_empty());
    }
}
