//! Per-pool state: the current job, the last result and the check schedule.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use stor_replication::ids::VolumeId;
use stor_satellite_storage::pool::backing::replica_keys;
use stor_satellite_storage::pool::lvm::command::Lvm;
use stor_satellite_storage::pool::store::ReplicaStore;
use stor_satellite_storage::pool::{Kind, PoolSpec, Usage};
use stor_satellite_storage::pool_worker::{PoolReport, PoolWorker, SWEEP_VOLUMES, Search};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use uuid::Uuid;

use crate::desired::Desired;
use crate::desired::by_volume::{copy_range, snapshot_keys};

/// Interval between checks of an idle pool.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between checks of a pool that is filling up fast. The warnings and actions at 80, 90 and 95 %
/// usage must happen before the pool is full.
const FAST_FILL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A pool is filling up fast if it consumes more than its data or metadata capacity divided by this value per
/// second. That is 1 % between two regular checks.
const FAST_FILL_DIVISOR: u128 = 500;

/// A job that runs longer than this is reported as an error of the pool.
const JOB_TIMEOUT: Duration = Duration::from_secs(15);

/// The job timeout for a thin pool, whose creation takes several LVM commands, and for a saturated disk.
const LONG_JOB_TIMEOUT: Duration = Duration::from_mins(3);

/// Maximum number of threads that probe one pool, and that a hung disk can therefore block.
const MAX_PROBE_THREADS: usize = 8;

/// The reconciler's state for one pool.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) spec: PoolSpec,
    lvm: Lvm,
    /// Distinguishes this pool's jobs from jobs on abandoned storage, which may finish at any later time.
    pub(super) id: Uuid,
    /// `None` while a job is using the worker.
    pub(super) worker: Option<PoolWorker>,
    /// When the last job started.
    pub(super) job_started: Instant,
    /// Something changed while the job was running, so another job must follow.
    pub(super) rerun: bool,
    pub(super) removing: bool,
    /// The result of the last job, with the results of earlier jobs for the volumes that it did not cover.
    pub(super) last: Option<Result<Box<PoolReport>, String>>,
    /// The pool that was opened last, whose load and errors outlast a failure.
    pub(super) store: Option<ReplicaStore>,
    /// The activity clock at the start of that job.
    pub(super) checked: u64,
    /// When steady volumes were last checked, and the next one to check.
    sweep: (Instant, VolumeId),
    /// The revision of the pool's spec that `last` refers to.
    pub(super) revision: u64,
    filling_fast: bool,
    /// The usage sample that the next check is compared with, and its time.
    measured: Option<(Instant, Usage)>,
    /// Names of the orphans that the next job must remove.
    pub(super) remove: Vec<String>,
    /// The next job must scan for orphans.
    pub(super) rescan: bool,
    /// What the pool contains beyond the desired state, or `None` before the first scan.
    pub(super) search: Option<Search>,
    pub(super) probe_threads: Arc<Semaphore>,
    /// The last check of the replicas' files, and its start.
    pub(super) file_check: Option<(Instant, JoinHandle<()>)>,
}

impl Slot {
    pub(super) fn new(spec: PoolSpec, lvm: &Lvm) -> Self {
        Self {
            spec,
            lvm: lvm.clone(),
            id: Uuid::new_v4(),
            worker: Some(PoolWorker::new(lvm.clone())),
            job_started: Instant::now(),
            rerun: false,
            removing: false,
            last: None,
            store: None,
            checked: 0,
            sweep: (Instant::now(), VolumeId::default()),
            revision: 0,
            filling_fast: false,
            measured: None,
            remove: Vec::new(),
            rescan: false,
            search: None,
            file_check: None,
            probe_threads: Arc::new(Semaphore::new(MAX_PROBE_THREADS)),
        }
    }

    /// The last report, unless the pool has failed, hangs or is being removed.
    pub(super) fn working(&self) -> Option<&PoolReport> {
        let report = self.last.as_ref()?.as_deref().ok()?;
        (!report.storage_failed && !self.removing && self.hung_for().is_none()).then_some(report)
    }

    fn check_interval(&self) -> Duration {
        if self.filling_fast {
            FAST_FILL_CHECK_INTERVAL
        } else {
            CHECK_INTERVAL
        }
    }

