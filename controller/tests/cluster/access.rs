//! Tests of API authentication and authorization: every operation with every role, over plain HTTP, TLS and
//! the local socket.

use std::collections::BTreeMap;
use std::time::Duration;

use reqwest::{Method, StatusCode};
use stor_api::calls;
use stor_api::client::{Client, Error, Options};
use stor_api::objects::{OrphanRemoval, TenantSpec, TokenRole, TokenSpec};
use stor_catalogue::Action;
use stor_catalogue::api_token::{NewApiToken, Role};
use stor_pki::AccessToken;
use stor_raft::Timing;

use crate::controllers::{
    Controller, TEST_TIMEOUT, cluster, cluster_with, http_client, node, pool, trust, until,
};

pub(crate) async fn token(client: &Client, name: &str, role: TokenRole) -> String {
    let spec = TokenSpec {
        name: name.into(),
        role,
        days: None,
        nonce: None,
        tenant: None,
        networks: Vec::new(),
    };
    client.create_token(&spec).await.unwrap().token
}

/// Returns the status of an operation when called with a token or anonymously. Every path parameter is
/// `nope`, so that nothing is changed.
async fn status_of(
    http: &reqwest::Client,
    url: &str,
    method: &str,
    path: &str,
    token: Option<&str>,
) -> StatusCode {
    let path: String = path
        .split('/')
        .map(|part| if part.starts_with('{') { "nope" } else { part })
        .collect::<Vec<_>>()
        .join("/");
    let method = Method::from_bytes(method.to_uppercase().as_bytes()).unwrap();
    let dry = if method == Method::GET {
        ""
    } else {
        "?dry_run=true"
    };
    let mut request = http.request(method, format!("{url}{path}{dry}"));
    if let Some(token) = token {
        request = request.bearer_auth(token);
    }
    request.send().await.unwrap().status()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_operation_requires_its_documented_role() {
    let (_root, controllers) = cluster(3).await;
    let client = controllers[0].client();
    let roles = [
        ("viewer", TokenRole::Viewer),
        ("operator", TokenRole::Operator),
        ("admin", TokenRole::Admin),
    ];
    let mut tokens = Vec::new();
    for (name, role) in roles {
        tokens.push(token(&client, name, role).await);
    }
    let tenant_spec = TenantSpec {
        name: "a".into(),
        ..TenantSpec::default()
    };
    client.send(calls::create_tenant(&tenant_spec)).await.unwrap();
    let tenant = TokenSpec {
        name: "of-a".into(),
        role: TokenRole::Tenant,
        days: None,
        tenant: Some("a".into()),
        nonce: None,
        networks: Vec::new(),
    };
    let tenant = client.create_token(&tenant).await.unwrap().token;
    let document = serde_json::to_value(stor_rest::openapi()).unwrap();
    let http = http_client().build().unwrap();
    // Use a follower, which must first learn the tokens and then forward the caller to the leader.
    let url = controllers[1].url();
    let mut counts = BTreeMap::<String, usize>::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let role = operation["security"][0]["token"][0].as_str();
            let min_role = role.map(|role| roles.iter().position(|(name, _)| *name == role).unwrap());
            *counts.entry(role.unwrap_or("public").to_owned()).or_default() += 1;
            let anonymous = status_of(&http, &url, method, path, None).await;
            assert_eq!(
                anonymous == 401,
                min_role.is_some(),
                "{method} {path} without a token: {anonymous}"
            );
            let documented = operation["security"][0]["token"].as_array();
            let allowed = documented.is_none_or(|documented| documented.iter().any(|role| role == "tenant"));
            let status = status_of(&http, &url, method, path, Some(&tenant)).await;
            assert_eq!(status != 403, allowed, "{method} {path} by a tenant: {status}");
            for (rank, token) in tokens.iter().enumerate() {
                let status = status_of(&http, &url, method, path, Some(token)).await;
                let allowed = min_role.is_none_or(|min_role| rank >= min_role);
                assert_ne!(status, 401, "{method} {path} by {}", roles[rank].0);
                assert_eq!(
                    status != 403,
                    allowed,
                    "{method} {path} by {}: {status}",
                    roles[rank].0
                );
            }
        }
    }
    assert!(
        counts.len() == 4 && counts.values().all(|count| *count > 2),
        "{counts:?}"
    );
    stop(controllers).await;
}

