//! The guard before a copy of data is destroyed: fresh, positive evidence that another copy is usable.
//!
//! The catalogue and the nodes' reports say what was true some seconds ago. The guard therefore has the nodes look at
//! their storage now. A copy counts only if its node names it, so silence, a timeout and an incomplete answer all
//! keep the data.
//!
//! Non-goal: finding wrong bytes, which takes a scrub. What is already known counts, as a
//! [verdict](stor_decisions::verdict).
//! `docs/dev/control-plane.md` lists the guarded paths.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use stor_catalogue::snapshot::{Snapshot, SnapshotReplica};
use stor_catalogue::volume::Volume;
use stor_decisions::observed::Observations;
use stor_decisions::observed::failures::is_unusable;
use stor_decisions::verdict::snapshot::{Judged, judge};
use stor_decisions::verdict::{self, Defect, Objection, Verdict};
use stor_proto::satellite::{ProbeRequest, ProbeResponse};
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::volume_row::{ReplicaEntry, SyncState};
use tokio::sync::MutexGuard;

use crate::cluster::Cluster;

/// A node answers within 3 s even if a disk hangs, and a client tries the next controller after 10 s.
const PROBE_TIMEOUT: Duration = Duration::from_secs(6);
/// Interval at which a new leader checks whether a node has reported.
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A node, and the volume whose replicas and snapshot replicas it is asked about.
pub type Question = (String, VolumeId);

/// The questions about the in-sync replicas that remain without those in `removed`.
pub fn about_replicas(volume: &Volume, removed: &[ReplicaId]) -> Vec<Question> {
    let remaining = volume.row.in_sync().filter(|id| !removed.contains(id));
    let members = remaining.filter_map(|id| volume.row.replicas.get(&id));
    members
        .map(|member| (member.node.clone(), volume.row.volume))
        .collect()
}

/// The questions about all replicas of a snapshot.
pub fn about_snapshot(snapshot: &Snapshot) -> Vec<Question> {
    let copies = snapshot.replicas.values();
    copies.map(|copy| (copy.node.clone(), snapshot.volume)).collect()
}

/// What the nodes have just confirmed.
#[derive(Debug)]
pub struct Evidence {
    answers: BTreeMap<Question, ProbeResponse>,
    observed: Observations,
}

/// Gathers evidence, and waits for the caller's turn to remove something. The caller then reads the catalogue, checks
/// the removal and proposes it, and only then drops the turn. It must not hold a read view now. Cancel-safe.
pub async fn acquire(cluster: &Cluster, questions: Vec<Question>) -> (Evidence, MutexGuard<'_, ()>) {
    let mut evidence = Evidence::gather(cluster, questions).await;
    // Each earlier turn ends with the timeout of its proposals.
    let turn = cluster.removals.turn.lock().await;
    evidence.observed = cluster.observed.snapshot();
    (evidence, turn)
}

impl Evidence {
    /// Asks the nodes concurrently. Cancel-safe.
    pub(crate) async fn gather(cluster: &Cluster, questions: Vec<Question>) -> Self {
        let ask = |(node, volume): Question| async move {
            while cluster.observed.snapshot().last(&node).is_none() && !cluster.grace_period_over() {
                tokio::time::sleep(REPORT_POLL_INTERVAL).await;
            }
            cluster.observed.snapshot().node(&node)?;
            let probe = ProbeRequest {
                id: 0,
                volume_id: volume.to_string(),
            };
            let answer = cluster.sessions.request(&node, probe).await.ok()?;
            Some(((node, volume), answer))
        };
        let distinct = BTreeSet::from_iter(questions).into_iter();
        let answers =
            join_all(distinct.map(|question| tokio::time::timeout(PROBE_TIMEOUT, ask(question)))).await;
        Self {
            answers: answers.into_iter().flatten().flatten().collect(),
            observed: cluster.observed.snapshot(),
        }
    }

    /// Whether the node has answered any question.
    pub(crate) fn has_answer_from(&self, node: &str) -> bool {
        self.answers.keys().any(|(asked, _)| asked == node)
    }

