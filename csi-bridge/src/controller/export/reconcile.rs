//! The leader's loop that gives each export a server. Every step can be repeated by another leader.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod, PodSpec};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Resource as _, ResourceExt as _};
use serde_json::{Value, json};
use stor_api::calls;
use stor_api::objects::{AttachmentSpec, NodeState};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::addresses::{Cache, Sources};
use super::objects::{self, Clients, Kind, NETWORK_POLICY, SECRET, SERVICE};
use super::plan::{self, Facts, Step};
use super::{Export, Exports, REQUEST_TIMEOUT, Server, Settings};
use crate::controller::Controller;
use crate::kubernetes::{Cluster, is_outdated, warn};
use crate::{key_secret, nfs};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Allows for one lost packet.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_STATUS_BYTES: u64 = 128;
/// A longer detach continues in the next pass, so that it does not delay other exports.
const DETACH_WAIT: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_STEPS: usize = 32;
const PAGE_SIZE: u32 = 500;

pub(crate) struct Reconciler<'a> {
    cluster: &'a Cluster,
    controller: Controller,
    exports: Exports,
    pods: Api<Pod>,
    settings: Settings,
    addresses: Cache,
}

/// The Kubernetes nodes, by their Stor names.
type Nodes = BTreeMap<String, NodeView>;

struct NodeView {
    name: String,
    is_ready: bool,
    state: Option<NodeState>,
}

impl<'a> Reconciler<'a> {
    pub(crate) fn new(
        cluster: &'a Cluster,
        controller: Controller,
        exports: Exports,
        settings: Settings,
    ) -> Self {
        Self {
            cluster,
            controller,
            exports,
            pods: Api::default_namespaced(cluster.client.clone()),
            settings,
            addresses: Cache::default(),
        }
    }

    /// Runs for as long as the process does. Cancel-safe.
    pub(crate) async fn run(self) -> Infallible {
        let mut has_worked = true;
        loop {
            sleep(POLL_INTERVAL).await;
            if self.cluster.election.is_leader() {
                let result = Box::pin(self.pass()).await;
                if has_worked && let Err(error) = &result {
                    tracing::warn!(%error, "cannot manage the NFS servers; those that run are unaffected");
                }
                has_worked = result.is_ok();
            }
        }
    }

    async fn pass(&self) -> anyhow::Result<()> {
        let exports = self.exports.list().await?;
        if exports.is_empty() {
            return Ok(());
        }
        let pods = &timeout(REQUEST_TIMEOUT, self.pods.list(&self.exports.selector())).await??;
        let nodes = &self.nodes().await?;
        stream::iter(exports)
            .for_each_concurrent(MAX_CONCURRENT_STEPS, |export| async move {
                let pod = pods
                    .iter()
                    .find(|pod| pod.metadata.name == export.service.metadata.name);
                let volume = export.record.volume.clone();
                if let Err(error) = Box::pin(self.advance(export, pod, nodes)).await {
                    tracing::warn!(volume, %error, "cannot store the state of the NFS server");
                }
            })
            .await;
        Ok(())
    }

    async fn nodes(&self) -> anyhow::Result<Nodes> {
        let listed = self.controller.client().nodes().await?;
        let states: BTreeMap<_, _> = listed.into_iter().map(|node| (node.name, node.state)).collect();
        let known = self.cluster.nodes();
        ensure!(!known.is_empty(), "the Kubernetes nodes are not known yet");
        let views = known.into_iter().map(|(name, summary)| {
            let stor_name = self.cluster.stor_name(&name);
            let state = states.get(&stor_name).copied();
            (
                stor_name,
                NodeView {
                    name,
                    is_ready: summary.not_ready_since.is_none(),
                    state,
                },
            )
        });
        Ok(views.collect())
    }

