//! Notifies sessions when the desired state of their node changes in the catalogue.

use std::sync::Arc;

use stor_catalogue::load;

use crate::cluster::{Cluster, Trouble};
use crate::observed::HEARTBEAT;

/// Tells sessions of every change of what their nodes should hold, until the Raft node ends. Many entries
/// applied together are one look.
pub async fn follow_desired(cluster: Arc<Cluster>) {
    let mut applied = cluster.raft.applied();
    let mut seen = 0;
    loop {
        let now_at = *applied.borrow_and_update();
        match touched_since(&cluster, seen).await {
            Ok(touched) => {
                cluster.sessions.touch(&touched);
                seen = touched
                    .iter()
                    .map(|(_, index)| *index)
                    .max()
                    .unwrap_or(seen)
                    .max(seen);
            }
            Err(error) => {
                tracing::error!(error = %error, applied = now_at, "reading what changed for satellites failed");
                tokio::time::sleep(HEARTBEAT).await;
                continue;
            }
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}

async fn touched_since(cluster: &Cluster, seen: u64) -> Result<Vec<(String, u64)>, Trouble> {
    let mut look = cluster.look_local().await?;
    Ok(load::desired_since(look.rows(), seen).await?)
}
