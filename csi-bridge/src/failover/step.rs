//! One step in the failover of a node: read its state, decide, and carry out the plan.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::{Node, ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use kube::{Api, Resource as _, ResourceExt as _};
use serde_json::json;
use stor_api::calls;
use stor_api::client::Error;
use stor_api::objects::NodeState;

use super::plan::{self, Facts, Plan};
use super::verdict::Verdict;
use super::workload::{self, Workload};
use super::{Failover, deleted};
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
        let node = self.nodes().get_opt(name).await?;
        let summary = node
            .as_ref()
            .map_or(Summary::DELETED, |node| Summary::of(node, &self.cluster.driver));
        if summary.not_ready_since.is_none() != verdict.is_ready() {
            return Ok(None);
        }
        let on_node = ListParams::default().fields(&format!("spec.nodeName={name}"));
        let mut pods = Api::<Pod>::all(self.cluster.client.clone())
            .list(&on_node)
            .await?
            .items;
        pods.retain(|pod| !workload::is_finished(pod));
        let (in_use, attachments, state) = if let Some(node) = &node {
            let state = if verdict.is_ready() {
                "is offline in Stor"
            } else {
                "is down"
            };
            (self.in_use(node, verdict), BTreeMap::new(), state)
        } else {
            let attachments = self.attachments(name).await?;
            (attachments.keys().cloned().collect(), attachments, "is deleted")
        };
        let stor_node = self.cluster.stor_name(name);
        let mut workloads = all(pods.iter().map(|pod| self.workload(pod, &summary))).await?;
        workloads.retain(|pod| !pod.volumes.is_empty());
        let volumes = workloads.iter().flat_map(|pod| &pod.volumes).chain(&in_use);
        let facts = Facts {
            verdict,
            is_deleted: node.is_none(),
            detached: self.detached(volumes.collect(), &stor_node).await?,
            workloads,
            marked: summary.marked,
            in_use,
        };
        let plan = plan::decide(&facts);

        if !plan.fence.is_empty() && self.stor.current().node(&stor_node).await?.state != NodeState::Offline {
            return Ok(None);
        }
        ensure!(
            self.cluster.election.is_leader(),
            "this pod is no longer the leader"
        );
        let acts = !(plan.fence.is_empty() && plan.release.is_empty() && plan.evict.is_empty());
        if let Some(node) = &node
            && (acts || plan.marked != facts.marked)
        {
            match self.update_node(node, &plan).await {
                Err(error) if is_outdated(&error) => return Ok(None),
                result => result?,
            }
        }
        // A volume that cannot be fenced must not delay the pods of the others.
        let fenced = all(plan.fence.iter().map(|volume| self.fence(volume, &stor_node))).await;
        all(pods
            .iter()
            .map(|pod| self.apply_to_pod(pod, format!("{name} {state}"), &plan, previous)))
        .await?;
        let released = plan.release.iter().filter_map(|volume| attachments.get(volume));
        all(released.map(|attachment| self.delete_attachment(attachment))).await?;
        if !plan.fence.is_subset(&previous.fence) {
            let count = plan.fence.len();
            let message = match &fenced {
                Ok(_) => format!(
                    "The node {state}. Stor is fencing {count} of its volumes. If a pod does not move, run \
                     `storctl volume describe` for its volumes."
                ),
                Err(error) => format!("The node {state}, but Stor {error:#}"),
            };
            warn(
                &self.cluster.client,
                &reference(name, node.as_ref()),
                "Fencing",
                message,
            )
            .await;
        }
        Ok(Some(plan))
    }

    /// Returns the volumes to which the node cannot write.
    async fn detached(
        &self,
        volumes: BTreeSet<&String>,
        stor_node: &str,
    ) -> anyhow::Result<BTreeSet<String>> {
        let stor = &self.stor.current();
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
                    .all(|one| one.node != stor_node)
                    .then_some(volume.name)),
                // A restored catalogue may lack a volume that the node still writes to.
                Err(Error::NotFound { .. }) => Ok(None),
                Err(error) => Err(error.into()),
            }
        }))
        .await?;
        Ok(detached.into_iter().flatten().collect())
    }

    async fn workload(&self, pod: &Pod, node: &Summary) -> anyhow::Result<Workload> {
        let namespace = pod.namespace().unwrap_or_default();
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.cluster.client.clone(), &namespace);
        let mut handles = BTreeMap::new();
        for name in workload::claims(pod) {
            if let Some(bound) = claims
                .get_opt(&name)
                .await?
                .and_then(|claim| claim.spec?.volume_name)
                && let Some(volume) = self.volume_of(&bound).await?
            {
                handles.insert(name, volume);
            }
        }
        Ok(Workload::of(
            pod,
            &handles,
            node.not_ready_since,
            self.unmount_timeout,
        ))
    }

    /// Returns the Stor volume of a PersistentVolume.
    async fn volume_of(&self, name: &str) -> kube::Result<Option<String>> {
        let volumes = Api::<PersistentVolume>::all(self.cluster.client.clone());
        let source = volumes.get_opt(name).await?.and_then(|volume| volume.spec?.csi);
        let ours = source.filter(|source| source.driver == self.cluster.driver);
        Ok(ours.map(|source| source.volume_handle))
    }

    fn in_use(&self, node: &Node, verdict: Verdict) -> BTreeSet<String> {
        let status = node.status.iter();
        let attached = status.flat_map(|status| status.volumes_attached.iter().flatten());
        let attached: BTreeSet<_> = attached.map(|volume| &volume.name).collect();
        // A running kubelet reports a released volume again, which is harmless once it is detached.
        let entries = volumes_in_use(node).filter(|entry| !verdict.is_ready() || attached.contains(entry));
        entries
            .filter_map(|entry| self.handle(entry))
            .map(str::to_owned)
            .collect()
    }

    /// Returns the node's VolumeAttachments, by their Stor volumes.
    async fn attachments(&self, node: &str) -> anyhow::Result<BTreeMap<String, VolumeAttachment>> {
        let mut found = BTreeMap::new();
        for attachment in deleted::attachments(self.cluster).await? {
            if attachment.spec.node_name == node
                && let Some(name) = &attachment.spec.source.persistent_volume_name
                && let Some(volume) = self.volume_of(name).await?
            {
                found.insert(volume, attachment);
            }
        }
        Ok(found)
    }

    /// Releases a volume of a deleted Node. Kubernetes notices that within a minute.
    async fn delete_attachment(&self, attachment: &VolumeAttachment) -> anyhow::Result<()> {
        let attachments = Api::<VolumeAttachment>::all(self.cluster.client.clone());
        match attachments
            .delete(&attachment.name_any(), &only(attachment.uid()))
            .await
        {
            Err(error) if !is_outdated(&error) => Err(error.into()),
            _ => Ok(()),
        }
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
        match self.stor.current().send(calls::detach(volume, node, true)).await {
            Err(Error::NotFound { .. }) => Ok(()),
            result => result.with_context(|| format!("cannot fence volume {volume}")),
        }
    }

    /// `situation` has the node's name and state, as in "worker-1 is down".
    async fn apply_to_pod(
        &self,
        pod: &Pod,
        situation: String,
        plan: &Plan,
        previous: &Plan,
    ) -> anyhow::Result<()> {
        let (uid, object) = (pod.uid().unwrap_or_default(), pod.object_ref(&()));
        let report = |reason, message| warn(&self.cluster.client, &object, reason, message);
        if plan.warn.contains(&uid) && !previous.warn.contains(&uid) {
            let message = format!(
                "Node {situation}, so the pod's volumes may not respond. Check the node's Stor pod and its \
                 network, or drain the node."
            );
            report("StorUnreachable", message).await;
        }
        if let Some(exclusion) = plan.excluded.get(&uid)
            && !previous.excluded.contains_key(&uid)
        {
            let message = format!(
                "Node {situation}, but the pod stays because {exclusion}. To release it, make sure that the \
                 node is off and give it the taint node.kubernetes.io/out-of-service."
            );
            report("FailoverSkipped", message).await;
        }
        let is_evicted = plan.evict.contains(&uid);
        let (params, cause) = if is_evicted {
            (
                only(pod.uid()).grace_period(0),
                format!("node {situation} and fenced from its volumes"),
            )
        } else if plan.restart.contains(&uid) && pod.metadata.deletion_timestamp.is_none() {
            (
                only(pod.uid()),
                "it has begun to fence the pod's node from its volumes".to_owned(),
            )
        } else {
            return Ok(());
        };
        let pods = Api::<Pod>::namespaced(self.cluster.client.clone(), &pod.namespace().unwrap_or_default());
        match pods.delete(&pod.name_any(), &params).await.map(drop) {
            Err(error) if is_outdated(&error) => return Ok(()),
            result => result?,
        }
        let message = format!("Stor deleted the pod, because {cause}.");
        if is_evicted && !pod.finalizers().is_empty() {
            match pods
                .patch_status(&pod.name_any(), &PatchParams::default(), &failure(&uid, &message))
                .await
            {
                Err(error) if !is_outdated(&error) => return Err(error.into()),
                _ => {}
            }
        }
        report("Failover", message).await;
        Ok(())
    }
}

/// Ends a pod that a finalizer keeps, as Kubernetes' garbage collector does. Until then, Kubernetes does not
/// detach its volumes, and its Job may not replace it.
fn failure(uid: &str, message: &str) -> Patch<serde_json::Value> {
    let condition = json!({
        "type": "DisruptionTarget",
        "status": "True",
        "reason": "DeletionByStor",
        "message": message,
        "lastTransitionTime": Time(Timestamp::now()),
    });
    // The UID cannot change, so it acts as a precondition.
    Patch::Strategic(
        json!({"metadata": {"uid": uid}, "status": {"phase": "Failed", "conditions": [condition]}}),
    )
}

/// Spares a replacement with the same name, such as the next pod of a StatefulSet.
fn only(uid: Option<String>) -> DeleteParams {
    DeleteParams::default().preconditions(Preconditions {
        uid,
        resource_version: None,
    })
}

/// The subject of a node's events.
pub(super) fn reference(name: &str, node: Option<&Node>) -> ObjectReference {
    ObjectReference {
        name: Some(name.to_owned()),
        uid: node.and_then(Node::uid),
        ..Node::default().object_ref(&())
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
