//! Reconciliation of the node's pools and their replicas with the desired state.
//!
//! Each pool has at most one job at a time, which runs on a blocking thread, so a hung disk blocks only its
//! own pool. A job checks the pool, creates replica directories and removes replicas. This module tells the
//! replica server what to serve; the server creates and opens the files.

mod activity;
mod chunks;
mod file_watch;
mod jobs;
mod limits;
mod pool_replacement;
mod pool_state;
mod replica_probe;
mod report;
mod serving;
mod snapshot_diff;
mod specs;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stor_proto::satellite as proto;
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_satellite_server::replica_server::{ReplicaReport, Server};
use stor_satellite_storage::pool::PoolSpec;
use stor_satellite_storage::pool::changes::cache::ChangeMapCache;
use stor_satellite_storage::pool::lvm::command::Lvm;
use stor_satellite_storage::pool::orphans::Expected;
use stor_satellite_storage::pool::store::ReplicaStore;
use stor_satellite_storage::pool_worker::{PoolReport, PoolWorker, ReleaseError, Search};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::inventory::{Inventory, InventoryChange, InventoryError, PoolRecord};
use crate::backup::BackupJobs;
use crate::desired::{Desired, DesiredReplica, ReplicaAction};
use crate::import::Imports;
use crate::rebuild::SnapshotRebuilder;
use crate::snapshot_checks::SnapshotChecks;
use crate::state_dir::Paths;
use activity::Activity;
use pool_state::Slot;
use specs::Specs;

type Key = (VolumeId, ReplicaId);

/// The result of a pool job.
#[derive(Debug)]
pub struct JobResult {
    pool: String,
    /// The id of the slot that started the job.
    slot: uuid::Uuid,
    /// The revision of the pool's spec when the job started.
    revision: u64,
    /// The volumes that the job covers, and the [`Activity::clock`] at its start.
    scope: (BTreeSet<VolumeId>, u64),
    worker: PoolWorker,
    outcome: Outcome,
}

#[derive(Debug)]
enum Outcome {
    Reconciled(Result<Box<PoolReport>, String>, Option<Search>),
    /// The pool was released, or the reason why it cannot be released yet.
    Released(Result<(), ReleaseError>),
}

/// The reconciler for the node's pools and replicas.
#[derive(Debug)]
pub struct Storage {
    node: String,
    inventory: Inventory,
    server: Option<Server>,
    desired: Desired,
    pools: BTreeMap<String, Slot>,
    specs: Specs,
    reports: BTreeMap<Key, ReplicaReport>,
    /// Changed reports that wait for the inventory to be written.
    unrecorded: BTreeMap<Key, Option<ReplicaReport>>,
    activity: Activity,
    /// The keys of all desired replicas and snapshot replicas.
    expected: Arc<Expected>,
    deleted: BTreeSet<Key>,
    /// Replicas that the server still has open on abandoned storage.
    abandoned: BTreeSet<Key>,
    /// The snapshot rebuilds on this node.
    rebuilds: SnapshotRebuilder,
    checks: SnapshotChecks,
    backups: BackupJobs,
    imports: Imports,
    done: mpsc::Sender<JobResult>,
    boot: String,
    /// The LVM client. All pools share it and its report cache.
    lvm: Lvm,
    change_maps: ChangeMapCache,
}

impl Storage {
    /// Job results are sent to `done`, and the caller must pass them to [`Storage::handle_job_result`].
    pub fn new(
        paths: &Paths,
        boot: &str,
        inventory: Inventory,
        server: Option<Server>,
        done: mpsc::Sender<JobResult>,
    ) -> Self {
        let node = paths.node();
        let peers = server.as_ref().map_or_default(|server| server.peers().clone());
        Self {
            node: node.to_owned(),
            inventory,
            server,
            desired: Desired::default(),
            pools: BTreeMap::new(),
            specs: Specs::default(),
            reports: BTreeMap::new(),
            unrecorded: BTreeMap::new(),
            activity: Activity::default(),
            expected: Arc::default(),
            deleted: BTreeSet::new(),
            abandoned: BTreeSet::new(),
            rebuilds: SnapshotRebuilder::new(peers.clone()),
            checks: SnapshotChecks::default(),
            backups: BackupJobs::new(paths.clone(), peers),
            imports: Imports::default(),
            done,
            boot: boot.to_owned(),
            lvm: Lvm::of(node),
            change_maps: ChangeMapCache::default(),
        }
    }

