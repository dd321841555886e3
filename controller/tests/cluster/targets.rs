//! Tests of block targets, from the request to the gateway's desired state.

use serde_json::{Value, json};
use stor_api::calls;
use stor_api::client::Client;
use stor_api::objects::{NodeKind, TargetSpec, TargetState, TokenRole, VolumeState};
use stor_proto::Features;
use stor_proto::satellite::{EngineActivity, GatewayStatus, Hello, Target, TransportProbe};

use crate::controllers::{Controller, cluster, http_client, node, storage, trust, until};
use crate::satellite::{Satellite, hello};
use crate::volumes::{on, spec};

const HOST: &str = "iqn.2026-01.com.example:h1";

/// Starts a diskless node that supports iSCSI.
pub(crate) async fn gateway(controllers: &[Controller], name: &str) -> Satellite {
    let client = controllers[0].client();
    let peers: Vec<_> = controllers.iter().map(|one| one.peer).collect();
    client
        .send(calls::create_node(&node(name, NodeKind::Diskless)))
        .await
        .unwrap();
    let probe = |name: &str, remedy: &str| TransportProbe {
        name: name.into(),
        available: remedy.is_empty(),
        remedy: remedy.into(),
    };
    let hello = Hello {
        features: Features::PREVIOUS_RELEASE.bits() | Features::DELTAS.bits(),
        transports: vec![probe("nbd", "")],
        ..hello(name)
    };
    let satellite = Satellite::start_as(hello, peers.clone(), trust(&client, &peers, name).await);
    satellite.state.lock().unwrap().gateway = Some(GatewayStatus {
        protocols: vec![probe("iscsi", ""), probe("nvme-tcp", "load nvmet_tcp")],
        addresses: vec!["192.0.2.1/24".into()],
    });
    until("the gateway reports", async || {
        let observed = controllers[0].running.cluster().observed.snapshot();
        observed
            .node(name)
            .is_some_and(|report| report.node_state.gateway.is_some())
    })
    .await;
    satellite
}

fn request(name: &str, nodes: &[&str]) -> Value {
    json!({"name": name, "volume": "lun", "protocol": "iscsi", "address": "192.0.2.50/24", "initiators": [HOST], "nodes": nodes})
}

/// Requests a target for the volume `lun`.
pub(crate) async fn create(client: &Client, name: &str, nodes: &[&str]) {
    client.send(calls::create_volume(&spec("lun"))).await.unwrap();
    until("the volume is ready", async || {
        client.volume("lun").await.unwrap().state == VolumeState::Healthy
    })
    .await;
    let spec: TargetSpec = serde_json::from_value(request(name, nodes)).unwrap();
    client.send(calls::create_target(&spec)).await.unwrap();
}

pub(crate) async fn served_by(client: &Client, name: &str, node: &str) {
    until(&format!("{node} serves the target"), async || {
        let target = client.target(name).await.unwrap();
        target.state == TargetState::Serving && target.gateway.as_deref() == Some(node)
    })
    .await;
}

fn desired(satellite: &Satellite) -> Option<Target> {
    satellite.desired().engines.pop()?.target
}

