//! The start of pool jobs: which volumes a job covers, and what it does for each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stor_replication::ids::VolumeId;
use stor_satellite_storage::pool::OpenContext;
use stor_satellite_storage::pool::backing::replica_keys;
use stor_satellite_storage::pool::snapshots::{SnapshotAction, SnapshotReplicaKey, SnapshotTask};
use stor_satellite_storage::pool_worker::{Search, Task, Work};
use tokio::time::Instant;

use super::{JobResult, Key, Outcome, Storage};
use crate::desired::by_volume::snapshot_keys;
use crate::desired::{DesiredReplica, ReplicaAction};

impl Storage {
    /// Starts a job for the pool. If one is already running, schedules another to follow it.
    pub(super) fn start(&mut self, name: &str) {
        let Some(scope) = self.next_scope(name) else {
            return;
        };
        let task = Task {
            work: self.work(name, &scope),
            snapshot_replicas: self.snapshot_work(name, &scope),
            // The list of a catalogue in recovery may be incomplete.
            wanted: (!self.desired.recovering).then(|| Arc::clone(&self.expected)),
            remove: Vec::new(),
            rescan: false,
            test_disk: self.has_failed_replica(name),
            extension: self.desired.pool_extensions.get(name).cloned(),
        };
        let opener = OpenContext {
            node: self.node.clone(),
            cluster: self.desired.cluster.clone(),
            known_id: None,
            is_established: false,
            cache: None,
            pools: self.desired.pools.keys().cloned().collect(),
        };
        let Some(slot) = self.pools.get_mut(name) else {
            return;
        };
        let Some(mut worker) = slot.worker.take() else {
            return;
        };
        let task = Task {
            remove: std::mem::take(&mut slot.remove),
            rescan: std::mem::take(&mut slot.rescan),
            ..task
        };
        slot.job_started = Instant::now();
        slot.rerun = false;
        let known = self.inventory.pool(name, &slot.spec.path);
        let established = self
            .desired
            .established_pools
            .get(name)
            .filter(|_| !slot.removing);
        // The catalogue's ID is for a node that has lost its state. A restored catalogue may predate a replacement.
        let listed_id = established
            .copied()
            .flatten()
            .filter(|_| !self.desired.recovering);
        let opener = OpenContext {
            known_id: known
                .map(|known| known.id)
                .filter(|id| !id.is_nil())
                .or(listed_id),
            is_established: established.is_some(),
            cache: known.and_then(|known| known.cache.clone()),
            ..opener
        };
        let (pool, removing, id) = (name.to_owned(), slot.removing, slot.id);
        // Prefer the inventory record, which also lists the disks of a pool that was adopted without naming
        // them.
        let recorded = known
            .filter(|_| removing)
            .and_then(|known| known.removal_spec(name));
        let spec = recorded.unwrap_or_else(|| slot.spec.clone());
        let (boot, done) = (self.boot.clone(), self.done.clone());
        let revision = self.desired.pool_revisions.get(name).copied().unwrap_or(0);
        if !removing && let Err(error) = self.inventory.record_creation(&spec, revision) {
            tracing::warn!(pool, %error, "cannot record the pool in the inventory; creating it anyway");
        }
        let (known, scope) = (Arc::clone(&self.expected), (scope, self.activity.clock));
        tokio::task::spawn_blocking(move || {
            let outcome = if removing {
                Outcome::Released(worker.release(&spec, &opener))
            } else {
                let result = worker.reconcile(&spec, &boot, &opener, &task).map(Box::new);
                let search = match result.as_ref().map(|report| report.orphans.as_deref()) {
                    // An unknown replica would be among the orphans.
                    Ok(Some([])) => Some(Search::default()),
                    Ok(Some(_)) => worker.search_among_orphans(&known.replicas),
                    _ => worker.search(&known),
                };
                Outcome::Reconciled(result, search)
            };
            // The receiver is dropped only when the agent shuts down.
            drop(done.blocking_send(JobResult {
                pool,
                slot: id,
                revision,
                scope,
                worker,
                outcome,
            }));
        });
    }

    /// Returns the volumes for the pool's next job. If one is running, schedules another and returns `None`.
    fn next_scope(&mut self, name: &str) -> Option<BTreeSet<VolumeId>> {
        let slot = self.pools.get_mut(name)?;
        if slot.worker.is_none() {
            slot.rerun = true;
            return None;
        }
        Some(
            self.activity
                .volumes()
                .chain(slot.next_sweep(&self.desired))
                .collect(),
        )
    }

    pub(super) fn work(&self, pool: &str, scope: &BTreeSet<VolumeId>) -> BTreeMap<Key, Work> {
        scope
            .iter()
            .flat_map(|volume| self.desired.replicas.range(replica_keys(*volume)))
            .filter(|(_, replica)| replica.pool == pool)
            .filter_map(|(key, replica)| match replica.action {
                ReplicaAction::Create { .. }
                    if self.awaited_source(replica).is_some() || self.awaits_download(*key, replica) =>
                {
                    None
                }
                ReplicaAction::Create { .. } if !self.inventory.was_created(key.0, key.1) => {
                    Some((*key, Work::Create))
                }
                ReplicaAction::Serve | ReplicaAction::Create { .. } => Some((*key, Work::Prepare)),
                ReplicaAction::Delete if self.imports.is_using(*key) => None,
                // Wait until the replica server has closed the files.
                ReplicaAction::Delete
                    if self.reports.contains_key(key)
                        || self.specs.contains_key(key)
                        || self.deleted.contains(key) =>
                {
                    None
                }
                ReplicaAction::Delete => Some((*key, Work::Delete)),
            })
            .collect()
    }

    /// The snapshot replica that a new replica is restored from, and its size, while it is still being fetched.
    pub(super) fn awaited_source(&self, replica: &DesiredReplica) -> Option<(SnapshotReplicaKey, u64)> {
        let source = replica.source?;
        let key = (source.volume, source.snapshot, source.replica);
        Some((
            key,
            self.desired.snapshot_replicas.get(&key)?.rebuild.as_ref()?.size,
        ))
    }

    /// Returns the work for the snapshot replicas in a pool. A snapshot replica that the server may still
    /// write to is neither deleted nor reported as missing. This uses a fresh server report instead of the
    /// cached one.
    fn snapshot_work(
        &self,
        pool: &str,
        scope: &BTreeSet<VolumeId>,
    ) -> BTreeMap<SnapshotReplicaKey, SnapshotTask> {
        let is_being_created = |key: &SnapshotReplicaKey| {
            self.server
                .as_ref()
                .is_some_and(|server| server.may_write_snapshot(*key))
        };
        scope
            .iter()
            .flat_map(|volume| self.desired.snapshot_replicas.range(snapshot_keys(*volume)))
            .filter(|(_, copy)| copy.pool == pool)
            .filter(|(key, copy)| {
                copy.action != SnapshotAction::Delete
                    || !(is_being_created(key)
                        || self.rebuilds.is_running(key)
                        || self.checks.is_running(key))
            })
            .map(|(key, copy)| {
                let action = match copy.action {
                    SnapshotAction::Keep if is_being_created(key) => SnapshotAction::Create,
                    action => action,
                };
                (
                    *key,
                    SnapshotTask {
                        action,
                        size: copy.size,
                    },
                )
            })
            .collect()
    }
}
