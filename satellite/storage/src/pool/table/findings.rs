//! What checksums have revealed in each pool since this process started, whichever reader found it.
//!
//! No function here does I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use stor_host::lock;
use stor_host::log_limit::SharedLogLimiter;
use stor_replication::bitmap::Bitmap;
use stor_replication::ids::VolumeId;
use stor_replication::range::SECTOR;

use crate::pool::snapshots::SnapshotReplicaKey;
use crate::pool::store::ReplicaStore;

/// Maximum number of sectors that a pool remembers as counted. Further ones may count more than once.
const MAX_COUNTED: usize = 16_384;

static LOG: LazyLock<SharedLogLimiter> = LazyLock::new(SharedLogLimiter::default);

#[derive(Debug, Default)]
pub(in crate::pool) struct PoolFindings {
    errors: u64,
    repairs: u64,
    snapshots: BTreeMap<SnapshotReplicaKey, SnapshotFindings>,
    changed: BTreeSet<VolumeId>,
    /// See [`ReplicaStore::has_checksums_of_replica`].
    last_taken: BTreeMap<VolumeId, SnapshotReplicaKey>,
    /// The sectors that `errors` includes, and whether only snapshots have shown them. A snapshot has the damage that
    /// its volume had, which is no new error of the disk.
    counted: BTreeMap<(VolumeId, u64), bool>,
}

impl PoolFindings {
    /// Remembers a sector, and returns what was known about it.
    fn remember(&mut self, sector: (VolumeId, u64), is_in_snapshot: bool) -> Option<bool> {
        let known = self.counted.get(&sector).copied();
        if known.is_some() || self.counted.len() < MAX_COUNTED {
            self.counted
                .insert(sector, is_in_snapshot && known != Some(false));
        }
        known
    }
}

/// What is known about one snapshot replica.
#[derive(Debug, Default)]
pub struct SnapshotFindings {
    /// Whether it has a table that is sealed or being copied.
    pub has_table: bool,
    /// The damaged sectors that are not repaired yet.
    pub damaged: Bitmap,
    /// The number of repaired sectors.
    pub repaired: u64,
    /// The last scrub run that has read all of it, or zero.
    pub verified_run: u64,
    /// Whether it is known to have data in unconfirmed regions.
    pub unconfirmed: bool,
}

impl SnapshotFindings {
    fn summary(&self) -> (bool, u64, u64, bool) {
        (
            self.has_table,
            self.damaged.count(),
            self.verified_run,
            self.unconfirmed,
        )
    }
}

impl ReplicaStore {
    fn pool_findings<T>(&self, access: impl FnOnce(&mut PoolFindings) -> T) -> T {
        access(&mut lock(&self.1.findings))
    }

    /// The pool's totals of damaged and of repaired sectors.
    pub fn checksum_totals(&self) -> (u64, u64) {
        self.pool_findings(|pool| (pool.errors, pool.repairs))
    }

    /// Adds to the pool's totals of damaged and of repaired sectors.
    pub fn count_checksum_errors(&self, errors: u64, repairs: u64) {
        self.pool_findings(|pool| {
            pool.errors += errors;
            pool.repairs += repairs;
        });
    }

    /// Notes damaged sectors of a replica, by number. Returns how many of them a snapshot has had counted already.
    pub fn note_replica_damage(&self, volume: VolumeId, sectors: &BTreeSet<u64>) -> u64 {
        self.pool_findings(|pool| {
            let counted = sectors
                .iter()
                .filter(|sector| pool.remember((volume, **sector), false) == Some(true));
            counted.count() as u64
        })
    }

    /// Reads or changes the findings for a snapshot replica, under a lock.
    pub fn findings<T>(&self, key: SnapshotReplicaKey, access: impl FnOnce(&mut SnapshotFindings) -> T) -> T {
        self.pool_findings(|pool| {
            let findings = pool.snapshots.entry(key).or_default();
            let before = findings.summary();
            let result = access(findings);
            let after = findings.summary();
            pool.changed.extend((before != after).then_some(key.0));
            if after == (false, 0, 0, false) {
                pool.snapshots.remove(&key);
            }
            result
        })
    }

    /// Notes that a snapshot replica gets the table of its volume's replica.
    pub fn note_snapshot_taken(&self, key: SnapshotReplicaKey) {
        self.pool_findings(|pool| pool.last_taken.insert(key.0, key));
    }

    /// Notes that a replica takes checksums from its data, which may be damaged.
    pub fn note_checksums_recomputed(&self, volume: VolumeId) {
        self.pool_findings(|pool| pool.last_taken.remove(&volume));
    }

    /// Whether a snapshot replica is known to have the same checksums as its volume's replica for the blocks that they share.
    pub fn has_checksums_of_replica(&self, key: SnapshotReplicaKey) -> bool {
        self.pool_findings(|pool| pool.last_taken.get(&key.0) == Some(&key))
    }

    /// Returns the volumes whose snapshot findings have changed since the last call.
    pub fn take_changed_findings(&self) -> BTreeSet<VolumeId> {
        self.pool_findings(|pool| std::mem::take(&mut pool.changed))
    }

    pub(in crate::pool) fn forget_findings(&self, key: SnapshotReplicaKey) {
        self.findings(key, std::mem::take);
    }

    /// Records a damaged sector of a snapshot replica. Damage that `is_inherited` from a copy's source says nothing
    /// about this pool's disk.
    pub fn note_damage(&self, key: SnapshotReplicaKey, offset: u64, is_inherited: bool) {
        let is_new = self.findings(key, |SnapshotFindings { damaged, .. }| {
            damaged.grow(offset / SECTOR + 1, false);
            damaged.set(offset / SECTOR)
        });
        if !is_new {
            return;
        }
        if !is_inherited {
            self.pool_findings(|pool| {
                let is_counted = pool.remember((key.0, offset / SECTOR), true).is_some();
                pool.errors += u64::from(!is_counted);
            });
        }
        if let Some(times) = LOG.admit(&self.location().to_string_lossy()) {
            let path = self.snapshot_path(key);
            tracing::warn!(path = %path.display(), offset, is_inherited, times, "a sector of a snapshot replica is damaged");
        }
    }
}
