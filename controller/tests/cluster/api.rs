//! Tests of the API's HTTP behaviour: status codes, problem documents, ETags, pagination, streams and the
//! OpenAPI document.

use reqwest::{Method, StatusCode};
use stor_api::calls;
use stor_api::objects::{Event, NodeKind, Page, SnapshotSpec, SnapshotsSpec, Volume};
use stor_api::problem::Problem;
use tokio_stream::StreamExt;

use crate::controllers::{Controller, TEST_TIMEOUT, cluster, node, storage, until};
use crate::volumes::{on, spec};

#[test]
fn openapi_document_matches_the_snapshot() {
    insta::assert_json_snapshot!("openapi", stor_rest::openapi());
}

#[test]
fn operation_ids_are_unique() {
    let document = serde_json::to_value(stor_rest::openapi()).unwrap();
    let mut names: Vec<&str> = document["paths"]
        .as_object()
        .unwrap()
        .values()
        .flat_map(|path| path.as_object().unwrap().values())
        .map(|operation| operation["operationId"].as_str().unwrap())
        .collect();
    let all = names.len();
    names.sort_unstable();
    names.dedup();
    assert!(all > 20 && names.len() == all, "{names:?}");
}

async fn problem(response: reqwest::Response) -> Problem {
    let status = response.status().as_u16();
    assert_eq!(response.headers()["content-type"], "application/problem+json");
    assert!(
        !response.headers().contains_key("x-stor-outcome"),
        "the internal outcome header must not reach clients"
    );
    let problem: Problem = response.json().await.unwrap();
    assert_eq!(problem.status, status);
    assert_ne!(problem.title, "");
    problem
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_error_is_a_problem_document() {
    let (_root, controllers) = cluster(3).await;
    // The leader and a follower must respond in the same way.
    for controller in &controllers[..2] {
        let http = controller.http();
        let send = |method: Method, path: &str, body: &str| {
            let request = http
                .request(method, format!("{}{path}", controller.url()))
                .body(body.to_owned());
            async move { problem(request.send().await.unwrap()).await }
        };
        let assert_problem = |problem: Problem, status: u16, code: &str| {
            assert_eq!((problem.status, problem.code()), (status, code), "{problem:?}");
        };
        assert_problem(send(Method::GET, "/", "").await, 404, "no-such-path");
        assert_problem(send(Method::GET, "/api/v1/tapes", "").await, 404, "no-such-path");
        assert_problem(send(Method::GET, "/api/v2/nodes", "").await, 404, "no-such-path");
        assert_problem(
            send(Method::PUT, "/api/v1/nodes", "{}").await,
            405,
            "method-not-allowed",
        );
        assert_problem(send(Method::GET, "/api/v1/nodes/s9", "").await, 404, "not-found");
        assert_problem(send(Method::GET, "/api/v1/nodes/%FF", "").await, 422, "invalid");
        assert_problem(
            send(Method::GET, "/api/v1/pools/p/nodes/s9", "").await,
            404,
            "not-found",
        );
        assert_problem(
            send(Method::DELETE, "/api/v1/volumes/v9", "").await,
            404,
            "not-found",
        );
        assert_problem(
            send(Method::GET, "/api/v1/disks?node=s9", "").await,
            404,
            "not-found",
        );
        assert_problem(
            send(Method::GET, "/api/v1/nodes?limit=many", "").await,
            422,
            "invalid",
        );
        for path in [
            "/api/v1/nodes?limit=0",
            "/api/v1/nodes?limit=1001",
            "/api/v1/events?limit=0",
            "/api/v1/events?foo=1",
            "/api/v1/events?watch=1&foo=1",
            "/api/v1/events?watch=1&limit=5",
            "/api/v1/nodes?watch=1&foo=1",
            "/api/v1/volumes?nodes=s1",
            "/api/v1/volumes/v1?foo=1",
            "/api/v1/status?foo=1",
        ] {
            assert_problem(send(Method::GET, path, "").await, 422, "invalid");
        }
        let typo = send(Method::POST, "/api/v1/volumes?dryrun=true", "{}").await;
        assert!(typo.title.contains("dryrun"), "{typo:?}");
        assert_problem(typo, 422, "invalid");
        let body = r#"{"name":"w","size_bytes":1048576,"bogus":1}"#;
        let typo = send(Method::POST, "/api/v1/volumes", body).await;
        assert!(typo.title.contains("bogus"), "{typo:?}");
        assert_problem(typo, 422, "invalid");
        for path in ["/api/v1/nope?watch=1", "/api/v1/volumes/v9?watch=1"] {
            assert_eq!(send(Method::GET, path, "").await.status, 404, "{path}");
        }
        assert_problem(
            send(Method::GET, "/api/v1/events?watch=1&after=x", "").await,
            422,
            "invalid",
        );
        assert_problem(
            send(Method::POST, "/api/v1/nodes?dry_run=perhaps", "{}").await,
            422,
            "invalid",
        );
        assert_problem(send(Method::POST, "/api/v1/nodes", "").await, 400, "bad-json");
        assert_problem(
            send(Method::POST, "/api/v1/nodes", "{\"name\":").await,
            400,
            "bad-json",
        );
        assert_problem(
            send(Method::POST, "/api/v1/nodes", "{\"name\":\"s1\"}").await,
            422,
            "invalid",
        );
        assert_problem(send(Method::POST, "/api/v1/nodes", "[1]").await, 422, "invalid");
        assert_problem(
            send(Method::POST, "/api/v1/nodes", &"x".repeat((1 << 20) + 1)).await,
            413,
            "too-large",
        );
    }
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revisions_are_exposed_as_etags() {
    let (_root, controllers) = cluster(3).await;
    let client = controllers[0].client();
    client
        .send(calls::create_node(&node("s1", NodeKind::Storage)))
        .await
        .unwrap();
    // Use a follower to check that the header is forwarded.
    let (http, url) = (
        controllers[2].http(),
        format!("{}/api/v1/nodes/s1", controllers[2].url()),
    );
    let tag = http.get(&url).send().await.unwrap().headers()["etag"].clone();
    let set = |tag: &reqwest::header::HeaderValue, value: &str| {
        let body = format!("{{\"properties\":{{\"zone\":\"{value}\"}}}}");
        http.patch(&url).header("if-match", tag).body(body).send()
    };
    let changed = set(&tag, "a").await.unwrap();
    assert_eq!(changed.status(), StatusCode::OK);
    assert_ne!(changed.headers()["etag"], tag);
    assert_eq!(problem(set(&tag, "b").await.unwrap()).await.code(), "changed");
    assert_eq!(client.node("s1").await.unwrap().properties["zone"], "a");
    let stale = http.delete(&url).header("if-match", &tag).send().await.unwrap();
    assert_eq!(stale.status(), StatusCode::PRECONDITION_FAILED);
    let nonsense = http
        .delete(&url)
        .header("if-match", "today")
        .send()
        .await
        .unwrap();
    assert_eq!(nonsense.status(), StatusCode::UNPROCESSABLE_ENTITY);
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_are_paginated() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let _satellites = storage(&controllers, 2).await;
    for n in 0..5 {
        client
            .send(calls::create_volume(&spec(&format!("v{n}"))))
            .await
            .unwrap();
    }
    for (path, all) in [
        ("volumes", 5),
        ("nodes", 2),
        ("pools", 2),
        ("replicas", 10),
        ("disks", 4),
        ("volumes/v1/replicas", 2),
        ("controllers", 1),
        ("classes", 0),
        ("attachments", 0),
        ("volumes?node=s1", 5),
        ("replicas?node=s1", 5),
        ("replicas?volume=v1", 2),
    ] {
        assert_pages(&controllers[0], path, all).await;
    }
    for volume in ["v1", "v3"] {
        client.send(calls::attach(volume, &on("s1"))).await.unwrap();
        for name in ["b", "a"] {
            let snapshots = vec![SnapshotSpec {
                volume: volume.into(),
                name: name.into(),
            }];
            client
                .send(calls::create_snapshots(&SnapshotsSpec {
                    snapshots,
                    freeze: false,
                }))
                .await
                .unwrap();
        }
    }
    for (path, all) in [
        ("attachments", 2),
        ("attachments?node=s1", 2),
        ("attachments?node=s2", 0),
        ("snapshots", 4),
        ("snapshots?volume=v1", 2),
        ("snapshots?tenant=other", 0),
    ] {
        assert_pages(&controllers[0], path, all).await;
    }
    for controller in controllers {
        controller.running.stop().await;
    }
}

/// Checks that a list has `all` items, in pages of one item and in one page.
async fn assert_pages(controller: &Controller, path: &str, all: usize) {
    let (mut items, mut after, mut pages) = (Vec::new(), String::new(), 0);
    loop {
        let separator = if path.contains('?') { '&' } else { '?' };
        let url = format!("{}/api/v1/{path}{separator}limit=1", controller.url());
        let url = reqwest::Url::parse_with_params(&url, [("after", &after)]).unwrap();
        let page = controller.http().get(url).send().await.unwrap();
        let page: Page<serde_json::Value> = page.json().await.unwrap();
        assert!(page.items.len() <= 1);
        items.extend(page.items);
        pages += 1;
        match page.next {
            Some(next) => after = next,
            None => break,
        }
    }
    assert_eq!(items.len(), all, "{path}: {items:?}");
    assert_eq!(pages, all.max(1), "{path}");
    let unpaged = controller.get(&format!("/api/v1/{path}")).await;
    let unpaged: Page<serde_json::Value> = unpaged.json().await.unwrap();
    assert_eq!(unpaged.items.len(), all, "{path}");
}

/// Reads the next server-sent event from a stream and decodes its data.
async fn next<T: serde::de::DeserializeOwned>(
    stream: &mut (impl tokio_stream::Stream<Item = reqwest::Result<bytes::Bytes>> + Unpin),
    buffer: &mut String,
) -> T {
    loop {
        if let Some((event, rest)) = buffer.split_once("\n\n") {
            let data = event
                .lines()
                .find_map(|line| line.strip_prefix("data: "))
                .map(str::to_owned);
            *buffer = String::from(rest);
            if let Some(data) = data {
                return serde_json::from_str(&data).unwrap();
            }
            continue;
        }
        let chunk = tokio::time::timeout(TEST_TIMEOUT, stream.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        buffer.push_str(std::str::from_utf8(&chunk).unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_controller_streams_changes() {
    let (_root, controllers) = cluster(3).await;
    let client = controllers[0].client();
    let _satellites = storage(&controllers, 2).await;
    client.send(calls::create_volume(&spec("db1"))).await.unwrap();
    let follower = &controllers[1];
    let (mut volumes, mut text) = (
        follower.get("/api/v1/volumes/db1?watch=1").await.bytes_stream(),
        String::new(),
    );
    let first: Volume = next(&mut volumes, &mut text).await;
    assert_eq!(first.name, "db1");
    client.send(calls::delete_volume("db1", false)).await.unwrap();
    let mut last = first;
    loop {
        // The stream ends with a not-found problem.
        let value: serde_json::Value = next(&mut volumes, &mut text).await;
        let Ok(volume) = serde_json::from_value::<Volume>(value.clone()) else {
            let problem: Problem = serde_json::from_value(value).unwrap();
            assert_eq!(problem.code(), "not-found");
            break;
        };
        last = volume;
    }
    assert!(last.revision > 0);

    // After this, the cluster generates no more events automatically.
    until("every controller's signing key is registered", async || {
        let events = client.events(0).await.unwrap();
        let added = events.iter().filter(|event| event.kind == "signing-key-added");
        added.count() == controllers.len()
    })
    .await;
    let events = client.events(0).await.unwrap();
    let (mut stream, mut text) = (
        follower
            .get("/api/v1/events?watch=1&after=2")
            .await
            .bytes_stream(),
        String::new(),
    );
    for expected in &events[2..] {
        let event: Event = next(&mut stream, &mut text).await;
        assert_eq!(&event, expected);
    }
    client
        .send(calls::create_node(&node("s7", NodeKind::Storage)))
        .await
        .unwrap();
    let event: Event = next(&mut stream, &mut text).await;
    assert_eq!(
        (event.kind.as_str(), event.seq),
        ("node-registered", events.last().unwrap().seq + 1)
    );
    drop((stream, volumes));
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn controller_serves_probes_metrics_and_openapi() {
    let (_root, controllers) = cluster(1).await;
    let _satellites = storage(&controllers, 1).await;
    let get = async |path: &str| controllers[0].get(path).await;
    assert_eq!(get("/healthz").await.status(), 200);
    assert_eq!(get("/readyz").await.status(), 200);
    let document: serde_json::Value = get("/api/v1/openapi.json").await.json().await.unwrap();
    assert!(document["paths"]["/api/v1/volumes/{volume}"]["delete"].is_object());
    until("the metrics show the node", async || {
        let text = get("/metrics").await.text().await.unwrap();
        text.contains("stor_controller_is_leader 1\n") && text.contains("stor_node_online{node=\"s1\"} 1\n")
    })
    .await;
    // This node has never reported to the leader, like a node that is down when a new leader starts.
    let unreported = node("s9", NodeKind::Storage);
    controllers[0]
        .client()
        .send(calls::create_node(&unreported))
        .await
        .unwrap();
    until(
        "an unreported node and an unused state each have a series",
        async || {
            let text = get("/metrics").await.text().await.unwrap();
            text.contains("stor_node_online{node=\"s9\"} 0\n")
                && text.contains("stor_volumes_in_state{state=\"failed\"} 0\n")
        },
    )
    .await;
    for controller in controllers {
        controller.running.stop().await;
    }
}
