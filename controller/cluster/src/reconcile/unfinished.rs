//! The next steps of unfinished operations: for replicas that were created or deleted, nodes that connected or
//! disconnected, engines on lost nodes, snapshots, drains, and detached volumes that need a resync.
//!
//! These decisions are one task because they depend on each other and must see the same rows. A pass reads only
//! the rows with an unfinished operation, which partial indexes find, so its cost does not depend on the number
//! of volumes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use stor_catalogue::node::{self, EvacuationMode, Node};
use stor_catalogue::snapshot::Snapshot;
use stor_catalogue::volume::{self, Volume, VolumeFilter, unfinished};
use stor_catalogue::{Action, ca, pool, replica, snapshot};
use stor_decisions::observed::Observations;
use stor_decisions::placement::evacuation;
use stor_decisions::policy::Timeouts;
use stor_replication::ids::VolumeId;

use super::offline_resync::OfflineResync;
use super::snapshots::{Rebuilds, SnapshotGroups};
use super::{
    MAX_PROPOSALS_PER_PASS, Pass, Task, Trigger, checksums, drain_and_rebuild, failures, multi_attach,
    node_reports, pending_changes, plan_evacuation, recovery, restores, scans, snapshots, waits,
};
use crate::cluster::{Cluster, ClusterError, ReadView, ids};

/// The task that advances unfinished operations.
pub(super) struct Operations {
    resync: OfflineResync,
    groups: SnapshotGroups,
    rebuilds: Rebuilds,
}

impl Operations {
    pub(super) fn new(timeouts: Timeouts) -> Self {
        Self {
            resync: OfflineResync::new(timeouts),
            groups: SnapshotGroups::default(),
            rebuilds: Rebuilds::default(),
        }
    }
}

impl Task for Operations {
    fn name(&self) -> &'static str {
        "operations"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Change
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(actions(
            cluster,
            cluster.grace_period_over(),
            &mut self.resync,
            &mut self.groups,
            &mut self.rebuilds,
        ))
    }
}

