//! The leader's index of all volumes, which finds the few that may need attention without loading any.
//!
//! It keeps the outline of each volume by node, and follows the catalogue's log of changes. A volume is *quiet*
//! if it is [`Steady`] in the catalogue and its nodes report what is expected. All others are *notable*.
//!
//! A node's report is compared again only if it or the node's volumes have changed.
//!
//! Guarantee: for a quiet volume and its snapshots, `status` finds the state `Healthy`, no health check, no work
//! and no pending operation. A new check on a steady volume therefore needs a condition here, or in the query
//! of the outlines. A notable volume may turn out to be healthy.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::Hash;

use sqlx::SqliteConnection;
use stor_catalogue::recovery::is_newer_view;
use stor_catalogue::volume::outline::{Outline, Steady};
use stor_decisions::observed::failures::has_failed;
use stor_decisions::observed::{NodeReport, Observations, SharedMap};
use stor_decisions::wait_clock::OVERDUE_AFTER;
use stor_proto::satellite::{ChecksumMode, EngineState, EngineStatus, ReplicaState, ReplicaStatus};
use stor_replication::ids::{ConfigSeq, Epoch, Milestone, ReplicaId, View, VolumeId};

/// The outlines of all volumes at one position of the log of changes.
#[derive(Debug, Default)]
pub(crate) struct VolumeIndex {
    position: u64,
    steady: HashMap<VolumeId, Steady>,
    /// The other volumes, and whether each exists.
    unsteady: BTreeMap<VolumeId, bool>,
    nodes: BTreeMap<String, Expected>,
    /// The last comparison of each online node's report with `nodes`.
    compared: BTreeMap<String, Compared>,
}

/// What a node should report about the steady volumes.
#[derive(Debug, Default, PartialEq, Eq)]
struct Expected {
    replicas: BTreeMap<(VolumeId, ReplicaId), (View, Milestone, ChecksumMode)>,
    engines: BTreeMap<VolumeId, Epoch>,
}

#[derive(Debug, Default)]
struct Compared {
    replicas: Deviations<(VolumeId, ReplicaId), ReplicaStatus>,
    engines: Deviations<VolumeId, EngineStatus>,
}

/// One version of a part of a report, and the volumes that deviate in it.
type Deviations<K, V> = Option<(SharedMap<K, V>, Vec<VolumeId>)>;

#[cfg(test)]
impl PartialEq for VolumeIndex {
    fn eq(&self, other: &Self) -> bool {
        (self.position, &self.steady, &self.unsteady, &self.nodes)
            == (other.position, &other.steady, &other.unsteady, &other.nodes)
    }
}

impl VolumeIndex {
    /// Builds the index. `conn` must be in a transaction.
    pub(crate) async fn load(conn: &mut SqliteConnection) -> sqlx::Result<Self> {
        let mut index = Self {
            position: stor_catalogue::volume::changes::position(conn).await?,
            ..Self::default()
        };
        for outline in stor_catalogue::volume::outline::all(conn).await? {
            index.insert(outline);
        }
        Ok(index)
    }

    /// Applies the changes since the last call. `conn` must be in a transaction. Cancel-safe.
    pub(crate) async fn update(&mut self, conn: &mut SqliteConnection) -> sqlx::Result<()> {
        let Some((changed, position)) = stor_catalogue::volume::changes::since(conn, self.position).await?
        else {
            *self = Self::load(conn).await?;
            return Ok(());
        };
        let outlines = stor_catalogue::volume::outline::of(conn, &changed).await?;
        for volume in changed {
            self.remove(volume);
        }
        for outline in outlines {
            self.insert(outline);
        }
        self.position = position;
        Ok(())
    }

    fn insert(&mut self, outline: Outline) {
        let volume = outline.volume;
        let Some(steady) = outline.steady else {
            self.unsteady.insert(volume, outline.exists);
            return;
        };
        let mode = if steady.checksums {
            ChecksumMode::On
        } else {
            ChecksumMode::Off
        };
        for (replica, node) in &steady.replicas {
            self.compared.remove(node);
            let expected = self.nodes.entry(node.clone()).or_default();
            expected
                .replicas
                .insert((volume, *replica), (steady.view, steady.milestone, mode));
        }
        if let Some(owner) = &steady.owner {
            self.compared.remove(owner);
            let expected = self.nodes.entry(owner.clone()).or_default();
            expected.engines.insert(volume, steady.view.epoch);
        }
        self.steady.insert(volume, steady);
    }

