//! The pool worker, which performs the disk operations of one pool. It blocks on the disk, so it runs on a
//! blocking thread, one job at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::pool::backing::{self, Backing};
use crate::pool::disk::footprint::Footprint;
use crate::pool::lvm::command::Lvm;
use crate::pool::lvm::crash_recovery::Repair;
use crate::pool::lvm::growth::Extension;
use crate::pool::lvm::{ThinError, was_rejected};
use crate::pool::orphans::{self, Expected, Orphan, RemovalFailures};
use crate::pool::probe::SnapshotMethod;
use crate::pool::snapshots::{SnapshotPresence, SnapshotReplicaKey, SnapshotScanner, SnapshotTask};
use crate::pool::store::ReplicaStore;
use crate::pool::write_cache_id::WriteCache;
use crate::pool::{Kind, OpenContext, PoolError, PoolSpec, Usage};
use stor_replication::ids::{CacheId, ReplicaId, VolumeId};
use stor_replication::metadata_format::Superblock;
use uuid::Uuid;

type Key = (VolumeId, ReplicaId);

/// The operation to perform on a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Work {
    /// Create the replica's directory and measure its allocated size.
    Prepare,
    /// Like `Prepare`, for a replica whose files do not exist yet. Fails if the pool accepts no new replicas.
    Create,
    /// Delete the replica.
    Delete,
}

/// The result of an operation on a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WorkResult {
    /// Bytes allocated to the replica.
    pub allocated: u64,
    /// The replica was deleted.
    pub deleted: bool,
}

/// The result of a job on a pool that could be opened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolReport {
    /// The id in the pool's marker.
    pub id: Uuid,
    /// The store that holds the pool's replicas.
    pub store: ReplicaStore,
    /// The identity of the volatile write cache under the pool.
    pub cache: CacheId,
    /// The observations from which `cache` was derived, as input for the next job.
    pub cache_state: Option<WriteCache>,
    /// Capacity and free space.
    pub usage: Usage,
    /// The size of the largest replica that the pool can hold, if there is a known limit.
    pub max_volume: Option<u64>,
    /// The snapshot method that the pool supports.
    pub snapshots: SnapshotMethod,
    /// The reason why the pool accepts no new replicas. Existing replicas are still served.
    pub obstacle: Option<String>,
    /// `obstacle` is a storage failure, not a lack of space.
    pub storage_failed: bool,
    /// The disks under the pool.
    pub footprint: Footprint,
    /// See [`Backing::drift`].
    pub drift: Vec<String>,
    /// The revision and the result of the last extension.
    pub extended: Option<(u64, Result<(), String>)>,
    /// See [`Backing::foreign_volume`].
    pub occupant: Option<String>,
    /// The result of the operation on each replica.
    pub replicas: BTreeMap<Key, Result<WorkResult, String>>,
    /// The state of each snapshot replica.
    pub snapshot_replicas: BTreeMap<SnapshotReplicaKey, Result<SnapshotPresence, String>>,
    /// The orphans in the pool, or `None` if it has not been scanned for them.
    pub orphans: Option<Vec<Orphan>>,
    /// The most recent cleanup after interrupted LVM commands.
    pub recovered: Option<Repair>,
}

/// What a pool contains beyond the desired state.
#[derive(Clone, Debug, Default)]
pub struct Search {
    /// The replicas, each with its superblock or the error from reading it.
    pub replicas: BTreeMap<Key, Result<Superblock, String>>,
    /// The snapshot replicas, unless they are reported as orphans.
    pub snapshots: BTreeSet<SnapshotReplicaKey>,
}

/// Runs the jobs of one pool and keeps the pool open between them.
#[derive(Debug, Default)]
pub struct PoolWorker {
    pool: Option<Box<dyn Backing>>,
    max_volume: Option<u64>,
    footprint: Footprint,
    extended: Option<(u64, Result<(), String>)>,
    lvm: Lvm,
    snapshot_replicas: SnapshotScanner,
    last_orphan_scan: Option<(Instant, Arc<Expected>, Vec<Orphan>)>,
    /// The result of a search since that scan.
    last_search: Option<Search>,
    failed_removals: BTreeMap<String, RemovalFailures>,
    awaits_closing: bool,
}

/// The number of steady volumes that a periodic check visits. On a node with more volumes, the intervals between
/// orphan scans grow in proportion, so the cost of an idle pool does not depend on its size.
pub const SWEEP_VOLUMES: usize = 256;