/// Returns the commands for one pass.
async fn actions(
    cluster: &Cluster,
    settled: bool,
    resync: &mut OfflineResync,
    groups: &mut SnapshotGroups,
    rebuilds: &mut Rebuilds,
) -> Result<Vec<Action>, ClusterError> {
    let mut view = cluster.local_read_view().await?;
    let moving = replica::pending_replicas(view.rows()).await?;
    let unready = pool::pools_unready(view.rows()).await?;
    let nodes = node::nodes(view.rows()).await?;
    let unfinished = unfinished::unfinished(view.rows()).await?;
    let mut detaching = unfinished.detaching;
    let mut needing_engine = unfinished.needs_resync;
    let pending_snapshots = snapshot::snapshots(view.rows(), snapshot::SnapshotFilter::Pending).await?;
    let converting = checksums::conversions(unfinished.converting, &view.observations);
    resync.converting = converting.iter().map(|volume| volume.row.volume).collect();
    for volume in unfinished
        .snapshot_pending
        .into_iter()
        .chain(unfinished.scrubbing)
        .chain(converting)
        .chain(
            unfinished
                .restoring
                .into_iter()
                .filter(|volume| volume.row.owner.is_none()),
        )
    {
        if !needing_engine
            .iter()
            .any(|known| known.row.volume == volume.row.volume)
        {
            needing_engine.push(volume);
        }
    }
    let rolled_back = waits::rolled_back(&mut view).await?;
    resync.rolled_back = rolled_back.iter().map(|volume| volume.row.volume).collect();
    needing_engine.retain(|volume| !resync.rolled_back.contains(&volume.row.volume));
    needing_engine.extend(rolled_back);
    let snapshotted = pending_snapshots
        .iter()
        .filter(|one| one.phase != snapshot::SnapshotPhase::Ready);
    let snapshotted: BTreeSet<String> = snapshotted.map(|one| one.volume.to_string()).collect();
    let snapshotted = volume::volumes(view.rows(), &Vec::from_iter(snapshotted)).await?;
    let mut resyncing = unfinished.maintenance;
    // No decision may be based on a possibly stale row.
    detaching.retain(|volume| !volume.maybe_stale);
    resyncing.retain(|volume| !volume.maybe_stale);
    let observed = view.observations.clone();
    let mut actions = node_reports::replicas(&moving, &observed);
    actions.extend(node_reports::pools(&unready, &observed));
    actions.extend(restores::retry(&mut view, &moving).await?);
    actions.extend(node_reports::connections(&nodes, &observed, settled));
    let leader_uptime = cluster.time_as_leader();
    actions.extend(node_reports::lost_owners(&detaching, &observed, leader_uptime));
    actions.extend(multi_attach::decide(
        &unfinished.secondary_pending,
        &observed,
        leader_uptime,
    ));
    let evacuated = evacuation::nodes(&nodes, &observed, cluster.policy, settled, jiff::Timestamp::now());
    let lost = evacuated
        .iter()
        .filter(|evacuated| evacuated.lost)
        .map(|evacuated| evacuated.node.clone());
    resync.lost_nodes = lost.collect();
    actions.extend(groups.decide(&pending_snapshots, &snapshotted, &observed, Instant::now()));
    // The volume scan would start a volume's next rebuild only after 1 to 10 s.
    let held = held_moves(&mut view, &unfinished.replaced).await?;
    let due = ids(&rebuilds.ended(&pending_snapshots) | &held);
    if !due.is_empty() {
        let next = scans::snapshot_replicas(&mut view, &due).await?.into_iter();
        actions.extend(next.filter(|action| matches!(action, Action::RebuildSnapshotReplica(_))));
    }
    let missing = possibly_lost(&mut view, &pending_snapshots).await?;
    actions.extend(snapshots::lost(&missing, &observed, leader_uptime));
    let snapshotting = snapshots::pending_volumes(&pending_snapshots);
    // Growth would fail the snapshot that precedes a restore.
    let mut growing = unfinished.growing;
    growing.retain(|volume| volume.restore.is_none() || !snapshotting.contains(&volume.row.volume));
    resync.set_snapshotting(snapshotting);
    actions.extend(resync.decide(
        &needing_engine,
        &resyncing,
        &observed,
        leader_uptime,
        Instant::now(),
    ));
    actions.extend(pending_changes::pending_removals(
        &unfinished.removal_pending,
        &observed,
    ));
    let mut replaced = unfinished.replaced;
    replaced.retain(|volume| !held.contains(&volume.row.volume));
    actions.extend(pending_changes::replaced(
        &replaced,
        &resync.lost_nodes,
        &observed,
    ));
    actions.extend(abandoned_deletions(&mut view, &nodes, &moving, &pending_snapshots).await?);
    actions.extend(pending_changes::growing(&growing, &observed));
    actions.extend(pending_changes::deferred_deletions(
        &unfinished.ready_for_deletion,
    ));
    let conditions = pool::conditions(view.rows()).await?;
    actions.extend(drain_and_rebuild::record_failures(&conditions, &observed));
    let failures = failures(cluster, &mut view).await?;
    actions.extend(drain_and_rebuild::actions(
        plan_evacuation(&mut view, &evacuated, &failures).await?,
    ));
    actions.truncate(MAX_PROPOSALS_PER_PASS);
    actions.extend(recovery_actions(cluster, &mut view, &nodes, &observed).await?);
    Ok(actions)
}