    /// Sets the desired state and starts reconciling.
    pub fn set(&mut self, desired: &Desired) {
        if desired.recovering != self.desired.recovering || desired.timeline != self.desired.timeline {
            self.pools.values_mut().for_each(|slot| slot.search = None);
        }
        let before = std::mem::replace(&mut self.desired, desired.clone());
        let all = [&before, desired]
            .into_iter()
            .flat_map(|one| one.stored_volumes(VolumeId::default()));
        for volume in all.collect::<BTreeSet<_>>() {
            self.desired_changed(volume);
        }
        if let Some(server) = &self.server {
            server.trust(desired.keys.clone());
            server.peers().set_plain(desired.plain);
        }
        // The specs that these calls change are passed to the replica server by `serve` below.
        self.prune_specs();
        self.abandon_replaced();
        let mut superseded = BTreeSet::new();
        for (name, spec) in &desired.pools {
            let revision = desired.pool_revisions.get(name).copied().unwrap_or(0);
            let previous = self
                .inventory
                .superseded_pool(name, revision)
                .filter(|_| !desired.recovering);
            superseded.extend(previous.is_some().then_some(name));
            let spec = previous.as_ref().unwrap_or(spec);
            let slot = self
                .pools
                .entry(name.clone())
                .or_insert_with(|| Slot::new(spec.clone(), &self.lvm));
            // The last result describes the removed pool, not the new pool that now has its name.
            if previous.is_none() && std::mem::take(&mut slot.removing) {
                slot.last = None;
            }
            slot.spec = spec.clone();
        }
        self.resume_pool_removals();
        for (name, slot) in &mut self.pools {
            let leaving = !desired.pools.contains_key(name) || superseded.contains(name);
            // Likewise, a result from before the removal began does not explain why the pool cannot be
            // released.
            if leaving && !slot.removing {
                slot.last = None;
            }
            slot.removing = leaving;
            // The last scan may have used the state that this node saved before it went offline.
            slot.rescan = true;
        }
        self.serve();
        self.advance_transfers();
        self.start_all();
    }

    /// Like [`Storage::set`], for a desired state that differs from the previous one only in `volumes`.
    pub fn set_volumes(&mut self, desired: &Desired, volumes: &[VolumeId]) {
        self.desired.copy_volumes(desired, volumes);
        for volume in volumes {
            self.desired_changed(*volume);
        }
        self.prune_specs();
        self.serve();
        self.advance_transfers();
        self.start_all();
    }

    /// Resumes the removal of recorded pools that are no longer desired: their removal was interrupted by a
    /// restart, or they were deleted while this node was offline. Skipped while the catalogue is in recovery,
    /// because its pool list may be incomplete.
    fn resume_pool_removals(&mut self) {
        if self.desired.recovering {
            return;
        }
        for (name, record) in self.inventory.pools() {
            if !self.desired.pools.contains_key(name)
                && !self.pools.contains_key(name)
                && let Some(spec) = record.removal_spec(name)
            {
                self.pools.insert(name.clone(), Slot::new(spec, &self.lvm));
            }
        }
    }

    /// Returns the replica stores of the open pools.
    fn stores(&self) -> BTreeMap<String, ReplicaStore> {
        let open = |(name, slot): (&String, &Slot)| {
            let report = slot.last.as_ref()?.as_ref().ok()?;
            (!slot.removing).then(|| (name.clone(), report.store.clone()))
        };
        self.pools.iter().filter_map(open).collect()
    }

    /// Advances the snapshot rebuilds, the imports and the backup jobs. Returns whether the status has changed.
    fn advance_transfers(&mut self) -> bool {
        let stores = self.stores();
        // The rebuilder searches all snapshot replicas, which is needless if none is to be rebuilt.
        let rebuilds_changed = if self.active_snapshots().any(|(_, copy)| copy.rebuild.is_some()) {
            self.rebuilds.reconcile(&self.desired, &stores)
        } else {
            self.rebuilds.reconcile(&Desired::default(), &stores)
        };
        let imported = self
            .active_replicas()
            .filter(|(_, replica)| replica.import.is_some());
        let imported = imported.map(|(key, replica)| (*key, replica.clone())).collect();
        let imports_changed = self.imports.reconcile(&imported, &stores);
        let server = self.server.as_ref();
        let fills_changed = server.is_some_and(|server| self.backups.fills.reconcile(&self.desired, server));
        let changed = self.backups.reconcile(&self.desired, &stores)
            || rebuilds_changed
            || imports_changed
            || fills_changed;
        if changed {
            // Run the pool jobs to detect the rebuilt snapshot replicas and to create the replicas that awaited data.
            self.start_all();
        }
        changed
    }

