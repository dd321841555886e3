//! The Kubernetes objects of an export. Most are untyped, because each typed kind adds seconds to the build.

use std::collections::BTreeSet;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ObjectMeta};
use kube::{Api, Client, Resource as _, ResourceExt as _};
use serde_json::{Value, json};

use super::Export;
use super::addresses::Sources;
use crate::nfs;

pub(super) const DRIVER_LABEL: &str = "stor.dev/nfs-driver";
const EXPORT_LABEL: &str = "stor.dev/nfs-export";
/// The kubelet projects a changed annotation at once, whereas a ConfigMap takes up to a minute.
const CLIENTS_ANNOTATION: &str = "stor.dev/clients";
const KEYLESS_ANNOTATION: &str = "stor.dev/keyless-clients";
/// The volume of the pod's template that gets the mount key.
const MOUNT_KEY_VOLUME: &str = "mount-key";

/// The settings for `ReadWriteMany` file systems.
#[derive(clap::Args, Debug)]
pub(crate) struct Settings {
    /// Serve ReadWriteMany file systems from pods with this spec, in JSON. The Helm chart generates it.
    #[arg(long = "nfs-pod", env = "STOR_NFS_POD", value_name = "JSON", value_parser = template)]
    pub(crate) pod: Option<Box<PodSpec>>,
    /// Create a NetworkPolicy for each NFS server.
    #[arg(long = "nfs-network-policy", env = "STOR_NFS_NETWORK_POLICY")]
    pub(super) network_policy: bool,
    /// Addresses or networks that every NFS server admits in addition to its nodes, separated by commas.
    #[arg(long = "nfs-extra-clients", env = "STOR_NFS_EXTRA_CLIENTS", value_name = "LIST", value_parser = nfs::networks)]
    pub(super) extra_clients: Option<BTreeSet<IpNet>>,
}

fn template(text: &str) -> Result<Box<PodSpec>, String> {
    let spec: PodSpec = serde_json::from_str(text).map_err(|error| error.to_string())?;
    if spec.containers.len() != 1 {
        return Err("expected the spec of a pod with one container".to_owned());
    }
    Ok(Box::new(spec))
}

/// The addresses that a server admits.
#[derive(Debug, Default)]
pub(super) struct Clients {
    pub(super) all: Sources,
    /// Those whose mounts have no key.
    pub(super) keyless: Sources,
}

