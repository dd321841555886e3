//! Tests of authentication by source network, with clients on several loopback addresses.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::extract::Request;
use stor_api::calls;
use stor_api::client::Error;
use stor_api::objects::{TokenRole, TokenSpec};
use stor_rest::ApiListener;
use stor_rest::in_process::Api;

use crate::controllers::{Controller, cluster, http_client};

fn request(name: &str, networks: &[&str]) -> TokenSpec {
    TokenSpec {
        name: name.into(),
        role: TokenRole::Viewer,
        days: None,
        tenant: None,
        nonce: None,
        networks: networks.iter().map(|one| (*one).to_owned()).collect(),
    }
}

/// Starts an in-process client of a controller's API. It responds with the caller's name, or with the problem.
fn serve_in_process(controller: &Controller) -> SocketAddr {
    let cluster = controller.running.cluster();
    let proxy = stor_rest::new_leader_proxy(Arc::clone(cluster), tokio::runtime::Handle::current());
    let router = stor_rest::app(Arc::new(proxy));
    let identify = move |request: Request| {
        let api = Api::new(router.clone(), None, request.extensions());
        async move {
            match api.send(stor_api::reads::identity()).await {
                Ok(identity) => identity.name,
                Err(problem) => format!("{} {}", problem.status, problem.remedy),
            }
        }
    };
    let listener = stor_rest::listen(([127, 0, 0, 1], 0).into()).unwrap();
    let address = listener.local_addr().unwrap();
    let server = ApiListener {
        certificate: None,
        app: axum::Router::new().fallback(identify),
        trust: cluster.credentials.trust.clone(),
        allow_plaintext: false,
        stop: cluster.stopping.clone(),
    };
    tokio::spawn(server.serve(listener, None));
    address
}

async fn get_from(source: &str, url: &str) -> reqwest::Response {
    let http = http_client().local_address(source.parse::<IpAddr>().unwrap());
    http.build().unwrap().get(url).send().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_network_changes_apply_immediately_on_a_follower() {
    let (_root, controllers) = cluster(2).await;
    let admin = controllers[0].client();
    let url = format!("http://{}/", serve_in_process(&controllers[1]));
    let caller = async |source: &str| get_from(source, &url).await.text().await.unwrap();
    let is_denied = |text: String| text.starts_with("401 ") && text.contains("--network");

    admin
        .create_token(&request("wide", &["127.0.1.0/24"]))
        .await
        .unwrap();
    assert_eq!(caller("127.0.1.5").await, "wide");
    assert!(is_denied(caller("127.0.2.5").await));
    let native = format!("{}/api/v1/own-token", controllers[1].url());
    assert_eq!(get_from("127.0.1.5", &native).await.status(), 401);

    admin
        .create_token(&request("host", &["127.0.1.5"]))
        .await
        .unwrap();
    assert_eq!(caller("127.0.1.5").await, "host");
    assert_eq!(caller("127.0.1.6").await, "wide");
    admin.send(calls::delete_token("host")).await.unwrap();
    assert_eq!(caller("127.0.1.5").await, "wide");
    admin.send(calls::delete_token("wide")).await.unwrap();
    assert!(is_denied(caller("127.0.1.5").await));
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_networks_are_validated_and_listed() {
    let (_root, mut controllers) = cluster(1).await;
    let admin = controllers[0].client();
    let spellings = request("a", &["FD00::/64", "10.0.0.7", "10.0.0.7/32"]);
    admin.create_token(&spellings).await.unwrap();
    let taken = admin.create_token(&request("b", &["::ffff:10.0.0.7"])).await;
    assert!(matches!(taken, Err(Error::Conflict(_))), "{taken:?}");
    let many: Vec<String> = (0..33).map(|n| format!("10.1.0.{n}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    for networks in [&["0.0.0.0/0"], &["10.0.0.7/24"], &["host"], &many[..]] {
        let invalid = admin.create_token(&request("b", networks)).await;
        assert!(matches!(invalid, Err(Error::Invalid(_))), "{invalid:?}");
    }
    let tokens = admin.tokens().await.unwrap();
    assert_eq!(tokens.len(), 1);
    assert_eq!(tokens[0].networks, ["10.0.0.7/32", "fd00::/64"]);
    controllers.remove(0).running.stop().await;
}
