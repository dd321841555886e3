//! The schedule of the checks of snapshot replicas: verifications for a scrub or for a new replica, and repairs.
//!
//! Each pool runs one check of each kind at a time, and each snapshot replica one check, on their own threads. The newest
//! snapshot is first, because it shares the most with its volume. Results go to the pool's findings. A failed check is repeated for as long as the desired state asks for it.

mod checker;
mod evidence;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stor_proto::satellite::SnapshotVerification;
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_storage::pool::snapshots::{SnapshotAction, SnapshotReplicaKey};
use stor_satellite_storage::pool::store::ReplicaStore;

use self::checker::Checker;
use self::evidence::Evidence;
use crate::desired::snapshots::{DesiredSnapshotReplica, RebuildSource};
use crate::job::{Job, Retry};
use crate::snapshot_reader::Others;

/// The delay before the first retry, and the limit up to which it doubles.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_mins(5));

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Kind {
    Scrub,
    /// A verification for which a new replica waits. It must not queue behind a scrub, which can take hours.
    Prepare,
    Repair,
}

/// What a check does. It is started again if this changes.
#[derive(Clone, PartialEq, Debug)]
enum Task {
    Verify(SnapshotVerification),
    Repair(Vec<RebuildSource>),
}

impl Task {
    /// The tasks that a snapshot replica still needs.
    fn due(
        store: &ReplicaStore,
        key: SnapshotReplicaKey,
        wanted: &DesiredSnapshotReplica,
    ) -> Vec<(Kind, Self)> {
        let (SnapshotAction::Keep, Some(spec)) = (wanted.action, &wanted.repair) else {
            return Vec::new();
        };
        let (run, is_damaged) = store.findings(key, |found| (found.verified_run, !found.damaged.is_clear()));
        let verify = wanted
            .verify
            .filter(|scrub| scrub.run != run && !scrub.awaits_scrub)
            .map(|scrub| {
                (
                    if scrub.rate == 0 {
                        Kind::Prepare
                    } else {
                        Kind::Scrub
                    },
                    Self::Verify(scrub),
                )
            });
        let repair = is_damaged.then(|| (Kind::Repair, Self::Repair(spec.sources.clone())));
        verify.into_iter().chain(repair).collect()
    }
}

/// A check that is running or waits for its retry.
#[derive(Debug)]
struct Check {
    pool: String,
    task: Task,
    others: Others,
    is_damage_recorded: Arc<AtomicBool>,
    job: Option<Job>,
    retry: Retry,
}

/// The checks of this node.
#[derive(Debug, Default)]
pub(crate) struct SnapshotChecks {
    all: BTreeMap<(SnapshotReplicaKey, Kind), Check>,
    evidence: Evidence,
}

impl SnapshotChecks {
    /// Starts the checks that are due and stops all others. `wanted` includes every snapshot replica with
    /// sources for a repair, and `stores` holds the open pools.
    pub(crate) fn reconcile<'a>(
        &mut self,
        peers: &Peers,
        wanted: impl Iterator<Item = (&'a SnapshotReplicaKey, &'a DesiredSnapshotReplica)>,
        stores: &BTreeMap<String, ReplicaStore>,
    ) {
        let (mut due, mut requested) = (BTreeMap::new(), BTreeMap::new());
        for (&key, wanted) in wanted {
            let Some(store) = stores.get(&wanted.pool) else {
                continue;
            };
            requested.extend(wanted.verify.map(|task| (key, task.run)));
            due.extend(
                Task::due(store, key, wanted)
                    .into_iter()
                    .map(|(kind, task)| ((key, kind), (task, wanted, store))),
            );
        }
        self.evidence.update(&requested);
        self.all.retain(|id, check| {
            if let Some(job) = check.job.take_if(|job| !job.is_running()) {
                if let Some(Err(error)) = job.outcome() {
                    tracing::warn!(error, "a check of a snapshot replica has failed; will retry");
                }
                check.retry.postpone(RETRY_DELAYS);
            }
            let current = due.get(id).filter(|(task, ..)| *task == check.task);
            if let Some(spec) = current.and_then(|(_, wanted, _)| wanted.repair.as_ref()) {
                check.others.renew(spec);
            }
            let is_recorded = current.is_some_and(|(_, wanted, _)| wanted.is_damage_recorded);
            check.is_damage_recorded.store(is_recorded, Ordering::Relaxed);
            check.job.iter().filter(|_| current.is_none()).for_each(Job::stop);
            current.is_some() || check.job.is_some()
        });
        let mut due = Vec::from_iter(due);
        due.sort_by_key(|((key, kind), _)| (key.0, Reverse(key.1), *kind));
        for ((key, kind), (task, wanted, store)) in due {
            let is_busy = self.all.iter().any(|(id, check)| {
                (id.0 == key || id.1 == kind && check.pool == wanted.pool) && check.job.is_some()
            });
            let retry = self.all.get(&(key, kind)).map_or_default(|last| last.retry);
            if is_busy || !retry.is_due() {
                continue;
            }
            let (is_damage_recorded, others) = (Arc::default(), Others::new(peers, wanted.repair.as_ref()));
            let base = match task {
                Task::Verify(scrub) => self.evidence.start(store, key, scrub),
                Task::Repair(_) => None,
            };
            let own = (
                store.clone(),
                wanted.clone(),
                others.clone(),
                Arc::clone(&is_damage_recorded),
                task.clone(),
            );
            let job = Job::start("check-snapshot", move |signals| {
                let (store, wanted, others, is_damage_recorded, task) = own;
                let mut checker = Checker::new(
                    &store,
                    key,
                    &wanted,
                    others,
                    (Arc::clone(signals), is_damage_recorded),
                );
                let (operation, result) = match task {
                    Task::Verify(scrub) => ("verify", checker.verify(scrub, base)),
                    Task::Repair(_) => ("repair", checker.repair()),
                };
                result.map_err(|error| format!("cannot {operation} {}: {error}", checker.path().display()))
            });
            let (pool, job) = (wanted.pool.clone(), Some(job));
            self.all.insert(
                (key, kind),
                Check {
                    pool,
                    task,
                    others,
                    is_damage_recorded,
                    job,
                    retry,
                },
            );
        }
    }

    /// Whether any check is running.
    pub(crate) fn any_running(&self) -> bool {
        self.all.values().any(|check| check.job.is_some())
    }

    /// Whether a check has the snapshot replica open, which must not be deleted during that time.
    pub(crate) fn is_running(&self, key: &SnapshotReplicaKey) -> bool {
        self.all
            .range((*key, Kind::Scrub)..=(*key, Kind::Repair))
            .any(|(_, check)| check.job.is_some())
    }
}
