//! The end of imports and exports whose clients have stopped.

use std::sync::Arc;
use std::time::Duration;

use stor_catalogue::transfer::{self, EndTransfer};
use stor_catalogue::{Action, recovery};

use super::{Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError};

/// The task that checks the leases of imports and exports.
pub(super) struct TransferExpiry;

impl Task for TransferExpiry {
    fn name(&self) -> &'static str {
        "transfer-expiry"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(Duration::from_secs(1))
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(expire(cluster))
    }
}

/// Returns the commands that end the transfers whose leases have expired.
async fn expire(cluster: &Cluster) -> Result<Vec<Action>, ClusterError> {
    let mut view = cluster.local_read_view().await?;
    let all = transfer::transfers(view.rows()).await?;
    cluster.leases.retain(|id| all.iter().any(|one| one.id == id));
    // A restored catalogue may list an import that was completed long ago.
    let is_recovering = !all.is_empty() && recovery::must_retain(view.rows()).await?;
    let mut actions = Vec::new();
    for id in all.iter().map(|one| one.id) {
        if is_recovering {
            cluster.leases.renew(id);
        } else if cluster.leases.silence(id, cluster.time_as_leader())
            >= cluster.policy.timeouts.transfer_lease
        {
            // If the command is rejected, it is repeated after another lease.
            cluster.leases.renew(id);
            actions.push(Action::EndTransfer(EndTransfer { id, is_expired: true }));
        }
    }
    Ok(actions)
}
