//! The leader's clock for everything that volumes wait for.
//!
//! One rule covers all of it: an operation that has made no progress for [`OVERDUE_AFTER`] is overdue. It then raises
//! a health check, and its volume is not shown as healthy. `status::waits` lists the operations and finds the causes.
//! The clock is kept in memory, so it starts again with a new leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use stor_replication::ids::{ReplicaId, VolumeId};

/// Longer than any fault that the cluster handles by itself: a replica that hangs is removed after 10 s.
pub const OVERDUE_AFTER: Duration = Duration::from_secs(15);

/// Something that a volume waits for, the most urgent first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Operation {
    /// Client requests on this node.
    Io(String),
    /// An attach on this node.
    Attach(String),
    /// A detach from this node.
    Detach(String),
    /// The creation of its replicas.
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

/// An operation that is not finished.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pending {
    /// What it is.
    pub operation: Operation,
    /// Any number that changes while the operation makes progress.
    pub progress: u64,
    /// How long it has waited according to its node; zero if only the leader times it.
    pub waited: Duration,
}

/// What is overdue at one moment.
#[derive(Clone, Debug, Default)]
pub struct Overdue {
    /// The operations of each volume, and how long each has waited.
    pub volumes: BTreeMap<VolumeId, BTreeMap<Operation, Duration>>,
    /// Nodes that are online, and whose data port an overdue operation cannot reach.
    pub unreachable: BTreeSet<String>,
}

/// Remembers when each pending operation last made progress.
#[derive(Debug, Default)]
pub struct WaitClock(BTreeMap<(VolumeId, Operation), (u64, Instant)>);

impl WaitClock {
    /// Takes all pending operations, forgets the others, and returns the overdue ones.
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