/// Returns the volumes whose move waits for the rebuild of their newest snapshot.
async fn held_moves(view: &mut ReadView, replaced: &[Volume]) -> Result<BTreeSet<VolumeId>, ClusterError> {
    let mut held = BTreeSet::new();
    for volume in replaced
        .iter()
        .filter(|one| one.row.replicas.len() == 2 && !one.maybe_stale)
    {
        let all =
            snapshot::snapshots(view.rows(), snapshot::SnapshotFilter::Volume(volume.row.volume)).await?;
        let newest = all
            .iter()
            .rfind(|one| one.phase == snapshot::SnapshotPhase::Ready && one.clone.is_none());
        if newest.is_some_and(|newest| snapshots::move_awaits_rebuild(volume, newest, &view.observations)) {
            held.insert(volume.row.volume);
        }
    }
    Ok(held)
}

/// Returns the snapshots that may have lost a replica: the pending ones, and those that a node reports as missing.
async fn possibly_lost(view: &mut ReadView, pending: &[Snapshot]) -> Result<Vec<Snapshot>, ClusterError> {
    let missing = view.observations.missing_snapshot_replicas();
    let mut all = snapshot::snapshots(view.rows(), snapshot::SnapshotFilter::Listed(&missing)).await?;
    all.extend(pending.iter().filter(|one| !missing.contains(&one.id)).cloned());
    if !all.is_empty() {
        // A stale row may not know the other snapshot replicas, and the loss of the last known one fails the snapshot.
        let stale = volume::volumes_matching(view.rows(), VolumeFilter::MaybeStale).await?;
        let stale: BTreeSet<_> = stale.iter().map(|volume| volume.row.volume).collect();
        all.retain(|one| !stale.contains(&one.volume));
    }
    Ok(all)
}

/// Returns the commands for the deletions that wait for a node that was declared lost.
async fn abandoned_deletions(
    view: &mut ReadView,
    nodes: &[Node],
    moving: &[replica::PendingReplica],
    pending_snapshots: &[Snapshot],
) -> Result<Vec<Action>, ClusterError> {
    let is_lost =
        |node: &&Node| node.evacuation == Some(EvacuationMode::Lost) && !view.observations.online(&node.name);
    let lost: BTreeSet<_> = nodes
        .iter()
        .filter(is_lost)
        .map(|node| node.name.as_str())
        .collect();
    let waiting = moving.iter().filter(|one| lost.contains(&*one.node));
    let ids: Vec<_> = waiting.map(|one| one.volume.to_string()).collect();
    let mut volumes = volume::volumes(view.rows(), &ids).await?;
    volumes.retain(|volume| !volume.maybe_stale);
    let mut actions = snapshots::abandoned_deletions(pending_snapshots, &lost);
    actions.extend(pending_changes::abandoned_deletions(&volumes, &lost));
    Ok(actions)
}

/// Returns the commands for the recovery after a catalogue restore. Does nothing outside a recovery, because
/// it scans all reports of all nodes.
async fn recovery_actions(
    cluster: &Cluster,
    view: &mut ReadView,
    nodes: &[Node],
    observed: &Observations,
) -> Result<Vec<Action>, ClusterError> {
    if !stor_catalogue::recovery::must_retain(view.rows()).await? {
        return Ok(Vec::new());
    }
    let Some(timeline) = stor_catalogue::recovery::timeline(view.rows()).await? else {
        return Ok(Vec::new());
    };
    let maybe_stale = volume::volumes_matching(view.rows(), VolumeFilter::MaybeStale).await?;
    let known = volume::volume_ids(view.rows()).await?;
    if timeline.in_recovery {
        let revoked = ca::known_revocations(view.rows()).await?;
        // Recover revocations first: nodes stop reporting them when the recovery is complete.
        if let Some(action) = recovery::revoked(&revoked, observed) {
            return Ok(vec![action]);
        }
        if stor_catalogue::revocation::held_before(view.rows())
            .await?
            .is_some()
        {
            let issuing = cluster.credentials.authority().certificate_pem();
            let digest = ca::trust_bundle(view.rows(), &issuing).await?.digest();
            if recovery::knows_revocations(nodes, observed, &digest) {
                return Ok(vec![Action::ResumeAccess]);
            }
        }
    }
    Ok(recovery::decide(&maybe_stale, &known, nodes, &timeline, observed))
}
