//! Snapshot rebuild (S6): re-creates snapshot replicas from the replicas on other nodes. Each pool runs one
//! rebuild at a time, on its own thread, and starts with the newest snapshot. That shares the most with
//! the volume, and each further one with the one before it.
//!
//! ```text
//!     desired ---> running ---> done        the file has its final name; the pool scan finds it
//!        ^            |
//!        +-- retry ---+ failed; the reason is reported
//! ```
//!
//! No progress is stored on disk. An attempt starts from the data that the previous attempt left under the
//! temporary name. That data is deleted first only if a flush failed.

mod delta;
mod sources;
mod target;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::SnapshotRebuild;
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_server::rebuild_source::MAX_REQUEST_BYTES;
use stor_satellite_storage::pool::snapshots::{SnapshotAction, SnapshotReplicaKey};
use stor_satellite_storage::pool::staged::Base;
use stor_satellite_storage::pool::store::ReplicaStore;

use crate::desired::Desired;
use crate::desired::by_volume::snapshot_keys;
use crate::job::{Job, Retry, Signals};
use crate::snapshot_reader::{Others, SnapshotReader};
use delta::Delta;
use sources::Sources;
use target::RebuildTarget;

/// The delay before the first retry of a failed rebuild, and the limit up to which it doubles.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_mins(1));

/// The reported progress of one rebuild.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stage {
    /// Queued or waiting for a retry. Holds the reason for the last failure, or an empty string.
    Waiting(String),
    /// In progress. Holds the number of bytes known to match the source.
    Running(u64),
    /// Complete: the snapshot replica has its final name.
    Done,
}

#[derive(Debug)]
enum State {
    /// The job returns the number of bytes that differed from the source.
    Running {
        pool: String,
        job: Job<u64>,
        others: Others,
    },
    Failed(String),
    Done,
}

#[derive(Debug)]
struct Rebuild {
    state: State,
    retry: Retry,
    /// A flush failed, so the next attempt must not reuse the partial data.
    is_tainted: Arc<AtomicBool>,
}

/// Schedules and tracks the snapshot rebuilds of this node.
#[derive(Debug, Default)]
pub struct SnapshotRebuilder {
    rebuilds: BTreeMap<SnapshotReplicaKey, Rebuild>,
    peers: Peers,
}

impl SnapshotRebuilder {
    /// Creates an idle rebuilder. `peers` holds the credentials with which this node authenticates to other
    /// nodes.
    pub fn new(peers: Peers) -> Self {
        let rebuilds = BTreeMap::new();
        Self { rebuilds, peers }
    }

    /// Collects finished rebuilds, stops those that are no longer desired and starts those that are due.
    /// `stores` holds the open pools. Returns whether there is a change to report.
    pub fn reconcile(&mut self, desired: &Desired, stores: &BTreeMap<String, ReplicaStore>) -> bool {
        let mut changed = self.collect_finished();
        let spec_of = |key: &SnapshotReplicaKey| desired.snapshot_replicas.get(key)?.rebuild.as_ref();
        self.rebuilds.retain(|key, rebuild| {
            let State::Running { job, others, .. } = &rebuild.state else {
                return spec_of(key).is_some();
            };
            spec_of(key).map_or_else(|| job.stop(), |spec| others.renew(spec));
            true
        });
        for (pool, store) in stores {
            let is_busy =
                |one: &Rebuild| matches!(&one.state, State::Running { pool: own, .. } if own == pool);
            if self.rebuilds.values().any(is_busy) {
                continue;
            }
            let retry_of = |key: &SnapshotReplicaKey| self.rebuilds.get(key).map_or_default(|one| one.retry);
            let is_due = |key: &SnapshotReplicaKey| {
                matches!(self.stage(key), Stage::Waiting(_)) && retry_of(key).is_due()
            };
            let next = desired
                .snapshot_replicas
                .iter()
                .filter(|(_, replica)| replica.pool == *pool)
                .filter_map(|(key, replica)| Some((*key, replica.rebuild.as_ref()?, replica.checksums)))
                .filter(|(key, ..)| is_due(key))
                // Snapshot IDs contain their creation time, so the oldest sorts first. The order only saves work.
                .min_by_key(|(key, ..)| (retry_of(key).delay, Reverse(key.1), key.0));
            let Some((key, spec, checksums)) = next else {
                continue;
            };
            let is_tainted = self
                .rebuilds
                .get(&key)
                .map_or_default(|one| Arc::clone(&one.is_tainted));
            let bases = bases(desired, pool, key, |key| self.stage(key) == Stage::Done);
            let (size, taint) = (spec.size, Arc::clone(&is_tainted));
            let mut target =
                RebuildTarget::new(store, key, size, bases, taint.load(Ordering::Relaxed), checksums);
            let others = Others::new(&self.peers, Some(spec));
            let source = Sources::new(SnapshotReader::new(key, None, others.clone(), checksums));
            let job = Job::start("recopy", move |signals| {
                let outcome = run(source, &mut target, size, signals);
                taint.store(target.is_tainted(), Ordering::Relaxed);
                outcome
            });
            let (pool, retry) = (pool.clone(), retry_of(&key));
            let state = State::Running { pool, job, others };
            self.rebuilds.insert(
                key,
                Rebuild {
                    state,
                    retry,
                    is_tainted,
                },
            );
            changed = true;
        }
        changed
    }

