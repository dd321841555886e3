//! Tests of tenant isolation: one tenant calls every API operation with the real names of another tenant's
//! objects.
//!
//! Each object's name contains the name of its tenant. Tenant beta sends the requests, tenant alpha owns the
//! targets, and tenant omega does not exist.

use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use stor_api::calls;
use stor_api::client::{Client, Filter};
use stor_api::objects::{ImageChange, SnapshotSpec, SnapshotsSpec, VolumeState};
use stor_pki::{Identity, PrivateKey};
use stor_proto::satellite::{SnapshotReady, change_view, reply};

use crate::access::bearer;
use crate::controllers::{Controller, TEST_TIMEOUT, cluster, http_client, storage, until};
use crate::satellite::Satellite;
use crate::tenants::{attached, join_tenant_node, sized, tenant_token};

const GIB: u64 = 1 << 30;

/// Creates a tenant with a node, an attached volume, an annotation and a snapshot. Returns the tenant's token and
/// the node's satellite.
pub(crate) async fn populate_tenant(controllers: &[Controller], tenant: &str) -> (String, Satellite) {
    let token = tenant_token(controllers, tenant, 5, 10 * GIB).await;
    let client = bearer(controllers[0].url(), &token);
    let node = format!("node-{tenant}");
    let satellite = join_tenant_node(controllers, tenant, &node).await;
    let volume = format!("volume-{tenant}");
    client
        .send(calls::create_volume(&sized(&volume, GIB)))
        .await
        .unwrap();
    until("the volume is created", async || {
        client.volume(&volume).await.unwrap().state != VolumeState::Creating
    })
    .await;
    client
        .send(calls::attach(&volume, &attached(&node)))
        .await
        .unwrap();
    let url = format!("{}/api/v1/annotations/volume/{volume}", controllers[0].url());
    let annotate = http_client().build().unwrap().post(url).bearer_auth(&token);
    let annotated = annotate.json(&json!({ "value": { "of": tenant } })).send().await;
    assert_eq!(annotated.unwrap().status(), 201);
    let (volume, name) = (client.volume(&volume).await.unwrap(), format!("name-{tenant}"));
    let snapshots = vec![SnapshotSpec {
        volume: volume.name.clone(),
        name: name.clone(),
    }];
    client
        .send(calls::create_snapshots(&SnapshotsSpec {
            snapshots,
            freeze: false,
        }))
        .await
        .unwrap();
    // The leader would fail an unfinished snapshot after a minute, in the middle of a slow test.
    let ready = change_view::Change::SnapshotReady(SnapshotReady {
        expect_epoch: volume.epoch,
        expect_config: volume.config,
        snapshot_id: client.snapshot(&volume.name, &name).await.unwrap().id,
        replicas: vec![0, 1],
        copying: Vec::new(),
    });
    let reply = satellite.change(&volume.id, ready).await;
    assert!(matches!(reply.kind, Some(reply::Kind::Volume(_))), "{reply:?}");
    // This gives the list of images an entry to hide.
    let grant = ImageChange {
        grant: vec![tenant.to_owned()],
        ..ImageChange::default()
    };
    controllers[0]
        .client()
        .send(calls::change_image(&volume.name, &name, &grant))
        .await
        .unwrap();
    (token, satellite)
}

/// Returns a summary of a tenant's objects, without the fields that change automatically.
async fn owned(client: &Client, tenant: &str) -> Vec<String> {
    let all = Filter::default();
    let mut owned = vec![format!("{:?}", client.tenant(tenant).await.unwrap())];
    for volume in client.volumes(&all).await.unwrap() {
        let attachments = volume.attachments.iter().map(|one| (&one.node, one.epoch));
        let attachments: Vec<_> = attachments.collect();
        owned.push(format!("{} {} {attachments:?}", volume.name, volume.size_bytes));
    }
    owned.extend(client.nodes().await.unwrap().into_iter().map(|node| node.name));
    let snapshots = client.snapshots(&all).await.unwrap();
    owned.extend(snapshots.into_iter().map(|one| one.name));
    owned
}

/// An operation in the OpenAPI document.
struct Operation<'a> {
    method: Method,
    path: &'a str,
    definition: &'a Value,
}

