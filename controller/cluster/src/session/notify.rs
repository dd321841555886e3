//! Notifies sessions when the desired state of their node changes in the catalogue.

use std::sync::Arc;

use stor_catalogue::load;

use crate::cluster::{Cluster, ClusterError};
use crate::observed::HEARTBEAT;

/// Notifies sessions of every change to the desired state of their nodes, until the Raft node stops. Entries
/// that are applied together cause one read.
pub async fn watch_desired_state(cluster: Arc<Cluster>) {
    let mut applied = cluster.raft.applied();
    let mut last_index = 0;
    loop {
        let applied_index = *applied.borrow_and_update();
        match changed_since(&cluster, last_index).await {
            Ok(changed) => {
                cluster.sessions.touch(&changed);
                last_index = changed
                    .iter()
                    .map(|(_, index)| *index)
                    .max()
                    .unwrap_or(last_index)
                    .max(last_index);
            }
            Err(error) => {
                tracing::error!(error = %error, applied = applied_index, "cannot read desired state changes");
                tokio::time::sleep(HEARTBEAT).await;
                continue;
            }
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}

async fn changed_since(cluster: &Cluster, last_index: u64) -> Result<Vec<(String, u64)>, ClusterError> {
    let mut view = cluster.local_read_view().await?;
    Ok(load::desired_since(view.rows(), last_index).await?)
}
