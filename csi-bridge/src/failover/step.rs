//! One step in the failover of a node: read its state, decide, and carry out the plan.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use kube::{Api, Resource as _, ResourceExt as _};
use serde_json::json;
use stor_api::client::Error;
use stor_api::objects::NodeState;

use super::Failover;
use super::plan::{self, Facts, Plan};
use super::verdict::Verdict;
use super::workload::{self, Workload};
use crate::kubernetes::nodes::{Summary, mark_annotation};
use crate::kubernetes::{is_outdated, warn};

const MAX_CONCURRENT_REQUESTS: usize = 8;

impl Failover<'_> {
    /// Returns the plan that was carried out, or `None` if the node changed meanwhile. `previous` keeps events
    /// from being repeated. Cancel-safe.
    pub(super) async fn step(
        &self,
        name: &str,
        verdict: Verdict,
        previous: &Plan,
    ) -> anyhow::Result<Option<Plan>> {
        let node = self.nodes().get(name).await?;
        let summary = Summary::of(&node, &self.cluster.driver);
        if summary.not_ready_since.is_none() != (verdict == Verdict::Ready) {
            return Ok(None);
        }
        let on_node = ListParams::default().fields(&format!("spec.nodeName={name}"));
        let mut pods = Api::<Pod>::all(self.cluster.client.clone())
            .list(&on_node)
            .await?
            .items;
        pods.retain(|pod| !workload::is_finished(pod));
        let facts = self.facts(&node, summary, verdict, &pods).await?;
        let plan = plan::decide(&facts);

        let stor_node = self.cluster.stor_name(name);
        if !plan.fence.is_empty() && self.stor.current().node(&stor_node).await?.state != NodeState::Offline {
            return Ok(None);
        }
        ensure!(
            self.cluster.election.is_leader(),
            "this pod is no longer the leader"
        );
        let acts = !(plan.fence.is_empty() && plan.release.is_empty() && plan.evict.is_empty());
        if acts || plan.marked != facts.marked {
            match self.update_node(&node, &plan).await {
                Err(error) if is_outdated(&error) => return Ok(None),
                result => result?,
            }
        }
        // A volume that cannot be fenced must not delay the pods of the others.
        let fenced = all(plan.fence.iter().map(|volume| self.fence(volume, &stor_node))).await;
        all(pods
            .iter()
            .map(|pod| self.apply_to_pod(pod, name, &plan, previous)))
        .await?;
        if !plan.fence.is_subset(&previous.fence) {
            let count = plan.fence.len();
            let message = match &fenced {
                Ok(_) => format!(
                    "The node is down. Stor is fencing {count} of its volumes. If a pod does not move, run \
                     `storctl volume describe` for its volumes."
                ),
                Err(error) => format!("The node is down, but Stor {error:#}"),
            };
            warn(&self.cluster.client, &node.object_ref(&()), "Fencing", message).await;
        }
        Ok(Some(plan))
    }

    async fn facts(
        &self,
        node: &Node,
        summary: Summary,
        verdict: Verdict,
        pods: &[Pod],
    ) -> anyhow::Result<Facts> {
        let mut workloads = all(pods.iter().map(|pod| self.workload(pod, &summary))).await?;
        workloads.retain(|pod| !pod.volumes.is_empty());
        let in_use = volumes_in_use(node).filter_map(|entry| self.handle(entry));
        let in_use: BTreeSet<_> = in_use.map(str::to_owned).collect();
        let volumes: BTreeSet<_> = workloads
            .iter()
            .flat_map(|pod| &pod.volumes)
            .chain(&in_use)
            .collect();
        let (stor, stor_node) = (&self.stor.current(), &self.cluster.stor_name(&node.name_any()));
        let detached = all(volumes.into_iter().map(|name| async move {
            if let Some(exports) = &self.exports
                && let Some(export) = exports.get(name).await?
            {
                return Ok((!export.record.may_admit(stor_node)).then(|| name.clone()));
            }
            match stor.volume(name).await {
                // Stor lists a fenced node until the fence is in effect.
                Ok(volume) => Ok(volume
                    .attachments
                    .iter()
                    .all(|one| one.node != *stor_node)
                    .then_some(volume.name)),
                // A restored catalogue may lack a volume that the node still writes to.
                Err(Error::NotFound { .. }) => Ok(None),
                Err(error) => Err(error.into()),
            }
        }))
        .await?;
        Ok(Facts {
            verdict,
            workloads,
            marked: summary.marked,
            in_use,
            detached: detached.into_iter().flatten().collect(),
        })
    }

    async fn workload(&self, pod: &Pod, node: &Summary) -> anyhow::Result<Workload> {
        let namespace = pod.namespace().unwrap_or_default();
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.cluster.client.clone(), &namespace);
        let volumes = Api::<PersistentVolume>::all(self.cluster.client.clone());
        let mut handles = BTreeMap::new();
        for name in workload::claims(pod) {
            if let Some(bound) = claims
                .get_opt(&name)
                .await?
                .and_then(|claim| claim.spec?.volume_name)
                && let Some(source) = volumes.get_opt(&bound).await?.and_then(|volume| volume.spec?.csi)
                && source.driver == self.cluster.driver
            {
                handles.insert(name, source.volume_handle);
            }
        }
        Ok(Workload::of(pod, &handles, node.not_ready_since))
    }

    /// Returns the Stor volume of an entry in a Node's `volumesInUse`.
    fn handle<'a>(&self, entry: &'a str) -> Option<&'a str> {
        let (driver, handle) = entry.strip_prefix("kubernetes.io/csi/")?.split_once('^')?;
        (driver == self.cluster.driver).then_some(handle)
    }

    /// Stores the marks and releases volumes. Fails if the Node has changed, as it does when its kubelet returns.
    ///
    /// Kubernetes deletes the VolumeAttachment of a released volume as soon as its pods are gone. If we deleted
    /// it instead, Kubernetes would take up to a minute to notice.
    async fn update_node(&self, node: &Node, plan: &Plan) -> kube::Result<()> {
        let marked: Vec<_> = plan.marked.iter().map(String::as_str).collect();
        let marked = (!marked.is_empty()).then(|| marked.join(","));
        let in_use: Vec<_> = volumes_in_use(node)
            .filter(|entry| {
                self.handle(entry)
                    .is_none_or(|volume| !plan.release.contains(volume))
            })
            .collect();
        let patch = Patch::Merge(json!({
            "metadata": {
                "resourceVersion": node.resource_version(),
                "annotations": {mark_annotation(&self.cluster.driver): marked},
            },
            "status": {"volumesInUse": in_use},
        }));
        self.nodes()
            .patch_status(&node.name_any(), &PatchParams::default(), &patch)
            .await?;
        Ok(())
    }

    async fn fence(&self, volume: &str, node: &str) -> anyhow::Result<()> {
        // The node is an NFS client. An attachment there belongs to the server, which has its own failover.
        if let Some(exports) = &self.exports
            && let Some(mut export) = exports.get(volume).await?
        {
            export.record.clients.remove(node);
            return exports.store(&mut export).await.map(drop);
        }
        match self.stor.current().detach(volume, node, true).await {
            Err(Error::NotFound { .. }) => Ok(()),
            result => result.with_context(|| format!("cannot fence volume {volume}")),
        }
    }

    async fn apply_to_pod(&self, pod: &Pod, node: &str, plan: &Plan, previous: &Plan) -> anyhow::Result<()> {
        let uid = pod.uid().unwrap_or_default();
        if let Some(exclusion) = plan.excluded.get(&uid)
            && !previous.excluded.contains_key(&uid)
        {
            let message = format!(
                "Node {node} is down, but the pod stays because {exclusion}. To release it, make sure that the \
                 node is off and give it the taint node.kubernetes.io/out-of-service."
            );
            warn(
                &self.cluster.client,
                &pod.object_ref(&()),
                "FailoverSkipped",
                message,
            )
            .await;
        }
        let (grace_period_seconds, cause) = if plan.evict.contains(&uid) {
            (Some(0), "is down and fenced from its volumes")
        } else if plan.restart.contains(&uid) && pod.metadata.deletion_timestamp.is_none() {
            (None, "returned while it was being fenced from its volumes")
        } else {
            return Ok(());
        };
        let params = DeleteParams {
            grace_period_seconds,
            // The replacement in a StatefulSet has the same name.
            preconditions: Some(Preconditions {
                uid: Some(uid),
                resource_version: None,
            }),
            ..DeleteParams::default()
        };
        let pods = Api::<Pod>::namespaced(self.cluster.client.clone(), &pod.namespace().unwrap_or_default());
        match pods.delete(&pod.name_any(), &params).await.map(drop) {
            Err(error) if is_outdated(&error) => return Ok(()),
            result => result?,
        }
        let message = format!("Stor deleted the pod, because node {node} {cause}.");
        warn(&self.cluster.client, &pod.object_ref(&()), "Failover", message).await;
        Ok(())
    }
}

fn volumes_in_use(node: &Node) -> impl Iterator<Item = &String> {
    node.status
        .iter()
        .flat_map(|status| status.volumes_in_use.iter().flatten())
}

/// Runs all requests, even if some fail.
async fn all<T>(
    requests: impl Iterator<Item = impl Future<Output = anyhow::Result<T>>>,
) -> anyhow::Result<Vec<T>> {
    let results: Vec<_> = stream::iter(requests)
        .buffered(MAX_CONCURRENT_REQUESTS)
        .collect()
        .await;
    results.into_iter().collect()
}
