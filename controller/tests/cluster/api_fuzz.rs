//! Fuzz tests of the API. They call every documented operation with random names, queries and bodies. Every
//! response must have the documented form and none may be a server error. Rejected requests and dry runs must
//! change nothing.

use std::collections::{BTreeMap, BTreeSet};

use reqwest::{Method, Response, StatusCode};
use serde_json::{Value, json};
use stor_api::client::Client;
use stor_api::objects::{ClassSpec, VolumeState};
use stor_api::problem::Problem;
use stor_api::transfer::ImportRequest;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::controllers::{Controller, TEST_TIMEOUT, cluster, diskless, storage, until};
use crate::dump::dump;
use crate::openapi;
use crate::random::Random;
use crate::volumes::{on, spec};

const REQUESTS: u64 = 2000;
/// Maximum size of any response. It is far above the size of any object or problem, and the test creates only
/// a few objects.
const MAX_RESPONSE_BYTES: usize = 512 << 10;

/// Maximum size of a problem document for any request. It leaves space for a placement error, which lists
/// every node.
const MAX_PROBLEM_BYTES: usize = 4 << 10;

/// Mostly invalid names, and a few valid ones.
const NAMES: [&str; 12] = [
    "",
    "..",
    "%00",
    "%FF%FE",
    "%2F",
    "x%20y",
    "default",
    "-",
    "Ünïcode",
    "🜚",
    "0",
    "db1",
];

/// The IDs of transfers. The last one is left for a new transfer.
const TRANSFERS: [&str; 4] = [
    "00000001-0000-4000-8000-000000000000",
    "00000002-0000-4000-8000-000000000000",
    "00000003-0000-4000-8000-000000000000",
    "00000004-0000-4000-8000-000000000000",
];

/// Returns plausible values for a field or path parameter: names that exist, and some that the test may
/// create.
fn plausible_values(field: &str) -> &'static [&'static str] {
    match field {
        "node" => &["s1", "s2", "k1", "s3", "g1"],
        "volume" => &["db1", "db1", "db2"],
        "pool" => &["sp01", "sp01", "sp02"],
        "class" => &["gold", "silver"],
        "controller" => &["c1"],
        "remote" => &["gold", "gold", "silver"],
        "kind" => &["volume", "class", "cluster", "pool"],
        "revision" => &["0"],
        "url" => &["file:///backups"],
        "schedule" | "target" => &["gold", "db1"],
        "cron" => &["0 2 1 1 *", "0 2 30 2 *"],
        "name" => &["s3", "k2", "db1", "db2", "db3", "sp01", "sp02", "gold", "silver"],
        "id" => &TRANSFERS,
        "checksum" => &["af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262"],
        "address" => &["127.0.0.1"],
        "dir" => &["/pools/a", "/pools/b"],
        "transport" => &["socket", "fuse"],
        "spread" | "together" => &["zone"],
        "size_bytes" | "image_bytes" => &["1048576", "4096"],
        "replicas" | "min_in_sync" => &["1", "2"],
        _ => &[],
    }
}

const NUMBERS: [&str; 9] = [
    "0",
    "-1",
    "1",
    "2",
    "1048576",
    "1073741824",
    "18446744073709551615",
    "18446744073709551616",
    "1e308",
];

/// An operation in the OpenAPI document.
#[derive(Clone, Debug)]
struct Operation {
    method: String,
    path: String,
    query: Vec<String>,
    body: Option<Value>,
}

/// Returns all operations, and the schemas of their bodies by name.
fn operations() -> (Vec<Operation>, Value) {
    let document = serde_json::to_value(stor_rest::openapi()).unwrap();
    let mut operations = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            let query = parameters.filter(|parameter| parameter["in"] == "query");
            let body = &operation["requestBody"]["content"]["application/json"]["schema"];
            operations.push(Operation {
                method: method.to_uppercase(),
                path: path.clone(),
                query: query
                    .map(|one| one["name"].as_str().unwrap().to_owned())
                    .collect(),
                body: (!body.is_null()).then(|| body.clone()),
            });
        }
    }
    (operations, document["components"]["schemas"].clone())
}

struct Request {
    operation: String,
    method: String,
    path: String,
    body: Vec<u8>,
    if_match: Option<&'static str>,
}

impl Request {
    fn describe(&self) -> String {
        format!(
            "{} {:.300} {:.300}",
            self.method,
            self.path,
            String::from_utf8_lossy(&self.body)
        )
    }
}

