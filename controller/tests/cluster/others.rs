//! What is one tenant's, as another one meets it: every operation of the API, with its real names.
//!
//! Everything of tenant alpha has that in its name, everything of beta, who asks, the other; of omega there is nothing.

use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use stor_api::client::{Client, Filter};
use stor_api::objects::{SnapshotSpec, SnapshotsSpec, VolumeState};
use stor_pki::{Identity, PrivateKey};

use crate::access::bearer;
use crate::controllers::{Controller, PATIENCE, http_client, until};
use crate::satellite::Satellite;
use crate::tenants::{attached, joined, sized, tenant_token};

const GIB: u64 = 1 << 30;

/// A tenant with a volume, attached on a node, with a snapshot; answers its token.
pub(crate) async fn settle(controllers: &[Controller], tenant: &str) -> (String, Satellite) {
    let token = tenant_token(controllers, tenant, 5, 10 * GIB).await;
    let client = bearer(controllers[0].url(), &token);
    let node = format!("node-{tenant}");
    let satellite = joined(controllers, tenant, &node).await;
    let volume = format!("volume-{tenant}");
    client.create_volume(&sized(&volume, GIB)).await.unwrap();
    until("the volume is made", async || {
        client.volume(&volume).await.unwrap().state != VolumeState::Creating
    })
    .await;
    client.attach(&volume, &attached(&node)).await.unwrap();
    let snapshot = SnapshotSpec {
        volume,
        name: format!("name-{tenant}"),
    };
    let snapshots = vec![snapshot];
    client
        .create_snapshots(&SnapshotsSpec { snapshots })
        .await
        .unwrap();
    (token, satellite)
}

/// What a tenant has, less what changes by itself.
async fn owned(client: &Client, tenant: &str) -> Vec<String> {
    let all = Filter::default();
    let mut owned = vec![format!("{:?}", client.tenant(tenant).await.unwrap())];
    for volume in client.volumes(&all).await.unwrap() {
        let used = volume.attachments.iter().map(|one| (&one.node, one.epoch));
        let used: Vec<_> = used.collect();
        owned.push(format!("{} {} {used:?}", volume.name, volume.size_bytes));
    }
    owned.extend(client.nodes().await.unwrap().into_iter().map(|node| node.name));
    let snapshots = client.snapshots(&all).await.unwrap();
    owned.extend(snapshots.into_iter().map(|one| one.name));
    owned
}

/// An operation of the API's document.
struct Operation<'a> {
    method: Method,
    path: &'a str,
    what: &'a Value,
}

impl Operation<'_> {
    fn is_for_tenants(&self) -> bool {
        let told = self.what["security"][0]["token"].as_array();
        told.is_none_or(|told| told.iter().any(|role| role == "tenant"))
    }

    /// About something of a tenant's.
    fn path(&self, whose: &str) -> String {
        let part = |part: &str| match part.trim_matches(['{', '}']) {
            "tenant" | "token" if part.starts_with('{') => whose.to_owned(),
            "pool" => "sp01".to_owned(),
            name if part.starts_with('{') => format!("{name}-{whose}"),
            _ => part.to_owned(),
        };
        self.path.split('/').map(part).collect::<Vec<_>>().join("/")
    }

    fn body(&self, whose: &str) -> Option<Value> {
        let schema = &self.what["requestBody"]["content"]["application/json"]["schema"]["$ref"];
        let (volume, node) = (format!("volume-{whose}"), format!("node-{whose}"));
        Some(match schema.as_str()?.rsplit('/').next()? {
            "AttachmentSpec" => json!({ "node": node, "transport": "socket" }),
            "SnapshotsSpec" => json!({ "snapshots": [{ "volume": volume, "name": "later" }] }),
            "RestoreSpec" => json!({ "name": "copy-beta", "replicas": 5 }),
            "ScrubSpec" => json!({}),
            "VolumeChange" => json!({ "size_bytes": 2 * GIB }),
            // More than there are nodes for: it is said of each why not.
            "VolumeSpec" => json!({ "name": "more-beta", "size_bytes": GIB, "replicas": 5, "tenant": whose }),
            _ if !self.is_for_tenants() => json!({}),
            other => panic!(
                "{}: what is a {other} that names something of somebody's?",
                self.path
            ),
        })
    }
}

/// Asks as beta.
struct Asking<'a> {
    http: reqwest::Client,
    url: String,
    token: &'a str,
}

