//! Restores that were placed in a pool that then filled up or failed are placed again.
//!
//! A pool's report is up to five seconds old, so a placement cannot rule this out.

use std::collections::BTreeSet;

use stor_catalogue::Action;
use stor_catalogue::feature_version::FAULT_RECOVERY;
use stor_catalogue::load::{self, Moving};
use stor_catalogue::row::{ReplicaPhase, Volume};
use stor_catalogue::snapshot;
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::SnapshotId;

use crate::cluster::{Look, Trouble};
use crate::observed::Observations;
use crate::operations::{OperationError, restore};

/// New placements for the restores that are stuck. `moving`: the replicas that are being created or deleted.
pub(super) async fn retry(look: &mut Look, moving: &[Moving]) -> Result<Vec<Action>, Trouble> {
    let has_failed = |one: &&Moving| {
        let report = look.seen.replica(&one.node, one.volume, one.replica);
        one.phase == ReplicaPhase::Creating
            && report.is_some_and(|report| report.state() == ReplicaState::Failed)
    };
    let ids: BTreeSet<String> = moving
        .iter()
        .filter(has_failed)
        .map(|one| one.volume.to_string())
        .collect();
    let mut actions = Vec::new();
    if ids.is_empty() || load::level(look.rows()).await? < FAULT_RECOVERY {
        return Ok(actions);
    }
    for volume in load::volumes(look.rows(), &Vec::from_iter(ids)).await? {
        if !volume.is_unused() || !waits_for_unusable_pool(&volume, &look.seen) {
            continue;
        }
        let source = snapshot::source_of(look.rows(), volume.row.volume).await?;
        let Some(source) = source.and_then(|id| id.parse().ok()) else {
            continue;
        };
        let Some(source) = snapshot::snapshot(look.rows(), SnapshotId(source)).await? else {
            continue;
        };
        match restore::draft_again(look, &source, &volume).await {
            Ok(restore) => actions.push(Action::RetryRestore {
                restore,
                expect: volume.row.revision,
            }),
            Err(OperationError::Cluster(trouble)) => return Err(trouble),
            // The volume keeps waiting for its pool, and its status says so.
            Err(error) => tracing::debug!(volume = volume.name, %error, "a restore has no other placement"),
        }
    }
    Ok(actions)
}

/// A placement never chooses a pool that reports an error, so a retry cannot repeat itself.
fn waits_for_unusable_pool(volume: &Volume, seen: &Observations) -> bool {
    volume.row.in_sync().any(|id| {
        let location = volume.row.replicas.get(&id).zip(volume.places.get(&id));
        let waiting = location.filter(|(_, place)| place.phase == ReplicaPhase::Creating);
        let pool = waiting.and_then(|(member, place)| seen.node(&member.node)?.pools.get(&place.pool));
        pool.is_some_and(|pool| !pool.error.is_empty())
    })
}