    fn collect_finished(&mut self) -> bool {
        let mut changed = false;
        for ((volume, snapshot, replica), rebuild) in &mut self.rebuilds {
            let State::Running { job, .. } = &rebuild.state else {
                continue;
            };
            rebuild.state = match job.outcome() {
                None => continue,
                Some(Ok(bytes)) => {
                    tracing::info!(%volume, %snapshot, %replica, bytes, "snapshot replica rebuilt");
                    State::Done
                }
                Some(Err(reason)) => {
                    tracing::warn!(%volume, %snapshot, %replica, reason, "cannot rebuild snapshot replica; will retry");
                    rebuild.retry.postpone(RETRY_DELAYS);
                    State::Failed(reason.clone())
                }
            };
            changed = true;
        }
        changed
    }

    /// Returns whether this snapshot replica is being rebuilt. No other code may touch its files during that
    /// time.
    pub fn is_running(&self, key: &SnapshotReplicaKey) -> bool {
        matches!(self.stage(key), Stage::Running(_))
    }

    /// Returns whether any rebuild is running.
    pub fn any_running(&self) -> bool {
        self.rebuilds.keys().any(|key| self.is_running(key))
    }

    /// Returns the progress of one rebuild.
    pub fn stage(&self, key: &SnapshotReplicaKey) -> Stage {
        match self.rebuilds.get(key).map(|rebuild| &rebuild.state) {
            None => Stage::Waiting(String::new()),
            Some(State::Running { job, .. }) => Stage::Running(job.progress()),
            Some(State::Failed(reason)) => Stage::Waiting(reason.clone()),
            Some(State::Done) => Stage::Done,
        }
    }
}

/// Lists the local data that probably shares most blocks with the snapshot to rebuild, best first: the nearest snapshot
/// that the pool has or that `is_rebuilt`, then the volume's current data.
fn bases(
    desired: &Desired,
    pool: &str,
    key: SnapshotReplicaKey,
    is_rebuilt: impl Fn(&SnapshotReplicaKey) -> bool,
) -> Vec<Base> {
    let (volume, snapshot, _) = key;
    let others = desired.snapshot_replicas.range(snapshot_keys(volume));
    let others: Vec<_> = others
        .filter(|(other, copy)| copy.pool == pool && other.1 != snapshot)
        .collect();
    let (before, after) = others.split_at(others.partition_point(|(other, _)| other.1 < snapshot));
    let by_distance = after.iter().enumerate().chain(before.iter().rev().enumerate());
    let nearest = by_distance
        .filter(|(_, (other, copy))| copy.action == SnapshotAction::Keep || is_rebuilt(other))
        .min_by_key(|(distance, _)| *distance);
    let replicas = desired.replicas.iter();
    let heads = replicas
        .filter(|(key, replica)| key.0 == volume && replica.pool == pool)
        .map(|(key, _)| Base::Replica(key.0, key.1));
    let nearest = nearest.map(|(_, (other, _))| Base::Snapshot(**other));
    nearest.into_iter().chain(heads).collect()
}

/// Runs one rebuild attempt. Returns the number of bytes that differed from the source.
fn run(mut source: Sources, target: &mut RebuildTarget, size: u64, signals: &Signals) -> Result<u64, String> {
    target.begin()?;
    let (mut rebuild, mut delta) = (SnapshotRebuild::new(size, MAX_REQUEST_BYTES), Delta::default());
    while !rebuild.is_done() {
        if signals.is_stopped() {
            return Err("the rebuild was cancelled".to_owned());
        }
        let rest = ByteRange::new(rebuild.compared(), size - rebuild.compared());
        match delta.advance(rest, &source.reader, target)? {
            Some((end, copied)) => rebuild.skip_to(end, copied),
            None => rebuild
                .step(&mut source, target)
                .map_err(|error| error.to_string())?,
        }
        for (offset, gap) in std::mem::take(&mut source.gaps) {
            target.mark(offset, gap).map_err(|error| error.to_string())?;
        }
        signals.advance(rebuild.compared());
    }
    Ok(rebuild.copied())
}

/// Returns the pools of the snapshot replicas that other nodes may read, which are those that the node is to
/// keep.
pub fn readable_snapshots(
    desired: &Desired,
    stores: &BTreeMap<String, ReplicaStore>,
) -> BTreeMap<SnapshotReplicaKey, ReplicaStore> {
    let kept = desired
        .snapshot_replicas
        .iter()
        .filter(|(_, copy)| copy.action == SnapshotAction::Keep);
    kept.filter_map(|(key, copy)| Some((*key, stores.get(&copy.pool)?.clone())))
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
mod tests;
