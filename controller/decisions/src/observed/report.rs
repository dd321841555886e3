//! The indexed status of one node, built from a whole status and updated by deltas.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::take;
use std::sync::Arc;
use std::time::Instant;

use stor_catalogue::pool::Pool;
use stor_pki::RevokedKeys;
use stor_proto::delta::Counters as _;
use stor_proto::satellite::{
    BackupJobStatus, DeviceUse, Disk, EngineStatus, LeftPool, Mount, PoolStatus, ReplicaStatus,
    SnapshotReplicaState, SnapshotReplicaStatus, StateDirectory, Status, StatusDelta, StatusKey,
};
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use uuid::Uuid;

use super::software::{self, EngineBuilds, SatelliteSoftware};
use super::{SharedMap, engine_counters};

/// The last report of one node.
#[derive(Clone, Debug)]
pub struct NodeReport {
    /// Arrival time, on this machine's monotonic clock.
    pub at: Instant,
    /// Arrival time, in human-readable form.
    pub time: String,
    /// The software of the satellite.
    pub software: Arc<SatelliteSoftware>,
    /// Whether the node reaches the leader only through a follower.
    pub is_relayed: bool,
    /// Pools by name.
    pub pools: BTreeMap<String, PoolStatus>,
    /// Deleted pools whose storage the node cannot release.
    pub unreleased_pools: Vec<LeftPool>,
    /// Replica status by volume and replica id.
    pub replicas: SharedMap<(VolumeId, ReplicaId), ReplicaStatus>,
    /// Engine status by volume.
    pub engines: SharedMap<VolumeId, EngineStatus>,
    /// The number of engines of each build.
    pub engine_builds: EngineBuilds,
    /// The volumes whose device is open on this node as a secondary.
    pub open_secondaries: Arc<BTreeSet<VolumeId>>,
    /// Snapshot replica status by snapshot and replica id.
    pub copies: SharedMap<(SnapshotId, ReplicaId), SnapshotReplicaStatus>,
    /// Backup job status by job ID.
    pub backup_jobs: HashMap<Uuid, BackupJobStatus>,
    /// Snapshots for which the node should hold a snapshot replica but cannot find it.
    pub missing: BTreeSet<SnapshotId>,
    /// Snapshot replicas with unrepaired damage.
    pub damaged_copies: Arc<BTreeSet<(SnapshotId, ReplicaId)>>,
    /// Replicas that recovered from damaged metadata when they were opened.
    pub repaired: Vec<(VolumeId, ReplicaId)>,
    /// Replicas whose files are missing or permanently unusable.
    pub unrecoverable: Arc<BTreeSet<(VolumeId, ReplicaId)>>,
    /// Pools in which the node has made a repair.
    pub repaired_pools: Vec<String>,
    /// Space in the node's state directory.
    pub state_directory: Option<StateDirectory>,
    /// Block devices.
    pub disks: Vec<Disk>,
    /// File systems that could hold pools.
    pub mounts: Vec<Mount>,
    /// Whether the node's ublk driver is at or near its device limit.
    pub ublk_exhausted: bool,
    /// Timeline of the desired state that the node applies.
    pub timeline: String,
    /// Whether the node has scanned all its pools for replicas that are not in its desired state.
    pub pools_scanned: bool,
    /// Digest of the node's trust state, for comparison with the cluster's trust bundle.
    pub trust_digest: String,
    /// Revoked keys known to the node. Reported only while a restored catalogue may lack some revocations.
    pub revoked: RevokedKeys,
    /// The part of the status that belongs to no volume, without its counters.
    pub node_state: Arc<Status>,
}

fn set_member<T: Clone + Ord>(set: &mut Arc<BTreeSet<T>>, item: T, is_member: bool) {
    // The previous report shares the set, so a write copies it.
    if set.contains(&item) == is_member {
        return;
    }
    if is_member {
        Arc::make_mut(set).insert(item);
    } else {
        Arc::make_mut(set).remove(&item);
    }
}

impl NodeReport {
    /// Indexes a report. Entries without a valid volume id are dropped, because they cannot belong to Stor.
    pub fn new(mut status: Status, at: Instant, time: String) -> Self {
        let replicas = take(&mut status.replicas);
        let (engines, snapshots) = (take(&mut status.engines), take(&mut status.snapshots));
        let mut report = Self::without_volumes(status, at, time);
        report.update_replicas(replicas, &[]);
        report.update_engines(engines, &[]);
        report.update_snapshots(snapshots, &[]);
        report
    }

    /// The report that results from a delta. It shares all unchanged entries with this one.
    #[must_use]
    pub fn after(&self, delta: StatusDelta, at: Instant, time: String) -> Self {
        let mut report = match delta.node {
            Some(node) => Self {
                software: Arc::clone(&self.software),
                is_relayed: self.is_relayed,
                engine_builds: self.engine_builds.clone(),
                open_secondaries: Arc::clone(&self.open_secondaries),
                replicas: self.replicas.clone(),
                engines: self.engines.clone(),
                copies: self.copies.clone(),
                missing: self.missing.clone(),
                damaged_copies: Arc::clone(&self.damaged_copies),
                repaired: self.repaired.clone(),
                unrecoverable: Arc::clone(&self.unrecoverable),
                ..Self::without_volumes(node, at, time)
            },
            None => Self {
                at,
                time,
                ..self.clone()
            },
        };
        report.update_replicas(delta.replicas, &delta.removed_replicas);
        report.update_engines(delta.engines, &delta.removed_engines);
        report.update_snapshots(delta.snapshots, &delta.removed_snapshots);
        report
    }

