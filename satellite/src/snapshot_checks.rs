//! Verification of snapshot replicas for a scrub, and repair of their damaged sectors from other nodes.
//!
//! Each pool runs one verification and one repair at a time, on their own threads. Results go to the pool's
//! findings. A failed check is repeated for as long as the desired state asks for it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use stor_proto::satellite::SnapshotVerification;
use stor_replication::range::{ByteRange, REGION, SECTOR};
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_storage::pool::checked::Candidate;
use stor_satellite_storage::pool::snapshots::{SnapshotAction, SnapshotReplicaKey};
use stor_satellite_storage::pool::store::ReplicaStore;

use crate::desired::snapshots::{DesiredSnapshotReplica, RebuildSpec};
use crate::rebuild::client::SourceClient;

/// The delay before the first retry, and the limit up to which it doubles.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_mins(5));
/// Time for the leader to record damage before it is repaired. Otherwise only the pool's counters would show it.
const REPAIR_DELAY: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Kind {
    Verify,
    Repair,
}

#[derive(Clone, Debug)]
enum Task {
    Verify(SnapshotVerification, RebuildSpec),
    Repair(RebuildSpec),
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
        let verify = wanted.verify.filter(|scrub| scrub.run != run);
        let verify = verify.map(|scrub| (Kind::Verify, Self::Verify(scrub, spec.clone())));
        let repair = is_damaged.then(|| (Kind::Repair, Self::Repair(spec.clone())));
        verify.into_iter().chain(repair).collect()
    }

    /// Whether only the token differs, which is renewed regularly.
    fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Verify(one, _), Self::Verify(other, _)) => one == other,
            (Self::Repair(one), Self::Repair(other)) => one.sources == other.sources,
            _ => false,
        }
    }
}

/// A check that is running or waits for its retry.
#[derive(Debug)]
struct Check {
    pool: String,
    task: Task,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
    retry_delay: Duration,
    retry_at: Instant,
}

/// The checks of this node.
#[derive(Debug, Default)]
pub(crate) struct SnapshotChecks(BTreeMap<(SnapshotReplicaKey, Kind), Check>);

impl SnapshotChecks {
    /// Starts the checks that are due and stops all others. `wanted` includes every snapshot replica with
    /// sources for a repair, and `stores` holds the open pools.
    pub(crate) fn reconcile<'a>(
        &mut self,
        peers: &Peers,
        wanted: impl Iterator<Item = (&'a SnapshotReplicaKey, &'a DesiredSnapshotReplica)>,
        stores: &BTreeMap<String, ReplicaStore>,
    ) {
        let (now, mut due) = (Instant::now(), BTreeMap::new());
        for (&key, wanted) in wanted {
            let Some((pool, store)) = stores.get_key_value(&wanted.pool) else {
                continue;
            };
            due.extend(
                Task::due(store, key, wanted)
                    .into_iter()
                    .map(|(kind, task)| ((key, kind), (task, pool, store))),
            );
        }
        self.0.retain(|id, check| {
            if check.thread.take_if(|thread| thread.is_finished()).is_some() {
                check.retry_at = now + check.retry_delay;
            }
            let is_due = due.get(id).is_some_and(|(task, ..)| task.is_same(&check.task));
            if let Some(thread) = check.thread.as_ref().filter(|_| !is_due) {
                check.stop.store(true, Ordering::Relaxed);
                thread.thread().unpark();
            }
            is_due || check.thread.is_some()
        });
        for ((key, kind), (task, pool, store)) in due {
            let is_busy = self
                .0
                .iter()
                .any(|(id, check)| id.1 == kind && check.pool == *pool && check.thread.is_some());
            let last = self.0.get(&(key, kind));
            if is_busy || last.is_some_and(|last| now < last.retry_at) {
                continue;
            }
            let retry_delay = last.map_or(RETRY_DELAYS.0, |last| (last.retry_delay * 2).min(RETRY_DELAYS.1));
            let stop = Arc::default();
            let job = Job {
                peers: peers.clone(),
                store: store.clone(),
                key,
                stop: Arc::clone(&stop),
            };
            let thread = job.spawn(task.clone());
            self.0.insert(
                (key, kind),
                Check {
                    pool: pool.clone(),
                    task,
                    stop,
                    thread,
                    retry_delay,
                    retry_at: now + retry_delay,
                },
            );
        }
    }

    /// Whether a check has the snapshot replica open, which must not be deleted during that time.
    pub(crate) fn is_running(&self, key: &SnapshotReplicaKey) -> bool {
        self.0
            .range((*key, Kind::Verify)..=(*key, Kind::Repair))
            .any(|(_, check)| check.thread.is_some())
    }
}

/// A connection to another snapshot replica, or the error that ended it.
type Source = Result<SourceClient, String>;

