//! API requests that are invalid or that conflict with the state of the cluster.

use anyhow::ensure;
use serde_json::{Value, json};
use stor_api::calls;
use stor_tests::cluster::{self, Cluster};
use stor_tests::http;
use stor_tests::volume::{self, Volume};

use super::{catalogue, truncated};

/// A request, its expected HTTP status, and the texts that the problem response must contain.
struct Request {
    method: &'static str,
    path: String,
    body: String,
    status: u16,
    expected: Vec<String>,
}

fn rejected(method: &'static str, path: &str, body: &Value, status: u16, expected: &[&str]) -> Request {
    Request {
        method,
        path: path.to_owned(),
        body: body.to_string(),
        status,
        expected: expected.iter().map(|word| (*word).to_owned()).collect(),
    }
}

/// Names that are invalid for every kind of object, each with a text expected in the error.
fn invalid_names() -> Vec<(String, &'static str)> {
    let mut names: Vec<(String, &'static str)> = [
        ("", "empty"),
        ("DB1", "'D'"),
        ("db 1", "' '"),
        ("db_1", "'_'"),
        ("dü1", "'ü'"),
        ("db/1", "'/'"),
        ("../db1", "'/'"),
        ("db1\n", "not allowed"),
        ("$(reboot)", "'$'"),
        ("-db1", "begin and end"),
        ("db1-", "begin and end"),
        ("db..1", "begin and end"),
        ("..", "begin and end"),
        ("all", "reserved"),
        ("none", "reserved"),
        ("self", "reserved"),
        ("new", "reserved"),
    ]
    .into_iter()
    .map(|(name, expected)| (name.to_owned(), expected))
    .collect();
    names.push(("a".repeat(64), "64 characters"));
    names.push(("a".repeat(100_000), "100000 characters"));
    names
}

fn bad_names() -> Vec<Request> {
    let mut requests = Vec::new();
    for (name, expected) in invalid_names() {
        let bodies = [
            ("volumes", json!({ "name": name, "size_bytes": 1 << 20 })),
            (
                "nodes",
                json!({ "name": name, "address": "127.0.0.1", "kind": "diskless" }),
            ),
            (
                "pools",
                json!({ "name": name, "node": "s1", "dir": "/var/tmp/nowhere" }),
            ),
            ("classes", json!({ "name": name })),
        ];
        for (collection, body) in bodies {
            requests.push(rejected(
                "POST",
                &format!("/api/v1/{collection}"),
                &body,
                422,
                &[expected],
            ));
        }
    }
    requests
}

fn bad_sizes() -> Vec<Request> {
    let sizes = [
        (json!(0), 422, "minimum is 1 MiB"),
        (json!(1), 422, "minimum is 1 MiB"),
        (json!((1 << 20) - 4096), 422, "minimum is 1 MiB"),
        (json!((64_u64 << 40) + 1), 422, "maximum 64 TiB"),
        (json!(u64::MAX), 422, "maximum 64 TiB"),
        (json!(-1), 422, "size_bytes"),
        (json!(1.5), 422, "size_bytes"),
        (json!("1Gi"), 422, "size_bytes"),
        (Value::Null, 422, "size_bytes"),
    ];
    sizes
        .into_iter()
        .map(|(size, status, expected)| {
            let body = json!({ "name": "bad", "size_bytes": size });
            rejected("POST", "/api/v1/volumes", &body, status, &[expected])
        })
        .collect()
}