    fn without_volumes(status: Status, at: Instant, time: String) -> Self {
        let mut node_state = Status {
            desired_revision: 0,
            ..status.clone()
        };
        node_state.clear_counters();
        let repaired_pools = status.pools.iter().filter(|pool| !pool.repaired.is_empty());
        let repaired_pools = repaired_pools.map(|pool| pool.name.clone()).collect();
        let pools = status.pools.into_iter().map(|pool| (pool.name.clone(), pool));
        let jobs = status.backup_jobs.into_iter();
        Self {
            at,
            time,
            software: Arc::default(),
            is_relayed: false,
            engine_builds: EngineBuilds::default(),
            open_secondaries: Arc::default(),
            pools: pools.collect(),
            unreleased_pools: status.left_pools,
            replicas: SharedMap::default(),
            engines: SharedMap::default(),
            copies: SharedMap::default(),
            backup_jobs: jobs.filter_map(|job| Some((job.id.parse().ok()?, job))).collect(),
            missing: BTreeSet::new(),
            damaged_copies: Arc::default(),
            repaired: Vec::new(),
            unrecoverable: Arc::default(),
            repaired_pools,
            state_directory: status.state_directory,
            disks: status.disks,
            mounts: status.mounts,
            ublk_exhausted: status.ublk_exhausted,
            timeline: status.timeline,
            pools_scanned: status.searched,
            trust_digest: status.trust_digest,
            revoked: RevokedKeys::from_bytes(&status.revoked),
            node_state: Arc::new(node_state),
        }
    }

    fn update_replicas(&mut self, changed: Vec<ReplicaStatus>, removed: &[StatusKey]) {
        let key = |id: &str, replica| Some((VolumeId(id.parse().ok()?), ReplicaId(replica)));
        let is_repaired = |replica: &ReplicaStatus| !replica.repaired.is_empty();
        let mut repairs_changed = changed.iter().any(is_repaired);
        for key in removed.iter().filter_map(|one| key(&one.volume_id, one.replica)) {
            set_member(&mut self.unrecoverable, key, false);
            repairs_changed |= self.replicas.remove(&key).as_deref().is_some_and(is_repaired);
        }
        for replica in changed {
            if let Some(key) = key(&replica.volume_id, replica.replica) {
                set_member(&mut self.unrecoverable, key, replica.unrecoverable);
                repairs_changed |= self
                    .replicas
                    .insert(key, replica)
                    .as_deref()
                    .is_some_and(is_repaired);
            }
        }
        if repairs_changed {
            let repaired = self.replicas.iter().filter(|(_, replica)| is_repaired(replica));
            self.repaired = repaired.map(|(key, _)| *key).collect();
            self.repaired.sort_unstable();
        }
    }

    fn update_engines(&mut self, changed: Vec<EngineStatus>, removed: &[StatusKey]) {
        for id in removed.iter().filter_map(|one| one.volume_id.parse().ok()) {
            self.engine_builds
                .remove(self.engines.remove(&VolumeId(id)).as_deref());
            set_member(&mut self.open_secondaries, VolumeId(id), false);
        }
        for mut engine in changed {
            if let Ok(id) = engine.volume_id.parse() {
                engine.version = software::identifier(&engine.version);
                engine.build = software::identifier(&engine.build);
                self.engine_builds.add(&engine);
                let is_open = engine.attachment != 0 && engine.device_use() == DeviceUse::Open;
                set_member(&mut self.open_secondaries, VolumeId(id), is_open);
                let earlier = self
                    .engines
                    .insert(VolumeId(id), engine_counters::validated(engine));
                self.engine_builds.remove(earlier.as_deref());
            }
        }
    }

    fn update_snapshots(&mut self, changed: Vec<SnapshotReplicaStatus>, removed: &[StatusKey]) {
        let key = |id: &str, replica| Some((SnapshotId(id.parse().ok()?), ReplicaId(replica)));
        let is_missing = |copy: &SnapshotReplicaStatus| copy.state() == SnapshotReplicaState::Missing;
        let mut missing_changed = changed.iter().any(is_missing);
        for key in removed
            .iter()
            .filter_map(|one| key(&one.snapshot_id, one.replica))
        {
            set_member(&mut self.damaged_copies, key, false);
            missing_changed |= self.copies.remove(&key).as_deref().is_some_and(is_missing);
        }
        for copy in changed {
            if let Some(key) = key(&copy.snapshot_id, copy.replica) {
                #[expect(clippy::disallowed_fields, reason = "it is recorded for the verdicts")]
                set_member(&mut self.damaged_copies, key, copy.damaged_sectors > 0);
                missing_changed |= self.copies.insert(key, copy).as_deref().is_some_and(is_missing);
            }
        }
        if missing_changed {
            let missing = self.copies.iter().filter(|(_, copy)| is_missing(copy));
            self.missing = missing.map(|(key, _)| key.0).collect();
        }
    }

    /// The node's report for a pool. Until the pool has been ready once, a report for another revision is
    /// ignored: it may describe a pool of the same name that was just deleted.
    pub fn pool(&self, row: &Pool) -> Option<&PoolStatus> {
        let report = self.pools.get(&row.spec.name)?;
        (row.ready || report.revision == row.revision).then_some(report)
    }
}