    /// Takes one step, and stores its outcome.
    async fn advance(&self, mut export: Export, pod: Option<&Pod>, nodes: &Nodes) -> anyhow::Result<()> {
        let previous = export.record.problem.clone();
        let result = timeout(REQUEST_TIMEOUT, Box::pin(self.step(&mut export, pod, nodes))).await;
        let problem = match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Err(error) if error.downcast_ref().is_some_and(is_outdated) => None,
            Err(error) => Some(error.to_string()),
            Ok(()) => pod.and_then(plan::problem),
        };
        if let Some(problem) = problem.filter(|problem| previous.as_ref() != Some(problem)) {
            self.report(&export, "ServerFailed", &problem).await;
            export.record.problem = Some(problem);
        }
        self.exports.store(&mut export).await.map(drop)
    }

    async fn step(&self, export: &mut Export, pod: Option<&Pod>, nodes: &Nodes) -> anyhow::Result<()> {
        let node = pod
            .and_then(plan::node)
            .map(|name| nodes.get(&self.cluster.stor_name(name)));
        let status = timeout(STATUS_TIMEOUT, status(pod)).await.ok().flatten();
        let facts = Facts {
            now: Timestamp::now().as_second(),
            is_node_suspect: node.is_some_and(|known| {
                known.is_none_or(|node| !node.is_ready || node.state == Some(NodeState::Offline))
            }),
            answers: status.is_some(),
        };
        if !self.cluster.election.is_leader() {
            return Ok(());
        }
        let (name, record) = (export.name(), export.record.clone());
        let pod_uid = pod.and_then(Pod::uid);
        let only = |uid, resource_version| {
            DeleteParams::default().preconditions(Preconditions {
                resource_version,
                uid,
            })
        };
        match plan::decide(&record, pod, facts) {
            Step::Wait => {}
            Step::Detach(node) => {
                match self
                    .controller
                    .detach_from(&record.volume, node, Instant::now() + DETACH_WAIT)
                    .await
                {
                    Ok(()) => export.record.server = None,
                    Err(pending) if pending.code() == Code::Aborted => {}
                    Err(failure) => bail!("{}", failure.message()),
                }
            }
            Step::CreatePod => {
                export
                    .record
                    .admitted
                    .retain(|node| record.clients.contains(node));
                self.create_pod(export, nodes).await?;
            }
            Step::Serve(node) => {
                let clients = self.clients(export, nodes).await?;
                let wanted = BTreeMap::from(clients.annotations());
                let has = |(key, list): (&&str, &String)| {
                    pod.and_then(|pod| pod.annotations().get(*key)) == Some(list)
                };
                if !wanted.iter().all(has) {
                    self.apply_policy(export, &clients.all).await?;
                    let patch = Patch::Merge(json!({"metadata": {"annotations": wanted}}));
                    self.pods.patch(&name, &PatchParams::default(), &patch).await?;
                } else if status == Some(nfs::status_line(&clients.all.list())) {
                    export.record.admitted.clone_from(&record.clients);
                    export.record.problem = None;
                }
                if !facts.answers {
                    let server = Server {
                        node: self.cluster.stor_name(node),
                        pod_uid: pod_uid.unwrap_or_default(),
                    };
                    self.attach(export, server).await?;
                }
            }
            Step::StopPod => drop(self.pods.delete(&name, &only(pod_uid, None)).await?),
            Step::AbandonPod => {
                self.pods
                    .delete(&name, &only(pod_uid, None).grace_period(0))
                    .await?;
                let node = pod.and_then(plan::node).unwrap_or_default();
                self.report(
                    export,
                    "Failover",
                    &format!("it does not respond on node {node}, so its pod was deleted"),
                )
                .await;
            }
            Step::DeleteService => {
                let unchanged = only(export.service.uid(), export.service.resource_version());
                self.exports.services.delete(&name, &unchanged).await?;
            }
        }
        Ok(())
    }

    async fn attach(&self, export: &mut Export, server: Server) -> anyhow::Result<()> {
        let stor = self.controller.client();
        let volume = stor.volume(&export.record.volume).await?;
        if let Some(attachment) = volume.attachments.first() {
            ensure!(
                export.record.server.is_some() && attachment.node == server.node,
                "the volume is attached on node {} for another user; detach it there",
                attachment.node
            );
            return Ok(());
        }
        let spec = AttachmentSpec {
            node: server.node.clone(),
            transport: None,
            read_only: false,
            force: false,
            shared: false,
            formats: true,
            most_volumes: None,
        };
        export.record.server = Some(server);
        if self.exports.store(export).await? {
            stor.send(calls::attach(&volume.name, &spec)).await?;
        }
        Ok(())
    }

    async fn create_pod(&self, export: &Export, nodes: &Nodes) -> anyhow::Result<()> {
        let volume = &export.record.volume;
        if self.controller.client().volume(volume).await?.encrypted {
            // A pod can mount only the Secrets of its own namespace.
            let key = self.passphrase(volume).await?;
            self.apply(&SECRET, export, json!({"data": {"key": key}})).await?;
        }
        self.exports.mount_key(export).await?;
        let clients = self.clients(export, nodes).await?;
        self.apply_policy(export, &clients.all).await?;
        let template = self.settings.pod.clone().unwrap_or_default();
        let avoided = avoided(&template, nodes.values());
        let pod = objects::pod(export, *template, &clients, &avoided);
        self.pods.create(&PostParams::default(), &pod).await?;
        tracing::info!(volume, pod = export.name(), "created the NFS server's pod");
        Ok(())
    }

    /// Returns the passphrase in the volume's node-stage Secret, in Base64.
    async fn passphrase(&self, volume: &str) -> anyhow::Result<Value> {
        let client = &self.cluster.client;
        let mut params = ListParams::default().limit(PAGE_SIZE);
        let (namespace, name) = loop {
            let page = Api::<PersistentVolume>::all(client.clone()).list(&params).await?;
            let sources = page.items.into_iter().filter_map(|one| one.spec?.csi);
            let mut ours =
                sources.filter(|one| one.driver == self.cluster.driver && one.volume_handle == volume);
            if let Some(secret) = ours.find_map(|one| one.node_stage_secret_ref) {
                break (
                    secret.namespace.unwrap_or_default(),
                    secret.name.unwrap_or_default(),
                );
            }
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            ensure!(
                params.continue_token.is_some(),
                "the volume is encrypted, so its PersistentVolume needs a nodeStageSecretRef"
            );
        };
        let secrets = Api::<DynamicObject>::namespaced_with(client.clone(), &namespace, &SECRET.resource());
        let secret = secrets.get_opt(&name).await?;
        let key = key_secret::ENTRIES
            .iter()
            .find_map(|entry| secret.as_ref()?.data.get("data")?.get(entry));
        key.cloned().with_context(|| {
            format!("the volume is encrypted, and needs Secret {namespace}/{name} with the entry `key`")
        })
    }

    async fn clients(&self, export: &Export, nodes: &Nodes) -> kube::Result<Clients> {
        let mut clients = Clients::default();
        for name in &export.record.clients {
            let Some(node) = nodes.get(name) else { continue };
            let sources = self.addresses.get(&self.cluster.client, &node.name).await?;
            if !export.record.with_key.contains(name) {
                clients.keyless.networks.extend(&sources.networks);
                // Such a node may connect from one of these.
                clients
                    .keyless
                    .networks
                    .extend(self.settings.extra_clients.iter().flatten());
            }
            clients.all.networks.extend(sources.networks);
            clients.all.has_cilium |= sources.has_cilium;
        }
        clients
            .all
            .networks
            .extend(self.settings.extra_clients.iter().flatten());
        Ok(clients)
    }

    async fn apply_policy(&self, export: &Export, sources: &Sources) -> kube::Result<()> {
        if self.settings.network_policy {
            return self
                .apply(&NETWORK_POLICY, export, objects::network_policy(export, sources))
                .await;
        }
        // A policy from before the setting changed would block new clients.
        match NETWORK_POLICY
            .api(&self.cluster.client)
            .delete(&export.name(), &DeleteParams::default())
            .await
        {
            Err(error) if is_outdated(&error) => Ok(()),
            result => result.map(drop),
        }
    }

    async fn apply(&self, kind: &Kind, export: &Export, data: Value) -> kube::Result<()> {
        let patch = Patch::Apply(kind.object(objects::dependent(export), data));
        let params = PatchParams::apply("stor-csi").force();
        kind.api(&self.cluster.client)
            .patch(&export.name(), &params, &patch)
            .await
            .map(drop)
    }

    async fn report(&self, export: &Export, reason: &str, text: &str) {
        let message = format!("NFS server of volume {}: {text}", export.record.volume);
        let service = export.service.object_ref(&SERVICE.resource());
        // The message is logged even if the event times out.
        _ = timeout(
            REQUEST_TIMEOUT,
            warn(&self.cluster.client, &service, reason, message),
        )
        .await;
    }
}