fn read_each(sources: &mut [Source], range: ByteRange) -> impl Iterator<Item = Option<Candidate>> {
    sources.iter_mut().map(move |source| {
        let read = source.as_mut().ok()?.read(range);
        read.map_err(|error| *source = Err(error)).ok()?
    })
}

/// Waits until reading `bytes` has taken as long as `rate` demands, or until the check is stopped.
fn pace(started: Instant, bytes: u64, rate: u64) {
    let micros = (bytes * 1_000_000).checked_div(rate).unwrap_or(0);
    thread::park_timeout(Duration::from_micros(micros).saturating_sub(started.elapsed()));
}

struct Job {
    peers: Peers,
    store: ReplicaStore,
    key: SnapshotReplicaKey,
    stop: Arc<AtomicBool>,
}

impl Job {
    fn spawn(self, task: Task) -> Option<JoinHandle<()>> {
        let spawned = thread::Builder::new().name("check-snapshot".to_owned()).spawn(move || {
            let (operation, result) = match task {
                Task::Verify(scrub, spec) => ("verify", self.verify(scrub, &spec)),
                Task::Repair(spec) => ("repair", self.repair(&spec)),
            };
            if let Err(error) = result {
                let path = self.store.snapshot_path(self.key);
                tracing::warn!(path = %path.display(), %error, "cannot {operation} a snapshot replica; will retry");
            }
        });
        spawned
            .inspect_err(|error| tracing::warn!(%error, "cannot start a thread to check a snapshot replica"))
            .ok()
    }

    fn connect(&self, spec: &RebuildSpec) -> Vec<Source> {
        let connect = |source| SourceClient::open(&self.peers, source, self.key, spec.token.bytes());
        spec.sources.iter().map(connect).collect()
    }

    /// Returns whether data remains in unconfirmed regions.
    fn confirm(&self, rate: u64, spec: &RebuildSpec) -> io::Result<bool> {
        let mut data = self.store.open_snapshot(self.key)?;
        let (mut sources, mut at, mut has_changed) = (None, 0, false);
        while let Some(region) = data.next_unconfirmed(at)
            && !self.stop.load(Ordering::Relaxed)
        {
            let (started, sources) = (Instant::now(), sources.get_or_insert_with(|| self.connect(spec)));
            has_changed |= data.confirm(region, &mut |range| read_each(sources, range).collect())?;
            pace(started, region.len, rate);
            at = region.end();
        }
        if has_changed {
            data.store_confirmed()?;
        }
        Ok(data.next_unconfirmed(0).is_some())
    }

    fn verify(&self, scrub: SnapshotVerification, spec: &RebuildSpec) -> io::Result<()> {
        let unconfirmed = self.confirm(scrub.rate, spec)?;
        let data = self.store.open_snapshot(self.key)?;
        let mut at = if data.is_checked() {
            data.skip_hole(0)
        } else {
            data.size
        };
        while at < data.size {
            if self.stop.load(Ordering::Relaxed) {
                return Ok(());
            }
            let (started, range) = (Instant::now(), ByteRange::new(at, REGION.min(data.size - at)));
            // Holes cost the disk nothing, and a thin volume shows them only as zeroes.
            let bytes = data.read_with_damage(range)?;
            let sectors = bytes
                .as_chunks::<4096>()
                .0
                .iter()
                .filter(|sector| **sector != [0; 4096])
                .count();
            pace(started, sectors as u64 * SECTOR, scrub.rate);
            at = data.skip_hole(range.end());
        }
        self.store.findings(self.key, |found| {
            (found.verified_run, found.unconfirmed) = (scrub.run, unconfirmed);
        });
        Ok(())
    }

    fn repair(&self, spec: &RebuildSpec) -> io::Result<()> {
        thread::park_timeout(REPAIR_DELAY);
        let data = self.store.open_snapshot(self.key)?;
        let mut sources = self.connect(spec);
        let (mut next, mut remaining) = (0, 0);
        while let Some(sector) = self
            .store
            .findings(self.key, |found| found.damaged.next_set(next))
        {
            if self.stop.load(Ordering::Relaxed) {
                return Ok(());
            }
            let range = ByteRange::new(sector * SECTOR, SECTOR);
            let candidates = read_each(&mut sources, range).flatten();
            remaining += u64::from(!data.repair(range.offset, candidates)?);
            next = sector + 1;
        }
        if remaining > 0 {
            let reason = sources
                .into_iter()
                .find_map(Result::err)
                .unwrap_or_else(|| "no other node has them".to_owned());
            return Err(io::Error::other(format!(
                "{remaining} sectors stay damaged: {reason}"
            )));
        }
        tracing::info!(volume = %self.key.0, snapshot = %self.key.1, replica = %self.key.2, "snapshot replica repaired");
        Ok(())
    }
}
