//! Observed state: the heartbeats, free space and progress that satellites report. Only the leader keeps it,
//! in memory. A new leader receives it again within seconds.
//!
//! A node's newest report replaces all earlier ones, and wakes the reconciler if any state differs. Readers
//! take a cheap [`Observations`] snapshot and join it with catalogue rows. Reports are never written to the
//! catalogue directly.

mod changes;
pub mod duplicates;
mod engine_counters;
pub mod failures;
mod report;
mod shared_map;
mod software;
mod task_failures;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use stor_catalogue::recovery::is_newer_view;
use stor_host::lock;
use stor_host::release::TooOld;
use stor_proto::satellite::{
    BackupJobStatus, EngineState, EngineStatus, ReplicaStatus, SnapshotReplicaStatus, StateDirectory,
};
use stor_replication::ids::{ConfigSeq, Epoch, ReplicaId, SnapshotId, View, VolumeId};
use stor_replication::volume_row::VolumeRow;
use tokio::sync::watch;
use uuid::Uuid;

use self::duplicates::{Conflict, Duplicates};
pub use self::report::NodeReport;
pub use self::shared_map::SharedMap;
pub use self::software::{ControllerSoftware, SatelliteSoftware};
pub use self::task_failures::TaskFailures;
use crate::wait_clock::Overdue;

/// Why no replica moves to the node on which a volume is attached at an epoch.
pub type LocalityObstacles = BTreeMap<(VolumeId, Epoch), String>;

/// By volume, the node on which the leader last saw its target serve.
pub type LastGateways = BTreeMap<VolumeId, String>;

/// The nodes and controllers that are not connected because they are refused.
pub type Refusals = BTreeMap<stor_pki::Identity, stor_pki::Refusal>;

/// What the queued backup jobs wait for, as far as they have their turn among those of their volume.
pub type JobWaits = BTreeMap<Uuid, String>;

/// How often a satellite reports.
pub const HEARTBEAT: Duration = Duration::from_secs(1);
/// A node without a report for this long is offline: three heartbeats, plus a margin for a busy machine.
pub const OFFLINE_AFTER: Duration = Duration::from_secs(4);

/// An engine is considered lost when its node has sent no report for this long. This is much longer than
/// [`OFFLINE_AFTER`], because the agent may only be restarting while the engine keeps serving, and a lost
/// engine counts as an unclean shutdown. A user who cannot wait can force the detach.
pub const LOST_AFTER: Duration = Duration::from_secs(30);

/// An unregistered node keeps dialling. It is forgotten when it has not dialled for this long.
const UNREGISTERED_NODE_RETENTION: Duration = Duration::from_mins(1);
/// Maximum number of unregistered nodes to remember. A longer list would not help the operator.
const MAX_UNREGISTERED_NODES: usize = 64;

/// The last report of each node, shared with the snapshots until it changes.
type Reports = Arc<BTreeMap<String, Arc<NodeReport>>>;

/// The volumes whose detach from a node was withdrawn, each with a revision at which it was still requested.
type Withdrawals = BTreeMap<(VolumeId, String), u64>;

/// A snapshot of the latest reports of all nodes.
#[derive(Clone, Debug)]
pub struct Observations {
    nodes: Reports,
    now: Instant,
    presumed: BTreeSet<String>,
    unregistered: Vec<String>,
    conflicts: Vec<Conflict>,
    withdrawals: Arc<Withdrawals>,
    /// How long this leader has been receiving reports.
    leader_uptime: Duration,
    /// Overdue operations, as of the leader's last scan.
    pub overdue: Arc<Overdue>,
    /// The result of the leader's last pass for data locality.
    pub locality_obstacles: Arc<LocalityObstacles>,
    /// The result of the leader's last pass for targets.
    pub last_gateways: Arc<LastGateways>,
    /// The state directory of each controller that has responded.
    pub controller_directories: Arc<BTreeMap<String, StateDirectory>>,
    /// The software of each controller that has responded.
    pub controller_software: Arc<BTreeMap<String, ControllerSoftware>>,
    /// The nodes whose satellite was last refused for its release.
    pub refused: Arc<BTreeMap<String, TooOld>>,
    /// The result of the leader's last pass for refused peers.
    pub refusals: Arc<Refusals>,
    /// The result of the leader's last pass for backup jobs.
    pub job_waits: Arc<JobWaits>,
    /// The recent failures of each task of the leader.
    pub task_failures: Arc<BTreeMap<&'static str, TaskFailures>>,
}

impl Observations {
    /// Creates a snapshot from reports keyed by node name.
    pub fn new(nodes: BTreeMap<String, Arc<NodeReport>>, now: Instant) -> Self {
        Self::shared(Arc::new(nodes), now)
    }

