//! The search for nodes whose Node object is deleted, but to which Kubernetes still has volumes attached.
//!
//! Only their VolumeAttachments still name them. Kubernetes would keep those for six minutes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::Api;
use stor_api::objects::NodeState;
use tokio::time::{Instant, timeout};

use super::verdict::Report;
use crate::kubernetes::nodes::{Summaries, Summary};
use crate::kubernetes::{Cluster, list_all};

const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of the last search. Stor keeps the nodes that an autoscaler has removed, so a search is repeated only
/// while it finds something.
#[derive(Debug, Default)]
pub(super) struct DeletedNodes {
    /// The Stor names of the offline nodes without a Node.
    candidates: BTreeSet<String>,
    /// The Kubernetes names of those with VolumeAttachments.
    found: BTreeSet<String>,
    next_search: Option<Instant>,
}

impl DeletedNodes {
    /// Adds the deleted nodes to `nodes`. `reports` has Stor's nodes by name. Cancel-safe.
    pub(super) async fn add_to(
        &mut self,
        nodes: &mut Summaries,
        cluster: &Cluster,
        reports: &BTreeMap<String, Report>,
    ) {
        // Kubernetes or Stor does not answer.
        if nodes.is_empty() || reports.is_empty() {
            return;
        }
        let offline = reports
            .iter()
            .filter(|(_, report)| report.state == NodeState::Offline);
        let mut candidates: BTreeSet<_> = offline.map(|(name, _)| name.clone()).collect();
        for name in nodes.keys() {
            candidates.remove(&cluster.stor_name(name));
        }
        if !candidates.is_subset(&self.candidates)
            || self.next_search.is_some_and(|due| due <= Instant::now())
        {
            self.next_search = Some(Instant::now() + SEARCH_INTERVAL);
            let listed = timeout(SEARCH_TIMEOUT, attachments(cluster)).await;
            match listed.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(all) => {
                    let names = all.into_iter().map(|one| one.spec.node_name);
                    self.found = names
                        .filter(|name| candidates.contains(&cluster.stor_name(name)))
                        .collect();
                    self.next_search.take_if(|_| self.found.is_empty());
                }
                Err(error) => tracing::warn!(%error, "cannot look for the volumes of deleted nodes"),
            }
        }
        self.candidates = candidates;
        for name in &self.found {
            nodes.entry(name.clone()).or_insert(Summary::DELETED);
        }
    }
}

/// Returns the driver's VolumeAttachments that are not being deleted. The API cannot select them. Cancel-safe.
pub(super) async fn attachments(cluster: &Cluster) -> anyhow::Result<Vec<VolumeAttachment>> {
    let api = Api::<VolumeAttachment>::all(cluster.client.clone());
    let is_live = |one: &VolumeAttachment| {
        one.spec.attacher == cluster.driver && one.metadata.deletion_timestamp.is_none()
    };
    Ok(list_all(&api, |one| Some(one).filter(is_live)).await?)
}
