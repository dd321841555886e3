//! Fuzz tests of the API. They call every documented operation with random names, queries and bodies. Every
//! response must have the documented form and none may be a server error. Rejected requests and dry runs must
//! change nothing.

mod generator;

use std::collections::{BTreeMap, BTreeSet};

use reqwest::{Method, Response, StatusCode};
use serde_json::{Value, json};
use stor_api::calls;
use stor_api::client::Client;
use stor_api::objects::{CONFIRMED_HEADER, ClassSpec, VolumeState};
use stor_api::problem::Problem;
use stor_api::transfer::ImportRequest;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use self::generator::{Request, RequestGenerator, TRANSFERS, operations, plausible_values};
use crate::controllers::{Controller, TEST_TIMEOUT, cluster, diskless, storage, until};
use crate::dump::dump;
use crate::openapi;
use crate::random::Random;
use crate::volumes::{on, spec};

const REQUESTS: u64 = 2000;
/// Maximum size of a response. It is far above the size of any object or problem, and the test creates only
/// a few objects.
const MAX_RESPONSE_BYTES: usize = 512 << 10;
/// Maximum size of the catalogue's backup, in which every table and index takes at least one page.
const MAX_CATALOGUE_BYTES: usize = 1 << 20;

/// Maximum size of a problem document for any request. It leaves space for a placement error, which lists
/// every node.
const MAX_PROBLEM_BYTES: usize = 4 << 10;

/// A cluster with objects for requests to refer to: the attached volume db1, a class, a remote, a schedule,
/// a target, and four nodes with satellites.
struct PopulatedCluster {
    _root: tempfile::TempDir,
    controllers: Vec<Controller>,
    client: Client,
    _satellites: Vec<crate::satellite::Satellite>,
}