    fn shared(nodes: Reports, now: Instant) -> Self {
        Self {
            nodes,
            now,
            presumed: BTreeSet::new(),
            unregistered: Vec::new(),
            conflicts: Vec::new(),
            withdrawals: Arc::default(),
            leader_uptime: Duration::MAX,
            overdue: Arc::default(),
            locality_obstacles: Arc::default(),
            last_gateways: Arc::default(),
            controller_directories: Arc::default(),
            controller_software: Arc::default(),
            refused: Arc::default(),
            refusals: Arc::default(),
            job_waits: Arc::default(),
            task_failures: Arc::default(),
        }
    }

    /// Sets how long this controller has been the leader.
    #[must_use]
    pub fn with_leader_uptime(mut self, leader_uptime: Duration) -> Self {
        self.leader_uptime = leader_uptime;
        self
    }

    /// Whether a node's state is unknown: it has not reported to this leader, and the leader was elected too
    /// recently to conclude that the node is down.
    pub fn is_unreported(&self, node: &str) -> bool {
        !self.nodes.contains_key(node) && self.leader_uptime < LOST_AFTER
    }

    /// Unregistered nodes that have dialled recently.
    pub fn unregistered(&self) -> &[String] {
        &self.unregistered
    }

    /// Nodes that more than one machine claims to be.
    pub fn conflicts(&self) -> &[Conflict] {
        &self.conflicts
    }

    /// How long the node has sent no report, as far as this leader knows.
    pub fn silence(&self, node: &str) -> Duration {
        self.last(node).map_or(self.leader_uptime, |report| {
            self.now.saturating_duration_since(report.at)
        })
    }

    /// Treats the given nodes as online if they have not reported yet. A new leader passes the nodes that the
    /// catalogue last recorded as online, while it waits for them to connect.
    #[must_use]
    pub fn presume_online(mut self, nodes: Vec<String>) -> Self {
        self.presumed = nodes
            .into_iter()
            .filter(|node| !self.nodes.contains_key(node))
            .collect();
        self
    }

    /// The last report of a node, however old.
    pub fn last(&self, node: &str) -> Option<&NodeReport> {
        self.nodes.get(node).map(Arc::as_ref)
    }

    /// What the online nodes report about a backup job, each with its name.
    pub fn backup_job(&self, id: Uuid) -> impl Iterator<Item = (&String, &BackupJobStatus)> {
        self.nodes
            .keys()
            .filter_map(move |node| Some((node, self.node(node)?.backup_jobs.get(&id)?)))
    }

    /// The report of a node that is online.
    pub fn node(&self, node: &str) -> Option<&NodeReport> {
        self.last(node)
            .filter(|report| self.now.saturating_duration_since(report.at) < OFFLINE_AFTER)
    }

    /// Whether the node has reported recently, or is presumed to be online.
    pub fn online(&self, node: &str) -> bool {
        self.node(node).is_some() || self.presumed.contains(node)
    }

    /// Whether a node has been silent for so long that its engines are considered lost. `leader_uptime` is
    /// how long this controller has been the leader.
    pub fn is_lost(&self, node: &str, leader_uptime: Duration) -> bool {
        let silent = self.last(node).map_or(leader_uptime, |report| {
            self.now.saturating_duration_since(report.at)
        });
        silent >= LOST_AFTER
    }

    /// Whether the node, in its last report, could not remove the volume's device because it is in use.
    pub fn is_detach_blocked(&self, node: &str, volume: VolumeId) -> bool {
        let engine = self.last(node).and_then(|report| report.engines.get(&volume));
        engine
            .is_some_and(|engine| engine.state() == EngineState::Stopping && !engine.system_error.is_empty())
    }

    /// Whether a withdrawn detach may still be on its way to the node, which would start to carry it out. From
    /// then on, the node itself reports the engine as stopping.
    pub fn is_detach_in_transit(&self, node: &str, volume: VolumeId) -> bool {
        let engine = self.last(node).and_then(|report| report.engines.get(&volume));
        let requested = self.withdrawals.get(&(volume, node.to_owned()));
        // A node that no longer wants the engine reports no revision.
        engine
            .zip(requested)
            .is_some_and(|(engine, requested)| (1..*requested).contains(&engine.desired_revision))
    }

    /// The report for a replica, if its node is online.
    pub fn replica(&self, node: &str, volume: VolumeId, replica: ReplicaId) -> Option<&ReplicaStatus> {
        self.node(node)?.replicas.get(&(volume, replica))
    }

    /// The report for a snapshot replica, if its node is online.
    pub fn snapshot_replica(
        &self,
        node: &str,
        snapshot: SnapshotId,
        replica: ReplicaId,
    ) -> Option<&SnapshotReplicaStatus> {
        self.node(node)?.copies.get(&(snapshot, replica))
    }