impl Operation<'_> {
    fn is_for_tenants(&self) -> bool {
        let roles = self.definition["security"][0]["token"].as_array();
        roles.is_none_or(|roles| roles.iter().any(|role| role == "tenant"))
    }

    /// Returns the operation's path, filled in with the names of the objects of `tenant`.
    fn path(&self, tenant: &str) -> String {
        let part = |part: &str| match part.trim_matches(['{', '}']) {
            "tenant" | "token" if part.starts_with('{') => tenant.to_owned(),
            "pool" => "sp01".to_owned(),
            "kind" => "volume".to_owned(),
            "name" if self.path.contains("{kind}") => format!("volume-{tenant}"),
            name if part.starts_with('{') => format!("{name}-{tenant}"),
            _ => part.to_owned(),
        };
        self.path.split('/').map(part).collect::<Vec<_>>().join("/")
    }

    fn body(&self, tenant: &str) -> Option<Value> {
        let schema = &self.definition["requestBody"]["content"]["application/json"]["schema"]["$ref"];
        let (volume, node) = (format!("volume-{tenant}"), format!("node-{tenant}"));
        Some(match schema.as_str()?.rsplit('/').next()? {
            "AnnotationSpec" => json!({ "value": {} }),
            "AttachmentSpec" => json!({ "node": node, "transport": "socket" }),
            "SnapshotsSpec" => json!({ "snapshots": [{ "volume": volume, "name": "later" }] }),
            "RestoreSpec" => json!({ "name": "copy-beta", "replicas": 5 }),
            "ViewSpec" => json!({ "name": "view-beta" }),
            "RestoreInto" => json!({ "volume": volume }),
            "ReplicaCountChange" => json!({ "replicas": 5 }),
            "ExportRequest" => json!({ "id": uuid::Uuid::nil().to_string(), "volume": volume }),
            "ImportRequest" => {
                let volume =
                    json!({ "name": "more-beta", "size_bytes": GIB, "replicas": 5, "tenant": tenant });
                json!({ "id": uuid::Uuid::nil().to_string(), "volume": volume })
            }
            "ImportSummary" => json!({ "checksum": "0".repeat(64), "image_bytes": 1 }),
            "BackupSpec" => json!({ "volume": volume, "name": "later" }),
            "Rekey" => json!({ "old_wrapped_key": "old", "new_wrapped_key": "new" }),
            "VolumeName" => json!({ "name": "renamed-beta" }),
            "ChecksumChange" => json!({ "checksums": "off" }),
            "ScrubSpec" | "LoginRequest" => json!({}),
            "VolumeChange" => json!({ "size_bytes": 2 * GIB }),
            // More replicas than nodes, so that the error gives a reason for each node.
            "VolumeSpec" => {
                json!({ "name": "more-beta", "size_bytes": GIB, "replicas": 5, "tenant": tenant })
            }
            _ if !self.is_for_tenants() => json!({}),
            other => panic!(
                "{}: add an example of {other} that refers to a tenant's object",
                self.path
            ),
        })
    }
}

/// A client that sends requests as tenant beta.
struct BetaClient<'a> {
    http: reqwest::Client,
    url: String,
    token: &'a str,
}

impl BetaClient<'_> {
    async fn send(&self, method: &Method, path: &str, body: Option<&Value>) -> (StatusCode, String) {
        let request = self.http.request(method.clone(), format!("{}{path}", self.url));
        let mut request = request.bearer_auth(self.token);
        if let Some(body) = body {
            request = request.json(body);
        }
        let response = request.send().await.unwrap();
        (response.status(), response.text().await.unwrap())
    }

    /// Asserts that the response for alpha's object is the same as for an object that does not exist. Returns
    /// its status.
    async fn assert_hidden(
        &self,
        method: &Method,
        path: impl Fn(&str) -> String,
        body: impl Fn(&str) -> Option<Value>,
    ) -> StatusCode {
        let existing = self.send(method, &path("alpha"), body("alpha").as_ref()).await;
        let missing = self.send(method, &path("omega"), body("omega").as_ref()).await;
        let context = format!("{method} {}: {existing:?}, {missing:?}", path("alpha"));
        assert_eq!(existing.0, missing.0, "{context}");
        if existing.0.is_success() {
            assert!(!existing.1.contains("alpha"), "{context}");
        } else {
            assert_eq!(existing.1, missing.1.replace("omega", "alpha"), "{context}");
        }
        existing.0
    }

    /// Checks the isolation of one operation. Returns true if tenants may call it and its path names an
    /// object.
    async fn check_operation(&self, operation: &Operation<'_>) -> bool {
        let (method, path) = (&operation.method, operation.path);
        if operation.definition["operationId"] == "annotations_set" {
            // The object of an annotation need not exist. As when it creates a volume, a tenant learns that the
            // name is in use, and nothing else.
            let body = operation.body("alpha");
            let (status, text) = self.send(method, &operation.path("alpha"), body.as_ref()).await;
            assert_eq!(status, 409, "{text}");
            assert!(!text.replace("volume-alpha", "").contains("alpha"), "{text}");
            return true;
        }
        let status = self
            .assert_hidden(
                method,
                |tenant| operation.path(tenant),
                |tenant| operation.body(tenant),
            )
            .await;
        if !operation.is_for_tenants() {
            assert_eq!(status, 403, "{method} {path}");
            return false;
        }
        let named = path.contains('{') && !path.ends_with("{kind}");
        if named {
            assert_eq!(status, 404, "{method} {path}");
        }
        let parameters = operation.definition["parameters"]
            .as_array()
            .into_iter()
            .flatten();
        let filters = parameters.filter_map(|one| one["name"].as_str());
        for filter in filters.filter(|name| !named && ["volume", "node"].contains(name)) {
            let filtered = |tenant: &str| format!("{}?{filter}={filter}-{tenant}", operation.path(tenant));
            self.assert_hidden(method, filtered, |_| None).await;
        }
        if path.ends_with("/usage") {
            self.assert_hidden(method, |tenant| format!("{path}?tenant={tenant}"), |_| None)
                .await;
        }
        // Responses about beta's own objects must not mention alpha either.
        let dry = if method == Method::GET {
            ""
        } else {
            "?dry_run=true"
        };
        let own = format!("{}{dry}", operation.path("beta"));
        let (_, text) = self.send(method, &own, operation.body("beta").as_ref()).await;
        assert!(!text.contains("alpha"), "{method} {own}: {text}");
        named
    }
}

