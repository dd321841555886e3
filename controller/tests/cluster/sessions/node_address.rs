//! Tests of the registered address of a node.

use stor_api::calls;
use stor_api::client::Error;
use stor_api::objects::{NodeChange, NodeKind, NodeSpec};

use crate::controllers::{cluster, node};

fn address_update(address: &str) -> NodeChange {
    NodeChange {
        address: Some(address.to_owned()),
        ..NodeChange::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn address_can_be_changed_and_is_stored_without_port() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let mut spec = node("s1", NodeKind::Storage);
    spec.properties.insert("zone".into(), "a".into());
    let created = client.send(calls::create_node(&spec)).await.unwrap();
    for bad in [
        "10.0.0.14:3371:3371",
        "[fd00::50]:0",
        "n4:65536",
        "0.0.0.0",
        "::",
        "",
    ] {
        let spec = NodeSpec {
            address: bad.into(),
            ..node("s4", NodeKind::Storage)
        };
        for result in [
            client.send(calls::create_node(&spec)).await,
            client.send(calls::update_node("s1", &address_update(bad))).await,
        ] {
            assert!(matches!(result, Err(Error::Invalid(_))), "{bad}: {result:?}");
        }
    }
    let plan = client
        .send(calls::update_node("s1", &address_update("10.1.0.11")).dry_run())
        .await
        .unwrap();
    assert_eq!(plan.steps, ["set the address of node s1 to 10.1.0.11"]);
    assert_eq!(client.node("s1").await.unwrap(), created);
    let changed = client
        .send(calls::update_node("s1", &address_update("10.1.0.11")))
        .await
        .unwrap();
    assert_eq!(
        (changed.address.as_str(), &changed.properties),
        ("10.1.0.11", &spec.properties)
    );
    assert_eq!(
        client
            .send(calls::update_node("s1", &address_update("10.1.0.11")))
            .await
            .unwrap(),
        changed
    );
    for (name, address, host) in [
        ("s4", "10.0.0.14:3371", "10.0.0.14"),
        ("s5", "[fd00::50]:3371", "fd00::50"),
        ("s6", "n4:3371", "n4"),
    ] {
        let spec = NodeSpec {
            address: address.into(),
            ..node(name, NodeKind::Storage)
        };
        assert_eq!(
            client.send(calls::create_node(&spec)).await.unwrap().address,
            host
        );
        let updated = client
            .send(calls::update_node("s1", &address_update(address)))
            .await;
        assert_eq!(updated.unwrap().address, host);
    }
    for controller in controllers {
        controller.running.stop().await;
    }
}