impl Clients {
    /// The annotations from which the server reads them.
    pub(super) fn annotations(&self) -> [(&'static str, String); 2] {
        [
            (CLIENTS_ANNOTATION, self.all.list()),
            (KEYLESS_ANNOTATION, self.keyless.list()),
        ]
    }
}

/// An API group, a version and a kind.
pub(super) struct Kind(&'static str, &'static str, &'static str);

pub(super) const SERVICE: Kind = Kind("", "v1", "Service");
pub(super) const SECRET: Kind = Kind("", "v1", "Secret");
pub(super) const NETWORK_POLICY: Kind = Kind("networking.k8s.io", "v1", "NetworkPolicy");
pub(super) const CILIUM_NODE: Kind = Kind("cilium.io", "v2", "CiliumNode");

impl Kind {
    pub(super) fn resource(&self) -> ApiResource {
        ApiResource::from_gvk(&GroupVersionKind::gvk(self.0, self.1, self.2))
    }

    /// The objects in the driver's namespace.
    pub(super) fn api(&self, client: &Client) -> Api<DynamicObject> {
        Api::default_namespaced_with(client.clone(), &self.resource())
    }

    pub(super) fn object(&self, metadata: ObjectMeta, data: Value) -> DynamicObject {
        DynamicObject {
            metadata,
            data,
            ..DynamicObject::new("", &self.resource())
        }
    }
}

/// A volume's name is not valid for a Service.
pub(super) fn name(driver: &str, volume: &str) -> String {
    format!(
        "nfs-{:.20}",
        blake3::hash(format!("{driver}/{volume}").as_bytes())
            .to_hex()
            .as_str()
    )
}

pub(super) fn service(driver: &str, volume: &str) -> DynamicObject {
    let name = name(driver, volume);
    let labels = [
        ("app.kubernetes.io/name", "stor-nfs"),
        (DRIVER_LABEL, driver),
        (EXPORT_LABEL, &name),
    ];
    let metadata = ObjectMeta {
        name: Some(name.clone()),
        labels: Some(
            labels
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into(),
        ),
        annotations: Some([volume_annotation(volume)].into()),
        ..ObjectMeta::default()
    };
    // Only one pod can have the name, and it listens only while it has the volume. Waiting for its readiness
    // would use up the grace period in which clients reclaim their locks.
    let spec = json!({
        "selector": {EXPORT_LABEL: name},
        "publishNotReadyAddresses": true,
        "ports": [{"name": "nfs", "port": nfs::PORT}],
    });
    SERVICE.object(metadata, json!({"spec": spec}))
}

fn volume_annotation(volume: &str) -> (String, String) {
    ("stor.dev/volume".to_owned(), volume.to_owned())
}

/// The metadata of an object that is deleted with the Service. `kubectl drain` refuses a pod without a controller.
pub(super) fn dependent(export: &Export) -> ObjectMeta {
    let owner = export.service.owner_ref(&SERVICE.resource());
    ObjectMeta {
        name: Some(export.name()),
        labels: Some(export.service.labels().clone()),
        annotations: Some([volume_annotation(&export.record.volume)].into()),
        owner_references: owner.map(|owner| {
            vec![OwnerReference {
                controller: Some(true),
                ..owner
            }]
        }),
        ..ObjectMeta::default()
    }
}

/// The Secret of an earlier Service of the same name may still await its deletion.
pub(super) fn mount_key_name(export: &Export) -> String {
    format!("{}-{}", export.name(), export.service.uid().unwrap_or_default())
}

/// The Secret with a mount key from random hexadecimal digits. A host name has room for 47 of them.
pub(super) fn mount_key(export: &Export, random: &str) -> DynamicObject {
    let metadata = ObjectMeta {
        name: Some(mount_key_name(export)),
        ..dependent(export)
    };
    SECRET.object(
        metadata,
        json!({"immutable": true, "stringData": {"key": format!("{random:.32}")}}),
    )
}

/// Completes the chart's template. The scheduler may still consider the nodes in `avoided` healthy.
pub(super) fn pod(export: &Export, mut spec: PodSpec, clients: &Clients, avoided: &[&String]) -> Pod {
    let record = &export.record;
    let arguments = [
        format!("--volume={}", record.volume),
        format!("--fs-type={}", record.fs_type),
        format!("--mount-options={}", record.mount_options),
        format!("--mkfs-options={}", record.mkfs_options),
    ];
    for container in &mut spec.containers {
        // Kubernetes would expand `$(NAME)`.
        container.args = Some(arguments.iter().map(|one| one.replace('$', "$$")).collect());
    }
    for volume in spec.volumes.iter_mut().flatten() {
        if let Some(secret) = &mut volume.secret {
            let is_key = volume.name == MOUNT_KEY_VOLUME;
            secret.secret_name = Some(if is_key {
                mount_key_name(export)
            } else {
                export.name()
            });
        }
    }
    for node in avoided {
        let affinity = spec
            .affinity
            .get_or_insert_default()
            .node_affinity
            .get_or_insert_default();
        let required = affinity
            .required_during_scheduling_ignored_during_execution
            .get_or_insert_default();
        if required.node_selector_terms.is_empty() {
            required.node_selector_terms.push(NodeSelectorTerm::default());
        }
        for term in &mut required.node_selector_terms {
            // A field requirement takes only one value.
            term.match_fields
                .get_or_insert_default()
                .push(NodeSelectorRequirement {
                    key: "metadata.name".to_owned(),
                    operator: "NotIn".to_owned(),
                    values: Some(vec![(*node).clone()]),
                });
        }
    }
    let mut metadata = dependent(export);
    let annotations = metadata.annotations.get_or_insert_default();
    annotations.extend(clients.annotations().map(|(key, list)| (key.to_owned(), list)));
    annotations.insert(
        "cluster-autoscaler.kubernetes.io/safe-to-evict".to_owned(),
        "true".to_owned(),
    );
    Pod {
        metadata,
        spec: Some(spec),
        status: None,
    }
}

pub(super) fn network_policy(export: &Export, sources: &Sources) -> Value {
    let mut ingress = vec![json!({"ports": [{"port": nfs::STATUS_PORT}]})];
    // A rule without peers admits everyone. Cilium needs that, because its `ipBlock` never matches a node.
    if sources.has_cilium {
        ingress.push(json!({"ports": [{"port": nfs::PORT}]}));
    } else if !sources.networks.is_empty() {
        let peers = sources
            .networks
            .iter()
            .map(|one| json!({"ipBlock": {"cidr": one.to_string()}}));
        ingress.push(json!({"ports": [{"port": nfs::PORT}], "from": peers.collect::<Value>()}));
    }
    json!({"spec": {"podSelector": {"matchLabels": {EXPORT_LABEL: export.name()}}, "ingress": ingress}})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::export::Record;

    fn export() -> Export {
        let mut service = service("csi.stor.dev", "kc1.A_b");
        service.metadata.uid = Some("1".to_owned());
        let record = Record {
            mkfs_options: "-L $(HOME)".to_owned(),
            ..Record::default()
        };
        Export { service, record }
    }

    #[test]
    fn pod_belongs_to_its_service_and_avoids_dead_nodes() {
        let spec = template(
            r#"{"containers": [{}], "volumes": [{"secret": {}}, {"name": "mount-key", "secret": {}}]}"#,
        )
        .unwrap();
        let export = export();
        let pod = json!(pod(
            &export,
            *spec,
            &Clients::default(),
            &[&"a".to_owned(), &"b".to_owned()]
        ));
        let (metadata, spec) = (&pod["metadata"], &pod["spec"]);
        assert_eq!(export.name().len(), 24);
        assert_eq!(metadata["labels"][EXPORT_LABEL], export.name());
        assert_eq!(metadata["ownerReferences"][0]["controller"], true);
        assert_eq!(spec["volumes"][0]["secret"]["secretName"], export.name());
        let key = json!(mount_key(&export, "ab"));
        assert_eq!(
            spec["volumes"][1]["secret"]["secretName"],
            key["metadata"]["name"]
        );
        assert_eq!(spec["containers"][0]["args"][3], "--mkfs-options=-L $$(HOME)");
        let required = &spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
        assert_eq!(
            required["nodeSelectorTerms"][0]["matchFields"][1]["values"],
            json!(["b"])
        );
    }

    #[test]
    fn policy_without_clients_admits_none() {
        let rule = |list, has_cilium| {
            let sources = Sources {
                networks: nfs::networks(list).unwrap(),
                has_cilium,
            };
            network_policy(&export(), &sources)["spec"]["ingress"][1].clone()
        };
        assert_eq!(rule("", false), Value::Null);
        assert_eq!(
            rule("fd00::1", false)["from"],
            json!([{"ipBlock": {"cidr": "fd00::1/128"}}])
        );
        assert_eq!(rule("fd00::1", true), json!({"ports": [{"port": 2049}]}));
        assert_eq!(NETWORK_POLICY.resource().plural, "networkpolicies");
    }
}