/// Interval between orphan scans, which walk every directory of the pool.
const ORPHAN_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between orphan scans after the set of desired replicas or snapshot replicas has changed.
const ORPHAN_RESCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The input of a pool job.
#[derive(Debug, Default)]
pub struct Task {
    /// The operations on replicas.
    pub work: BTreeMap<Key, Work>,
    /// The operations on snapshot replicas.
    pub snapshot_replicas: BTreeMap<SnapshotReplicaKey, SnapshotTask>,
    /// Everything that should exist on this node, or `None` while that is unknown.
    pub wanted: Option<Arc<Expected>>,
    /// Names of the orphans to remove.
    pub remove: Vec<String>,
    /// Scan for orphans, however recent the last scan is.
    pub rescan: bool,
    /// A replica in the pool has failed: test whether the disk still works.
    pub test_disk: bool,
    /// The extension that the catalogue waits for.
    pub extension: Option<Extension>,
}

impl PoolWorker {
    /// Creates a worker that uses `lvm`. All pools of a node share one LVM client.
    pub fn new(lvm: Lvm) -> Self {
        Self {
            lvm,
            ..Self::default()
        }
    }

    /// Opens the pool if necessary, checks it and performs the task. The error is a human-readable message.
    pub fn reconcile(
        &mut self,
        spec: &PoolSpec,
        boot: &str,
        opener: &OpenContext,
        task: &Task,
    ) -> Result<PoolReport, String> {
        let result = self.try_reconcile(spec, boot, opener, task);
        self.awaits_closing = matches!(result, Err(PoolError::Thin(ThinError::Restarting { .. })));
        result.map_err(|error| error.to_string())
    }

    /// Whether the last job has failed because the pool must be restarted, for which its replicas must be closed.
    pub fn awaits_closing(&self) -> bool {
        self.awaits_closing
    }

    fn open(&mut self, spec: &PoolSpec, opener: &OpenContext) -> Result<Box<dyn Backing>, PoolError> {
        let mut pool = backing::open(spec, &self.lvm, opener)?;
        // The deletion is retried as part of that replica's work, and must not prevent serving the other
        // replicas.
        let finished = pool.finish_deletions().unwrap_or_else(|error| {
            tracing::warn!(pool = %spec.name, %error, "cannot remove the data of a deleted replica yet");
            0
        });
        if let Err(error) = pool.store().release_stale_scan() {
            tracing::warn!(pool = %spec.name, %error, "cannot clean up an interrupted metadata scan; space freed by volumes may stay allocated");
        }
        self.max_volume = pool.store().max_volume();
        self.footprint = pool.footprint();
        tracing::info!(pool = %spec.name, path = %spec.path.display(), finished, "pool opened");
        Ok(pool)
    }

