//! Tests of gRPC authorization between the daemons: every method with every kind of caller.
//!
//! Two protocols are not covered, because they are not reachable over a network: the satellite's
//! `local.proto` and the Kubernetes driver's `csi.proto` are served on unix sockets in root-owned
//! directories. Both are tested in `tests/tests/kubernetes`.

use std::time::{Duration, SystemTime};

use stor_api::calls;
use stor_api::objects::NodeKind;
use stor_pki::{CertificateAuthority, Connector, Credentials, Identity, PrivateKey, Role, Trust};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};

use crate::controllers::{TEST_TIMEOUT, cluster, diskless, node, trust, until};
use crate::tenants::{join_tenant_node, tenant_token};

const PROTOCOLS: [&str; 3] = [
    include_str!("../../../proto/raft.proto"),
    include_str!("../../../proto/satellite.proto"),
    include_str!("../../../proto/enrollment.proto"),
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Audience {
    Public,
    Nodes,
    Controllers,
}

/// The callers that each method allows.
const ALLOWED_CALLERS: [(&str, Audience); 20] = [
    // Authenticated by the join token in the request.
    ("/stor.trust.v1.Members/Join", Audience::Public),
    ("/stor.trust.v1.Members/CheckEnrollment", Audience::Public),
    ("/stor.trust.v1.Members/Level", Audience::Controllers),
    ("/stor.trust.v1.Members/Space", Audience::Controllers),
    ("/stor.trust.v1.Members/Reach", Audience::Controllers),
    ("/stor.trust.v1.Members/Renew", Audience::Nodes),
    ("/stor.trust.v1.Members/Authority", Audience::Controllers),
    ("/stor.trust.v1.Members/Succeed", Audience::Controllers),
    ("/stor.satellite.v1.Satellites/Session", Audience::Nodes),
    ("/stor.satellite.v1.Satellites/DeliverChunks", Audience::Nodes),
    ("/stor.satellite.v1.Relay/Tunnel", Audience::Nodes),
    ("/stor.peer.v1.Peer/Append", Audience::Controllers),
    ("/stor.peer.v1.Peer/Raft", Audience::Controllers),
    ("/stor.peer.v1.Peer/Snapshot", Audience::Controllers),
    ("/stor.peer.v1.Peer/CopyCatalogue", Audience::Controllers),
    ("/stor.peer.v1.Peer/Forward", Audience::Controllers),
    ("/stor.peer.v1.Peer/Identify", Audience::Public),
    ("/stor.peer.v1.Peer/Announce", Audience::Controllers),
    ("/stor.peer.v1.Peer/Join", Audience::Controllers),
    ("/stor.peer.v1.Keys/PublicKey", Audience::Controllers),
];

/// Only a controller that waits for a conversion serves this method, so `conversion.rs` tests it.
pub(crate) const CONVERSION_METHOD: &str = "/stor.peer.v1.Conversion/Position";

/// Returns the paths of all methods in the protocol files.
fn methods() -> Vec<String> {
    let mut all = Vec::new();
    for text in PROTOCOLS {
        let (mut package, mut service) = ("", "");
        for line in text.lines() {
            let words: Vec<&str> = line
                .split([' ', '(', ';'])
                .filter(|word| !word.is_empty())
                .collect();
            match words.as_slice() {
                ["package", name, ..] => package = name,
                ["service", name, ..] => service = name,
                ["rpc", name, ..] => all.push(format!("/{package}.{service}/{name}")),
                _ => {}
            }
        }
    }
    all
}

/// Calls a method with an empty message, which no method accepts as a valid request.
pub(crate) async fn call(address: &str, connector: &Connector, path: &str) -> Result<(), Status> {
    let endpoint = Endpoint::from_shared(format!("https://{address}"))
        .unwrap()
        .timeout(TEST_TIMEOUT);
    let channel = endpoint
        .connect_with_connector(connector.clone())
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?;
    let mut client = tonic::client::Grpc::new(channel);
    client
        .ready()
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?;
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let path: PathAndQuery = path.parse().unwrap();
    client.unary(Request::new(()), path, codec).await.map(drop)
}

/// Returns true if the call was rejected because of the caller's role.
pub(crate) fn is_denied(result: &Result<(), Status>) -> bool {
    result.as_ref().is_err_and(|status| {
        status.code() == Code::PermissionDenied && status.message().starts_with("permission denied: only a ")
    })
}

/// Returns credentials from the cluster CA that expired yesterday.
fn expired(ca: &CertificateAuthority, identity: &Identity) -> Credentials {
    let issued_at = SystemTime::now() - Duration::from_hours(24 * 366);
    let key = PrivateKey::generate().unwrap();
    let certificate = ca.issue_at(issued_at, identity, &key.public().unwrap(), &[]);
    let credentials = Credentials::new(&key, certificate.unwrap(), vec![ca.certificate().clone()]);
    let credentials = credentials.unwrap();
    assert!(credentials.expired().is_some());
    credentials
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_grpc_method_allows_only_its_intended_callers() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    client
        .send(calls::create_node(&node("s1", NodeKind::Storage)))
        .await
        .unwrap();
    let address = controllers[0].peer.to_string();
    let own_credentials = &controllers[0].running.cluster().credentials;
    let ca = &own_credentials.authority();
    let node = trust(&client, &[controllers[0].peer], "s1").await;
    tenant_token(&controllers, "a", 1, 1).await;
    let tenant_node = join_tenant_node(&controllers, "a", "kube-a").await;
    let connector_for = |trust: &Trust| Connector::to_any(trust, Role::Controller);
    let callers = [
        (Audience::Public, Connector::pinned(ca.pin()).unwrap()),
        (Audience::Nodes, connector_for(&node)),
        // A tenant's node. `tenants.rs` and `tenant_isolation.rs` test what it may read and change.
        (Audience::Nodes, connector_for(&tenant_node.trust)),
        (Audience::Controllers, connector_for(&own_credentials.trust)),
    ];
    // These callers trust the cluster, but the cluster does not trust them.
    let foreign = {
        let (other, key) = (
            CertificateAuthority::generate().unwrap(),
            PrivateKey::generate().unwrap(),
        );
        let identity = Identity::controller("c1");
        let certificate = other.issue(&identity, &key.public().unwrap(), &[]).unwrap();
        Credentials::new(&key, certificate, vec![ca.certificate().clone()]).unwrap()
    };
    // A node whose identity another machine has taken over.
    client
        .send(calls::create_node(&crate::controllers::node(
            "s2",
            NodeKind::Storage,
        )))
        .await
        .unwrap();
    let replaced = trust(&client, &[controllers[0].peer], "s2").await;
    trust(&client, &[controllers[0].peer], "s2").await;
    let key = replaced.credentials().public_key().unwrap().id();
    until("the old key is revoked", async || {
        own_credentials.issuing().trust_bundle.revoked.contains(&key)
    })
    .await;
    let untrusted = [
        foreign,
        expired(ca, &Identity::controller("c1")),
        expired(ca, &Identity::node("s1")),
        replaced.credentials(),
    ];
    let untrusted = untrusted.map(|credentials| connector_for(&Trust::new(credentials).unwrap()));

    let mut all = methods();
    for (method, audience) in ALLOWED_CALLERS {
        for (identity, connector) in &callers {
            let result = call(&address, connector, method).await;
            let allowed = audience == Audience::Public || audience == *identity;
            assert_eq!(
                !is_denied(&result),
                allowed,
                "{method} by {identity:?}: {result:?}"
            );
            let reached = result.as_ref().map_or_else(Status::code, |()| Code::Ok);
            assert_ne!(reached, Code::Unavailable, "{method} by {identity:?}: {result:?}");
        }
        for connector in &untrusted {
            let result = call(&address, connector, method).await;
            let status = result.expect_err("an invalid certificate was accepted");
            assert!(
                matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled),
                "{method}: {status:?}"
            );
        }
        all.retain(|one| one != method);
    }
    assert_eq!(all, [CONVERSION_METHOD], "not in the table");
    for controller in controllers {
        controller.running.stop().await;
    }
}

/// The two commands come in quick succession, so the controller has not yet loaded the new CA from its
/// catalogue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn previous_ca_stays_trusted_until_all_certificates_are_renewed() {
    let (_root, controllers) = cluster(1).await;
    let _node = diskless(&controllers, "k1").await;
    let client = controllers[0].client();
    let before = client.authority().await.unwrap();
    client.send(calls::succeed_authority()).await.unwrap();
    let rejected = client.send(calls::drop_former_authority(false)).await;
    let rejected = rejected.expect_err("a node was locked out").to_string();
    assert!(rejected.contains("still needed"), "{rejected}");
    let now = client.authority().await.unwrap();
    assert_eq!(now.former, Some(before.fingerprint));
    // The fake satellite never renews its certificate.
    assert!(now.behind.iter().any(|one| one.object == "node/k1"), "{now:?}");
    client.send(calls::drop_former_authority(true)).await.unwrap();
    assert_eq!(client.authority().await.unwrap().former, None);
}