/// Requests that conflict with the volume `db1` or with the nodes and pools of the standard test cluster.
fn bad_references() -> Vec<Request> {
    let volume = |extra: Value| {
        let mut body = json!({ "name": "bad", "size_bytes": 1 << 20 });
        body.as_object_mut()
            .unwrap()
            .extend(extra.as_object().unwrap().clone());
        body
    };
    let attach = |node: &str, transport: &str| json!({ "node": node, "transport": transport });
    vec![
        // Duplicates.
        rejected(
            "POST",
            "/api/v1/volumes",
            &json!({ "name": "db1", "size_bytes": 2 << 20 }),
            409,
            &["db1"],
        ),
        rejected(
            "POST",
            "/api/v1/nodes",
            &json!({ "name": "s1", "address": "127.0.0.9", "kind": "storage" }),
            409,
            &["s1"],
        ),
        rejected(
            "POST",
            "/api/v1/pools",
            &json!({ "name": "sp01", "node": "s1", "dir": "/var/tmp/elsewhere" }),
            409,
            &["sp01", "s1"],
        ),
        // Objects that do not exist, and invalid values.
        rejected(
            "POST",
            "/api/v1/volumes",
            &volume(json!({ "class": "nope" })),
            404,
            &["nope"],
        ),
        rejected(
            "POST",
            "/api/v1/volumes",
            &volume(json!({ "pool": "nope" })),
            422,
            &["nope"],
        ),
        rejected(
            "POST",
            "/api/v1/volumes",
            &volume(json!({ "tags": ["nope"] })),
            422,
            &["nope"],
        ),
        rejected(
            "POST",
            "/api/v1/volumes",
            &volume(json!({ "replicas": 4 })),
            422,
            &["4"],
        ),
        rejected(
            "POST",
            "/api/v1/volumes",
            &volume(json!({ "replicas": 0 })),
            422,
            &["replica"],
        ),
        rejected(
            "POST",
            "/api/v1/volumes",
            &volume(json!({ "replicas": 200 })),
            422,
            &["replica"],
        ),
        rejected(
            "POST",
            "/api/v1/volumes",
            &volume(json!({ "replicas": 2, "min_in_sync": 3 })),
            422,
            &["in-sync"],
        ),
        rejected(
            "POST",
            "/api/v1/pools",
            &json!({ "name": "sp01", "node": "nope", "dir": "/var/tmp/nowhere" }),
            404,
            &["nope"],
        ),
        rejected(
            "POST",
            "/api/v1/pools",
            &json!({ "name": "sp01", "node": "k1", "dir": "/var/tmp/nowhere" }),
            409,
            &["k1"],
        ),
        rejected(
            "POST",
            "/api/v1/pools",
            &json!({ "name": "sp02", "node": "s1", "dir": "relative/path" }),
            422,
            &["relative/path"],
        ),
        rejected(
            "POST",
            "/api/v1/pools",
            &json!({ "name": "sp02", "node": "s1", "dir": "/var/tmp/../.." }),
            422,
            &["absolute"],
        ),
        rejected(
            "POST",
            "/api/v1/volumes/nope/attachments",
            &attach("k1", "socket"),
            404,
            &["nope"],
        ),
        rejected(
            "POST",
            "/api/v1/volumes/db1/attachments",
            &attach("nope", "socket"),
            404,
            &["nope"],
        ),
        rejected(
            "POST",
            "/api/v1/volumes/db1/attachments",
            &attach("k1", "pigeon"),
            422,
            &["pigeon", "socket"],
        ),
        rejected(
            "DELETE",
            "/api/v1/volumes/db1/attachments/k1",
            &Value::Null,
            404,
            &["db1"],
        ),
        rejected("DELETE", "/api/v1/volumes/nope", &Value::Null, 404, &["nope"]),
        rejected("DELETE", "/api/v1/nodes/nope", &Value::Null, 404, &["nope"]),
        rejected("DELETE", "/api/v1/classes/nope", &Value::Null, 404, &["nope"]),
        rejected("GET", "/api/v1/volumes/nope", &Value::Null, 404, &["nope"]),
        rejected("GET", "/api/v1/volumes/..%2F..%2Fetc", &Value::Null, 404, &[]),
        rejected("GET", "/api/v1/nothing", &Value::Null, 404, &[]),
        rejected("DELETE", "/api/v1/volumes", &Value::Null, 405, &[]),
        // Objects that are in use.
        rejected("DELETE", "/api/v1/nodes/s1", &Value::Null, 409, &["s1"]),
        rejected(
            "DELETE",
            "/api/v1/pools/sp01/nodes/s1",
            &Value::Null,
            409,
            &["sp01"],
        ),
    ]
}