    /// Snapshots for which an online node reports a missing snapshot replica.
    pub fn missing_snapshot_replicas(&self) -> BTreeSet<SnapshotId> {
        let online = self.nodes.keys().filter_map(|node| self.node(node));
        online.flat_map(|report| report.missing.iter().copied()).collect()
    }

    /// Finds a node whose replica has stored a newer view than the row. This means that the catalogue has
    /// lost entries, for example in a restore from a backup, and its in-sync set may be wrong.
    pub fn ahead_of<'a>(&self, row: &'a VolumeRow) -> Option<(&'a str, View)> {
        row.replicas.iter().find_map(|(id, member)| {
            let report = self.replica(&member.node, row.volume, *id)?;
            let stored = View {
                epoch: Epoch(report.stored_epoch),
                config: ConfigSeq(report.stored_config),
            };
            is_newer_view(stored, row.view).then_some((member.node.as_str(), stored))
        })
    }

    /// The report for the engine of `epoch`, if its node is online.
    pub fn engine(&self, node: &str, volume: VolumeId, epoch: u64) -> Option<&EngineStatus> {
        self.node(node)?
            .engines
            .get(&volume)
            .filter(|engine| engine.epoch == epoch)
    }

    /// The report for the engine of the secondary attachment `number`, if its node is online.
    pub fn secondary(&self, node: &str, volume: VolumeId, number: u64) -> Option<&EngineStatus> {
        let engine = self.node(node)?.engines.get(&volume)?;
        (engine.attachment == number).then_some(engine)
    }

    /// Whether any node is presumed to be online but has not reported yet.
    pub fn awaits_nodes(&self) -> bool {
        !self.presumed.is_empty()
    }

    /// All nodes that have reported, with their last reports.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, &NodeReport)> {
        self.nodes
            .iter()
            .map(|(name, report)| (name.as_str(), report.as_ref()))
    }
}

/// The store for incoming node reports.
#[derive(Debug)]
pub struct Observed {
    nodes: Mutex<Reports>,
    unregistered: Mutex<BTreeMap<String, Instant>>,
    /// Machines that run with the identity of another machine.
    pub duplicates: Duplicates,
    changes: watch::Sender<u64>,
    withdrawals: watch::Sender<Arc<Withdrawals>>,
    overdue: watch::Sender<Arc<Overdue>>,
    locality_obstacles: watch::Sender<Arc<LocalityObstacles>>,
    last_gateways: watch::Sender<Arc<LastGateways>>,
    controller_directories: watch::Sender<Arc<BTreeMap<String, StateDirectory>>>,
    controller_software: watch::Sender<Arc<BTreeMap<String, ControllerSoftware>>>,
    refused: watch::Sender<Arc<BTreeMap<String, TooOld>>>,
    refusals: watch::Sender<Arc<Refusals>>,
    job_waits: watch::Sender<Arc<JobWaits>>,
    task_failures: watch::Sender<Arc<BTreeMap<&'static str, TaskFailures>>>,
}

impl Default for Observed {
    fn default() -> Self {
        Self {
            nodes: Mutex::default(),
            unregistered: Mutex::default(),
            duplicates: Duplicates::default(),
            changes: watch::Sender::new(0),
            withdrawals: watch::Sender::default(),
            overdue: watch::Sender::default(),
            locality_obstacles: watch::Sender::default(),
            last_gateways: watch::Sender::default(),
            controller_directories: watch::Sender::default(),
            controller_software: watch::Sender::default(),
            refused: watch::Sender::default(),
            refusals: watch::Sender::default(),
            job_waits: watch::Sender::default(),
            task_failures: watch::Sender::default(),
        }
    }
}

impl Observed {
    /// Stores a node's report, replacing the previous one, and announces any change of state.
    pub fn record(&self, node: &str, report: impl Into<Arc<NodeReport>>) {
        let report = report.into();
        let earlier = Arc::make_mut(&mut self.lock()).insert(node.to_owned(), Arc::clone(&report));
        if changes::state_differs(earlier.as_deref(), &report) {
            self.changes.send_modify(|n| *n = n.wrapping_add(1));
        }
    }

    /// Records that an unregistered node has dialled.
    pub fn record_unregistered(&self, node: &str) {
        let mut unregistered = lock(&self.unregistered);
        unregistered.retain(|_, last_dial| last_dial.elapsed() < UNREGISTERED_NODE_RETENTION);
        if unregistered.len() < MAX_UNREGISTERED_NODES || unregistered.contains_key(node) {
            unregistered.insert(node.to_owned(), Instant::now());
        }
    }