    /// Advances the verification and repair of snapshot replicas. Returns whether the status has changed.
    fn advance_snapshot_checks(&mut self) -> bool {
        let Some(server) = &self.server else {
            return false;
        };
        let (stores, mut checks) = (self.stores(), std::mem::take(&mut self.checks));
        checks.reconcile(server.peers(), self.active_snapshots(), &stores);
        self.checks = checks;
        let changed: Vec<_> = stores
            .values()
            .flat_map(ReplicaStore::take_changed_findings)
            .collect();
        self.activity.unreported.extend(&changed);
        !changed.is_empty()
    }

    /// Replaces the list of backup jobs. They start at the next poll.
    pub fn set_backup_jobs(&mut self, jobs: &proto::BackupJobs) {
        self.backups.set(jobs);
    }

    /// Returns the status of the backup jobs.
    pub fn backup_jobs(&self) -> Vec<proto::BackupJobStatus> {
        self.backups.status()
    }

    /// Whether a replica must not be created yet, because its source is not open or its import has not arrived.
    fn awaits_download(&self, key: Key, replica: &DesiredReplica) -> bool {
        replica.awaits_data
            && !self.inventory.was_created(key.0, key.1)
            && self.backups.fills.source_of(key).is_none()
            && self.imports.outcome(key) != Some(&Ok(()))
    }

    fn start_all(&mut self) {
        let names: Vec<_> = self.pools.keys().cloned().collect();
        for name in names {
            self.start(&name);
        }
    }

    /// Schedules the removal of orphans. The request is ignored unless this node has the desired state on
    /// which it is based, or a newer one.
    pub fn remove_orphans(&mut self, request: proto::RemoveOrphans) {
        let is_current =
            request.timeline == self.desired.timeline && request.revision <= self.desired.revision;
        let Some(slot) = self.pools.get_mut(&request.pool).filter(|_| is_current) else {
            tracing::warn!(
                pool = request.pool,
                "ignoring a request to remove orphans: it does not match this node's desired state"
            );
            return;
        };
        slot.remove = request.names;
        self.start(&request.pool);
    }

    /// Processes the result of a pool job.
    pub fn handle_job_result(&mut self, done: JobResult) -> Result<(), InventoryError> {
        let Some(slot) = self.pools.get_mut(&done.pool).filter(|slot| slot.id == done.slot) else {
            return Ok(());
        };
        let awaits_closing = done.worker.awaits_closing();
        slot.worker = Some(done.worker);
        let rerun = std::mem::take(&mut slot.rerun);
        let report = match done.outcome {
            // A command failed or timed out. The next job continues the release.
            Outcome::Released(Err(ReleaseError {
                reason: error,
                occupied,
            })) => {
                let desired_spec = self.desired.pools.get(&done.pool);
                let revision = self.desired.pool_revisions.get(&done.pool).copied().unwrap_or(0);
                if occupied && desired_spec.is_some_and(|spec| self.inventory.matches_request(spec, revision))
                {
                    // The pool was requested again, so keep it with all its contents.
                    let written = self.inventory.update_revision(&done.pool, revision);
                    self.restart_pool(&done.pool);
                    return written;
                }
                slot.revision = done.revision;
                let failure = Err(error.clone());
                if slot.last.replace(failure.clone()) != Some(failure) {
                    tracing::warn!(pool = %done.pool, reason = %error, "cannot release the pool yet");
                }
                if rerun {
                    self.start(&done.pool);
                }
                return Ok(());
            }
            Outcome::Released(Ok(())) if slot.removing => {
                self.pools.remove(&done.pool);
                let written = self
                    .inventory
                    .change([InventoryChange::PoolRemoved(done.pool.clone())]);
                // A new pool with the same name may be waiting.
                self.restart_pool(&done.pool);
                return written;
            }
            // The pool was added to the desired state again while the job ran.
            Outcome::Released(Ok(())) => {
                self.start(&done.pool);
                return Ok(());
            }
            Outcome::Reconciled(report, search) => {
                // Only a job that began before the catalogue was restored lists orphans, and its search is outdated.
                let outdated =
                    self.desired.recovering && report.as_ref().is_ok_and(|one| one.orphans.is_some());
                slot.search = search.filter(|_| !outdated);
                report
            }
        };
        if let Err(error) = &report
            && slot.last.as_ref().and_then(|last| last.as_ref().err()) != Some(error)
        {
            tracing::warn!(pool = %done.pool, reason = %error, "the pool is unusable");
        }
        if let Ok(report) = &report {
            slot.store = Some(report.store.clone());
        }
        let spec = slot.spec.clone();
        slot.revision = done.revision;
        let (scope, clock) = done.scope;
        slot.checked = clock;
        let pool_changed = slot.record_result(report.clone(), &scope, &self.desired);
        if pool_changed {
            self.activate_all();
        }
        if awaits_closing {
            self.close_replicas(&done.pool);
            self.serve();
        }
        let mut written = Ok(());
        if let Ok(report) = &report {
            if pool_changed {
                self.update_write_cache(report);
            }
            written = self.apply_pool_report(&done.pool, done.revision, &spec, report);
        }
        self.settle(&scope);
        self.activity.unreported.extend(&scope);
        let is_partial = || self.activity.volumes().any(|volume| !scope.contains(&volume));
        if rerun || (pool_changed && report.is_ok() && is_partial()) {
            self.start(&done.pool);
        }
        written
    }

