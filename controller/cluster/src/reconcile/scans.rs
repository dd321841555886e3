//! The periodic scan of all volumes for overdue operations, damage, slow replicas and misplaced snapshot replicas. It
//! loads only the volumes that the volume index selects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use stor_catalogue::Action;
use stor_catalogue::snapshot::{self, DropSnapshotReplica, SnapshotFilter};
use stor_catalogue::volume::{self, Volume};
use stor_decisions::placement::slow_replicas::SlowReplicas;
use stor_decisions::policy::Policy;
use stor_decisions::status;
use stor_decisions::wait_clock::WaitClock;

use super::{MAX_PROPOSALS_PER_PASS, Pass, Task, Trigger, checksums, rebalance, snapshots};
use crate::cluster::{Cluster, ClusterError, ReadView, ids};

/// The task that scans the volumes.
#[derive(Default)]
pub(super) struct VolumeScan {
    clock: WaitClock,
    recorder: checksums::Recorder,
    slow: SlowReplicas,
}

impl Task for VolumeScan {
    fn name(&self) -> &'static str {
        "volume-scan"
    }

    fn trigger(&self) -> Trigger {
        Trigger::PacedScan
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(scan(cluster, &mut self.clock, &mut self.recorder, &mut self.slow))
    }
}

/// Publishes the overdue operations with the observations, and returns the commands.
async fn scan(
    cluster: &Cluster,
    clock: &mut WaitClock,
    recorder: &mut checksums::Recorder,
    slow: &mut SlowReplicas,
) -> Result<Vec<Action>, ClusterError> {
    let (now, view) = (Instant::now(), cluster.local_read_view().await?);
    let selected = cluster.with_volume_index(view, |index, observed| {
        (ids(index.deviating(observed)), ids(index.unsteady()))
    });
    let (mut view, (deviating, unsteady)) = selected.await?;
    let rows = volume::volumes(view.rows(), &deviating).await?;
    let events = slow.observe(&rows, &view.observations, now);
    let mut overdue = status::scan_waits(clock, &rows, &view.observations, now);
    overdue.unreachable.extend(slow.nodes());
    cluster.observed.set_overdue(overdue);
    let observed = view.observations.clone();
    let mut actions = recorder
        .decide(view.rows(), &rows, &observed, cluster.policy.scrub_rate)
        .await?;
    actions.truncate(MAX_PROPOSALS_PER_PASS);
    actions.extend(snapshot_replicas(&mut view, &unsteady).await?);
    actions.extend(events);
    actions.extend(replace_slow(&mut view, slow, &rows, cluster.policy, now).await?);
    Ok(actions)
}

/// Returns the command that starts the next replacement of a slow replica.
async fn replace_slow(
    view: &mut ReadView,
    slow: &mut SlowReplicas,
    volumes: &[Volume],
    policy: Policy,
    now: Instant,
) -> Result<Option<Action>, ClusterError> {
    let due = slow.due(volumes, policy, now);
    if due.is_empty() {
        return Ok(None);
    }
    let (classes, nodes) = rebalance::classes_and_nodes(view).await?;
    Ok(slow.replace(&due, &classes, nodes, policy, now))
}

/// Returns the commands that rebuild missing snapshot replicas of these volumes and delete surplus ones.
pub(super) async fn snapshot_replicas(
    view: &mut ReadView,
    volumes: &[String],
) -> Result<Vec<Action>, ClusterError> {
    let uneven = snapshot::snapshots(view.rows(), SnapshotFilter::Misplaced(volumes)).await?;
    let affected: BTreeSet<_> = uneven.iter().map(|one| one.volume).collect();
    let volumes = volume::volumes(view.rows(), &ids(affected)).await?;
    let mut actions = Vec::new();
    for action in snapshots::reconcile_replicas(&uneven, &volumes, &view.observations) {
        // A restore may still need the snapshot replica.
        if let Action::DropSnapshotReplica(DropSnapshotReplica { snapshot, .. }) = &action
            && snapshot::count_dependents(view.rows(), *snapshot).await? > 0
        {
            continue;
        }
        actions.push(action);
    }
    actions.truncate(MAX_PROPOSALS_PER_PASS);
    Ok(actions)
}
