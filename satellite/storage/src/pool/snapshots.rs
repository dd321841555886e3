//! Reconciliation of the snapshot replicas in a pool of any kind.

use std::collections::BTreeMap;

use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};

use super::PoolError;
use super::file::snapshot_scan::FilePoolSnapshots;
use super::lvm::exclusive_usage::ExclusiveUsage;
use super::lvm::{self, ThinError};
use super::store::{Location, ReplicaStore};
use super::table::place::Place;
use super::table::truncation;

/// Identifies a snapshot replica by volume, snapshot and replica.
pub type SnapshotReplicaKey = (VolumeId, SnapshotId, ReplicaId);

/// What the node should do with a snapshot replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotAction {
    /// Allow an engine to create the snapshot replica.
    Create,
    /// Rebuild it from another replica of the snapshot.
    Rebuild,
    /// Keep the existing snapshot replica.
    Keep,
    /// Delete the snapshot replica.
    Delete,
}

/// The work for one snapshot replica in a reconciliation pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotTask {
    /// What the node should do with the snapshot replica.
    pub action: SnapshotAction,
    /// The snapshot's size in bytes. A shorter file is extended, or else treated as missing.
    pub size: u64,
}

/// The observed state of a snapshot replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotPresence {
    /// The snapshot replica exists.
    Present {
        /// The number of bytes that it references, including its checksum table.
        allocated: u64,
        /// The bytes of data that are not shared, or `None` if they have not been measured yet.
        exclusive: Option<u64>,
    },
    /// No complete snapshot replica was found. Its creation may be in progress or may not have started.
    Missing,
    /// The snapshot replica was not found although it was to be kept, which means that it existed earlier.
    Lost,
    /// The snapshot replica was deleted.
    Deleted,
}

impl SnapshotPresence {
    /// Turns `Missing` into `Lost`, for a snapshot replica that the catalogue records as complete. This must
    /// happen at the time of the scan, because the desired action may change before the result is evaluated.
    #[must_use]
    pub fn missing_as_lost(self) -> Self {
        match self {
            Self::Missing => Self::Lost,
            found => found,
        }
    }
}

/// The reconciler of one pool's snapshot replicas. It caches their measured space between passes.
#[derive(Debug, Default)]
pub struct SnapshotScanner {
    files: FilePoolSnapshots,
    exclusive_usage: ExclusiveUsage,
}

impl SnapshotScanner {
    /// Applies the desired action to each snapshot replica and returns its state. One that cannot be checked now
    /// is omitted.
    pub fn reconcile(
        &mut self,
        store: &ReplicaStore,
        work: &BTreeMap<SnapshotReplicaKey, SnapshotTask>,
    ) -> Result<BTreeMap<SnapshotReplicaKey, Result<SnapshotPresence, String>>, PoolError> {
        // A deletion waits for the copy of the table, which would be left behind.
        let mut work = work.clone();
        work.retain(|key, task| {
            task.action != SnapshotAction::Delete || !Place::of_snapshot(store, *key).cancel_copy()
        });
        let found = match &store.0 {
            Location::Directory(path) => {
                let mut found = self.files.reconcile(path, &work);
                work.retain(|key, task| {
                    found.get(key) == Some(&Ok(SnapshotPresence::Lost))
                        && truncation::extend(store, *key, task.size).unwrap_or(false)
                });
                found.extend(self.files.reconcile(path, &work));
                found
            }
            Location::Thin(_) if work.is_empty() => BTreeMap::new(),
            Location::Thin(store) => {
                match lvm::snapshot_scan::reconcile(store, &self.exclusive_usage, &work) {
                    Err(ThinError::Command(error)) => {
                        tracing::debug!(%error, "cannot check the snapshot replicas; will retry");
                        BTreeMap::new()
                    }
                    result => result?,
                }
            }
        };
        for (&key, presence) in &found {
            match presence {
                Ok(SnapshotPresence::Present { .. })
                    if !store.findings(key, |findings| findings.has_table) =>
                {
                    let is_sealed = matches!(Place::of_snapshot(store, key).sealed(), Ok(Some(_)));
                    store.findings(key, |findings| findings.has_table |= is_sealed);
                }
                Ok(SnapshotPresence::Deleted | SnapshotPresence::Lost) => store.forget_findings(key),
                Ok(SnapshotPresence::Present { .. } | SnapshotPresence::Missing) | Err(_) => {}
            }
        }
        Ok(found)
    }
}
