//! The gate that keeps a command out of the log until every controller supports it.
//!
//! A controller stops on a log entry that it cannot decode, so a rejection at apply time would come too late.
//! Every proposal and every dry run passes here, and no caller needs to compare versions.

use std::sync::atomic::Ordering;

use stor_catalogue::command::By;
use stor_catalogue::{Action, Kind, Object, Rejected, Reply, cluster};

use super::{Cluster, ClusterError, ReadView};

impl ReadView {
    /// Turns the reply of a dry run into a rejection if the cluster lacks the feature version `required`. The
    /// catalogue's own rejection comes first, because it names the object.
    pub(super) async fn gate(&mut self, required: u32, reply: Reply) -> sqlx::Result<Reply> {
        if reply.is_err() || required == 0 || cluster::feature_version(self.rows()).await? >= required {
            return Ok(reply);
        }
        let id = cluster::cluster_id(self.rows()).await?.unwrap_or_default();
        let cluster = Object::new(Kind::Cluster, id.to_string());
        Ok(Err(Rejected::until_upgraded(cluster)))
    }
}

impl Cluster {
    /// Whether the cluster has at least the feature version `required`.
    pub(crate) async fn has_feature(&self, required: u32) -> Result<bool, ClusterError> {
        if self.known_feature_version.load(Ordering::Relaxed) >= required {
            return Ok(true);
        }
        let version = cluster::feature_version(self.session_read_view().await?.rows()).await?;
        self.known_feature_version.fetch_max(version, Ordering::Relaxed);
        Ok(version >= required)
    }

    /// Returns the rejection of an action that needs a newer feature version than the cluster has.
    pub(super) async fn reject_unsupported(
        &self,
        by: Option<&By>,
        action: &Action,
    ) -> Result<Option<Rejected>, ClusterError> {
        if self.has_feature(action.required_version()).await? {
            return Ok(None);
        }
        let mut view = self.session_read_view().await?;
        view.principal = by.cloned();
        Ok(view.check(action).await?.err())
    }
}