    /// Whether the node has answered without confirming the replica.
    pub(crate) fn denies(&self, node: &str, volume: VolumeId, id: ReplicaId) -> bool {
        matches!(self.answers.get(&(node.to_owned(), volume)), Some(answer) if !answer.replicas.contains(&id.0))
    }

    /// Whether a replica can be read, in sync or not.
    pub(crate) fn is_readable(&self, volume: &Volume, id: ReplicaId) -> bool {
        let Some(member) = volume.row.replicas.get(&id) else {
            return false;
        };
        let answer = self.answers.get(&(member.node.clone(), volume.row.volume));
        answer.is_some_and(|answer| answer.replicas.contains(&id.0))
            && !is_unusable(volume, id, &self.observed)
    }

    /// The replicas that have every write, can be read, and are not about to be removed, each with its verdict.
    pub fn usable_replicas(&self, volume: &Volume) -> BTreeMap<ReplicaId, Verdict> {
        let usable = volume.row.replicas.iter().filter(|(id, member)| {
            member.state == SyncState::InSync && !member.pending_removal && self.is_readable(volume, **id)
        });
        let judged = usable.map(|(id, _)| (*id, verdict::of_replica(volume, *id, &self.observed)));
        judged
            .filter(|(_, verdict)| *verdict != Verdict::Damaged(Defect::RolledBack))
            .collect()
    }

    /// Checks that the volume keeps its data without the replicas in `removed`.
    pub(crate) fn check_removal(&self, volume: &Volume, removed: &[ReplicaId]) -> Result<(), Risk> {
        // Only replicas that were never in sync are exempt. A stale replica may hold the only remaining data.
        if removed
            .iter()
            .filter_map(|id| volume.row.replicas.get(id))
            .all(ReplicaEntry::is_new)
        {
            return Ok(());
        }
        let stays: Vec<_> = self
            .usable_replicas(volume)
            .into_keys()
            .filter(|id| !removed.contains(id))
            .collect();
        match verdict::objection(volume, &stays, removed, &self.observed) {
            Some(objection) => Err(Risk::NotGood(objection)),
            None if stays.is_empty() => Err(Risk::NoneUsable),
            None => Ok(()),
        }
    }

    /// The replicas of a snapshot that can be read.
    fn usable_copies<'a>(&'a self, snapshot: &'a Snapshot, volume: Option<&Volume>) -> Vec<Judged<'a>> {
        let (name, mut all) = (snapshot.id.to_string(), judge(snapshot, volume, &self.observed));
        all.retain(|one| {
            let answer = self.answers.get(&(one.copy.node.clone(), snapshot.volume));
            let mut found = answer.iter().flat_map(|answer| &answer.snapshots);
            one.is_online && found.any(|key| key.snapshot_id == name && key.replica == one.id.0)
        });
        all
    }

    /// Whether a snapshot of `volume` keeps its data with only the replicas for which `stays` holds.
    pub fn snapshot_survives(
        &self,
        snapshot: &Snapshot,
        volume: Option<&Volume>,
        stays: impl Fn(&SnapshotReplica) -> bool,
    ) -> bool {
        let mut staying = self.usable_copies(snapshot, volume);
        staying.retain(|one| stays(one.copy));
        let mut going = judge(snapshot, volume, &self.observed)
            .into_iter()
            .filter(|one| !stays(one.copy));
        !staying.is_empty() && going.all(|gone| staying.iter().any(|one| one.can_replace(&gone)))
    }

    /// Whether a snapshot can be read, and is as good as retention takes it to be.
    pub(crate) fn snapshot_is_whole(&self, snapshot: &Snapshot, volume: &Volume) -> bool {
        let loss = snapshot.loss();
        // A snapshot inherits only the damage that was recorded when it was taken.
        if loss.is_none() && verdict::lacks_sectors(volume, &self.observed) {
            return false;
        }
        self.usable_copies(snapshot, Some(volume))
            .iter()
            .any(|one| one.is_whole(loss.as_ref()))
    }
}

/// Why the removal of replicas could lose data.
#[derive(Debug)]
pub(crate) enum Risk {
    /// No node has confirmed a remaining replica.
    NoneUsable,
    /// A removed replica may have the only good copy of some sectors.
    NotGood(Objection),
}
