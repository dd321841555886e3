//! Classification of a pod: which Stor volumes it uses, and whether it may be moved.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodSpec, Toleration, Volume};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;

const OPT_OUT: &str = "stor.dev/failover";

/// Why a pod stays on a node that is down.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Exclusion {
    #[error("no controller would create it again")]
    NoOwner,
    #[error("it is bound to its node")]
    BoundToNode,
    #[error("it opts out with the annotation {OPT_OUT}")]
    OptedOut,
    #[error("Stor cannot fence its writable volume {0}")]
    ForeignVolume(String),
    #[error("it shares volume {0} with a pod that stays")]
    SharedVolume(String),
    #[error("it may still be working")]
    NotStuck,
}

/// A pod that has not finished.
#[derive(Clone, Debug)]
pub(super) struct Workload {
    pub(super) uid: String,
    /// The names of its volumes in Stor.
    pub(super) volumes: BTreeSet<String>,
    pub(super) exclusion: Option<Exclusion>,
    /// It is deleted, and has outlived its grace period by the unmount timeout.
    pub(super) is_stuck: bool,
}

impl Workload {
    /// `handles` maps the pod's claims of this driver to their volumes.
    pub(super) fn of(
        pod: &Pod,
        handles: &BTreeMap<String, String>,
        not_ready_since: Option<Timestamp>,
        unmount_timeout: Duration,
    ) -> Self {
        // The timestamp is the end of the grace period.
        let end = pod.metadata.deletion_timestamp.as_ref();
        let overdue = end.and_then(|end| Duration::try_from(Timestamp::now().duration_since(end.0)).ok());
        Self {
            uid: pod.uid().unwrap_or_default(),
            volumes: handles.values().cloned().collect(),
            exclusion: exclusion(pod, handles, not_ready_since),
            is_stuck: overdue.is_some_and(|time| time >= unmount_timeout),
        }
    }
}

/// Whether the pod has ended. Until then it keeps its volumes, even if only a finalizer keeps the pod.
pub(super) fn is_finished(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

pub(super) fn claims(pod: &Pod) -> impl Iterator<Item = String> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| claim(pod, volume))
}

fn claim(pod: &Pod, volume: &Volume) -> Option<String> {
    if volume.ephemeral.is_some() {
        return Some(format!("{}-{}", pod.name_any(), volume.name));
    }
    Some(volume.persistent_volume_claim.as_ref()?.claim_name.clone())
}

fn exclusion(
    pod: &Pod,
    handles: &BTreeMap<String, String>,
    not_ready_since: Option<Timestamp>,
) -> Option<Exclusion> {
    if pod
        .annotations()
        .get(OPT_OUT)
        .is_some_and(|value| value != "true")
    {
        return Some(Exclusion::OptedOut);
    }
    let spec = pod.spec.as_ref()?;
    let foreign = spec.volumes.iter().flatten().find(|volume| {
        let is_ours = claim(pod, volume).is_some_and(|claim| handles.contains_key(&claim));
        !is_ours && !is_private(volume) && is_writable(spec, volume)
    });
    if let Some(foreign) = foreign {
        return Some(Exclusion::ForeignVolume(foreign.name.clone()));
    }
    // These reasons come last, because they do not keep a pod that is stuck.
    let Some(owner) = pod
        .owner_references()
        .iter()
        .find(|owner| owner.controller == Some(true))
    else {
        return Some(Exclusion::NoOwner);
    };
    // The replacement of a pod that was put on a dead node would be put there too, without end.
    let times = pod.creation_timestamp().zip(not_ready_since);
    if times.is_some_and(|(created, since)| created.0 > since)
        || matches!(owner.kind.as_str(), "DaemonSet" | "Node")
        || spec.tolerations.iter().flatten().any(tolerates_dead_node)
    {
        return Some(Exclusion::BoundToNode);
    }
    None
}

fn tolerates_dead_node(toleration: &Toleration) -> bool {
    toleration.toleration_seconds.is_none()
        && matches!(toleration.effect.as_deref(), None | Some("" | "NoExecute"))
        && matches!(
            toleration.key.as_deref(),
            None | Some("" | "node.kubernetes.io/unreachable")
        )
}

/// Whether the pod's replacement gets its own copy. Unknown kinds of volumes count as shared.
fn is_private(volume: &Volume) -> bool {
    volume.empty_dir.is_some()
        || volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
        || volume.image.is_some()
}