    fn remove(&mut self, volume: VolumeId) {
        self.unsteady.remove(&volume);
        let Some(steady) = self.steady.remove(&volume) else {
            return;
        };
        for node in steady.replicas.iter().map(|(_, node)| node).chain(&steady.owner) {
            self.compared.remove(node);
            let Some(expected) = self.nodes.get_mut(node) else {
                continue;
            };
            expected.engines.remove(&volume);
            for (replica, _) in &steady.replicas {
                expected.replicas.remove(&(volume, *replica));
            }
            if *expected == Expected::default() {
                self.nodes.remove(node);
            }
        }
    }

    /// The number of volumes.
    pub(crate) fn count(&self) -> u64 {
        (self.steady.len() + self.unsteady.values().filter(|exists| **exists).count()) as u64
    }

    /// The volumes that are not steady, and the deleted ones that still have snapshots.
    pub(crate) fn unsteady(&self) -> impl Iterator<Item = VolumeId> {
        self.unsteady.keys().copied()
    }

    /// The notable volumes, without those whose only fault is an offline node or a failed pool. No other volume
    /// has a pending operation. The result also has the IDs of the unknown volumes that nodes report.
    pub(crate) fn deviating(&mut self, observed: &Observations) -> BTreeSet<VolumeId> {
        let mut found: BTreeSet<VolumeId> = self.unsteady().collect();
        let nothing = Expected::default();
        self.compared.retain(|node, _| observed.node(node).is_some());
        for (node, report) in observed.nodes().filter(|(node, _)| observed.node(node).is_some()) {
            let expected = self.nodes.get(node).unwrap_or(&nothing);
            let Compared { replicas, engines } = self.compared.entry(node.to_owned()).or_default();
            found.extend(cached(replicas, &report.replicas, || {
                expected.deviating_replicas(report)
            }));
            found.extend(cached(engines, &report.engines, || {
                expected.deviating_engines(report)
            }));
        }
        found
    }

    /// The notable volumes, and the IDs of the unknown volumes that nodes report.
    pub(crate) fn notable(&mut self, observed: &Observations) -> BTreeSet<VolumeId> {
        let mut found = self.deviating(observed);
        for (node, expected) in &self.nodes {
            let has_failed_pool = observed
                .node(node)
                .is_some_and(|report| report.pools.values().any(has_failed));
            if has_failed_pool || !observed.online(node) {
                found.extend(expected.replicas.keys().map(|(volume, _)| volume));
            }
            // An attachment decides whether a tenant's offline node is reported.
            if !observed.online(node) {
                found.extend(expected.engines.keys());
            }
        }
        found
    }
}

/// Returns the deviations in `part`. Calls `find` unless `last` is for the same version of it.
fn cached<'a, K: Copy + Ord + Hash, V: Clone>(
    last: &'a mut Deviations<K, V>,
    part: &SharedMap<K, V>,
    find: impl FnOnce() -> Vec<VolumeId>,
) -> &'a [VolumeId] {
    last.take_if(|(version, _)| !version.is_same(part));
    &last.get_or_insert_with(|| (part.clone(), find())).1
}

impl Expected {
    /// The volumes with a replica that is not reported as expected. An unreported replica counts as in sync.
    fn deviating_replicas(&self, report: &NodeReport) -> Vec<VolumeId> {
        let replicas = report.replicas.iter().filter(|(key, status)| {
            let expected = self.replicas.get(key);
            !expected.is_some_and(|(view, milestone, mode)| {
                is_current(status, *view, *milestone) && status.checksums.unwrap_or_default().mode() == *mode
            })
        });
        replicas.map(|((volume, _), _)| *volume).collect()
    }

    /// The volumes whose engine is not reported as serving without a fault.
    fn deviating_engines(&self, report: &NodeReport) -> Vec<VolumeId> {
        let engines = self.engines.iter().filter(|(volume, epoch)| {
            !report
                .engines
                .get(volume)
                .is_some_and(|status| is_serving(status, **epoch))
        });
        engines.map(|(volume, _)| *volume).collect()
    }
}

fn is_current(status: &ReplicaStatus, view: View, milestone: Milestone) -> bool {
    let stored = View {
        epoch: Epoch(status.stored_epoch),
        config: ConfigSeq(status.stored_config),
    };
    status.state() == ReplicaState::Ready
        && status.fills_from.is_empty()
        && !is_newer_view(stored, view)
        && !Milestone(status.milestone).is_older_than(milestone)
}

fn is_serving(status: &EngineStatus, epoch: Epoch) -> bool {
    status.epoch == epoch.0
        && status.state() == EngineState::Serving
        && !status.unresponsive
        && u64::from(status.io_wait_seconds) < OVERDUE_AFTER.as_secs()
        && status.faults.is_empty()
        && status.lost_offsets.is_empty()
        && status.disputed_offset.is_none()
}