    fn try_reconcile(
        &mut self,
        spec: &PoolSpec,
        boot: &str,
        opener: &OpenContext,
        task: &Task,
    ) -> Result<PoolReport, PoolError> {
        let Task {
            work,
            snapshot_replicas,
            ..
        } = task;
        let moved = |pool: &dyn Backing| pool.path() != spec.path || !pool.is_in_place();
        if self.pool.as_deref().is_some_and(moved) {
            self.pool = None;
        }
        let mut pool = match self.pool.take() {
            Some(pool) => pool,
            None => self.open(spec, opener)?,
        };
        let mut last_cache = opener.cache.clone();
        if let Some(extension) = &task.extension
            && self
                .extended
                .as_ref()
                .is_none_or(|(done, _)| *done != extension.revision)
        {
            // A disk that was plugged in since the last job would otherwise look like one that has lost power.
            (_, last_cache) = pool.write_cache(boot, last_cache.as_ref());
            let result = pool.extend(extension).map_err(|error| error.to_string());
            self.extended = Some((extension.revision, result));
            drop(pool);
            pool = self.open(spec, opener)?;
        }
        let usage = pool.usage()?;
        let obstacle = pool
            .obstacle(usage)
            .or_else(|| task.test_disk.then(|| pool.store().io_test())?.err());
        let storage_failed = obstacle.as_ref().is_some_and(PoolError::is_storage_failure);
        pool.set_locked(!storage_failed)?;
        // Write nothing if the path no longer leads to the pool that was opened.
        let replaced = obstacle.as_ref().is_some_and(is_replaced);
        let lvm_unresponsive = obstacle.as_ref().is_some_and(is_lvm_unresponsive);
        let obstacle = obstacle.map(|error| error.to_string());
        if !replaced {
            let wanted = work.iter().filter(|(_, work)| **work != Work::Delete);
            pool.activate(&wanted.map(|(key, _)| *key).collect())?;
        }
        let replicas = work
            .iter()
            .map(|(key, work)| {
                let done = match &obstacle {
                    Some(reason) if replaced => Err(reason.clone()),
                    Some(reason) if *work == Work::Create && !pool.has_replica(*key) => Err(reason.clone()),
                    _ => do_work(pool.as_mut(), *key, *work),
                };
                (*key, done)
            })
            .collect();
        let snapshot_replicas = if replaced || lvm_unresponsive {
            BTreeMap::new()
        } else {
            self.snapshot_replicas
                .reconcile(&pool.store(), snapshot_replicas)?
        };
        // The controller abandons a snapshot replica that is reported as lost, so make sure that the file
        // system was not just unmounted during the scan.
        let lost = snapshot_replicas
            .values()
            .any(|found| *found == Ok(SnapshotPresence::Lost));
        if lost && (moved(pool.as_ref()) || is_replaced_now(pool.as_mut())?) {
            return Err(PoolError::Missing {
                path: spec.path.clone(),
            });
        }
        let orphans = if replaced || lvm_unresponsive {
            None
        } else {
            self.scan_orphans(&pool.store(), task)
        };
        let (cache, cache_state) = pool.write_cache(boot, last_cache.as_ref());
        let report = PoolReport {
            snapshot_replicas,
            orphans,
            id: pool.id(),
            store: pool.store(),
            cache,
            cache_state,
            usage,
            max_volume: self.max_volume,
            snapshots: pool.snapshots(),
            footprint: self.footprint.clone(),
            drift: pool.drift(),
            extended: self.extended.clone(),
            occupant: pool.foreign_volume(),
            obstacle,
            storage_failed,
            replicas,
            recovered: pool.store().last_repair(),
        };
        self.pool = Some(pool);
        Ok(report)
    }

    /// Removes the requested orphans and scans for the remaining ones.
    fn scan_orphans(&mut self, store: &ReplicaStore, task: &Task) -> Option<Vec<Orphan>> {
        let Some(wanted) = &task.wanted else {
            self.last_orphan_scan = None;
            return None;
        };
        let scale = u32::try_from(wanted.replicas.len() / SWEEP_VOLUMES)
            .unwrap_or(u32::MAX)
            .max(1);
        if task.remove.is_empty()
            && !task.rescan
            && let Some((at, scanned_for, found)) = &self.last_orphan_scan
            && at.elapsed() / scale
                < if scanned_for == wanted {
                    ORPHAN_SCAN_INTERVAL
                } else {
                    ORPHAN_RESCAN_INTERVAL
                }
        {
            return Some(found.clone());
        }
        self.last_search = None;
        let removed = orphans::remove(store, wanted, &task.remove);
        let found = removed.and_then(|failures| Ok((orphans::find(store, wanted)?, failures)));
        match found {
            Ok((mut found, failures)) => {
                self.record_failed_removals(&mut found, failures);
                self.last_orphan_scan = Some((Instant::now(), Arc::clone(wanted), found.clone()));
                Some(found)
            }
            Err(error) => {
                tracing::warn!(error, "cannot scan the pool for orphans");
                self.last_orphan_scan = None;
                None
            }
        }
    }

    /// Adds the latest failed removals to the failure counts of the orphans that still exist.
    fn record_failed_removals(&mut self, found: &mut [Orphan], mut failures: BTreeMap<String, String>) {
        let mut before = std::mem::take(&mut self.failed_removals);
        for orphan in found {
            orphan.failures = before.remove(&orphan.name).unwrap_or_default();
            if let Some(why) = failures.remove(&orphan.name) {
                let times = orphan.failures.count.saturating_add(1);
                orphan.failures = RemovalFailures {
                    count: times,
                    last_error: why,
                };
            }
            self.failed_removals
                .insert(orphan.name.clone(), orphan.failures.clone());
        }
    }

    /// Like [`Self::search`], for a pool with orphans. A large pool is searched once for each orphan scan.
    pub fn search_among_orphans(&mut self, known: &BTreeSet<Key>) -> Option<Search> {
        if self.last_search.is_none() || known.len() <= SWEEP_VOLUMES {
            self.last_search = self.search_replicas(known);
        }
        self.last_search.clone()
    }

