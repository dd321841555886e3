//! The specs of the prepared replicas. Every change is remembered until the replica server gets it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, RangeBounds};

use stor_satellite_storage::pool::replica::ReplicaSpec;

use super::Key;

#[derive(Debug, Default)]
pub(super) struct Specs {
    all: BTreeMap<Key, ReplicaSpec>,
    /// The replicas whose spec, or its absence, the server has not been given yet.
    unsent: BTreeSet<Key>,
}

impl Deref for Specs {
    type Target = BTreeMap<Key, ReplicaSpec>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl Specs {
    /// An unchanged spec is sent too. It makes the server retry a failed resize and refresh its report.
    pub(super) fn insert(&mut self, key: Key, spec: ReplicaSpec) {
        self.all.insert(key, spec);
        self.unsent.insert(key);
    }

    /// Removes the specs in `range` whose key `is_unwanted`. Returns whether there were any.
    pub(super) fn remove(
        &mut self,
        range: impl RangeBounds<Key>,
        is_unwanted: impl Fn(&Key) -> bool,
    ) -> bool {
        let before = self.all.len();
        let removed = self.all.extract_if(range, |key, _| is_unwanted(key));
        self.unsent.extend(removed.map(|(key, _)| key));
        self.all.len() < before
    }

    /// Calls `edit` for the specs in `range`. It returns whether the spec must be sent.
    pub(super) fn edit(
        &mut self,
        range: impl RangeBounds<Key>,
        edit: impl Fn(Key, &mut ReplicaSpec) -> bool,
    ) {
        let edited = self.all.range_mut(range);
        self.unsent
            .extend(edited.filter_map(|(key, spec)| edit(*key, spec).then_some(*key)));
    }

    /// The changes since the last call. `None` closes a replica.
    pub(super) fn take_changes(&mut self) -> impl Iterator<Item = (Key, Option<ReplicaSpec>)> {
        let unsent = std::mem::take(&mut self.unsent);
        unsent.into_iter().map(|key| (key, self.all.get(&key).cloned()))
    }
}
