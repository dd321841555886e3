//! Reconciliation of clones. When the temporary snapshot of a clone is ready, the new volume is created from
//! it. The snapshot is deleted once the volume no longer needs it. A clone that fails is undone, and its
//! failure reason stays visible for a while.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use stor_catalogue::snapshot::{
    self, CloneSpec, DeleteSnapshot, FailClone, Snapshot, SnapshotFilter, SnapshotPhase,
};
use stor_catalogue::{Action, Rejected};
use stor_decisions::policy::Timeouts;
use stor_replication::ids::SnapshotId;

use super::{Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError};
use crate::operations::{OperationError, snapshots::restore};

/// State kept between passes: when this leader first saw each failed clone. A new leader restarts the
/// retention time.
#[derive(Debug, Default)]
pub(super) struct Clones {
    failed: BTreeMap<SnapshotId, Instant>,
}

impl Task for Clones {
    fn name(&self) -> &'static str {
        "clones"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Change
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(async {
            // The next step of a clone depends on the reply to the previous one, so it proposes them itself.
            self.reconcile(cluster).await?;
            Ok(Vec::new())
        })
    }
}

impl Clones {
    /// Whether a failed clone has been shown long enough. The first call for a clone starts its retention time.
    fn is_expired(&mut self, id: SnapshotId, timeouts: Timeouts, now: Instant) -> bool {
        let since = *self.failed.entry(id).or_insert(now);
        now.duration_since(since) >= timeouts.failed_clone_retention
    }

    /// Advances each clone as far as possible.
    async fn reconcile(&mut self, cluster: &Cluster) -> Result<(), ClusterError> {
        let mut view = cluster.local_read_view().await?;
        let all = snapshot::snapshots(view.rows(), SnapshotFilter::Clones).await?;
        drop(view);
        self.failed
            .retain(|id, _| all.iter().any(|source| source.id == *id));
        for source in all {
            match (&source.clone, source.phase) {
                (Some(spec), SnapshotPhase::Ready) if !source.clone_created => {
                    create_volume(cluster, &source, spec).await?;
                }
                // The deletion is rejected while a replica is still being created from the snapshot.
                (_, SnapshotPhase::Ready) => remove(cluster, &source).await?,
                _ => {
                    if self.is_expired(source.id, cluster.policy.timeouts, Instant::now()) {
                        remove(cluster, &source).await?;
                    }
                }
            }
        }
        Ok(())
    }
}

async fn create_volume(cluster: &Cluster, source: &Snapshot, spec: &CloneSpec) -> Result<(), ClusterError> {
    let mut view = cluster.local_read_view().await?;
    let drafted = restore::draft_clone(&mut view, source, spec).await;
    let awaits_nodes = view.end().awaits_nodes();
    let reason = match drafted {
        Err(OperationError::Cluster(cluster_error)) => return Err(cluster_error),
        // The next pass retries, when more nodes may have connected.
        Err(_) if awaits_nodes => return Ok(()),
        Err(error) => error.to_string(),
        Ok(restore) => match cluster.propose(Action::RestoreSnapshot(restore)).await? {
            // If the placement was stale, the next pass retries.
            Ok(_) | Err(Rejected::PlacementStale { .. }) => return Ok(()),
            Err(refused) => refused.to_string(),
        },
    };
    let snapshot = source.id;
    log_rejection(
        source,
        cluster
            .propose(Action::FailClone(FailClone { snapshot, reason }))
            .await?,
    );
    Ok(())
}

async fn remove(cluster: &Cluster, source: &Snapshot) -> Result<(), ClusterError> {
    let action = Action::DeleteSnapshot(DeleteSnapshot {
        snapshot: source.id,
        expect: None,
    });
    log_rejection(source, cluster.propose(action).await?);
    Ok(())
}

fn log_rejection(source: &Snapshot, reply: Result<stor_catalogue::Outcome, Rejected>) {
    if let Err(refused) = reply {
        tracing::debug!(snapshot = %source.id, %refused, "clone step was rejected and will be retried");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn failed_clone_is_retained_for_one_minute() {
        let (mut clones, start) = (Clones::default(), Instant::now());
        let id = SnapshotId(uuid::Uuid::from_u128(1));
        let expired = [0, 59, 60]
            .map(|seconds| clones.is_expired(id, Timeouts::default(), start + Duration::from_secs(seconds)));
        assert_eq!(expired, [false, false, true]);
    }
}