async fn stop(controllers: Vec<Controller>) {
    for controller in controllers {
        controller.running.stop().await;
    }
}

/// Returns a client whose only credential is `token`.
pub(crate) fn bearer(url: String, token: &str) -> Client {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), token).unwrap();
    Client::new(&Options {
        urls: vec![url],
        token_file: Some(file.path().to_owned()),
        ca_file: None,
        timeout: TEST_TIMEOUT,
    })
    .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_pins_the_ca_and_revocation_applies_everywhere() {
    let (_root, controllers) = cluster(3).await;
    let client = controllers[0].client();
    let ci_token = token(&client, "ci", TokenRole::Operator).await;
    let secure = |controller: &Controller| controller.url().replace("http://", "https://");
    for controller in &controllers {
        bearer(secure(controller), &ci_token).nodes().await.unwrap();
        bearer(controller.url(), &ci_token).nodes().await.unwrap();
    }
    // The CA certificate is public and is enough to verify the controllers.
    let http = http_client().build().unwrap();
    let pem = http
        .get(format!("{}/ca.pem", controllers[1].url()))
        .send()
        .await
        .unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), pem.bytes().await.unwrap()).unwrap();
    let with_ca = Client::new(&Options {
        urls: vec![secure(&controllers[1])],
        token_file: None,
        ca_file: Some(file.path().to_owned()),
        timeout: TEST_TIMEOUT,
    });
    std::assert_matches!(with_ca.unwrap().nodes().await, Err(Error::Unauthorized(_)));
    // A token of another cluster, and a token of this cluster with a wrong secret.
    let (_other_root, others) = cluster(1).await;
    let foreign = token(&others[0].client(), "ci", TokenRole::Admin).await;
    let rejected = bearer(secure(&controllers[0]), &foreign).with_timeout(Duration::from_secs(5));
    let result = rejected.nodes().await;
    assert!(
        matches!(&result, Err(Error::Unreachable { tried }) if tried[0].is_certificate_error()),
        "{result:?}"
    );
    std::assert_matches!(
        bearer(controllers[0].url(), &foreign).nodes().await,
        Err(Error::Unauthorized(_))
    );
    let mut parts: Vec<&str> = ci_token.split('-').collect();
    let other = "0".repeat(32);
    parts[2] = &other;
    std::assert_matches!(
        bearer(controllers[0].url(), &parts.join("-")).nodes().await,
        Err(Error::Unauthorized(_))
    );
    // The API cannot create an expired token, so propose one directly.
    let ca_pin = controllers[0].running.cluster().credentials.authority().pin();
    let expired = AccessToken::of(ca_pin, "over", &stor_pki::nonce().unwrap());
    let expired_token = NewApiToken {
        name: "over".into(),
        id: expired.id.to_string(),
        secret: expired.secret.hash(),
        role: Role::Admin,
        expires: Some("2020-01-01T00:00:00.000Z".into()),
        ca_fingerprint: None,
        tenant: None,
        networks: Vec::new(),
    };
    let proposed = controllers[0]
        .running
        .cluster()
        .propose(Action::AddApiToken(expired_token));
    proposed.await.unwrap().unwrap();
    for one in &controllers {
        let rejected = bearer(one.url(), &expired.reveal()).nodes().await;
        assert!(matches!(rejected, Err(Error::Unauthorized(_))), "{rejected:?}");
    }
    // A caller header from a client is ignored.
    let forged = http
        .get(format!("{}/api/v1/nodes", controllers[0].url()))
        .header("x-stor-caller", r#"{"who":{"local":"c1"},"origin":"here"}"#);
    assert_eq!(forged.send().await.unwrap().status(), 401);

    let using: Vec<Client> = controllers
        .iter()
        .map(|one| bearer(one.url(), &ci_token))
        .collect();
    for one in &using {
        one.nodes().await.unwrap();
    }
    client.send(calls::delete_token("ci")).await.unwrap();
    for one in &using {
        std::assert_matches!(one.nodes().await, Err(Error::Unauthorized(_)));
    }
    stop(others).await;
    stop(controllers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_are_recorded_in_the_audit_log() {
    let (_root, controllers) = cluster(3).await;
    let client = controllers[0].client();
    let ci_token = token(&client, "ci", TokenRole::Admin).await;
    let by_token = bearer(controllers[2].url(), &ci_token);
    by_token
        .send(calls::create_node(&node(
            "s1",
            stor_api::objects::NodeKind::Storage,
        )))
        .await
        .unwrap();
    trust(&client, &[controllers[0].peer], "s1").await;
    assert!(by_token.send(calls::delete_node("s2", false)).await.is_err());
    by_token.send(calls::transfer_leader("c2")).await.unwrap();
    until("c2 leads", async || controllers[1].running.cluster().is_leader()).await;
    let all = client.audit().await.unwrap();
    let entries: Vec<_> = all
        .iter()
        .map(|one| (one.who.as_str(), one.change.as_str(), one.outcome.as_str()))
        .collect();
    let expected = [
        ("administrator on c1", "add-api-token ci", "done"),
        ("token ci", "register-node s1", "done"),
        ("administrator on c1", "add-token s1", "done"),
        ("node s1", "join s1", "done"),
        ("token ci", "delete-node s2", "refused: node s2 not found"),
        ("token ci", "transfer leadership to controller c2", "begun"),
    ];
    let last = entries.len() - expected.len();
    assert_eq!(entries[last..], expected, "{all:?}");
    assert!(entries.contains(&("controller c3", "join c3", "done")), "{all:?}");
    assert_eq!(all.last().unwrap().origin, "127.0.0.1");
    assert!(all[last + 1].request == "POST /api/v1/nodes", "{all:?}");
    stop(controllers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_requests_are_not_audited_as_done() {
    let (_root, mut controllers) = cluster_with(3, Timing::default()).await;
    let client = controllers[0].client();
    let storage = stor_api::objects::NodeKind::Storage;
    client
        .send(calls::create_node(&node("s1", storage)))
        .await
        .unwrap();
    client.send(calls::create_pool(&pool("s1"))).await.unwrap();
    controllers.pop().unwrap().running.stop().await;
    until("c3 is offline", async || {
        let all = client.controllers().await.unwrap();
        all.iter().any(|one| !one.online)
    })
    .await;
    let before = client.audit().await.unwrap();
    let removal = OrphanRemoval {
        names: vec!["old".into()],
    };
    let rejected = [
        // Removing the leader would have transferred leadership, and removing c2 would have revoked its join
        // tokens.
        client.send(calls::remove_controller("c1")).await,
        client.send(calls::remove_controller("c2")).await,
        client.send(calls::transfer_leader("c3")).await,
        client.send(calls::remove_orphans("sp01", "s1", &removal)).await,
    ];
    for rejected in rejected {
        assert!(matches!(rejected, Err(Error::Conflict(_))), "{rejected:?}");
    }
    assert_eq!(client.audit().await.unwrap(), before);
    assert!(controllers[0].running.cluster().is_leader());
    stop(controllers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn flood_of_invalid_tokens_does_not_block_valid_clients() {
    let (_root, controllers) = cluster(1).await;
    let ci_token = token(&controllers[0].client(), "ci", TokenRole::Viewer).await;
    let valid_client = bearer(controllers[0].url(), &ci_token);
    valid_client.nodes().await.unwrap();
    let mut parts: Vec<&str> = ci_token.split('-').collect();
    let other = "0".repeat(32);
    parts[2] = &other;
    let wrong = parts.join("-");
    let url = format!("{}/api/v1/nodes", controllers[0].url());
    let flood: Vec<_> = (0..500)
        .map(|_| {
            let (url, wrong) = (url.clone(), wrong.clone());
            tokio::spawn(async move {
                let http = http_client().build().unwrap();
                let status = http
                    .get(url)
                    .bearer_auth(wrong)
                    .send()
                    .await
                    .map(|response| response.status());
                status.map_or(0, |status| status.as_u16())
            })
        })
        .collect();
    // A cached token does not wait behind the invalid ones.
    for _ in 0..20 {
        valid_client.nodes().await.unwrap();
    }
    let mut statuses = BTreeMap::<u16, usize>::new();
    for one in flood {
        *statuses.entry(one.await.unwrap()).or_default() += 1;
    }
    assert_eq!(statuses, BTreeMap::from([(401, 500)]));
    valid_client.nodes().await.unwrap();
    stop(controllers).await;
}