    /// Whether the periodic check of the pool is due.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.worker.is_some() && now.duration_since(self.job_started) >= self.check_interval()
    }

    /// Returns the volumes that the next job checks even if they are steady.
    pub(super) fn next_sweep(&mut self, desired: &Desired) -> Vec<VolumeId> {
        if self.sweep.0.elapsed() < self.check_interval() {
            return Vec::new();
        }
        // LVM reports on a whole volume group, and a thin pool's usage is measured for all its snapshots at once.
        let limit = match self.spec.kind {
            Kind::File => SWEEP_VOLUMES,
            Kind::Thin(_) => usize::MAX,
        };
        let mut volumes = desired.stored_volumes(self.sweep.1);
        let batch = volumes.by_ref().take(limit).collect();
        self.sweep = (Instant::now(), volumes.next().unwrap_or_default());
        batch
    }

    /// Records the result of a job for the volumes in `scope`. Returns whether the pool has changed in a way that
    /// affects all its volumes.
    pub(super) fn record_result(
        &mut self,
        result: Result<Box<PoolReport>, String>,
        scope: &BTreeSet<VolumeId>,
        desired: &Desired,
    ) -> bool {
        let before = self.last.take().and_then(Result::ok);
        let mut report = match result {
            Ok(report) => report,
            Err(error) => {
                (self.filling_fast, self.measured, self.last) = (false, None, Some(Err(error)));
                return before.is_some();
            }
        };
        self.measure(report.usage);
        report
            .replicas
            .retain(|key, _| desired.replicas.contains_key(key));
        report
            .snapshot_replicas
            .retain(|key, _| desired.snapshot_replicas.contains_key(key));
        let condition = |of: &PoolReport| {
            (
                of.id,
                of.store.clone(),
                of.cache,
                of.obstacle.is_some(),
                of.storage_failed,
            )
        };
        let unchanged = before.filter(|before| condition(before) == condition(&report));
        let has_changed = unchanged.is_none();
        if let Some(mut all) = unchanged {
            for &volume in scope {
                copy_range(&mut all.replicas, &report.replicas, replica_keys(volume));
                copy_range(
                    &mut all.snapshot_replicas,
                    &report.snapshot_replicas,
                    snapshot_keys(volume),
                );
            }
            (report.replicas, report.snapshot_replicas) = (all.replicas, all.snapshot_replicas);
        }
        self.last = Some(Ok(report));
        has_changed
    }

    fn measure(&mut self, usage: Usage) {
        if let Some((at, before)) = self.measured {
            let elapsed = self.job_started.duration_since(at);
            // While there is work, jobs run back to back, and the interval is too short to measure a rate.
            if elapsed < FAST_FILL_CHECK_INTERVAL {
                return;
            }
            self.filling_fast = is_filling_fast(before, usage, elapsed);
        }
        self.measured = Some((self.job_started, usage));
    }

    /// Returns the thin pool whose activation the job is waiting for, if the job has been running for a long
    /// time.
    pub(super) fn activating_pool(&self) -> Option<String> {
        match &self.spec.kind {
            Kind::Thin(thin) if self.worker.is_none() && self.job_started.elapsed() >= JOB_TIMEOUT => {
                self.lvm.activating_pool(&thin.group)
            }
            Kind::File | Kind::Thin(_) => None,
        }
    }

    /// Returns how long the job has been running without progress, if that exceeds the job timeout.
    pub(super) fn hung_for(&self) -> Option<Duration> {
        let idle = match &self.spec.kind {
            Kind::Thin(thin) => self.lvm.since_progress(&thin.group),
            Kind::File => None,
        };
        let elapsed = self.job_started.elapsed().min(idle.unwrap_or(Duration::MAX));
        if self.worker.is_some() || elapsed < JOB_TIMEOUT {
            return None;
        }
        let is_busy = self.store.as_ref().is_some_and(|store| store.queue().is_busy());
        let is_slow = matches!(self.spec.kind, Kind::Thin(_)) || is_busy;
        (!is_slow || elapsed >= LONG_JOB_TIMEOUT).then_some(elapsed)
    }
}

fn is_filling_fast(before: Usage, now: Usage, elapsed: Duration) -> bool {
    let is_fast = |consumed: u64, capacity: u64| {
        u128::from(consumed) * FAST_FILL_DIVISOR * 1000 > u128::from(capacity) * elapsed.as_millis()
    };
    is_fast(before.free.saturating_sub(now.free), now.capacity)
        || is_fast(
            now.metadata_used.saturating_sub(before.metadata_used),
            now.metadata_capacity,
        )
}

#[cfg(test)]
mod tests {
    use stor_replication::ids::{Lineage, ReplicaId};
    use stor_replication::pool_queue::{Class, Lane, Request};

    use super::*;
    use crate::desired::{DesiredReplica, ReplicaAction};

    impl Slot {
        pub(in crate::agent::storage) fn postpone_sweep(&mut self) {
            self.sweep.0 += Duration::from_hours(1);
        }
    }