    /// Records that the detach which `row` requests from `node` is about to be withdrawn. A new leader need not
    /// know: its sessions start with the current desired state.
    pub fn record_withdrawal(&self, node: &str, row: &VolumeRow) {
        let observed = self.snapshot();
        let is_over = |(volume, node): &(VolumeId, String), revision: &u64| {
            observed.withdrawals.get(&(*volume, node.clone())) == Some(revision)
                && !observed.is_detach_in_transit(node, *volume)
        };
        self.withdrawals.send_modify(|all| {
            let all = Arc::make_mut(all);
            all.retain(|key, revision| !is_over(key, revision));
            all.insert((row.volume, node.to_owned()), row.revision);
        });
    }

    /// Discards all reports. Reports from an earlier leadership term are out of date.
    pub fn clear(&self) {
        *self.lock() = Reports::default();
        self.duplicates.clear();
        self.refused.send_replace(Arc::default());
        self.set_overdue(Overdue::default());
        self.set_locality_obstacles(LocalityObstacles::new());
        self.set_last_gateways(LastGateways::new());
    }

    /// Stores the result of a scan for overdue operations.
    pub fn set_overdue(&self, overdue: Overdue) {
        self.overdue.send_replace(Arc::new(overdue));
    }

    /// Stores the result of a pass for data locality.
    pub fn set_locality_obstacles(&self, obstacles: LocalityObstacles) {
        self.locality_obstacles.send_replace(Arc::new(obstacles));
    }

    /// Stores the result of a pass for targets.
    pub fn set_last_gateways(&self, gateways: LastGateways) {
        self.last_gateways.send_replace(Arc::new(gateways));
    }

    /// Stores the state directories that the controllers have reported.
    pub fn set_controller_directories(&self, directories: BTreeMap<String, StateDirectory>) {
        self.controller_directories.send_replace(Arc::new(directories));
    }

    /// Stores the software that the controllers have reported.
    pub fn set_controller_software(&self, software: BTreeMap<String, ControllerSoftware>) {
        self.controller_software.send_replace(Arc::new(software));
    }

    /// Records whether the satellite of a registered node was refused for its release.
    pub fn set_refusal(&self, node: &str, refusal: Option<TooOld>) {
        self.refused.send_modify(|all| {
            match refusal {
                Some(refusal) => Arc::make_mut(all).insert(node.to_owned(), refusal),
                None => Arc::make_mut(all).remove(node),
            };
        });
    }

    /// Stores the result of a pass for refused peers.
    pub fn set_refusals(&self, refusals: Refusals) {
        self.refusals.send_replace(Arc::new(refusals));
    }

    /// Stores the result of a pass for backup jobs.
    pub fn set_job_waits(&self, waits: JobWaits) {
        self.job_waits.send_replace(Arc::new(waits));
    }

    /// Stores the recent failures of a task of the leader.
    pub fn set_task_failures(&self, task: &'static str, failures: TaskFailures) {
        self.task_failures.send_modify(|all| {
            Arc::make_mut(all).insert(task, failures);
        });
    }

    /// Forgets a deleted node.
    pub fn forget(&self, node: &str) {
        Arc::make_mut(&mut self.lock()).remove(node);
        self.duplicates.forget(node);
        self.set_refusal(node, None);
    }

    /// Takes a snapshot of the current reports.
    pub fn snapshot(&self) -> Observations {
        let mut observations = Observations::shared(Arc::clone(&self.lock()), Instant::now());
        let unregistered = lock(&self.unregistered);
        observations.unregistered = unregistered
            .iter()
            .filter(|(node, last_dial)| {
                last_dial.elapsed() < UNREGISTERED_NODE_RETENTION && !observations.nodes.contains_key(*node)
            })
            .map(|(node, _)| node.clone())
            .collect();
        observations.conflicts = self.duplicates.conflicts(observations.now);
        observations.withdrawals = Arc::clone(&self.withdrawals.borrow());
        observations.overdue = Arc::clone(&self.overdue.borrow());
        observations.locality_obstacles = Arc::clone(&self.locality_obstacles.borrow());
        observations.last_gateways = Arc::clone(&self.last_gateways.borrow());
        observations.refused = Arc::clone(&self.refused.borrow());
        observations.refusals = Arc::clone(&self.refusals.borrow());
        observations.job_waits = Arc::clone(&self.job_waits.borrow());
        observations.controller_directories = Arc::clone(&self.controller_directories.borrow());
        observations.controller_software = Arc::clone(&self.controller_software.borrow());
        observations.task_failures = Arc::clone(&self.task_failures.borrow());
        observations
    }

    /// A counter that changes with every report that changes any state.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, Reports> {
        // A panic while the lock was held cannot have left the map inconsistent.
        lock(&self.nodes)
    }
}