fn is_writable(spec: &PodSpec, volume: &Volume) -> bool {
    let read_only = [
        volume
            .persistent_volume_claim
            .as_ref()
            .and_then(|source| source.read_only),
        volume.csi.as_ref().and_then(|source| source.read_only),
        volume.nfs.as_ref().and_then(|source| source.read_only),
    ];
    let mut containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    containers.any(|container| {
        let mut mounts = container.volume_mounts.iter().flatten();
        let mut devices = container.volume_devices.iter().flatten();
        mounts.any(|mount| mount.name == volume.name && mount.read_only != Some(true))
            || devices.any(|device| device.name == volume.name)
    }) && !read_only.contains(&Some(true))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::Exclusion::{BoundToNode, ForeignVolume, NoOwner, OptedOut};
    use super::*;

    fn pod() -> Value {
        json!({
            "metadata": {
                "name": "db",
                "annotations": {},
                "creationTimestamp": "2026-01-01T00:00:00Z",
                "ownerReferences": [{"kind": "StatefulSet", "controller": true}],
            },
            "spec": {
                "tolerations": [{"key": "node.kubernetes.io/unreachable", "tolerationSeconds": 300}],
                "containers": [{"volumeMounts": [{"name": "v"}]}],
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "db-v"}}],
            },
        })
    }

    fn excluded(pod: Value) -> Option<Exclusion> {
        let handles = [("db-v".to_owned(), "kc1.pvc-1".to_owned())].into();
        exclusion(
            &serde_json::from_value(pod).unwrap(),
            &handles,
            "2026-01-02T00:00:00Z".parse().ok(),
        )
    }

    #[test]
    fn only_pods_that_can_run_elsewhere_move() {
        for (path, value, expected) in [
            ("/metadata/ownerReferences/0/kind", json!("ReplicaSet"), None),
            (
                "/metadata/ownerReferences/0/kind",
                json!("DaemonSet"),
                Some(BoundToNode),
            ),
            (
                "/metadata/ownerReferences/0/kind",
                json!("Node"),
                Some(BoundToNode),
            ),
            (
                "/metadata/ownerReferences/0/controller",
                json!(false),
                Some(NoOwner),
            ),
            ("/metadata/ownerReferences", json!([]), Some(NoOwner)),
            ("/metadata/annotations", json!({OPT_OUT: "false"}), Some(OptedOut)),
            ("/metadata/annotations", json!({OPT_OUT: "true"}), None),
            (
                "/metadata/creationTimestamp",
                json!("2026-01-03T00:00:00Z"),
                Some(BoundToNode),
            ),
            (
                "/spec/tolerations/0",
                json!({"operator": "Exists"}),
                Some(BoundToNode),
            ),
            ("/spec/tolerations/0", json!({"key": "gpu"}), None),
        ] {
            let mut pod = pod();
            *pod.pointer_mut(path).unwrap() = value.clone();
            assert_eq!(excluded(pod), expected, "{path} = {value}");
        }
    }

    #[test]
    fn writable_volume_of_another_driver_keeps_the_pod() {
        let mount = json!({"volumeMounts": [{"name": "v"}]});
        let reader = json!({"volumeMounts": [{"name": "v", "readOnly": true}]});
        let device = json!({"volumeDevices": [{"name": "v"}]});
        let claim = "persistentVolumeClaim";
        for (kind, source, container, stays) in [
            (claim, json!({"claimName": "other"}), &mount, true),
            (claim, json!({"claimName": "other"}), &device, true),
            (claim, json!({"claimName": "other"}), &reader, false),
            (claim, json!({"readOnly": true}), &mount, false),
            (claim, json!({"claimName": "db-v"}), &device, false),
            ("ephemeral", json!({}), &mount, false),
            ("emptyDir", json!({}), &mount, false),
            ("csi", json!({"readOnly": true}), &mount, false),
            ("nfs", json!({}), &mount, true),
            ("hostPath", json!({}), &mount, true),
            ("futureKind", json!({}), &mount, true),
        ] {
            let mut pod = pod();
            pod["spec"] = json!({"containers": [container], "volumes": [{"name": "v", kind: source}]});
            let expected = stays.then(|| ForeignVolume("v".to_owned()));
            assert_eq!(excluded(pod), expected, "{kind} {source} in {container}");
        }
    }
}