impl Asking<'_> {
    async fn ask(&self, method: &Method, path: &str, body: Option<&Value>) -> (StatusCode, String) {
        let request = self.http.request(method.clone(), format!("{}{path}", self.url));
        let mut request = request.bearer_auth(self.token);
        if let Some(body) = body {
            request = request.json(body);
        }
        let answer = request.send().await.unwrap();
        (answer.status(), answer.text().await.unwrap())
    }

    /// The answer about what is alpha's is the one about what is not there.
    async fn is_absent(
        &self,
        method: &Method,
        path: impl Fn(&str) -> String,
        body: impl Fn(&str) -> Option<Value>,
    ) -> StatusCode {
        let theirs = self.ask(method, &path("alpha"), body("alpha").as_ref()).await;
        let none = self.ask(method, &path("omega"), body("omega").as_ref()).await;
        let what = format!("{method} {}: {theirs:?}, {none:?}", path("alpha"));
        assert_eq!(theirs.0, none.0, "{what}");
        if theirs.0.is_success() {
            assert!(!theirs.1.contains("alpha"), "{what}");
        } else {
            assert_eq!(theirs.1, none.1.replace("omega", "alpha"), "{what}");
        }
        theirs.0
    }

    /// Whether it is about something that has a name.
    async fn operation(&self, operation: &Operation<'_>) -> bool {
        let (method, path) = (&operation.method, operation.path);
        let status = self
            .is_absent(
                method,
                |whose| operation.path(whose),
                |whose| operation.body(whose),
            )
            .await;
        if !operation.is_for_tenants() {
            assert_eq!(status, 403, "{method} {path}");
            return false;
        }
        let named = path.contains('{');
        if named {
            assert_eq!(status, 404, "{method} {path}");
        }
        let parameters = operation.what["parameters"].as_array().into_iter().flatten();
        let filters = parameters.filter_map(|one| one["name"].as_str());
        for filter in filters.filter(|name| !named && ["volume", "node"].contains(name)) {
            let filtered = |whose: &str| format!("{path}?{filter}={filter}-{whose}");
            self.is_absent(method, filtered, |_| None).await;
        }
        // Nor is anything of it told with what is his own.
        let dry = if method == Method::GET {
            ""
        } else {
            "?dry_run=true"
        };
        let own = format!("{}{dry}", operation.path("beta"));
        let (_, text) = self.ask(method, &own, operation.body("beta").as_ref()).await;
        assert!(!text.contains("alpha"), "{method} {own}: {text}");
        named
    }
}

/// Asks for everything as beta, once as for alpha's and once as for omega's.
pub(crate) async fn are_not_there(controllers: &[Controller], alpha: &str, beta: &str) {
    let admin = controllers[0].client();
    let join = admin.tenant_join_token("alpha").await.unwrap();
    let alpha = bearer(controllers[0].url(), alpha);
    let before = owned(&alpha, "alpha").await;
    let asking = Asking {
        http: http_client().build().unwrap(),
        url: controllers[1].url(),
        token: beta,
    };

    let document = serde_json::to_value(stor_rest::openapi()).unwrap();
    let mut absent = 0;
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, what) in methods.as_object().unwrap() {
            let method = Method::from_bytes(method.to_uppercase().as_bytes()).unwrap();
            let operation = Operation { method, path, what };
            absent += usize::from(asking.operation(&operation).await);
        }
    }
    assert!(absent > 20, "{absent}");
    // What the leader tells everybody.
    let open = controllers[0].get("/metrics").await.text().await.unwrap();
    assert!(
        open.contains("stor_node_online{") && !open.contains("alpha"),
        "{open}"
    );
    // His volume on another one's node, and the other way round.
    let attach = |volume: &str| format!("/api/v1/volumes/volume-{volume}/attachments");
    let on = |node: &str| Some(json!({ "node": format!("node-{node}") }));
    for status in [
        asking.is_absent(&Method::POST, |_| attach("beta"), on).await,
        asking.is_absent(&Method::POST, attach, |_| on("beta")).await,
    ] {
        assert_eq!(status, 404);
    }

    assert_eq!(owned(&alpha, "alpha").await, before);
    let changes = admin.audit().await.unwrap();
    let by_beta = changes.iter().filter(|one| one.who == "token beta");
    let touched: Vec<_> = by_beta.filter(|one| one.change.contains("alpha")).collect();
    assert!(touched.is_empty(), "{touched:?}");
    // The token of its nodes is good still.
    let (who, key) = (Identity::node("new-alpha"), PrivateKey::generate().unwrap());
    let peers = [controllers[0].peer.to_string()];
    let token = join.token.parse().unwrap();
    stor_pki::join(&peers, &token, &who, &key, &[], PATIENCE)
        .await
        .unwrap();
}
