//! Tests of the requests that a failover step sends, with one mock server as both Kubernetes and Stor.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};
use stor_api::objects::NodeState;
use stor_host::lock;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::deleted::DeletedNodes;
use super::verdict::Report;
use super::{Failover, Plan, Verdict};
use crate::controller::ApiClient;
use crate::kubernetes::Cluster;
use crate::kubernetes::nodes::Summary;

/// Answers reads from `objects`, whose keys are the ends of paths. Records writes without applying them.
async fn serve(listener: TcpListener, objects: Value, writes: Arc<Mutex<Vec<String>>>) {
    loop {
        let (mut stream, mut head) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
        while stream.read_line(&mut head).await.unwrap() > 2 {}
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |text| text.parse().unwrap())];
        stream.read_exact(&mut body).await.unwrap();
        let words: Vec<_> = head.split([' ', '?']).collect();
        let (method, path) = (
            words[0],
            words[1]
                .rsplit("/default/")
                .next()
                .unwrap()
                .rsplit("/v1/")
                .next()
                .unwrap(),
        );
        let (status, answer) = match objects.get(path).filter(|object| !object.is_null()) {
            Some(object) if method == "GET" => (200, object.clone()),
            None if method == "GET" => (
                404,
                json!({"code": 404, "reason": "NotFound", "status": "Failure"}),
            ),
            _ => {
                let body: Value = serde_json::from_slice(&body).unwrap_or_default();
                let detail = body["reason"].as_str().or(body["status"]["phase"].as_str());
                lock(&writes).push(format!("{method} {}", detail.unwrap_or(path)));
                (
                    200,
                    json!({"metadata": {}, "involvedObject": {}, "spec": {"attacher": "", "nodeName": "", "source": {}}}),
                )
            }
        };
        let response = format!("HTTP/1.1 {status} Mock\r\nconnection: close\r\n\r\n{answer}");
        stream.write_all(response.as_bytes()).await.unwrap();
    }
}

/// The node `n`, whose Node is deleted. Stor has fenced it from the volume of its Job's pod.
fn objects() -> Value {
    let attachment = |name, attacher, node| {
        let spec = json!({"attacher": attacher, "nodeName": node, "source": {"persistentVolumeName": "pv"}});
        json!({"metadata": {"name": name}, "spec": spec})
    };
    let attachments = [
        attachment("own", "stor", "n"),
        attachment("foreign", "other", "n"),
        attachment("live", "stor", "m"),
    ];
    let metadata = json!({"name": "job", "namespace": "default", "uid": "1", "finalizers": ["tracking"], "ownerReferences": [{"controller": true}]});
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "claim"}});
    json!({
        "pods": {"metadata": {}, "items": [{"metadata": metadata, "spec": {"volumes": [volume]}}]},
        "persistentvolumeclaims/claim": {"spec": {"volumeName": "pv"}},
        "persistentvolumes/pv": {"spec": {"csi": {"driver": "stor", "volumeHandle": "v"}}},
        "volumeattachments": {"metadata": {}, "items": attachments},
        "nodes/kc1.n": {"name": "kc1.n", "address": "", "kind": "diskless", "state": "offline",
            "properties": {}, "transports": [], "revision": 1},
        "volumes/v": {"name": "v", "id": "", "size_bytes": 1, "state": "healthy", "reason": "", "epoch": 1,
            "config": 1, "min_in_sync": 1, "replicas": [], "attachments": [], "created": "", "revision": 1},
    })
}

async fn start(objects: Value) -> (Cluster, ApiClient, Arc<Mutex<Vec<String>>>) {
    let (listener, writes) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::default());
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(serve(listener, objects, Arc::clone(&writes)));
    let client = kube::Config::new(url.parse().unwrap()).try_into().unwrap();
    (Cluster::new(client, "stor", "kc1"), ApiClient::at(url), writes)
}

/// Returns the writes of one step. An event appears as its reason, and a pod's status as its phase.
async fn step(verdict: Verdict, objects: Value) -> String {
    let (cluster, stor, writes) = start(objects).await;
    cluster.election.assume_leadership();
    let failover = Failover {
        cluster: &cluster,
        stor,
        exports: None,
        unmount_timeout: Duration::from_mins(5),
    };
    Box::pin(failover.step("n", verdict, &Plan::default()))
        .await
        .unwrap();
    lock(&writes).join(", ")
}

#[tokio::test]
async fn pod_that_a_finalizer_keeps_is_failed() {
    let mut objects = objects();
    let condition =
        json!({"type": "Ready", "status": "Unknown", "lastTransitionTime": "2026-01-01T00:00:00Z"});
    objects["nodes/n"] = json!({"metadata": {"name": "n"}, "status": {"conditions": [condition]}});
    // The last leader stopped after the deletion.
    objects["pods"]["items"][0]["metadata"]["deletionGracePeriodSeconds"] = json!(0);
    let expected = "PATCH nodes/n/status, DELETE pods/job, PATCH Failed, POST Failover";
    assert_eq!(step(Verdict::Down, objects).await, expected);
}

#[tokio::test]
async fn pod_on_a_node_without_stor_is_told_and_released_once_it_is_stuck() {
    let mut objects = objects();
    objects["nodes/n"] = json!({"metadata": {"name": "n"}});
    objects["pods"]["items"][0]["metadata"]["deletionTimestamp"] =
        json!(k8s_openapi::jiff::Timestamp::now().to_string());
    assert_eq!(
        step(Verdict::Stranded, objects.clone()).await,
        "POST StorUnreachable"
    );
    objects["pods"]["items"][0]["metadata"]["deletionTimestamp"] = json!("2020-01-01T00:00:00Z");
    assert!(step(Verdict::Stranded, objects).await.contains("DELETE pods/job"));
}

#[tokio::test]
async fn deleted_node_is_found_and_loses_its_attachment_only_after_the_fence() {
    let mut objects = objects();
    let (cluster, ..) = start(objects.clone()).await;
    let report = Report {
        state: NodeState::Offline,
        last_seen: None,
    };
    let reports = ["kc1.m", "kc1.n", "kc1.drained"].map(|name| (name.to_owned(), report.clone()));
    let mut nodes = BTreeMap::from([("m".to_owned(), Summary::default())]);
    DeletedNodes::default()
        .add_to(&mut nodes, &cluster, &reports.into())
        .await;
    assert_eq!(
        nodes.into_values().collect::<Vec<_>>(),
        [Summary::default(), Summary::DELETED]
    );

    objects["pods"]["items"] = json!([]);
    assert_eq!(
        step(Verdict::Down, objects.clone()).await,
        "DELETE volumeattachments/own"
    );
    objects["volumes/v"] = Value::Null;
    assert_eq!(
        step(Verdict::Down, objects).await,
        "DELETE volumes/v/attachments/kc1.n, POST Fencing"
    );
}