fn bad_bodies() -> Vec<Request> {
    let texts = [
        ("", 400, ""),
        ("{", 400, ""),
        ("[]", 422, "object"),
        ("{\"name\":\"bad\",\"size_bytes\":1048576} {}", 400, "JSON"),
        ("{}", 422, "name"),
        (
            "{\"name\":\"bad\",\"size_bytes\":1048576,\"tags\":\"nvme\"}",
            422,
            "tags",
        ),
        (
            "{\"name\":\"bad\",\"size_bytes\":1048576,\"tags\":[\"a b\"]}",
            422,
            "a b",
        ),
        (
            "{\"name\":\"bad\",\"size_bytes\":1048576,\"tags\":[\"x\",\"x\"]}",
            422,
            "duplicate tag",
        ),
    ];
    let mut requests: Vec<Request> = texts
        .into_iter()
        .map(|(text, status, expected)| Request {
            method: "POST",
            path: "/api/v1/volumes".into(),
            body: text.into(),
            status,
            expected: vec![expected.to_owned()],
        })
        .collect();
    requests.push(Request {
        method: "POST",
        path: "/api/v1/volumes".into(),
        body: format!("{{\"name\":\"{}\"}}", "x".repeat(3 << 20)),
        status: 413,
        expected: vec!["1 MiB".into()],
    });
    requests
}

fn check_request(cluster: &Cluster, request: &Request) -> anyhow::Result<()> {
    let response = http::request(
        &cluster.socket("c2"),
        request.method,
        &request.path,
        &request.body,
    )?;
    ensure!(
        response.status == request.status,
        "got status {}, expected {}: {}",
        response.status,
        request.status,
        response.body
    );
    let problem = response.problem()?;
    println!(
        "{} {} {}\n    {} {} | {} | {}",
        request.method,
        request.path,
        truncated(&request.body),
        problem.status,
        problem.title,
        problem.detail,
        problem.remedy
    );
    let text = format!(
        "{} {} {} {:?}",
        problem.title, problem.detail, problem.remedy, problem.placement
    );
    for word in &request.expected {
        ensure!(
            text.contains(word),
            "the response does not contain {word:?}: {}",
            response.body
        );
    }
    ensure!(
        text.len() < 4000,
        "the problem text is too long: {} characters",
        text.len()
    );
    Ok(())
}

#[test]
fn invalid_requests_fail_with_clear_error_and_change_nothing() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        Volume::create(cluster, "db1", 1 << 20, &["s1", "s2"])?;
        let before = catalogue(cluster)?;
        let requests = [bad_names(), bad_sizes(), bad_references(), bad_bodies()].concat_all();
        let mut failures = Vec::new();
        for request in &requests {
            if let Err(error) = check_request(cluster, request) {
                failures.push(format!(
                    "{} {} {}: {error:#}",
                    request.method,
                    request.path,
                    truncated(&request.body)
                ));
            }
        }
        ensure!(
            failures.is_empty(),
            "{} of {} requests were not rejected as expected:\n{}",
            failures.len(),
            requests.len(),
            failures.join("\n")
        );
        let after = catalogue(cluster)?;
        ensure!(after == before, "before: {before:?}\nafter: {after:?}");
        unaligned_sizes_are_rounded_up(cluster)?;
        cluster.wait_healthy()
    })
}

trait ConcatAll<T> {
    fn concat_all(self) -> Vec<T>;
}

impl<T, const N: usize> ConcatAll<T> for [Vec<T>; N] {
    fn concat_all(self) -> Vec<T> {
        self.into_iter().flatten().collect()
    }
}

fn unaligned_sizes_are_rounded_up(cluster: &Cluster) -> anyhow::Result<()> {
    let created = cluster.run(
        cluster
            .client()
            .send(calls::create_volume(&volume::spec("odd", (1 << 20) + 1))),
    )?;
    ensure!(
        created.size_bytes == (1 << 20) + 4096,
        "{} bytes",
        created.size_bytes
    );
    let again = cluster.run(
        cluster
            .client()
            .send(calls::create_volume(&volume::spec("odd", (1 << 20) + 1))),
    )?;
    ensure!(
        again.id == created.id,
        "the repeated request created a second volume"
    );
    Ok(cluster.run(cluster.client().send(calls::delete_volume("odd", false)))?)
}
