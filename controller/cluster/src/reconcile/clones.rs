//! Volumes made of what another one holds: when the snapshot made for one is ready, the volume is made of it; when that
//! needs it no more, it goes. What can't be made is undone, and the reason stays to be seen for a while.

use std::collections::BTreeMap;
use std::time::Instant;

use stor_catalogue::command::CloneWish;
use stor_catalogue::snapshot::{self, Snapshot, SnapshotPhase, Which};
use stor_catalogue::{Action, Refused};
use stor_replication::ids::SnapshotId;

use crate::cluster::{Cluster, Trouble};
use crate::operations::{OperationError, restore};
use crate::policy::Timeouts;

/// What the leader remembers between passes: since when it knows of those that failed. A new leader waits anew.
#[derive(Debug, Default)]
pub(super) struct Clones {
    failed: BTreeMap<SnapshotId, Instant>,
}

impl Clones {
    /// Whether a failed clone has been shown long enough. The first call for a clone starts its retention time.
    fn is_expired(&mut self, id: SnapshotId, timeouts: Timeouts, now: Instant) -> bool {
        let since = *self.failed.entry(id).or_insert(now);
        now.duration_since(since) >= timeouts.failed_clone_retention
    }

    /// Goes on with each as far as it can.
    pub(super) async fn tend(&mut self, cluster: &Cluster) -> Result<(), Trouble> {
        let mut look = cluster.look_local().await?;
        let all = snapshot::snapshots(look.rows(), Which::Clones).await?;
        drop(look);
        self.failed.retain(|id, _| all.iter().any(|one| one.id == *id));
        for one in all {
            match (&one.clone, one.phase) {
                (Some(wish), SnapshotPhase::Ready) if !one.clone_made => make(cluster, &one, wish).await?,
                // Refused while a replica is still being made of it.
                (_, SnapshotPhase::Ready) => remove(cluster, &one).await?,
                _ => {
                    if self.is_expired(one.id, cluster.policy.timeouts, Instant::now()) {
                        remove(cluster, &one).await?;
                    }
                }
            }
        }
        Ok(())
    }
}

async fn make(cluster: &Cluster, one: &Snapshot, wish: &CloneWish) -> Result<(), Trouble> {
    let mut look = cluster.look_local().await?;
    let drafted = restore::draft_clone(&mut look, one, wish).await;
    let more_may_come = look.end().awaits();
    let why = match drafted {
        Err(OperationError::Cluster(trouble)) => return Err(trouble),
        // The next pass asks again, with more nodes.
        Err(_) if more_may_come => return Ok(()),
        Err(error) => error.to_string(),
        Ok(restore) => match cluster.propose(Action::RestoreSnapshot(restore)).await? {
            // Placed with what was true a moment ago: the next pass does it again.
            Ok(_) | Err(Refused::PlacementStale { .. }) => return Ok(()),
            Err(refused) => refused.to_string(),
        },
    };
    let snapshot = one.id;
    told(one, cluster.propose(Action::FailClone { snapshot, why }).await?);
    Ok(())
}

async fn remove(cluster: &Cluster, one: &Snapshot) -> Result<(), Trouble> {
    let action = Action::DeleteSnapshot {
        snapshot: one.id,
        expect: None,
    };
    told(one, cluster.propose(action).await?);
    Ok(())
}

fn told(one: &Snapshot, reply: Result<stor_catalogue::Outcome, Refused>) {
    if let Err(refused) = reply {
        tracing::debug!(snapshot = %one.id, %refused, "a clone is gone on with later");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_failed_clone_is_shown_for_a_minute() {
        let (mut clones, start) = (Clones::default(), Instant::now());
        let id = SnapshotId(uuid::Uuid::from_u128(1));
        let expired = [0, 59, 60]
            .map(|seconds| clones.is_expired(id, Timeouts::default(), start + Duration::from_secs(seconds)));
        assert_eq!(expired, [false, false, true]);
    }
}
