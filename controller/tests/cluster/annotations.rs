//! Tests of the annotation routes: status codes, exact values, paging and the role that each kind needs.

use reqwest::Method;
use serde_json::{Value, json};
use stor_api::objects::{Annotation, TokenRole};
use stor_catalogue::audit::DENIED_REQUEST;

use crate::access::token;
use crate::controllers::{Controller, cluster, until};
use crate::openapi;
use crate::tenants::tenant_token;

/// A client of the annotation routes. Without a token, it is the local administrator.
struct Annotations<'a>(&'a Controller, Option<&'a str>);

impl Annotations<'_> {
    async fn send(&self, method: Method, path: &str, body: Option<Value>) -> (u16, Value) {
        let url = format!("{}/api/v1/annotations/{path}", self.0.url());
        let mut request = self.0.http().request(method.clone(), url);
        if let Some(token) = self.1 {
            request = request.bearer_auth(token);
        }
        if let Some(body) = body {
            request = request.json(&body);
        }
        let response = request.send().await.unwrap();
        let (status, path) = (response.status().as_u16(), response.url().path().to_owned());
        let content_type = response.headers().get("content-type").cloned();
        let content_type = content_type.as_ref().map(|value| value.to_str().unwrap());
        let body = response.bytes().await.unwrap();
        openapi::check_response(method.as_str(), &path, status, content_type, &body).unwrap();
        (status, serde_json::from_slice(&body).unwrap_or_default())
    }

    async fn set(&self, path: &str, value: &Value, revision: u64) -> (u16, Value) {
        let body = json!({ "value": value, "keep": false, "revision": revision });
        self.send(Method::POST, path, Some(body)).await
    }

    async fn get(&self, path: &str) -> (u16, Value) {
        self.send(Method::GET, path, None).await
    }

    async fn delete(&self, path: &str) -> u16 {
        self.send(Method::DELETE, path, None).await.0
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn annotation_is_written_read_paged_and_deleted() {
    let (_root, mut controllers) = cluster(1).await;
    let api = Annotations(&controllers[0], None);
    let value = json!({ "Aux/ü\n": "\u{0}\u{1b}\"\\🜚", "long": "x".repeat(5000), "list": [1, null, {}] });
    let (status, body) = api.set("snapshot/db1%40a", &value, 0).await;
    assert_eq!(status, 201, "{body}");
    assert_eq!(api.get("snapshot/db1@a").await, (200, body.clone()));
    assert_eq!(api.set("snapshot/db1@a", &value, 0).await, (200, body.clone()));
    let first: Annotation = serde_json::from_value(body).unwrap();
    assert_eq!(
        (&*first.kind, &*first.name, &first.value),
        ("snapshot", "db1@a", &value)
    );

    let empty = json!({});
    let (status, problem) = api.set("snapshot/db1@a", &empty, 0).await;
    assert_eq!(
        (status, &problem["type"]),
        (409, &json!("urn:stor:problem:changed"))
    );
    assert_eq!(api.set("snapshot/db1@a", &empty, first.revision).await.0, 200);
    for path in ["snapshot/db1", "volume/db1@a", "pool/A@s1", "cluster/X", "disk/a"] {
        assert_eq!(api.set(path, &empty, 0).await.0, 422, "{path}");
    }

    api.set("snapshot/db2@a", &empty, 0).await;
    assert_eq!(api.get("snapshot?limit=1").await.1["next"], "db1@a");
    let (_, last) = api.get("snapshot?limit=1&after=db1%40a").await;
    assert_eq!(
        (&last["items"][0]["name"], last.get("next")),
        (&json!("db2@a"), None)
    );
    assert_eq!(api.delete("snapshot/db1@a").await, 204);
    assert_eq!(api.delete("snapshot/db1@a").await, 404);
    assert_eq!(
        api.get("snapshot/db1@a").await.1["type"],
        "urn:stor:problem:not-found"
    );
    controllers.remove(0).running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn annotation_kind_determines_the_role() {
    let (_root, mut controllers) = cluster(1).await;
    let client = controllers[0].client();
    let operator = token(&client, "operator", TokenRole::Operator).await;
    let tenant = tenant_token(&controllers, "alpha", 1, 1 << 30).await;
    let [admin, operator, tenant] =
        [None, Some(&*operator), Some(&*tenant)].map(|token| Annotations(&controllers[0], token));
    let empty = json!({});
    for (path, by_tenant, by_operator, read_by_tenant) in [
        ("volume/db1", 201, 200, 200),
        ("snapshot/db1@a", 201, 200, 200),
        ("class/gold", 403, 201, 200),
        ("pool/sp01@s1", 403, 403, 200),
        ("node/s1", 403, 403, 404),
        ("cluster/linstor", 403, 403, 404),
    ] {
        assert_eq!(tenant.set(path, &empty, 0).await.0, by_tenant, "{path}");
        assert_eq!(operator.set(path, &empty, 0).await.0, by_operator, "{path}");
        assert!(admin.set(path, &empty, 0).await.0 < 300, "{path}");
        assert_eq!(tenant.get(path).await.0, read_by_tenant, "{path}");
    }
    assert_eq!(operator.delete("node/s1").await, 403);
    assert_eq!(admin.get("volume/db1").await.1["tenant"], "alpha");
    admin.set("volume/db2", &empty, 0).await;
    assert_eq!(
        tenant.set("volume/db2", &empty, 0).await.1["type"],
        "urn:stor:problem:exists"
    );
    assert_eq!(tenant.delete("volume/db2").await, 404);
    until("the denials are recorded", async || {
        let log = client.audit().await.unwrap();
        log.iter().filter(|entry| entry.change == DENIED_REQUEST).count() == 9
    })
    .await;
    controllers.remove(0).running.stop().await;
}
