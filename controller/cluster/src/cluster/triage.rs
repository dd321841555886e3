//! Access to the leader's [`VolumeIndex`], which the reconciler and the API share.

use stor_decisions::observed::Observations;
use stor_replication::ids::VolumeId;
use tokio::sync::Mutex;

use super::{Cluster, ClusterError, ReadView};
use crate::volume_index::VolumeIndex;

/// The index and the term in which it was loaded. In a later term, a Raft snapshot may have replaced the log of
/// changes that it follows.
pub(super) type SharedIndex = Mutex<Option<(u64, VolumeIndex)>>;

/// A read view with the volumes in it that may need attention.
#[derive(Debug)]
pub struct Triage {
    /// The view.
    pub view: ReadView,
    /// The IDs of these volumes. Some may have no row. All other volumes and their snapshots are healthy.
    pub notable: Vec<String>,
    /// The number of all volumes.
    pub volumes: u64,
}

impl Cluster {
    /// Finds the volumes that may need attention, in a view that is at least as new as `view`. Cancel-safe.
    pub async fn triage(&self, view: ReadView) -> Result<Triage, ClusterError> {
        let select =
            |index: &mut VolumeIndex, observed: &Observations| (ids(index.notable(observed)), index.count());
        let (view, (notable, volumes)) = self.with_volume_index(view, select).await?;
        Ok(Triage {
            view,
            notable,
            volumes,
        })
    }

    /// Restarts the transaction of `view`, and calls `select` with the index for exactly those rows. Cancel-safe.
    pub(crate) async fn with_volume_index<T>(
        &self,
        view: ReadView,
        select: impl FnOnce(&mut VolumeIndex, &Observations) -> T,
    ) -> Result<(ReadView, T), ClusterError> {
        // The transaction starts under the lock, so that it is never older than the index.
        let (principal, observations) = (view.principal.clone(), view.end());
        let mut shared = self.volume_index.lock().await;
        let term = self.raft.leadership().borrow().term;
        let mut view = ReadView {
            principal,
            observations,
            ..self.local_read_view().await?
        };
        let index = match &mut *shared {
            Some((loaded, index)) if *loaded == term => {
                index.update(view.rows()).await?;
                index
            }
            other => &mut other.insert((term, VolumeIndex::load(view.rows()).await?)).1,
        };
        let selected = select(index, &view.observations);
        Ok((view, selected))
    }

    /// Builds the index anew while the current one stays in use. Cancel-safe.
    pub(crate) async fn reload_volume_index(&self) -> Result<(), ClusterError> {
        let term = self.raft.leadership().borrow().term;
        let index = VolumeIndex::load(self.local_read_view().await?.rows()).await?;
        *self.volume_index.lock().await = Some((term, index));
        Ok(())
    }

    /// Frees the index, which only the leader needs.
    pub(crate) async fn discard_volume_index(&self) {
        *self.volume_index.lock().await = None;
    }
}

/// Converts IDs to the form that queries take.
pub(crate) fn ids(volumes: impl IntoIterator<Item = VolumeId>) -> Vec<String> {
    volumes.into_iter().map(|id| id.to_string()).collect()
}