    /// If a pool with this name is desired, discards its state and starts a job for it.
    fn restart_pool(&mut self, name: &str) {
        if let Some(spec) = self.desired.pools.get(name) {
            let mut slot = Slot::new(spec.clone(), &self.lvm);
            // The leader would count the errors again if they were missing from one report.
            slot.store = self.pools.remove(name).and_then(|old| old.store);
            self.pools.insert(name.to_owned(), slot);
            self.activate_all();
            self.start(name);
        }
    }

    fn apply_pool_report(
        &mut self,
        pool: &str,
        revision: u64,
        spec: &PoolSpec,
        report: &PoolReport,
    ) -> Result<(), InventoryError> {
        let found = PoolRecord {
            id: report.id,
            cache: report.cache_state.clone(),
            ..PoolRecord::from_spec(spec, revision)
        };
        let mut changes = vec![InventoryChange::Pool(pool.to_owned(), found)];
        self.abandoned.retain(|key| self.reports.contains_key(key));
        for (key, result) in &report.replicas {
            let Some(wanted) = self.desired.replicas.get(key) else {
                continue;
            };
            match (wanted.action, result) {
                (ReplicaAction::Delete, Ok(work)) if work.deleted => {
                    tracing::info!(volume = %key.0, replica = %key.1, pool, "replica deleted");
                    self.deleted.insert(*key);
                    changes.push(InventoryChange::Deleted(key.0, key.1));
                }
                (ReplicaAction::Serve | ReplicaAction::Create { .. }, Ok(work))
                    if !work.deleted
                        && !self.abandoned.contains(key)
                        && !self.awaits_download(*key, wanted) =>
                {
                    let spec = self.spec(*key, wanted, report);
                    self.specs.insert(*key, spec);
                    self.update_terms(key.0);
                }
                _ => {}
            }
        }
        // Record the pool before updating the replica server, so that replicas are created only in recorded
        // pools.
        let written = self.inventory.change(changes);
        if written.is_ok() {
            self.serve();
        }
        written
    }

    /// Starts the periodic pool checks that are due.
    pub fn tick(&mut self) {
        self.settle(&BTreeSet::new());
        let now = Instant::now();
        let due: Vec<_> = self
            .pools
            .iter()
            .filter(|(_, slot)| slot.is_due(now))
            .map(|(name, _)| name.clone())
            .collect();
        for name in due {
            self.start(&name);
        }
    }

    /// Whether every pool has been scanned for replicas that are not in the desired state.
    pub fn is_searched(&self) -> bool {
        let is_complete = |slot: &Slot| slot.search.is_some() && matches!(slot.last, Some(Ok(_)));
        self.pools.values().all(|slot| slot.removing || is_complete(slot))
    }
}

#[cfg(test)]
mod tests;
