//! The schedule of the checks of snapshot replicas: verifications for a scrub or for a new replica, and repairs.
//!
//! Each pool runs one check of each kind at a time, and each snapshot replica one check, on their own threads. The newest
//! snapshot is first, because it shares the most with its volume. Results go to the pool's findings. A failed check is repeated for as long as the desired state asks for it.

mod evidence;
mod job;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use stor_proto::satellite::SnapshotVerification;
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_storage::pool::snapshots::{SnapshotAction, SnapshotReplicaKey};
use stor_satellite_storage::pool::staged::Base;
use stor_satellite_storage::pool::store::ReplicaStore;

use self::evidence::Evidence;
use self::job::{Job, Signals};
use crate::desired::snapshots::{DesiredSnapshotReplica, RebuildSource};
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
    signals: Arc<Signals>,
    thread: Option<JoinHandle<()>>,
    retry_delay: Duration,
    retry_at: Instant,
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
        let (now, mut due, mut requested) = (Instant::now(), BTreeMap::new(), BTreeMap::new());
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
            if check.thread.take_if(|thread| thread.is_finished()).is_some() {
                check.retry_at = now + check.retry_delay;
            }
            let current = due.get(id).filter(|(task, ..)| *task == check.task);
            if let Some(spec) = current.and_then(|(_, wanted, _)| wanted.repair.as_ref()) {
                check.others.renew(spec);
            }
            let is_recorded = current.is_some_and(|(_, wanted, _)| wanted.is_damage_recorded);
            check
                .signals
                .is_damage_recorded
                .store(is_recorded, Ordering::Relaxed);
            let is_due = current.is_some();
            if let Some(thread) = check.thread.as_ref().filter(|_| !is_due) {
                check.signals.stop.store(true, Ordering::Relaxed);
                thread.thread().unpark();
            }
            is_due || check.thread.is_some()
        });
        let mut due = Vec::from_iter(due);
        due.sort_by_key(|((key, kind), _)| (key.0, Reverse(key.1), *kind));
        for ((key, kind), (task, wanted, store)) in due {
            let is_busy = self.all.iter().any(|(id, check)| {
                (id.0 == key || id.1 == kind && check.pool == wanted.pool) && check.thread.is_some()
            });
            let last = self.all.get(&(key, kind));
            if is_busy || last.is_some_and(|last| now < last.retry_at) {
                continue;
            }
            let retry_delay = last.map_or(RETRY_DELAYS.0, |last| (last.retry_delay * 2).min(RETRY_DELAYS.1));
            let (signals, others) = (Arc::default(), Others::new(peers, wanted.repair.as_ref()));
            let job = Job::new(store, key, wanted, others.clone(), Arc::clone(&signals));
            let base = match task {
                Task::Verify(scrub) => self.evidence.start(store, key, scrub),
                Task::Repair(_) => None,
            };
            let thread = spawn(job, task.clone(), base);
            self.all.insert(
                (key, kind),
                Check {
                    pool: wanted.pool.clone(),
                    task,
                    others,
                    signals,
                    thread,
                    retry_delay,
                    retry_at: now + retry_delay,
                },
            );
        }
    }

    /// Whether any check is running.
    pub(crate) fn any_running(&self) -> bool {
        self.all.values().any(|check| check.thread.is_some())
    }

    /// Whether a check has the snapshot replica open, which must not be deleted during that time.
    pub(crate) fn is_running(&self, key: &SnapshotReplicaKey) -> bool {
        self.all
            .range((*key, Kind::Scrub)..=(*key, Kind::Repair))
            .any(|(_, check)| check.thread.is_some())
    }
}

fn spawn(mut job: Job, task: Task, base: Option<Base>) -> Option<JoinHandle<()>> {
    let spawned = thread::Builder::new().name("check-snapshot".to_owned()).spawn(move || {
        let (operation, result) = match task {
            Task::Verify(scrub) => ("verify", job.verify(scrub, base)),
            Task::Repair(_) => ("repair", job.repair()),
        };
        if let Err(error) = result {
            tracing::warn!(path = %job.path().display(), %error, "cannot {operation} a snapshot replica; will retry");
        }
    });
    spawned
        .inspect_err(|error| tracing::warn!(%error, "cannot start a thread to check a snapshot replica"))
        .ok()
}