struct RequestGenerator {
    random: Random,
    operations: Vec<Operation>,
    schemas: Value,
    /// Generate only dry runs, which must change nothing.
    dry_run: bool,
}

impl RequestGenerator {
    fn new(seed: u64, dry_run: bool) -> Self {
        let (operations, schemas) = operations();
        Self {
            random: Random::of(seed),
            operations,
            schemas,
            dry_run,
        }
    }

    fn request(&mut self) -> Request {
        let mut operation = self.random.one_of(&self.operations).clone();
        // Prefer changes: there are fewer of them, and they have more ways to fail.
        if operation.method == "GET" {
            operation = self.random.one_of(&self.operations).clone();
        }
        let mut path = String::new();
        for part in operation.path.split('/').skip(1) {
            path.push('/');
            let name = part
                .strip_prefix('{')
                .map(|name| self.name(name.trim_end_matches('}')));
            path.push_str(&name.unwrap_or_else(|| part.to_owned()));
        }
        if self.random.once_in(20) {
            path = format!("{path}/{}", self.name(""));
        }
        let mut query = self.query(&operation);
        let method = if self.random.once_in(20) {
            (*self
                .random
                .one_of(&["PUT", "PATCH", "OPTIONS", "BREW", "DELETE", "POST", "HEAD"]))
            .to_owned()
        } else {
            operation.method.clone()
        };
        if self.dry_run && method != "GET" {
            query.retain(|part| !part.starts_with("dry_run"));
            query.push("dry_run=1".into());
        }
        if !query.is_empty() {
            path = format!("{path}?{}", query.join("&"));
        }
        let body = match &operation.body {
            Some(schema) => self.body(&schema.clone()),
            None if self.random.once_in(8) => self.bytes(),
            None => Vec::new(),
        };
        let tags = ["*", "\"1\"", "\"2\"", "3", "x", "99999999999999999999", "\"\""];
        Request {
            operation: format!("{} {}", operation.method, operation.path),
            method,
            path,
            body,
            if_match: self.random.once_in(8).then(|| *self.random.one_of(&tags)),
        }
    }

    fn name(&mut self, field: &str) -> String {
        let plausible = plausible_values(field);
        if !plausible.is_empty() && !self.random.once_in(8) {
            return (*self.random.one_of(plausible)).to_owned();
        }
        if self.random.once_in(30) {
            return "long".repeat(self.random.below(400) as usize);
        }
        (*self.random.one_of(&NAMES)).to_owned()
    }

    fn query(&mut self, operation: &Operation) -> Vec<String> {
        let mut query = Vec::new();
        for name in &operation.query {
            if self.random.once_in(6) {
                let values = [
                    "",
                    "=",
                    "=1",
                    "=-1",
                    "=true",
                    "=99999999999999999999",
                    "=%FF",
                    "=s1",
                    "=db1",
                ];
                query.push(format!("{name}{}", self.random.one_of(&values)));
            }
        }
        if self.random.once_in(20) {
            query.push(
                (*self
                    .random
                    .one_of(&["a[]=1", "%00", "=", "force", "limit=5", "&&"]))
                .to_owned(),
            );
        }
        query
    }

    fn bytes(&mut self) -> Vec<u8> {
        (0..self.random.below(300))
            .map(|_| self.random.below(256) as u8)
            .collect()
    }

    fn body(&mut self, schema: &Value) -> Vec<u8> {
        match self.random.below(12) {
            0 => self.bytes(),
            1 => self.arbitrary_json(3).into_bytes(),
            2 => {
                let mut text = self.value_for_schema("", schema, 4).into_bytes();
                text.truncate(self.random.below(text.len() as u64 + 1) as usize);
                text
            }
            3 => {
                let mut text = self.value_for_schema("", schema, 4).into_bytes();
                let at = self.random.below(text.len() as u64) as usize;
                text[at] ^= 1 << self.random.below(8);
                text
            }
            _ => self.value_for_schema("", schema, 4).into_bytes(),
        }
    }

