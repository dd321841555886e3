//! The next step for an export, as a pure function of its record and its pod.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;

use super::Record;

/// Minimum age at which a failed or unschedulable pod is replaced.
const RETRY_SECONDS: i64 = 30;
/// Time for pulling the image. The replacement gets the current Helm values.
const START_SECONDS: i64 = 300;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Facts {
    /// Seconds since the Unix epoch.
    pub(super) now: i64,
    /// Stor sees the pod's node as offline, or its Node is not ready or deleted.
    pub(super) is_node_suspect: bool,
    /// The server answers on its status port.
    pub(super) answers: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step<'a> {
    /// Detach the volume from the node of a pod that is gone.
    Detach(&'a str),
    CreatePod,
    /// Attach the volume on the pod's node, and keep its clients current.
    Serve(&'a str),
    StopPod,
    /// Delete the pod without waiting for its kubelet. The next pod starts only after the detach.
    AbandonPod,
    DeleteService,
    Wait,
}

pub(super) fn decide<'a>(record: &'a Record, pod: Option<&'a Pod>, facts: Facts) -> Step<'a> {
    if let Some(server) = &record.server
        && pod.and_then(|pod| pod.metadata.uid.as_ref()) != Some(&server.pod_uid)
    {
        return Step::Detach(&server.node);
    }
    let is_wanted = !record.clients.is_empty();
    let Some(pod) = pod else {
        return if is_wanted {
            Step::CreatePod
        } else {
            Step::DeleteService
        };
    };
    // The timestamp is the end of the grace period.
    let deleted = pod.metadata.deletion_timestamp.as_ref();
    let is_overdue = deleted.is_some_and(|end| facts.now > end.0.as_second());
    // A server outlives its satellite and its kubelet. Fencing one that works would send errors to its clients.
    if (facts.is_node_suspect || is_overdue) && !(facts.answers && is_wanted) {
        return Step::AbandonPod;
    }
    if deleted.is_some() {
        return Step::Wait;
    }
    let age = pod
        .creation_timestamp()
        .map_or(0, |created| facts.now - created.0.as_second());
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    match (phase, node(pod)) {
        _ if !is_wanted => Step::StopPod,
        (Some("Failed"), _) | (_, None) if age < RETRY_SECONDS => Step::Wait,
        (Some("Failed" | "Succeeded"), _) | (_, None) => Step::StopPod,
        (Some("Pending"), _) if age >= START_SECONDS => Step::StopPod,
        (_, Some(node)) => Step::Serve(node),
    }
}

pub(super) fn node(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref()
}

/// Why Kubernetes cannot run the pod, or the last words of its server.
pub(super) fn problem(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let of_container = status.container_statuses.iter().flatten().find_map(|container| {
        let state = container.state.clone()?;
        let failure = state.terminated.filter(|ended| ended.exit_code != 0);
        failure
            .and_then(|ended| ended.message.or(ended.reason))
            .or_else(|| state.waiting?.message)
    });
    let scheduling = status
        .conditions
        .iter()
        .flatten()
        .find(|one| one.type_ == "PodScheduled");
    let message = status
        .message
        .clone()
        .or(of_container)
        .or_else(|| scheduling?.message.clone())?;
    Some(message.rsplit("stor-csi: ").next()?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Step::{AbandonPod, CreatePod, DeleteService, Detach, Serve, StopPod, Wait};
    use super::*;
    use crate::controller::export::Server;

    #[test]
    fn server_moves_only_if_it_has_stopped_and_after_the_detach() {
        // The first word is the phase of the pod.
        for (case, now, expected) in [
            ("absent", 0, CreatePod),
            ("absent attached", 0, Detach("kc1.a")),
            ("Pending attached replaced", 0, Detach("kc1.a")),
            ("Pending unscheduled", 29, Wait),
            ("Pending unscheduled", 30, StopPod),
            ("Pending", 299, Serve("a")),
            ("Pending attached", 300, StopPod),
            ("Pending suspect", 0, AbandonPod),
            ("Running attached", 900, Serve("a")),
            ("Running attached suspect answers", 900, Serve("a")),
            ("Running attached suspect", 900, AbandonPod),
            ("Running attached deleted", 60, Wait),
            ("Running attached deleted", 61, AbandonPod),
            ("Running attached deleted suspect answers", 900, Wait),
            ("Failed attached", 29, Wait),
            ("Failed attached", 30, StopPod),
            ("Succeeded attached", 0, StopPod),
            ("Running attached unused answers", 0, StopPod),
            ("Running attached unused deleted answers", 61, AbandonPod),
            ("absent attached unused", 0, Detach("kc1.a")),
            ("absent unused", 0, DeleteService),
        ] {
            let is = |word| case.contains(word);
            let record = Record {
                clients: (!is("unused")).then(|| "kc1.b".to_owned()).into_iter().collect(),
                server: is("attached").then(|| Server {
                    node: "kc1.a".to_owned(),
                    pod_uid: "1".to_owned(),
                }),
                ..Record::default()
            };
            let pod = json!({
                "metadata": {
                    "uid": if is("replaced") { "2" } else { "1" },
                    "creationTimestamp": "1970-01-01T00:00:00Z",
                    "deletionTimestamp": is("deleted").then_some("1970-01-01T00:01:00Z"),
                },
                "spec": {"nodeName": (!is("unscheduled")).then_some("a")},
                "status": {"phase": case.split(' ').next()},
            });
            let pod = (!is("absent")).then(|| serde_json::from_value(pod).unwrap());
            let facts = Facts {
                now,
                is_node_suspect: is("suspect"),
                answers: is("answers"),
            };
            assert_eq!(
                decide(&record, pod.as_ref(), facts),
                expected,
                "{case} at {now} s"
            );
        }
    }

    #[test]
    fn problem_is_the_error_without_the_log() {
        let ended = json!({"exitCode": 1, "message": "INFO starting\nstor-csi: wrong passphrase\n"});
        let pod = json!({"status": {"containerStatuses": [{"state": {"terminated": ended}}]}});
        assert_eq!(
            problem(&serde_json::from_value(pod).unwrap()).unwrap(),
            "wrong passphrase"
        );
    }
}