    /// Scans for replicas and snapshot replicas that are not in `known`. Returns `None` if the pool is not open or
    /// cannot be listed.
    pub fn search(&self, known: &Expected) -> Option<Search> {
        let mut search = self.search_replicas(&known.replicas)?;
        search.snapshots = orphans::find_snapshots(&self.pool.as_ref()?.store(), known)
            .inspect_err(|error| tracing::warn!(error, "cannot list the snapshot replicas in the pool"))
            .ok()?;
        Some(search)
    }

    fn search_replicas(&self, known: &BTreeSet<Key>) -> Option<Search> {
        let pool = self.pool.as_ref()?;
        let all = match pool.list() {
            Ok(all) => all,
            Err(error) => {
                tracing::warn!(path = %pool.path().display(), %error, "cannot list the replicas in the pool");
                return None;
            }
        };
        let unknown = all.into_iter().filter(|key| !known.contains(key));
        Some(Search {
            replicas: unknown.map(|key| (key, pool.superblock(key))).collect(),
            snapshots: BTreeSet::new(),
        })
    }

    /// Releases the pool's storage, or resumes an interrupted release.
    pub fn release(&mut self, spec: &PoolSpec, opener: &OpenContext) -> Result<(), ReleaseError> {
        if let Kind::Thin(thin) = &spec.kind
            && was_rejected(thin, &self.lvm, opener)
                .map_err(|error| ReleaseError::from_pool_error(&error.into()))?
        {
            return Ok(());
        }
        let spec = &spec.for_removal();
        let pool = match self.pool.take() {
            Some(pool) => pool,
            None => match backing::open(spec, &self.lvm, opener) {
                Ok(pool) => pool,
                Err(error) => {
                    tracing::debug!(path = %spec.path.display(), %error, "cannot open the pool that is being removed");
                    // The remains are no longer a complete pool.
                    let open_error = error.to_string();
                    return backing::release_remains(spec, &self.lvm, opener, error).map_err(|error| {
                        ReleaseError {
                            reason: match error {
                                PoolError::Thin(ThinError::Unopened { .. }) => {
                                    format!("{open_error}; {error}")
                                }
                                error => error.to_string(),
                            },
                            occupied: false,
                        }
                    });
                }
            },
        };
        let path = pool.path().to_owned();
        match pool.release() {
            Ok(true) => tracing::info!(path = %path.display(), "pool released"),
            Ok(false) => tracing::warn!(
                path = %path.display(),
                "the pool is no longer in the desired state but still contains volumes; nothing was removed"
            ),
            Err(error) => return Err(ReleaseError::from_pool_error(&error)),
        }
        Ok(())
    }
}

/// The reason why a pool cannot be released yet.
#[derive(Debug)]
pub struct ReleaseError {
    /// A human-readable message.
    pub reason: String,
    /// The pool still contains volumes.
    pub occupied: bool,
}

impl ReleaseError {
    fn from_pool_error(error: &PoolError) -> Self {
        Self {
            reason: error.to_string(),
            occupied: matches!(
                error,
                PoolError::Thin(ThinError::NotEmpty { .. } | ThinError::InOtherUse { .. })
            ),
        }
    }
}

/// Whether the error means that the path leads to a different pool than the one that was opened, or to none.
fn is_replaced(obstacle: &PoolError) -> bool {
    matches!(
        obstacle,
        PoolError::MarkerMissing { .. }
            | PoolError::IdMismatch { .. }
            | PoolError::Thin(ThinError::IdMismatch { .. })
    )
}

/// Like `is_replaced`, but checks the pool again now.
fn is_replaced_now(pool: &mut dyn Backing) -> Result<bool, PoolError> {
    let usage = pool.usage()?;
    Ok(pool.obstacle(usage).as_ref().is_some_and(is_replaced))
}

/// Whether the error means that LVM commands do not respond, although the kernel does.
fn is_lvm_unresponsive(obstacle: &PoolError) -> bool {
    matches!(obstacle, PoolError::Thin(ThinError::Command(_)))
}

fn do_work(pool: &mut dyn Backing, key: Key, work: Work) -> Result<WorkResult, String> {
    let result = match work {
        Work::Prepare | Work::Create => pool.prepare(key).map(|allocated| WorkResult {
            allocated,
            deleted: false,
        }),
        Work::Delete => match pool.delete(key) {
            Err(PoolError::Thin(ThinError::Emptying { .. })) => Ok(WorkResult::default()),
            result => result.map(|()| WorkResult {
                allocated: 0,
                deleted: true,
            }),
        },
    };
    result.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests;
