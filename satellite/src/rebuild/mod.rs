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
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use stor_host::lock;
use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::SnapshotRebuild;
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_server::rebuild_source::MAX_REQUEST_BYTES;
use stor_satellite_storage::pool::snapshots::{SnapshotAction, SnapshotReplicaKey};
use stor_satellite_storage::pool::staged::Base;
use stor_satellite_storage::pool::store::ReplicaStore;
use tokio::time::Instant;

use crate::desired::Desired;
use crate::desired::by_volume::snapshot_keys;
use crate::desired::snapshots::RebuildSpec;
use crate::snapshot_reader::{Others, SnapshotReader};
use delta::Delta;
use sources::Sources;
use target::RebuildTarget;

/// Delay before the first retry of a failed rebuild. It doubles with each failure, so that a rebuild that
/// keeps failing does not starve the others.
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Upper limit of the retry delay, because the cause of the failure may be temporary.
const MAX_RETRY_DELAY: Duration = Duration::from_mins(1);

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

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    compared: AtomicU64,
    /// A flush failed, so the next attempt must not reuse the partial data.
    tainted: AtomicBool,
    outcome: Mutex<Option<Result<u64, String>>>,
}

#[derive(Debug)]
enum State {
    Running {
        pool: String,
        shared: Arc<Shared>,
        others: Others,
        /// The retry delay to apply if this attempt fails.
        retry_delay: Duration,
    },
    Failed {
        reason: String,
        retry_at: Instant,
        retry_delay: Duration,
        tainted: bool,
    },
    Done,
}

impl State {
    fn failed(reason: String, retry_delay: Duration, tainted: bool) -> Self {
        Self::Failed {
            reason,
            retry_at: Instant::now() + retry_delay,
            retry_delay,
            tainted,
        }
    }
}

/// Schedules and tracks the snapshot rebuilds of this node.
#[derive(Debug, Default)]
pub struct SnapshotRebuilder {
    rebuilds: BTreeMap<SnapshotReplicaKey, State>,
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
        self.rebuilds.retain(|key, state| match state {
            State::Running { shared, others, .. } => {
                match spec_of(key) {
                    Some(spec) => others.renew(spec),
                    None => shared.stop.store(true, Ordering::Relaxed),
                }
                true
            }
            State::Failed { .. } | State::Done => spec_of(key).is_some(),
        });
        for (pool, store) in stores {
            let busy = |state: &State| matches!(state, State::Running { pool: running_pool, .. } if running_pool == pool);
            if self.rebuilds.values().any(busy) {
                continue;
            }
            let now = Instant::now();
            let due = |key: &SnapshotReplicaKey| match self.rebuilds.get(key) {
                None => true,
                Some(State::Failed { retry_at: again, .. }) => *again <= now,
                Some(State::Running { .. } | State::Done) => false,
            };
            let next = desired
                .snapshot_replicas
                .iter()
                .filter(|(key, replica)| replica.pool == *pool && due(key))
                .filter_map(|(key, replica)| Some((*key, replica.rebuild.as_ref()?, replica.checksums)))
                // Snapshot IDs contain their creation time, so the oldest sorts first. The order only saves work.
                .min_by_key(|(key, ..)| (self.next_retry_delay(key), Reverse(key.1), key.0));
            if let Some((key, spec, checksums)) = next {
                let tainted = matches!(self.rebuilds.get(&key), Some(State::Failed { tainted: true, .. }));
                let target = RebuildTarget::new(
                    store,
                    key,
                    spec.size,
                    bases(desired, pool, key, |key| {
                        matches!(self.rebuilds.get(key), Some(State::Done))
                    }),
                    tainted,
                    checksums,
                );
                self.start(key, pool, target, spec);
                changed = true;
            }
        }
        changed
    }

    fn start(&mut self, key: SnapshotReplicaKey, pool: &str, mut target: RebuildTarget, spec: &RebuildSpec) {
        let shared = Arc::new(Shared::default());
        let (thread_shared, size, tainted) = (Arc::clone(&shared), spec.size, target.is_tainted());
        let others = Others::new(&self.peers, Some(spec));
        let source = Sources::new(SnapshotReader::new(key, None, others.clone(), target.checksums));
        let spawned = std::thread::Builder::new()
            .name("recopy".to_owned())
            .spawn(move || {
                let outcome = run(source, &mut target, size, &thread_shared);
                thread_shared
                    .tainted
                    .store(target.is_tainted(), Ordering::Relaxed);
                drop(target);
                *lock(&thread_shared.outcome) = Some(outcome);
            });
        let retry_delay = self.next_retry_delay(&key);
        let state = match spawned {
            Ok(_) => State::Running {
                pool: pool.to_owned(),
                shared,
                others,
                retry_delay,
            },
            Err(error) => State::failed(
                format!("cannot start the rebuild thread: {error}"),
                retry_delay,
                tainted,
            ),
        };
        self.rebuilds.insert(key, state);
    }

    fn collect_finished(&mut self) -> bool {
        let mut changed = false;
        for ((volume, snapshot, replica), state) in &mut self.rebuilds {
            let State::Running {
                shared, retry_delay, ..
            } = state
            else {
                continue;
            };
            let finished = lock(&shared.outcome).take();
            let Some(outcome) = finished else { continue };
            changed = true;
            *state = match outcome {
                Ok(bytes) => {
                    tracing::info!(%volume, %snapshot, %replica, bytes, "snapshot replica rebuilt");
                    State::Done
                }
                Err(reason) => {
                    tracing::warn!(%volume, %snapshot, %replica, reason, "cannot rebuild snapshot replica; will retry");
                    State::failed(reason, *retry_delay, shared.tainted.load(Ordering::Relaxed))
                }
            };
        }
        changed
    }

    /// Returns the retry delay to apply if the next attempt fails.
    fn next_retry_delay(&self, key: &SnapshotReplicaKey) -> Duration {
        match self.rebuilds.get(key) {
            Some(State::Failed { retry_delay, .. }) => (*retry_delay * 2).min(MAX_RETRY_DELAY),
            Some(State::Running { retry_delay, .. }) => *retry_delay,
            Some(State::Done) | None => INITIAL_RETRY_DELAY,
        }
    }

    /// Returns whether this snapshot replica is being rebuilt. No other code may touch its files during that
    /// time.
    pub fn is_running(&self, key: &SnapshotReplicaKey) -> bool {
        matches!(self.rebuilds.get(key), Some(State::Running { .. }))
    }

    /// Returns whether any rebuild is running.
    pub fn any_running(&self) -> bool {
        self.rebuilds
            .values()
            .any(|state| matches!(state, State::Running { .. }))
    }

    /// Returns the progress of one rebuild.
    pub fn stage(&self, key: &SnapshotReplicaKey) -> Stage {
        match self.rebuilds.get(key) {
            None => Stage::Waiting(String::new()),
            Some(State::Running { shared, .. }) => Stage::Running(shared.compared.load(Ordering::Relaxed)),
            Some(State::Failed { reason, .. }) => Stage::Waiting(reason.clone()),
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
fn run(mut source: Sources, target: &mut RebuildTarget, size: u64, shared: &Shared) -> Result<u64, String> {
    target.begin()?;
    let (mut rebuild, mut delta) = (SnapshotRebuild::new(size, MAX_REQUEST_BYTES), Delta::default());
    while !rebuild.is_done() {
        if shared.stop.load(Ordering::Relaxed) {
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
        shared.compared.store(rebuild.compared(), Ordering::Relaxed);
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