async fn text(controller: &Controller, path: &str) -> String {
    controller
        .get(path)
        .await
        .error_for_status()
        .unwrap()
        .text()
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn target_follows_moves_drains_and_the_death_of_its_gateway() {
    let (_root, controllers) = cluster(1).await;
    let (client, leader) = (controllers[0].client(), &controllers[0]);
    let storage = storage(&controllers, 2).await;
    let (g1, g2) = (
        gateway(&controllers, "g1").await,
        gateway(&controllers, "g2").await,
    );
    create(&client, "t", &["g1", "g2"]).await;
    served_by(&client, "t", "g1").await;
    assert!(
        text(leader, "/api/v1/nodes/g1/ok-to-stop")
            .await
            .contains("storctl target move t")
    );
    assert!(
        text(leader, "/metrics")
            .await
            .contains("stor_targets_in_state{state=\"serving\"} 1")
    );
    assert!(
        text(leader, "/api/v1/targets/t")
            .await
            .contains(r#""standby":["g2"]"#)
    );
    for call in [
        calls::delete_volume("lun", true),
        calls::delete_volume("lun", false),
    ] {
        let error = client.send(call).await.unwrap_err().to_string();
        assert!(error.contains("target t"), "{error}");
    }

    client.send(calls::move_target("t", "s1")).await.unwrap_err();
    client.send(calls::move_target("t", "g2")).await.unwrap();
    served_by(&client, "t", "g2").await;
    assert!(desired(&g1).is_none() && desired(&g2).unwrap().takeover);
    client.send(calls::drain_node("g2")).await.unwrap();
    served_by(&client, "t", "g1").await;
    assert!(text(leader, "/api/v1/status").await.contains("TARGET_NO_STANDBY"));
    assert!(!text(leader, "/api/v1/events").await.contains("volume-fenced"));

    drop(g1);
    g2.state.lock().unwrap().offline = true;
    for satellite in &storage {
        satellite.state.lock().unwrap().engine_activity = EngineActivity::Silent;
    }
    until("the outage is reported", async || {
        text(leader, "/api/v1/status")
            .await
            .contains("TARGET_UNAVAILABLE")
    })
    .await;
    g2.state.lock().unwrap().offline = false;
    served_by(&client, "t", "g2").await;
    assert!(
        text(leader, "/api/v1/events")
            .await
            .contains("failed over to node g2: node g1 does not report")
    );

    client.send(calls::delete_target("t", false)).await.unwrap();
    until("the target is gone", async || {
        client.targets().await.unwrap().is_empty()
    })
    .await;
    client.send(calls::attach("lun", &on("s1"))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drained_node_keeps_its_target_until_another_serves_it() {
    let (_root, controllers) = cluster(1).await;
    let (client, leader) = (controllers[0].client(), &controllers[0]);
    let _storage = storage(&controllers, 2).await;
    let (_g1, g2) = (
        gateway(&controllers, "g1").await,
        gateway(&controllers, "g2").await,
    );
    create(&client, "t", &["g1", "g2"]).await;
    served_by(&client, "t", "g1").await;
    g2.state.lock().unwrap().stuck = true;
    client.send(calls::drain_node("g1")).await.unwrap();
    until("g2 starts the target", async || desired(&g2).is_some()).await;
    let is_listed = async || text(leader, "/api/v1/targets?node=g1").await.contains("lun");
    assert!(is_listed().await);
    let plan = client.send(calls::drain_node("g1").dry_run()).await.unwrap();
    assert_eq!(
        plan.steps,
        ["wait until target t serves again: node g2 has not started the target"]
    );
    g2.state.lock().unwrap().stuck = false;
    served_by(&client, "t", "g2").await;
    assert!(!is_listed().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_creation_leaves_only_its_reason() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let (_storage, g1) = (storage(&controllers, 2).await, gateway(&controllers, "g1").await);
    g1.state.lock().unwrap().stuck = true;
    create(&client, "t", &["g1"]).await;
    until("the gateway must probe", async || {
        desired(&g1).is_some_and(|target| !target.takeover)
    })
    .await;
    g1.state.lock().unwrap().target_error = "the address is in use".into();
    g1.state.lock().unwrap().stuck = false;
    until("the target is gone", async || {
        client.targets().await.unwrap().is_empty()
    })
    .await;
    assert!(
        text(&controllers[0], "/api/v1/events?object=target/t")
            .await
            .contains("the address is in use")
    );
    for (fields, expected) in [
        (
            json!({"protocol": "nvme-tcp", "initiators": ["nqn.a"]}),
            "load nvmet_tcp",
        ),
        (json!({"address": "192.0.2.1/24"}), "in use by node g1"),
        (json!({"address": "198.51.100.1/24"}), "in no network"),
        (json!({"nodes": []}), "not reported support for iscsi"),
        (json!({"nodes": ["g1", "g9"]}), "node g9 not found"),
        (json!({"initiators": []}), "1 to 64"),
        (
            json!({"secret": "twelve-chars", "no_authentication": true}),
            "no secrets",
        ),
    ] {
        let mut body = request("t", &["g1"]);
        body.as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        let error = client
            .send(calls::create_target(&serde_json::from_value(body).unwrap()))
            .await
            .unwrap_err();
        assert!(format!("{error:?}").contains(expected), "{error:?}");
    }
    assert_eq!(client.targets().await.unwrap().first(), None);
    assert_eq!(client.volume("lun").await.unwrap().attachments.first(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secrets_reach_only_the_gateway_and_their_own_route() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let (storage, g1) = (storage(&controllers, 2).await, gateway(&controllers, "g1").await);
    let mut secrets = Vec::new();
    for change in [
        json!({}),
        json!({"allow": [HOST.to_uppercase()]}),
        json!({"rotate": [HOST]}),
        json!({"rotate": [HOST], "secret": "twelve-chars\n"}),
    ] {
        create(&client, "t", &["g1"]).await;
        client
            .send(calls::change_target(
                "t",
                &serde_json::from_value(change).unwrap(),
            ))
            .await
            .unwrap();
        served_by(&client, "t", "g1").await;
        let secret = client.target_secrets("t").await.unwrap().secrets[HOST].0.clone();
        assert_eq!(desired(&g1).unwrap().initiators[0].secret, secret);
        secrets.push(secret);
    }
    assert!(secrets[0] == secrets[1] && secrets[1] != secrets[2] && secrets[3] == "twelve-chars");
    assert!(desired(&storage[0]).is_none());
    let mut visible = format!("{:?}", g1.desired());
    for path in [
        "targets",
        "targets/t",
        "events",
        "audit",
        "status",
        "volumes",
        "metrics",
    ] {
        visible += &text(&controllers[0], &format!("/api/v1/{path}")).await;
    }
    let token = crate::access::token(&client, "console", TokenRole::Admin).await;
    let cookie = format!("stor_session_{}={token}", controllers[0].running.api().port());
    for path in ["targets", "targets/t"] {
        let request = http_client()
            .build()
            .unwrap()
            .get(format!("{}/ui/{path}", controllers[0].url()));
        let page = request
            .header("cookie", &cookie)
            .send()
            .await
            .unwrap()
            .text()
            .await
            .unwrap();
        assert!(page.contains("192.0.2.50/24"), "{page}");
        visible += &page;
    }
    assert!(visible.contains("read the secrets of target t"));
    assert!(visible.contains("change-target t") && secrets.iter().all(|secret| !visible.contains(secret)));
}
