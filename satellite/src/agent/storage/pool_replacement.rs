//! Detection of failed storage, and its abandonment when the pool gets a new disk.
//!
//! Abandoned storage is never read or written again, because a dead disk may hang. The inventory still lists
//! the replicas that were created on it, so a replica of the old disk is reported as missing and is never
//! re-created empty.

use stor_satellite_server::replica_server::ReplicaState;

use super::Storage;
use crate::agent::inventory::InventoryChange;

impl Storage {
    /// Forgets the previous storage of every pool that was replaced, and closes its replicas.
    pub(super) fn abandon_replaced(&mut self) {
        for name in self.desired.replaced_pools.clone() {
            let revision = self.desired.pool_revisions.get(&name).copied().unwrap_or(0);
            if self.inventory.superseded_pool(&name, revision).is_none() {
                continue;
            }
            if let Err(error) = self
                .inventory
                .change([InventoryChange::PoolRemoved(name.clone())])
            {
                tracing::warn!(pool = name, %error, "cannot remove the pool's previous storage from the inventory");
                continue;
            }
            tracing::warn!(pool = name, "abandoned the pool's previous storage");
            self.pools.remove(&name);
            self.close_replicas(&name);
        }
    }

    /// Has the server close a pool's replicas. None is opened again before that has happened.
    pub(super) fn close_replicas(&mut self, pool: &str) {
        for (key, _) in self
            .desired
            .replicas
            .iter()
            .filter(|(_, replica)| replica.pool == pool)
        {
            if self.specs.remove(key..=key, |_| true) {
                self.abandoned.insert(*key);
            }
        }
    }

    /// Whether the server reports an I/O failure of a replica in the pool.
    pub(super) fn has_failed_replica(&self, pool: &str) -> bool {
        let has_failed = |key| {
            self.reports
                .get(key)
                .is_some_and(|report| matches!(report.state, ReplicaState::Failed(_)))
        };
        self.active_replicas()
            .any(|(key, wanted)| wanted.pool == pool && has_failed(key))
    }
}
