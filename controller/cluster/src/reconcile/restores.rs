//! Retry of restores whose pool filled up or failed after the placement.
//!
//! A pool's report is up to five seconds old, so a placement cannot rule this out.

use std::collections::BTreeSet;

use stor_catalogue::Action;
use stor_catalogue::replica::{PendingReplica, ReplicaPhase};
use stor_catalogue::snapshot::{self, RetryRestore};
use stor_catalogue::volume::{self, Volume};
use stor_decisions::observed::Observations;
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::SnapshotId;

use crate::cluster::{ClusterError, ReadView};
use crate::operations::{OperationError, snapshots::restore};

/// Returns new placements for stuck restores. `moving` holds the replicas that are being created or deleted.
pub(super) async fn retry(
    view: &mut ReadView,
    moving: &[PendingReplica],
) -> Result<Vec<Action>, ClusterError> {
    let has_failed = |one: &&PendingReplica| {
        let report = view.observations.replica(&one.node, one.volume, one.replica);
        one.phase == ReplicaPhase::Creating
            && report.is_some_and(|report| report.state() == ReplicaState::Failed)
    };
    let ids: BTreeSet<String> = moving
        .iter()
        .filter(has_failed)
        .map(|one| one.volume.to_string())
        .collect();
    let mut actions = Vec::new();
    if ids.is_empty() {
        return Ok(actions);
    }
    for volume in volume::volumes(view.rows(), &Vec::from_iter(ids)).await? {
        if !volume.is_unused() || !waits_for_unusable_pool(&volume, &view.observations) {
            continue;
        }
        let source = snapshot::source_of(view.rows(), volume.row.volume).await?;
        let Some(source) = source.and_then(|id| id.parse().ok()) else {
            continue;
        };
        let Some(source) = snapshot::snapshot(view.rows(), SnapshotId(source)).await? else {
            continue;
        };
        match restore::draft_retry(view, &source, &volume).await {
            Ok(restore) => actions.push(Action::RetryRestore(RetryRestore {
                restore,
                expect: volume.row.revision,
            })),
            Err(OperationError::Cluster(cluster_error)) => return Err(cluster_error),
            // The volume keeps waiting for its pool, and its status reports that.
            Err(error) => {
                tracing::debug!(volume = volume.name, %error, "no other placement is possible for a stuck restore");
            }
        }
    }
    Ok(actions)
}

/// Whether a new replica waits for a pool that reports an error. A placement never chooses such a pool, so
/// retries cannot loop.
fn waits_for_unusable_pool(volume: &Volume, observed: &Observations) -> bool {
    volume.row.in_sync().any(|id| {
        let location = volume.row.replicas.get(&id).zip(volume.locations.get(&id));
        let waiting =
            location.filter(|(_, replica_location)| replica_location.phase == ReplicaPhase::Creating);
        let pool = waiting.and_then(|(member, replica_location)| {
            observed.node(&member.node)?.pools.get(&replica_location.pool)
        });
        pool.is_some_and(|pool| !pool.error.is_empty())
    })
}
