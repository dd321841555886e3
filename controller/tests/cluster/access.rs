//! Who may what: every operation as everybody, over plain HTTP, TLS and the socket.

use std::collections::BTreeMap;
use std::time::Duration;

use reqwest::{Method, StatusCode};
use stor_api::client::{Client, Error, Options};
use stor_api::objects::{OrphanRemoval, TenantSpec, TokenRole, TokenSpec};
use stor_catalogue::Action;
use stor_catalogue::api_token::{NewApiToken, Role};
use stor_pki::AccessToken;

use crate::controllers::{Controller, PATIENCE, cluster, http_client, node, pool, trust, until};

async fn token(client: &Client, name: &str, role: TokenRole) -> String {
    let spec = TokenSpec {
        name: name.into(),
        role,
        days: None,
        nonce: None,
        tenant: None,
    };
    client.create_token(&spec).await.unwrap().token
}

/// What an operation answers to a token, or to nobody. `nope` stands for every name in a path, so that nothing is done.
async fn asked(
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
async fn every_operation_is_for_its_role_and_those_above() {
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
    let made = TenantSpec {
        name: "a".into(),
        ..TenantSpec::default()
    };
    client.create_tenant(&made).await.unwrap();
    let tenant = TokenSpec {
        name: "of-a".into(),
        role: TokenRole::Tenant,
        days: None,
        tenant: Some("a".into()),
        nonce: None,
    };
    let tenant = client.create_token(&tenant).await.unwrap().token;
    let document = serde_json::to_value(stor_rest::openapi()).unwrap();
    let http = http_client().build().unwrap();
    // A follower: it has to hear of the tokens first, and to tell the leader who asks.
    let url = controllers[1].url();
    let mut counts = BTreeMap::<String, usize>::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let role = operation["security"][0]["token"][0].as_str();
            let least = role.map(|role| roles.iter().position(|(name, _)| *name == role).unwrap());
            *counts.entry(role.unwrap_or("nobody").to_owned()).or_default() += 1;
            let nobody = asked(&http, &url, method, path, None).await;
            assert_eq!(
                nobody == 401,
                least.is_some(),
                "{method} {path} by nobody: {nobody}"
            );
            let told = operation["security"][0]["token"].as_array();
            let may = told.is_none_or(|told| told.iter().any(|role| role == "tenant"));
            let status = asked(&http, &url, method, path, Some(&tenant)).await;
            assert_eq!(status != 403, may, "{method} {path} by a tenant: {status}");
            for (held, token) in tokens.iter().enumerate() {
                let status = asked(&http, &url, method, path, Some(token)).await;
                let may = least.is_none_or(|least| held >= least);
                assert_ne!(status, 401, "{method} {path} by {}", roles[held].0);
                assert_eq!(
                    status != 403,
                    may,
                    "{method} {path} by {}: {status}",
                    roles[held].0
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

/// A client that has a token only.
pub(crate) fn bearer(url: String, token: &str) -> Client {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), token).unwrap();
    Client::new(&Options {
        urls: vec![url],
        token_file: Some(file.path().to_owned()),
        ca_file: None,
        timeout: PATIENCE,
    })
    .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_knows_its_cluster_and_ends_at_once_everywhere() {
    let (_root, controllers) = cluster(3).await;
    let client = controllers[0].client();
    let made = token(&client, "ci", TokenRole::Operator).await;
    let secure = |controller: &Controller| controller.url().replace("http://", "https://");
    for controller in &controllers {
        bearer(secure(controller), &made).nodes().await.unwrap();
        bearer(controller.url(), &made).nodes().await.unwrap();
    }
    // The authority's certificate is for everybody, and knows the same controllers.
    let http = http_client().build().unwrap();
    let pem = http
        .get(format!("{}/ca.pem", controllers[1].url()))
        .send()
        .await
        .unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), pem.bytes().await.unwrap()).unwrap();
    let known = Client::new(&Options {
        urls: vec![secure(&controllers[1])],
        token_file: None,
        ca_file: Some(file.path().to_owned()),
        timeout: PATIENCE,
    });
    assert!(matches!(
        known.unwrap().nodes().await,
        Err(Error::Unauthorized(_))
    ));
    // The token of another cluster, and that of this one with another secret.
    let (_other_root, others) = cluster(1).await;
    let foreign = token(&others[0].client(), "ci", TokenRole::Admin).await;
    let refused = bearer(secure(&controllers[0]), &foreign).with_timeout(Duration::from_secs(5));
    assert!(matches!(refused.nodes().await, Err(Error::Unreachable { .. })));
    assert!(matches!(
        bearer(controllers[0].url(), &foreign).nodes().await,
        Err(Error::Unauthorized(_))
    ));
    let mut parts: Vec<&str> = made.split('-').collect();
    let other = "0".repeat(32);
    parts[2] = &other;
    assert!(matches!(
        bearer(controllers[0].url(), &parts.join("-")).nodes().await,
        Err(Error::Unauthorized(_))
    ));
    // Its days are counted: none can be made that is over already.
    let authority = controllers[0].running.cluster().papers.authority().pin();
    let over = AccessToken::of(authority, "over", &stor_pki::nonce().unwrap());
    let made_over = NewApiToken {
        name: "over".into(),
        id: over.id.to_string(),
        secret: over.secret.hash(),
        role: Role::Admin,
        expires: Some("2020-01-01T00:00:00.000Z".into()),
        authority: None,
        tenant: None,
    };
    let proposed = controllers[0]
        .running
        .cluster()
        .propose(Action::AddApiToken(made_over));
    proposed.await.unwrap().unwrap();
    for one in &controllers {
        let refused = bearer(one.url(), &over.reveal()).nodes().await;
        assert!(matches!(refused, Err(Error::Unauthorized(_))), "{refused:?}");
    }
    // Whoever says who he is without proving it is nobody.
    let forged = http
        .get(format!("{}/api/v1/nodes", controllers[0].url()))
        .header("x-stor-caller", r#"{"who":{"local":"c1"},"origin":"here"}"#);
    assert_eq!(forged.send().await.unwrap().status(), 401);

    let using: Vec<Client> = controllers.iter().map(|one| bearer(one.url(), &made)).collect();
    for one in &using {
        one.nodes().await.unwrap();
    }
    client.delete_token("ci").await.unwrap();
    for one in &using {
        assert!(matches!(one.nodes().await, Err(Error::Unauthorized(_))));
    }
    stop(others).await;
    stop(controllers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_somebody_changes_is_noted() {
    let (_root, controllers) = cluster(3).await;
    let client = controllers[0].client();
    let made = token(&client, "ci", TokenRole::Admin).await;
    let by_token = bearer(controllers[2].url(), &made);
    by_token
        .create_node(&node("s1", stor_api::objects::NodeKind::Storage))
        .await
        .unwrap();
    trust(&client, &[controllers[0].peer], "s1").await;
    assert!(by_token.delete_node("s2", false).await.is_err());
    by_token.transfer_leader("c2").await.unwrap();
    until("c2 leads", async || controllers[1].running.cluster().leads()).await;
    let all = client.audit().await.unwrap();
    let told: Vec<_> = all
        .iter()
        .map(|one| (one.who.as_str(), one.change.as_str(), one.outcome.as_str()))
        .collect();
    let expected = [
        ("administrator on c1", "add-api-token ci", "done"),
        ("token ci", "register-node s1", "done"),
        ("administrator on c1", "add-token s1", "done"),
        ("node s1", "join s1", "done"),
        ("token ci", "delete-node s2", "refused: there is no node s2"),
        ("token ci", "make controller c2 the leader", "begun"),
    ];
    let last = told.len() - expected.len();
    assert_eq!(told[last..], expected, "{all:?}");
    assert!(told.contains(&("controller c3", "join c3", "done")), "{all:?}");
    assert_eq!(all.last().unwrap().origin, "127.0.0.1");
    assert!(all[last + 1].request == "POST /api/v1/nodes", "{all:?}");
    stop(controllers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_refused_is_not_noted_as_done() {
    let (_root, mut controllers) = cluster(3).await;
    let client = controllers[0].client();
    let storage = stor_api::objects::NodeKind::Storage;
    client.create_node(&node("s1", storage)).await.unwrap();
    client.create_pool(&pool("s1")).await.unwrap();
    controllers.pop().unwrap().running.stop().await;
    until("c3 is away", async || {
        let all = client.controllers().await.unwrap();
        all.iter().any(|one| !one.online)
    })
    .await;
    let before = client.audit().await.unwrap();
    let removal = OrphanRemoval {
        names: vec!["old".into()],
    };
    let refused = [
        // The leader, who would have handed over, and another one, whose tokens would have ended.
        client.remove_controller("c1").await,
        client.remove_controller("c2").await,
        client.transfer_leader("c3").await,
        client.remove_orphans("sp01", "s1", &removal).await,
    ];
    for refused in refused {
        assert!(matches!(refused, Err(Error::Conflict(_))), "{refused:?}");
    }
    assert_eq!(client.audit().await.unwrap(), before);
    assert!(controllers[0].running.cluster().leads());
    stop(controllers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_flood_of_wrong_tokens_keeps_nobody_out() {
    let (_root, controllers) = cluster(1).await;
    let made = token(&controllers[0].client(), "ci", TokenRole::Viewer).await;
    let known = bearer(controllers[0].url(), &made);
    known.nodes().await.unwrap();
    let mut parts: Vec<&str> = made.split('-').collect();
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
                    .map(|answer| answer.status());
                status.map_or(0, |status| status.as_u16())
            })
        })
        .collect();
    // Who was known before does not wait behind them.
    for _ in 0..20 {
        known.nodes().await.unwrap();
    }
    let mut answers = BTreeMap::<u16, usize>::new();
    for one in flood {
        *answers.entry(one.await.unwrap()).or_default() += 1;
    }
    assert_eq!(answers, BTreeMap::from([(401, 500)]));
    known.nodes().await.unwrap();
    stop(controllers).await;
}
