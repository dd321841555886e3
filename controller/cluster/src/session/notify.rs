//! Notifies sessions when the desired state of their node changes in the catalogue.

use std::collections::BTreeMap;
use std::sync::Arc;

use sqlx::SqliteConnection;
use stor_catalogue::node;
use stor_catalogue::volume::changes;
use stor_decisions::observed::HEARTBEAT;

use crate::cluster::{Cluster, ClusterError, DesiredChanges};

/// A change that affects more nodes is urgent only for those that have a changed volume.
const MAX_URGENT_NODES: usize = 32;
/// Limit for the changed volumes of one read, times the affected nodes. Above it, their sessions load everything.
const MAX_NOTIFIED_VOLUMES: usize = 250_000;

/// Notifies sessions of every change to the desired state of their nodes, until the Raft node stops. Entries
/// that are applied together cause one read.
pub async fn watch_desired_state(cluster: Arc<Cluster>) {
    let mut applied = cluster.raft.applied();
    let mut cursor = Cursor::default();
    loop {
        let applied_index = *applied.borrow_and_update();
        if let Err(error) = notify(&cluster, &mut cursor).await {
            tracing::error!(error = %error, applied = applied_index, "cannot read desired state changes");
            tokio::time::sleep(HEARTBEAT).await;
        } else if applied.changed().await.is_err() {
            return;
        }
    }
}

async fn notify(cluster: &Cluster, cursor: &mut Cursor) -> Result<(), ClusterError> {
    let mut view = cluster.local_read_view().await?;
    let changes = cursor
        .advance(view.rows(), || cluster.sessions.count() > 0)
        .await?;
    cluster.sessions.notify(changes);
    Ok(())
}

/// The point up to which the catalogue's changes have been read.
#[derive(Debug, Default)]
pub(crate) struct Cursor {
    index: u64,
    /// The position in the log of changed volumes.
    position: u64,
}

impl Cursor {
    /// Returns the changes for each node. An error leaves the cursor unchanged.
    pub(crate) async fn advance(
        &mut self,
        conn: &mut SqliteConnection,
        has_sessions: impl FnOnce() -> bool,
    ) -> Result<BTreeMap<String, DesiredChanges>, sqlx::Error> {
        let touched = node::desired_since(conn, self.index).await?;
        let index = touched.iter().map(|(_, index)| *index).fold(self.index, u64::max);
        // The first query has fixed the transaction's state. A session that opens later loads a newer one.
        let has_sessions = has_sessions();
        let logged = if has_sessions {
            changes::since(conn, self.position).await?
        } else {
            None
        };
        let logged = logged.filter(|(ids, _)| ids.len() * touched.len() <= MAX_NOTIFIED_VOLUMES);
        let all = logged.is_none();
        let (ids, position): (Vec<_>, _) = match logged {
            Some((ids, position)) => (ids.iter().map(ToString::to_string).collect(), position),
            None => (Vec::new(), changes::position(conn).await?),
        };
        let mut nodes = BTreeMap::<String, DesiredChanges>::new();
        for (node, volume) in node::nodes_of_volumes(conn, &ids).await? {
            nodes.entry(node).or_default().volumes.insert(volume);
        }
        let is_targeted = touched.len() <= MAX_URGENT_NODES;
        for (node, revision) in touched.into_iter().filter(|_| has_sessions) {
            let changes = nodes.entry(node).or_default();
            (changes.revision, changes.all) = (revision, all);
            changes.is_urgent = is_targeted || !changes.volumes.is_empty();
            changes.others = ids
                .iter()
                .filter(|id| !changes.volumes.contains(*id))
                .cloned()
                .collect();
        }
        *self = Self { index, position };
        Ok(nodes)
    }
}
