//! Who may call what between the daemons: every gRPC method as everybody.
//!
//! Two protocols are not here, for nobody reaches them over a network: `local.proto` of satellites and `csi.proto` of the Kubernetes
//! driver are served on unix sockets in directories of root's. Both are tested in `tests/tests/kubernetes`.

use std::time::{Duration, SystemTime};

use stor_api::objects::NodeKind;
use stor_pki::{Authority, Connector, Credentials, Identity, PrivateKey, Role, Trust};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};

use crate::controllers::{PATIENCE, cluster, diskless, node, trust, until};
use crate::tenants::{joined, tenant_token};

const PROTOCOLS: [&str; 3] = [
    include_str!("../../../proto/raft.proto"),
    include_str!("../../../proto/satellite.proto"),
    include_str!("../../../proto/enrollment.proto"),
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum For {
    Everybody,
    Nodes,
    Controllers,
}

/// What is allowed.
const TABLE: [(&str, For); 15] = [
    // Checked by its token.
    ("/stor.trust.v1.Members/Join", For::Everybody),
    ("/stor.trust.v1.Members/Level", For::Controllers),
    ("/stor.trust.v1.Members/Space", For::Controllers),
    ("/stor.trust.v1.Members/Renew", For::Nodes),
    ("/stor.trust.v1.Members/Authority", For::Controllers),
    ("/stor.trust.v1.Members/Succeed", For::Controllers),
    ("/stor.satellite.v1.Satellites/Session", For::Nodes),
    ("/stor.peer.v1.Peer/Append", For::Controllers),
    ("/stor.peer.v1.Peer/Raft", For::Controllers),
    ("/stor.peer.v1.Peer/Snapshot", For::Controllers),
    ("/stor.peer.v1.Peer/Forward", For::Controllers),
    ("/stor.peer.v1.Peer/Identify", For::Everybody),
    ("/stor.peer.v1.Peer/Announce", For::Controllers),
    ("/stor.peer.v1.Peer/Join", For::Controllers),
    ("/stor.peer.v1.Keys/PublicKey", For::Controllers),
];

/// All methods there are.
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

/// Calls a method with an empty message, which none takes.
async fn call(address: &str, connector: &Connector, path: &str) -> Result<(), Status> {
    let endpoint = Endpoint::from_shared(format!("https://{address}"))
        .unwrap()
        .timeout(PATIENCE);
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

/// Refused for who it is.
fn is_refused(answer: &Result<(), Status>) -> bool {
    answer.as_ref().is_err_and(|status| {
        status.code() == Code::PermissionDenied && status.message().starts_with("this is for a ")
    })
}

/// Of the cluster's authority, and good until yesterday.
fn expired(authority: &Authority, who: &Identity) -> Credentials {
    let then = SystemTime::now() - Duration::from_hours(24 * 366);
    let key = PrivateKey::generate().unwrap();
    let certificate = authority.issue_at(then, who, &key.public().unwrap(), &[]);
    let credentials = Credentials::new(&key, certificate.unwrap(), vec![authority.certificate().clone()]);
    let credentials = credentials.unwrap();
    assert!(credentials.expired().is_some());
    credentials
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_method_is_for_whom_it_is_meant() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    client.create_node(&node("s1", NodeKind::Storage)).await.unwrap();
    let address = controllers[0].peer.to_string();
    let papers = &controllers[0].running.cluster().papers;
    let authority = &papers.authority();
    let node = trust(&client, &[controllers[0].peer], "s1").await;
    tenant_token(&controllers, "a", 1, 1).await;
    let of_tenant = joined(&controllers, "a", "kube-a").await;
    let of = |trust: &Trust| Connector::to_any(trust, Role::Controller);
    let callers = [
        (For::Everybody, Connector::pinned(authority.pin()).unwrap()),
        (For::Nodes, of(&node)),
        // A tenant's: what it hears and may change there is in `tenants.rs` and `others.rs`.
        (For::Nodes, of(&of_tenant.trust)),
        (For::Controllers, of(&papers.trust)),
    ];
    // They believe the cluster; it does not believe them.
    let foreign = {
        let (other, key) = (Authority::generate().unwrap(), PrivateKey::generate().unwrap());
        let who = Identity::controller("c1");
        let certificate = other.issue(&who, &key.public().unwrap(), &[]).unwrap();
        Credentials::new(&key, certificate, vec![authority.certificate().clone()]).unwrap()
    };
    // A node whose place another machine has taken.
    client
        .create_node(&crate::controllers::node("s2", NodeKind::Storage))
        .await
        .unwrap();
    let replaced = trust(&client, &[controllers[0].peer], "s2").await;
    trust(&client, &[controllers[0].peer], "s2").await;
    let key = replaced.credentials().public_key().unwrap().id();
    until("the old key is known to be worth nothing", async || {
        papers.issuing().believed.revoked.contains(&key)
    })
    .await;
    let strangers = [
        foreign,
        expired(authority, &Identity::controller("c1")),
        expired(authority, &Identity::node("s1")),
        replaced.credentials(),
    ];
    let strangers = strangers.map(|credentials| of(&Trust::new(credentials).unwrap()));

    let mut all = methods();
    for (method, whom) in TABLE {
        for (who, connector) in &callers {
            let answer = call(&address, connector, method).await;
            let may = whom == For::Everybody || whom == *who;
            assert_eq!(!is_refused(&answer), may, "{method} by {who:?}: {answer:?}");
            let reached = answer.as_ref().map_or_else(Status::code, |()| Code::Ok);
            assert_ne!(reached, Code::Unavailable, "{method} by {who:?}: {answer:?}");
        }
        for connector in &strangers {
            let answer = call(&address, connector, method).await;
            let status = answer.expect_err("a certificate that is not good is taken");
            assert!(
                matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled),
                "{method}: {status:?}"
            );
        }
        all.retain(|one| one != method);
    }
    assert!(all.is_empty(), "not in the table: {all:?}");
    for controller in controllers {
        controller.running.stop().await;
    }
}

/// A command right behind the other: the controller itself has not read in its catalogue yet that there is another authority.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_authority_is_believed_until_everybody_has_a_certificate_of_the_next() {
    let (_root, controllers) = cluster(1).await;
    let _node = diskless(&controllers, "k1").await;
    let client = controllers[0].client();
    let before = client.authority().await.unwrap();
    client.succeed_authority().await.unwrap();
    let refused = client.drop_former_authority(false).await;
    let refused = refused.expect_err("a node was shut out").to_string();
    assert!(refused.contains("still needed"), "{refused}");
    let now = client.authority().await.unwrap();
    assert_eq!(now.former, Some(before.fingerprint));
    // This one never asks for another certificate.
    assert!(now.behind.iter().any(|one| one.object == "node/k1"), "{now:?}");
    client.drop_former_authority(true).await.unwrap();
    assert_eq!(client.authority().await.unwrap().former, None);
}
