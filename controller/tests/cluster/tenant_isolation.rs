//! Tests of tenant isolation: one tenant calls every API operation with the real names of another tenant's
//! objects.
//!
//! Each object's name contains the name of its tenant. Tenant beta sends the requests, tenant alpha owns the
//! targets, and tenant omega does not exist.

use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use stor_api::client::{Client, Filter};
use stor_api::objects::{SnapshotSpec, SnapshotsSpec, VolumeState};
use stor_pki::{Identity, PrivateKey};
use stor_proto::satellite::{SnapshotReady, change_view, reply};

use crate::access::bearer;
use crate::controllers::{Controller, TEST_TIMEOUT, http_client, until};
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
    client.create_volume(&sized(&volume, GIB)).await.unwrap();
    until("the volume is created", async || {
        client.volume(&volume).await.unwrap().state != VolumeState::Creating
    })
    .await;
    client.attach(&volume, &attached(&node)).await.unwrap();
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
        .create_snapshots(&SnapshotsSpec { snapshots })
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

/// Calls every operation as beta, once for alpha's objects and once for omega's, and asserts that alpha's are
/// invisible.
pub(crate) async fn assert_isolated(controllers: &[Controller], alpha: &str, beta: &str) {
    let admin = controllers[0].client();
    let join = admin.tenant_join_token("alpha").await.unwrap();
    let alpha = bearer(controllers[0].url(), alpha);
    let before = owned(&alpha, "alpha").await;
    let client = BetaClient {
        http: http_client().build().unwrap(),
        url: controllers[1].url(),
        token: beta,
    };

    let document = serde_json::to_value(stor_rest::openapi()).unwrap();
    let mut hidden = 0;
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, definition) in methods.as_object().unwrap() {
            let method = Method::from_bytes(method.to_uppercase().as_bytes()).unwrap();
            let operation = Operation {
                method,
                path,
                definition,
            };
            hidden += usize::from(client.check_operation(&operation).await);
        }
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