    /// Generates JSON for `field` that matches the schema or nearly matches it.
    fn value_for_schema(&mut self, field: &str, schema: &Value, depth: u32) -> String {
        if depth == 0 || self.random.once_in(25) {
            return self.arbitrary_json(depth);
        }
        if let Some(name) = schema["$ref"].as_str() {
            let named = self.schemas[name.rsplit('/').next().unwrap()].clone();
            return self.value_for_schema(field, &named, depth);
        }
        if let Some(values) = schema["enum"].as_array() {
            return self.random.one_of(values).to_string();
        }
        if let Some(choices) = schema["oneOf"].as_array() {
            let choice = self.random.one_of(choices).clone();
            return self.value_for_schema(field, &choice, depth);
        }
        let has_type = |kind: &str| {
            schema["type"] == kind
                || schema["type"]
                    .as_array()
                    .is_some_and(|all| all.contains(&kind.into()))
        };
        if has_type("object") {
            self.object(schema, depth)
        } else if has_type("array") {
            let items: Vec<String> = (0..self.random.below(3))
                .map(|_| self.value_for_schema(field, &schema["items"], depth - 1))
                .collect();
            format!("[{}]", items.join(","))
        } else if has_type("string") {
            Value::from(self.name(field)).to_string()
        } else if has_type("integer") || has_type("number") {
            let numbers = if self.random.once_in(4) {
                &[]
            } else {
                plausible_values(field)
            };
            let numbers = if numbers.is_empty() { &NUMBERS } else { numbers };
            (*self.random.one_of(numbers)).to_owned()
        } else if has_type("boolean") {
            (*self.random.one_of(&["true", "false"])).to_owned()
        } else {
            "null".to_owned()
        }
    }

    fn object(&mut self, schema: &Value, depth: u32) -> String {
        let mut members = Vec::new();
        let required: Vec<&str> = schema["required"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        for (name, property) in schema["properties"].as_object().into_iter().flatten() {
            let is_required = required.contains(&name.as_str());
            if (is_required && !self.random.once_in(25)) || (!is_required && self.random.once_in(6)) {
                members.push(format!(
                    "\"{name}\":{}",
                    self.value_for_schema(name, property, depth - 1)
                ));
            }
        }
        if schema["additionalProperties"].is_object() && !self.random.once_in(4) {
            let value = self.random.below(3);
            members.push(format!("\"zone\":\"{value}\""));
        }
        if self.random.once_in(15) {
            let name = Value::from(self.name(""));
            members.push(format!("{name}:{}", self.arbitrary_json(depth - 1)));
        }
        format!("{{{}}}", members.join(","))
    }

    fn arbitrary_json(&mut self, depth: u32) -> String {
        match self.random.below(if depth == 0 { 8 } else { 10 }) {
            0 => "null".to_owned(),
            1 => "true".to_owned(),
            2 | 3 => (*self.random.one_of(&NUMBERS)).to_owned(),
            4 => "\"\\u0000\\ud800\"".to_owned(),
            5 => format!("\"{}\"", "y".repeat(self.random.below(30_000) as usize)),
            6 => "[".repeat(self.random.below(2000) as usize),
            7 => Value::from(self.name("")).to_string(),
            8 => format!(
                "[{},{}]",
                self.arbitrary_json(depth - 1),
                self.arbitrary_json(depth - 1)
            ),
            _ => format!("{{\"name\":{}}}", self.arbitrary_json(depth - 1)),
        }
    }
}

/// A cluster with objects for requests to refer to: the attached volume db1, a class, a remote, a target, and
/// four nodes with satellites.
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
    client.create_class(&class).await.unwrap();
    let remote = serde_json::from_str(r#"{"name":"gold","url":"file:///backups"}"#).unwrap();
    client.create_volume(&spec("db1")).await.unwrap();
    client.create_remote(&remote).await.unwrap();
    satellites.push(crate::targets::gateway(&controllers, "g1").await);
    crate::targets::create(&client, "gold", &["g1"]).await;
    crate::targets::served_by(&client, "gold", "g1").await;
    client.attach("db1", &on("k1")).await.unwrap();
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
    assert!(body.len() <= MAX_RESPONSE_BYTES, "{label}: {} bytes", body.len());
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
        let request = generator.request();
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
        let request = ImportRequest::new((*id).to_owned(), spec(&format!("import-{id}")).into());
        controllers[0].client().start_import(&request).await.unwrap();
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
    for name in ["default", "0", "db1"] {
        create("tenants", json!({ "name": name })).await;
        create("tokens", json!({ "name": name, "role": "viewer" })).await;
    }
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
    // A download of the catalogue is the one read that is audited. Any other audit entry remains a difference.
    let is_download = |row: &str| row.contains("'GET /api/v1/backup','download-catalogue'");
    let is_audit_count = |row: &str| row.starts_with("'audit','',");
    rows.split_inclusive('\n')
        .filter(|row| !is_download(row) && !is_audit_count(row))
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
    client.delete_volume("db1", false).await.unwrap_err();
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
