//! Tests of the leader's part of a node check.

use stor_api::calls;
use stor_api::client::Error;
use stor_api::objects::{CheckResult, NodeKind};

use crate::access::bearer;
use crate::controllers::{cluster, node, online, storage, trust, until};
use crate::satellite::{Satellite, hello};
use crate::tenants::{join_tenant_node, tenant_token};
use crate::volumes::pair;

/// The storage nodes that the leader named in its last check of a node.
fn targets(satellite: &Satellite) -> Vec<String> {
    let state = satellite.state.lock().unwrap();
    let request = state.check_request.as_ref().unwrap();
    request.targets.iter().map(|target| target.node.clone()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offline_and_refused_nodes_are_reported_and_not_probed() {
    let (_root, mut controllers) = cluster(1).await;
    let (client, peers) = (controllers[0].client(), vec![controllers[0].peer]);
    let satellites = storage(&controllers, 1).await;
    for name in ["s2", "s3"] {
        client
            .send(calls::create_node(&node(name, NodeKind::Storage)))
            .await
            .unwrap();
    }
    let mut old = hello("s3");
    // What release 0.4.0 announces.
    (old.version, old.features) = ("0.4.0".into(), 0xf0f_ff01);
    let old = Satellite::start_as(old, peers.clone(), trust(&client, &peers, "s3").await);
    until("s3 is refused", async || {
        old.state.lock().unwrap().rejection.is_some()
    })
    .await;
    let refusal = old.state.lock().unwrap().rejection.clone().unwrap();
    let reason = "the satellite of node s3 runs release 0.4.0";
    assert!(
        refusal.message().starts_with(reason) && refusal.message().contains("stop it"),
        "{refusal}"
    );
    assert!(old.state.lock().unwrap().desired.is_none());
    let refused = async || {
        let checks = client.status().await.unwrap().checks;
        checks.into_iter().find(|check| check.code == "SATELLITE_TOO_OLD")
    };
    assert!(refused().await.unwrap().message.starts_with(reason));

    assert_eq!(
        client.send(calls::check_node("s2")).await.unwrap().result,
        CheckResult::Offline
    );
    assert_eq!(
        client.send(calls::check_node("s3")).await.unwrap().result,
        CheckResult::TooOld
    );
    assert!(old.state.lock().unwrap().check_request.is_none());
    let check = client.send(calls::check_node("s1")).await.unwrap();
    assert_eq!(targets(&satellites[0]), ["s1"]);
    let warnings = check
        .findings
        .iter()
        .filter(|one| one.result == CheckResult::Warning);
    assert_eq!(warnings.map(|one| &one.subject).collect::<Vec<_>>(), ["s2", "s3"]);
    std::assert_matches!(
        client.send(calls::check_node("s4")).await,
        Err(Error::NotFound { .. })
    );
    old.state.lock().unwrap().hello = hello("s3");
    until("s3 is online", async || online(&client.node("s3").await.unwrap())).await;
    assert!(refused().await.is_none());
    controllers.remove(0).running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_of_a_tenant_learns_only_the_storage_nodes_of_its_volumes() {
    let (_root, mut controllers) = cluster(1).await;
    let admin = controllers[0].client();
    let _satellites = storage(&controllers, 3).await;
    let tenant = bearer(
        controllers[0].url(),
        &tenant_token(&controllers, "a", 1, 1 << 30).await,
    );
    let satellite = join_tenant_node(&controllers, "a", "k1").await;
    std::assert_matches!(
        tenant.send(calls::check_node("k1")).await,
        Err(Error::Unauthorized(_))
    );

    assert_eq!(
        admin.send(calls::check_node("k1")).await.unwrap().result,
        CheckResult::Warning
    );
    assert_eq!(targets(&satellite), [""; 0]);
    tenant.send(calls::create_volume(&pair("db1"))).await.unwrap();
    let replicas = admin.volume("db1").await.unwrap().replicas;
    let mut used: Vec<_> = replicas.into_iter().map(|replica| replica.node).collect();
    used.sort();
    assert!(used.len() < 3, "{used:?}");
    assert_eq!(
        admin.send(calls::check_node("k1")).await.unwrap().result,
        CheckResult::Passed
    );
    assert_eq!(targets(&satellite), used);
    controllers.remove(0).running.stop().await;
}