/// Returns the server's [`nfs::status_line`] if it works.
async fn status(pod: Option<&Pod>) -> Option<String> {
    // The address of a pod that has ended may belong to another one.
    let running = pod?
        .status
        .as_ref()
        .filter(|status| status.phase.as_deref() == Some("Running"))?;
    let address: IpAddr = running.pod_ip.as_ref()?.parse().ok()?;
    let stream = TcpStream::connect((address, nfs::STATUS_PORT)).await.ok()?;
    let mut line = String::new();
    stream
        .take(MAX_STATUS_BYTES)
        .read_to_string(&mut line)
        .await
        .ok()?;
    (!line.is_empty()).then_some(line)
}

/// The nodes that a server's pod must avoid by name. Karpenter adds no node for such a pod, so a node that is not ready
/// is left to its taint, unless the pod may tolerate that.
fn avoided<'a>(template: &PodSpec, nodes: impl Iterator<Item = &'a NodeView>) -> Vec<&'a String> {
    let mut keys = template
        .tolerations
        .iter()
        .flatten()
        .map(|one| one.key.as_deref().unwrap_or_default());
    let ignores_taints = keys.any(|key| key.is_empty() || key.starts_with("node.kubernetes.io/"));
    let unusable = nodes.filter(|node| {
        if node.is_ready {
            node.state != Some(NodeState::Online)
        } else {
            ignores_taints
        }
    });
    unusable.map(|node| &node.name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_the_scheduler_would_use_is_avoided_by_name() {
        let nodes = [
            ("good", true, NodeState::Online),
            ("cut", true, NodeState::Offline),
            ("dead", false, NodeState::Offline),
        ];
        let nodes = nodes.map(|(name, is_ready, state)| NodeView {
            name: name.to_owned(),
            is_ready,
            state: Some(state),
        });
        assert_eq!(avoided(&PodSpec::default(), nodes.iter()), ["cut"]);
        let tolerant = json!({"containers": [], "tolerations": [{"operator": "Exists"}]});
        assert_eq!(
            avoided(&serde_json::from_value(tolerant).unwrap(), nodes.iter()),
            ["cut", "dead"]
        );
    }
}