/// The fields that differ between any two clusters, or tell only how busy and how full the cluster is.
const VARYING: &[&str] = &[
    "id",
    "volume_id",
    "snapshot_id",
    "cluster_id",
    "group",
    "token",
    "created",
    "since",
    "time",
    "expires_at",
    "last_seen",
    "revision",
    "room_bytes",
    "free_bytes",
    "confirmation",
    // Its length depends on the time.
    "history",
];

fn without_varying(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !VARYING.contains(&name.as_str()));
            fields.values_mut().for_each(without_varying);
        }
        Value::Array(items) => items.iter_mut().for_each(without_varying),
        _ => {}
    }
}

/// The answers that beta gets to every request, with its own names, guessed ones and hostile ones.
async fn answers(has_alpha_objects: bool) -> Vec<String> {
    let (_root, controllers) = cluster(1).await;
    let (admin, _satellites) = (controllers[0].client(), storage(&controllers, 2).await);
    let (token, _node) = populate_tenant(&controllers, "beta").await;
    let class = serde_json::from_value(json!({ "name": "class-beta", "replicas": 2 })).unwrap();
    admin.send(calls::create_class(&class)).await.unwrap();
    let _alphas_node = if has_alpha_objects {
        let (_, node) = populate_tenant(&controllers, "alpha").await;
        let of_class =
            json!({ "name": "alpha.more", "size_bytes": GIB, "class": "class-beta", "tenant": "alpha" });
        admin
            .send(calls::create_volume(&serde_json::from_value(of_class).unwrap()))
            .await
            .unwrap();
        let schedule = json!({ "name": "nightly", "cron": "0 0 1 1 *", "keep": 1, "volume": "alpha.more" });
        admin
            .send(calls::create_schedule(&serde_json::from_value(schedule).unwrap()))
            .await
            .unwrap();
        Some(node)
    } else {
        tenant_token(&controllers, "alpha", 5, 10 * GIB).await;
        None
    };
    let client = BetaClient {
        http: http_client().build().unwrap(),
        url: controllers[0].url(),
        token: &token,
    };
    let document = serde_json::to_value(stor_rest::openapi()).unwrap();
    let mut answers = Vec::new();
    for operation in
        operations(&document).filter(|one| one.definition.get("security").is_some() && one.is_for_tenants())
    {
        let dry = if operation.method == Method::GET {
            ""
        } else {
            "?dry_run=true"
        };
        let mut requests = Vec::new();
        for (in_path, in_body) in [
            ("beta", "beta"),
            ("alpha", "alpha"),
            ("beta", "alpha"),
            ("%27%20OR%201=1--", ".."),
        ] {
            requests.push((operation.path(in_path), operation.body(in_body)));
        }
        for guess in ["alpha.more", "alpha.free", "alpha.more/..", "%"] {
            // The guess as the name of a new object, and of an old one.
            let body = operation.body("beta").map(|body| {
                let names = ["copy-beta", "more-beta", "renamed-beta"].iter();
                let text = names.fold(body.to_string(), |text, name| text.replace(name, guess));
                serde_json::from_str(&text.replace(r#""replicas":5"#, r#""replicas":1"#)).unwrap()
            });
            let path = operation.path("beta");
            requests.extend([
                (
                    path.replace("volume-beta", &guess.replace('%', "%25")),
                    body.clone(),
                ),
                (path, body),
            ]);
        }
        if operation.body("beta") == Some(json!({ "size_bytes": 2 * GIB })) {
            requests.push((
                operation.path("beta"),
                Some(json!({ "properties": { "stor/schedule": "nightly" } })),
            ));
        }
        for (path, body) in requests {
            // A name without a prefix is free for any tenant, so its answer may tell that it is taken.
            if operation.definition["operationId"] == "annotations_set" && path.ends_with("volume-alpha") {
                continue;
            }
            let (status, text) = client
                .send(&operation.method, &format!("{path}{dry}"), body.as_ref())
                .await;
            let mut answer = serde_json::from_str(&text).unwrap_or(Value::String(text));
            without_varying(&mut answer);
            answers.push(format!(
                "{} {path} {}: {status} {answer}",
                operation.method,
                json!(body)
            ));
        }
    }
    for controller in controllers {
        controller.running.stop().await;
    }
    answers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_answer_depends_on_the_objects_of_another_tenant() {
    let (alone, beside) = tokio::join!(Box::pin(answers(false)), Box::pin(answers(true)));
    assert!(
        alone.len() == beside.len() && alone.len() > 500,
        "{}",
        alone.len()
    );
    let pairs = alone.iter().zip(&beside).filter(|(one, other)| one != other);
    let different: Vec<_> = pairs.map(|(one, other)| format!("{one}\n{other}\n")).collect();
    assert!(different.is_empty(), "{}", different.join("\n"));
    let takes_prefix = |one: &&String| one.contains(r#""name":"alpha.free""#) && one.contains(": 200 OK");
    assert_eq!(alone.iter().find(takes_prefix), None);
}

fn operations(document: &Value) -> impl Iterator<Item = Operation<'_>> {
    document["paths"]
        .as_object()
        .unwrap()
        .iter()
        .flat_map(|(path, methods)| {
            methods
                .as_object()
                .unwrap()
                .iter()
                .map(move |(method, definition)| Operation {
                    method: Method::from_bytes(method.to_uppercase().as_bytes()).unwrap(),
                    path,
                    definition,
                })
        })
}

/// Calls every operation as beta, once for alpha's objects and once for omega's, and asserts that alpha's are
/// invisible.
pub(crate) async fn assert_isolated(controllers: &[Controller], alpha: &str, beta: &str) {
    let admin = controllers[0].client();
    let join = admin.send(calls::tenant_join_token("alpha")).await.unwrap();
    let alpha = bearer(controllers[0].url(), alpha);
    let before = owned(&alpha, "alpha").await;
    let client = BetaClient {
        http: http_client().build().unwrap(),
        url: controllers[1].url(),
        token: beta,
    };

    let document = serde_json::to_value(stor_rest::openapi()).unwrap();
    let mut hidden = 0;
    for operation in operations(&document) {
        hidden += usize::from(client.check_operation(&operation).await);
    }
    assert!(hidden > 20, "{hidden}");
    // The leader's public metrics must not mention the tenant.
    let metrics = controllers[0].get("/metrics").await.text().await.unwrap();
    assert!(
        metrics.contains("stor_node_online{") && !metrics.contains("alpha"),
        "{metrics}"
    );
    // Attach beta's volume on alpha's node, and alpha's volume on beta's node.
    let attach = |volume: &str| format!("/api/v1/volumes/volume-{volume}/attachments");
    let on = |node: &str| Some(json!({ "node": format!("node-{node}") }));
    for status in [
        client.assert_hidden(&Method::POST, |_| attach("beta"), on).await,
        client.assert_hidden(&Method::POST, attach, |_| on("beta")).await,
    ] {
        assert_eq!(status, 404);
    }

    assert_eq!(owned(&alpha, "alpha").await, before);
    let changes = admin.audit().await.unwrap();
    let by_beta = changes.iter().filter(|one| one.who == "token beta");
    let touched: Vec<_> = by_beta.filter(|one| one.change.contains("alpha")).collect();
    assert!(touched.is_empty(), "{touched:?}");
    // The join token for alpha's nodes is still valid.
    let (identity, key) = (Identity::node("new-alpha"), PrivateKey::generate().unwrap());
    let peers = [controllers[0].peer.to_string()];
    let token = join.token.parse().unwrap();
    stor_pki::join(&peers, &token, &identity, &key, &[], TEST_TIMEOUT)
        .await
        .unwrap();
}