    #[test]
    fn periodic_checks_visit_all_volumes_in_limited_batches() {
        let replica = DesiredReplica {
            volume_name: "db".to_owned(),
            pool: "sp01".to_owned(),
            size: 1 << 20,
            lineage: Lineage::default(),
            action: ReplicaAction::Serve,
            source: None,
            relative: None,
            awaits_data: false,
            serves_early: false,
            terms: stor_replication::pool_queue::Terms::default(),
            format: None,
            checksums: None,
            import: None,
        };
        let volumes: Vec<_> = (0..300).map(|number| VolumeId(Uuid::from_u128(number))).collect();
        let desired = Desired {
            replicas: volumes
                .iter()
                .map(|id| ((*id, ReplicaId(1)), replica.clone()))
                .collect(),
            ..Desired::default()
        };
        let spec = PoolSpec {
            name: "sp01".to_owned(),
            path: "/pool".into(),
            kind: Kind::File,
        };
        let mut slot = Slot::new(spec, &Lvm::default());
        for expected in volumes.chunks(SWEEP_VOLUMES).cycle().take(3) {
            slot.sweep.0 -= CHECK_INTERVAL;
            assert_eq!(slot.next_sweep(&desired), expected);
        }
        slot.postpone_sweep();
        assert_eq!(slot.next_sweep(&desired), []);
    }

    #[test]
    fn long_job_has_not_hung_while_the_disk_works_through_a_queue() {
        let spec = PoolSpec {
            name: "sp01".to_owned(),
            path: "/busy-pool".into(),
            kind: Kind::File,
        };
        let mut slot = Slot::new(spec, &Lvm::default());
        (slot.worker, slot.job_started) = (None, slot.job_started - JOB_TIMEOUT);
        assert!(slot.hung_for().is_some());
        let request = Request {
            volume: VolumeId::default(),
            class: Class::Client,
            lane: Lane::Data,
            bytes: 4 << 20,
            is_timed: false,
            is_client_write: true,
            transfer: None,
        };
        let store = slot.store.insert(ReplicaStore::directory(slot.spec.path.clone()));
        store.queue().with(|queue, now| {
            // A time in the future keeps the pool busy, however long this test takes.
            let now = now + Duration::from_hours(1);
            let [first, second] = [(); 2].map(|()| queue.submit(now, request, || Box::new(drop)));
            queue.finish(now, first.unwrap());
            assert!(second.is_none() && queue.start(now).is_some());
        });
        assert_eq!(slot.hung_for(), None);
        slot.job_started -= LONG_JOB_TIMEOUT;
        assert!(slot.hung_for().is_some());
    }

    #[test]
    fn fast_fill_is_detected_from_consumption_per_second() {
        let free = |free| Usage {
            capacity: 1000,
            free,
            ..Usage::default()
        };
        assert!(is_filling_fast(free(900), free(889), CHECK_INTERVAL));
        assert!(!is_filling_fast(free(900), free(890), CHECK_INTERVAL));
        assert!(!is_filling_fast(free(900), free(950), CHECK_INTERVAL));
        // The same rate keeps the pool on the one-second check interval.
        assert!(is_filling_fast(free(900), free(897), FAST_FILL_CHECK_INTERVAL));
        assert!(!is_filling_fast(free(900), free(880), CHECK_INTERVAL * 2));
        let used = |metadata_used| Usage {
            metadata_capacity: 1000,
            metadata_used,
            ..free(900)
        };
        assert!(is_filling_fast(used(0), used(11), CHECK_INTERVAL));
        assert!(!is_filling_fast(used(0), used(10), CHECK_INTERVAL));
    }

    #[test]
    fn back_to_back_checks_do_not_change_the_fill_rate() {
        let spec = PoolSpec {
            name: "sp01".to_owned(),
            path: "/pool".into(),
            kind: Kind::File,
        };
        let mut slot = Slot::new(spec, &Lvm::default());
        let mut check = |after: Duration, free| {
            slot.job_started += after;
            slot.measure(Usage {
                capacity: 1000,
                free,
                ..Usage::default()
            });
            slot.filling_fast
        };
        assert!(!check(CHECK_INTERVAL, 900));
        assert!(check(CHECK_INTERVAL, 800));
        assert!(
            check(Duration::from_millis(10), 800),
            "a check after 10 ms must not reset the fast-fill state"
        );
        assert!(check(FAST_FILL_CHECK_INTERVAL, 790));
        assert!(!check(FAST_FILL_CHECK_INTERVAL, 790));
    }
}
