//! The leader's timer for the pending operations of volumes.
//!
//! An operation that has made no progress for [`OVERDUE_AFTER`] is overdue. An overdue operation raises a
//! health check, and its volume is no longer shown as healthy. `status::waits` lists the operations and finds
//! the causes. The timers are kept in memory, so they restart when the leader changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use stor_replication::ids::{ReplicaId, VolumeId};

/// Time without progress after which an operation is overdue. It exceeds the time that the cluster needs to
/// handle a fault automatically: a hung replica is removed after 10 s.
pub const OVERDUE_AFTER: Duration = Duration::from_secs(15);

/// An operation that a volume can be waiting for. The variants are ordered by urgency, the most urgent first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Operation {
    /// Client I/O on the named node.
    Io(String),
    /// An attach on the named node.
    Attach(String),
    /// A detach from the named node.
    Detach(String),
    /// The creation of the volume's replicas.
    Create,
    /// A resize.
    Resize,
    /// The resync of a replica that is new, moved or stale.
    Resync(ReplicaId),
    /// The removal of an in-sync replica, as at the end of a move.
    Remove(ReplicaId),
    /// The recovery of an in-sync replica that is slow, rolled back or otherwise faulty.
    Replica(ReplicaId),
}

/// An operation that has not finished yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pending {
    /// The operation.
    pub operation: Operation,
    /// A number that changes whenever the operation makes progress.
    pub progress: u64,
    /// How long the operation has waited according to its node. Zero if only the leader measures the time.
    pub waited: Duration,
}

/// The overdue operations at one point in time.
#[derive(Clone, Debug, Default)]
pub struct Overdue {
    /// The overdue operations of each volume, and how long each has waited.
    pub volumes: BTreeMap<VolumeId, BTreeMap<Operation, Duration>>,
    /// Online nodes whose data port an overdue operation cannot reach. The leader adds those with slow replicas.
    pub unreachable: BTreeSet<String>,
}

/// Records when each pending operation last made progress.
#[derive(Debug, Default)]
pub struct WaitClock(BTreeMap<(VolumeId, Operation), (u64, Instant)>);

impl WaitClock {
    /// Replaces the tracked operations with `pending` and returns those that are overdue.
    pub fn update(
        &mut self,
        pending: impl IntoIterator<Item = (VolumeId, Pending)>,
        now: Instant,
    ) -> Overdue {
        let before = std::mem::take(&mut self.0);
        let mut overdue = Overdue::default();
        for (volume, pending) in pending {
            let key = (volume, pending.operation);
            let unchanged = before
                .get(&key)
                .filter(|(progress, _)| *progress == pending.progress);
            let since = unchanged.map_or(now, |(_, since)| *since);
            let waited = now.saturating_duration_since(since).max(pending.waited);
            if waited >= OVERDUE_AFTER {
                overdue
                    .volumes
                    .entry(volume)
                    .or_default()
                    .insert(key.1.clone(), waited);
            }
            self.0.insert(key, (pending.progress, since));
        }
        overdue
    }
}
