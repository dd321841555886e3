//! Test fixture that starts controllers in temporary directories.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use stor_api::calls;
use stor_api::client::{Client, LOCAL_SOCKET, Options};
use stor_api::objects::{JoinTokenSpec, MemberRole, Node, NodeKind, NodeSpec, PoolSpec};
use stor_controller::server::{self, Running};
use stor_controller::settings::{Settings, SetupOptions};
use stor_pki::{Identity, JoinToken, PrivateKey, Trust};
use stor_raft::Timing;
use stor_test_support::wait;
use tempfile::TempDir;

use crate::satellite::Satellite;
use crate::shared_machine::{STABLE_LEADER, reserve_address};

/// Timeout for any wait in a test, generous enough for a busy machine.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) struct Controller {
    pub(crate) running: Running,
    pub(crate) dir: PathBuf,
    pub(crate) peer: SocketAddr,
}

impl Controller {
    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.running.api())
    }

    /// Returns the URL of the controller's local socket, which requires no token.
    pub(crate) fn local(&self) -> String {
        local(&self.dir)
    }

    pub(crate) fn client(&self) -> Client {
        client(&[self.local()])
    }

    /// Returns an HTTP client that connects to the local socket, regardless of the host in the URL.
    pub(crate) fn http(&self) -> reqwest::Client {
        http_client()
            .unix_socket(self.dir.join(LOCAL_SOCKET))
            .build()
            .unwrap()
    }

    pub(crate) async fn get(&self, path: &str) -> reqwest::Response {
        let url = format!("{}{path}", self.url());
        self.http().get(url).send().await.unwrap()
    }
}

/// Returns the URL of the local socket of the controller in `dir`.
pub(crate) fn local(dir: &std::path::Path) -> String {
    format!("unix:{}", dir.join(LOCAL_SOCKET).display())
}

/// Returns a builder for an HTTP client that trusts no CA.
pub(crate) fn http_client() -> reqwest::ClientBuilder {
    reqwest::Client::builder()
        .timeout(TEST_TIMEOUT)
        .tls_backend_preconfigured(stor_pki::api_client(&[], None).unwrap())
}

pub(crate) fn client(urls: &[String]) -> Client {
    Client::new(&Options {
        urls: urls.to_vec(),
        token_file: None,
        ca_file: None,
        timeout: TEST_TIMEOUT,
    })
    .unwrap()
}

pub(crate) fn setup_options(name: &str) -> SetupOptions {
    SetupOptions {
        name: name.into(),
        peer_listen: reserve_address(),
        api_listen: reserve_address(),
        peer_address: None,
        api_address: None,
    }
}

/// Starts a cluster of `count` controllers. The first one leads until it transfers its leadership.
pub(crate) async fn cluster(count: usize) -> (TempDir, Vec<Controller>) {
    cluster_with(count, STABLE_LEADER).await
}

pub(crate) async fn cluster_with(count: usize, timing: Timing) -> (TempDir, Vec<Controller>) {
    let root = tempfile::tempdir().unwrap();
    let mut controllers: Vec<Controller> = Vec::new();
    for n in 1..=count {
        let name = format!("c{n}");
        let dir = root.path().join(&name);
        let settings = Settings::begin(&dir, setup_options(&name)).unwrap();
        let peer = settings.peer_listen;
        let running = match controllers.first() {
            None => {
                let settings = server::init(&dir, settings, timing).await.unwrap();
                server::start(&dir, &settings, timing).await.unwrap()
            }
            Some(first) => {
                let seed = format!("https://{}", first.peer);
                let token = token(&first.client(), MemberRole::Controller, &name).await;
                server::join(&dir, settings, &[seed], &token, timing)
                    .await
                    .unwrap()
            }
        };
        controllers.push(Controller { running, dir, peer });
    }
    (root, controllers)
}

pub(crate) async fn token(client: &Client, role: MemberRole, name: &str) -> JoinToken {
    let spec = JoinTokenSpec {
        role,
        name: name.into(),
    };
    client
        .send(calls::create_join_token(&spec))
        .await
        .unwrap()
        .token
        .parse()
        .unwrap()
}

/// Enrolls a registered node and returns its credentials.
pub(crate) async fn trust(client: &Client, peers: &[SocketAddr], name: &str) -> Trust {
    let token = token(client, MemberRole::Node, name).await;
    let (identity, key) = (Identity::node(name), PrivateKey::generate().unwrap());
    let peers: Vec<String> = peers.iter().map(ToString::to_string).collect();
    let credentials = stor_pki::join(&peers, &token, &identity, &key, &[], TEST_TIMEOUT)
        .await
        .unwrap();
    Trust::new(credentials).unwrap()
}

/// Creates storage nodes s1, s2, … with pool sp01, starts their satellites, and waits until the pools are
/// ready.
pub(crate) async fn storage(controllers: &[Controller], count: usize) -> Vec<Satellite> {
    let client = controllers[0].client();
    let peers: Vec<SocketAddr> = controllers.iter().map(|c| c.peer).collect();
    let mut satellites = Vec::new();
    for n in 1..=count {
        let name = format!("s{n}");
        client
            .send(calls::create_node(&node(&name, NodeKind::Storage)))
            .await
            .unwrap();
        client.send(calls::create_pool(&pool(&name))).await.unwrap();
        let trust = trust(&client, &peers, &name).await;
        satellites.push(Satellite::start(&name, peers.clone(), trust));
    }
    until("the pools are ready", async || {
        let pools = client.pools().await.unwrap();
        pools.len() == count
            && pools
                .iter()
                .all(|pool| pool.state == stor_api::objects::PoolState::Ready)
    })
    .await;
    satellites
}

/// Creates a diskless node, starts its satellite, and waits until the node is online.
pub(crate) async fn diskless(controllers: &[Controller], name: &str) -> Satellite {
    let client = controllers[0].client();
    client
        .send(calls::create_node(&node(name, NodeKind::Diskless)))
        .await
        .unwrap();
    let peers: Vec<SocketAddr> = controllers.iter().map(|c| c.peer).collect();
    let trust = trust(&client, &peers, name).await;
    let satellite = Satellite::start(name, peers, trust);
    until("the node is online", async || {
        online(&client.node(name).await.unwrap())
    })
    .await;
    satellite
}

pub(crate) fn online(node: &Node) -> bool {
    node.state == stor_api::objects::NodeState::Online
}

pub(crate) fn node(name: &str, kind: NodeKind) -> NodeSpec {
    NodeSpec {
        name: name.into(),
        address: "127.0.0.1".into(),
        kind,
        properties: [].into(),
        tenant: None,
    }
}

pub(crate) fn pool(node: &str) -> PoolSpec {
    PoolSpec {
        name: "sp01".into(),
        node: node.into(),
        dir: "/pools/sp01".into(),
        ..PoolSpec::default()
    }
}

/// Waits until `condition` holds.
pub(crate) async fn until(label: &str, condition: impl AsyncFnMut() -> bool) {
    until_within(TEST_TIMEOUT, label, condition).await;
}

pub(crate) async fn until_within(limit: Duration, label: &str, mut condition: impl AsyncFnMut() -> bool) {
    wait::eventually(limit, label, async || condition().await.then_some(())).await;
}