async fn populated_cluster() -> PopulatedCluster {
    let (root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let mut satellites = storage(&controllers, 2).await;
    satellites.push(diskless(&controllers, "k1").await);
    let class: ClassSpec = serde_json::from_str(r#"{"name":"gold"}"#).unwrap();
    client.send(calls::create_class(&class)).await.unwrap();
    let remote = serde_json::from_str(r#"{"name":"gold","url":"file:///backups"}"#).unwrap();
    client.send(calls::create_volume(&spec("db1"))).await.unwrap();
    client.send(calls::create_remote(&remote)).await.unwrap();
    let schedule =
        crate::schedules::spec(&json!({"name": "gold", "selector": {}, "volume": "db1", "paused": true}));
    client.send(calls::create_schedule(&schedule)).await.unwrap();
    satellites.push(crate::targets::gateway(&controllers, "g1").await);
    crate::targets::create(&client, "gold", &["g1"]).await;
    crate::targets::served_by(&client, "gold", "g1").await;
    client.send(calls::attach("db1", &on("k1"))).await.unwrap();
    until("the attached volume is healthy", async || {
        client.volume("db1").await.unwrap().state == VolumeState::Healthy
    })
    .await;
    PopulatedCluster {
        _root: root,
        controllers,
        client,
        _satellites: satellites,
    }
}

/// Sends a request and checks the form of the response. Returns the status and whether the request reached a
/// handler.
async fn send(http: &reqwest::Client, url: &str, request: &Request) -> (StatusCode, bool) {
    let label = request.describe();
    let method = Method::from_bytes(request.method.as_bytes()).unwrap();
    let mut builder = http.request(method.clone(), format!("{url}{}", request.path));
    if let Some(tag) = request.if_match {
        builder = builder.header("if-match", tag);
    }
    // A confirmation makes the controller plan the request first.
    if request.path.len().is_multiple_of(4) {
        builder = builder.header(CONFIRMED_HEADER, "none");
    }
    let response: Response = match builder.body(request.body.clone()).send().await {
        Ok(response) => response,
        Err(error) => panic!("{label}: {error}"),
    };
    let status = response.status();
    let path = response.url().path().to_owned();
    let kind = response.headers().get("content-type").cloned();
    let body = response
        .bytes()
        .await
        .unwrap_or_else(|error| panic!("{label}: {error}"));
    assert!(!status.is_server_error(), "{label}: {status} {body:?}");
    let limit = if path == "/api/v1/backup" {
        MAX_CATALOGUE_BYTES
    } else {
        MAX_RESPONSE_BYTES
    };
    assert!(body.len() <= limit, "{label}: {} bytes", body.len());
    let content_type = kind.as_ref().map(|kind| kind.to_str().unwrap());
    if let Err(error) = openapi::check_response(&request.method, &path, status.as_u16(), content_type, &body)
    {
        panic!("{label}: the response differs from the OpenAPI document: {error}");
    }
    if !status.is_client_error() {
        return (status, true);
    }
    assert_eq!(kind.unwrap(), "application/problem+json", "{label}: {body:?}");
    if method == Method::HEAD {
        return (status, false);
    }
    let problem: Problem = serde_json::from_slice(&body).unwrap_or_else(|error| panic!("{label}: {error}"));
    assert_eq!(problem.status, status.as_u16(), "{label}");
    assert!(
        !problem.title.is_empty() && body.len() < MAX_PROBLEM_BYTES,
        "{label}: {body:?}"
    );
    (
        status,
        !["no-such-path", "method-not-allowed"].contains(&problem.code()),
    )
}

/// Asserts coverage: every operation was reached, at least `min_succeeded` of them succeeded, and every kind
/// of rejection occurred. Otherwise the test would have exercised only input validation.
fn assert_coverage(coverage: &BTreeMap<String, BTreeSet<u16>>, min_succeeded: usize) {
    let all = operations().0.len();
    assert_eq!(coverage.len(), all, "operations that were reached: {coverage:?}");
    let succeeded = coverage
        .values()
        .filter(|statuses| statuses.iter().any(|status| *status < 300))
        .count();
    assert!(
        succeeded >= min_succeeded,
        "only {succeeded} of {all} operations succeeded: {coverage:?}"
    );
    for status in [400, 404, 409, 412, 422] {
        assert!(
            coverage.values().any(|statuses| statuses.contains(&status)),
            "no request returned {status}: {coverage:?}"
        );
    }
}

async fn send_many(
    controller: &Controller,
    mut generator: RequestGenerator,
) -> BTreeMap<String, BTreeSet<u16>> {
    let http = controller.http();
    let mut coverage: BTreeMap<String, BTreeSet<u16>> = BTreeMap::new();
    // Every change of the API changes the random sequence, which may then need longer to reach all operations.
    for sent in 0..2 * REQUESTS {
        if sent >= REQUESTS && coverage.len() == generator.operations.len() {
            break;
        }
        // An early deletion would leave the other operations without objects. Every second request goes to an
        // operation that has yet to succeed.
        let is_useful = |request: &Request| {
            let deletes = request.method == "DELETE" || request.operation.ends_with("/retire");
            let best = coverage.get(&request.operation).and_then(BTreeSet::first);
            (!deletes || sent >= REQUESTS / 2) && (sent % 2 == 0 || best.is_none_or(|status| *status >= 300))
        };
        let useful = (0..100).map(|_| generator.request()).find(is_useful);
        let request = useful.unwrap_or_else(|| generator.request());
        let (status, reached) = send(&http, &controller.url(), &request).await;
        if reached {
            coverage
                .entry(request.operation)
                .or_default()
                .insert(status.as_u16());
        }
    }
    coverage
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_requests_cause_no_server_errors() {
    let PopulatedCluster {
        _root,
        controllers,
        client,
        _satellites,
    } = populated_cluster().await;
    for id in &TRANSFERS[..3] {
        let request = ImportRequest::new((*id).to_owned(), spec(&format!("import-{id}")));
        controllers[0]
            .client()
            .send(calls::start_import(&request))
            .await
            .unwrap();
    }
    // Random requests rarely create an object and then name it again.
    let create = async |path: &str, body: Value| {
        let url = format!("{}/api/v1/{path}", controllers[0].url());
        let response = controllers[0].http().post(url).json(&body).send().await;
        assert_eq!(response.unwrap().status(), 201, "{path}");
    };
    for name in plausible_values("name") {
        for kind in ["volume", "class", "cluster"] {
            create(&format!("annotations/{kind}/{name}"), json!({ "value": {} })).await;
        }
    }
    let receiver = crate::webhooks::Receiver::start().await;
    for name in ["default", "0", "db1"] {
        create("webhooks", json!(receiver.spec(name))).await;
        create("tenants", json!({ "name": name })).await;
        create("tokens", json!({ "name": name, "role": "viewer" })).await;
    }
    create(
        "mirrors",
        json!({ "name": "standby", "remote": "gold", "source": "db1", "replicas": 1 }),
    )
    .await;
    let coverage = send_many(&controllers[0], RequestGenerator::new(1, false)).await;
    let all = operations().0.len();
    assert_coverage(&coverage, all * 2 / 3);
    client.status().await.unwrap();
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_examples_are_accepted() {
    let mut cluster = populated_cluster().await;
    let controller = cluster.controllers.remove(0);
    let examples = openapi::examples();
    assert!(examples.len() > 4, "{examples:?}");
    for (path, example) in examples {
        let request = Request {
            operation: String::new(),
            method: "POST".into(),
            path: path.replace("{volume}", "db1"),
            body: example.to_string().into_bytes(),
            if_match: None,
        };
        let (status, _) = send(&controller.http(), &controller.url(), &request).await;
        assert!(status.is_success(), "{}: {status}", request.describe());
    }
    controller.running.stop().await;
}

async fn catalogue(controller: &Controller) -> String {
    let mut view = controller.running.cluster().read_view().await.unwrap();
    // Skip the Raft tables: the log position also advances with entries that change nothing.
    let rows = dump(view.rows(), |table| table.starts_with("stor_raft")).await;
    // Only the reads of secrets are audited. Any other audit entry remains a difference.
    let is_audited_read = |row: &str| {
        row.contains("'GET /api/v1/backup','download-catalogue'")
            || row.contains("/secrets','read the secrets of target ")
    };
    let is_audit_count = |row: &str| row.starts_with("'audit','',");
    rows.split_inclusive('\n')
        .filter(|row| !is_audited_read(row) && !is_audit_count(row))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_requests_and_dry_runs_change_nothing() {
    let PopulatedCluster {
        _root,
        controllers,
        client,
        _satellites,
    } = populated_cluster().await;
    let before = catalogue(&controllers[0]).await;
    assert!(before.contains("db1") && before.contains("gold"));
    let coverage = send_many(&controllers[0], RequestGenerator::new(2, true)).await;
    assert!(coverage.len() > 20, "{coverage:?}");
    assert_eq!(catalogue(&controllers[0]).await, before);
    client.send(calls::delete_volume("db1", false)).await.unwrap_err();
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_http_closes_the_connection() {
    let (_root, controllers) = cluster(1).await;
    let address = controllers[0].running.api();
    let mut random = Random::of(3);
    let parts: [&[u8]; 14] = [
        b"GET ",
        b"POST ",
        b"/api/v1/nodes",
        b" HTTP/1.1",
        b" HTTP/9",
        b"\r\n",
        b"\n",
        b"\r\n\r\n",
        b"host: a",
        b"content-length: 99999999999999999999",
        b"content-length: 10",
        b"transfer-encoding: chunked",
        b"fffffffffffffffff\r\n",
        b"\x00\xff\x16\x03\x01",
    ];
    for _ in 0..200 {
        let mut bytes = Vec::new();
        for _ in 0..random.below(20) {
            let part: &&[u8] = random.one_of(&parts);
            bytes.extend_from_slice(part);
        }
        let mut connection = tokio::net::TcpStream::connect(address).await.unwrap();
        // The server may already have closed the connection.
        let _sent = connection.write_all(&bytes).await;
        let _shutdown = connection.shutdown().await;
        let mut response = Vec::new();
        let reading = connection.read_to_end(&mut response);
        let _ended = tokio::time::timeout(TEST_TIMEOUT, reading)
            .await
            .unwrap_or_else(|_| {
                panic!(
                    "the connection stayed open after {:?}",
                    String::from_utf8_lossy(&bytes)
                )
            });
        assert!(
            !response.starts_with(b"HTTP/1.1 5"),
            "{:?}",
            String::from_utf8_lossy(&response)
        );
    }
    controllers[0].client().status().await.unwrap();
    for controller in controllers {
        controller.running.stop().await;
    }
}
