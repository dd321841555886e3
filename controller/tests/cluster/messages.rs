//! Tests that errors and plans name the actual cause.

use stor_api::calls;
use stor_api::objects::{AttachmentSpec, SnapshotSpec, SnapshotsSpec, VolumeState};
use stor_pki::{Identity, JoinError, JoinToken, PrivateKey};

use crate::controllers::{TEST_TIMEOUT, cluster, diskless, storage, until};
use crate::volumes::{on, spec};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejections_and_plans_name_the_actual_obstacle() {
    let (_root, mut controllers) = cluster(1).await;
    let _storage = storage(&controllers, 2).await;
    let _diskless = diskless(&controllers, "k1").await;
    let client = controllers[0].client();
    for name in ["db1", "db2"] {
        client.send(calls::create_volume(&spec(name))).await.unwrap();
        until("the volume is healthy", async || {
            client.volume(name).await.unwrap().state == VolumeState::Healthy
        })
        .await;
    }
    let remedy = |error: stor_api::client::Error| error.problem().unwrap().remedy.clone();

    let url = format!("{}/api/v1/nodes/s1/drain?dry_run=true", controllers[0].url());
    let plan = controllers[0]
        .http()
        .post(url)
        .send()
        .await
        .unwrap()
        .text()
        .await
        .unwrap();
    assert!(plan.contains("s1: the node is being drained"), "{plan}");

    client.send(calls::attach("db1", &on("k1"))).await.unwrap();
    let shared = AttachmentSpec {
        shared: true,
        ..on("s1")
    };
    let hint = remedy(client.send(calls::attach("db1", &shared)).await.unwrap_err());
    assert!(hint.contains("every attachment needs --shared"), "{hint}");
    let hint = remedy(client.send(calls::delete_volume("db1", false)).await.unwrap_err());
    assert!(hint.starts_with("detach it first"), "{hint}");

    let snapshots = vec![SnapshotSpec {
        volume: "db2".into(),
        name: "one".into(),
    }];
    client
        .send(calls::create_snapshots(&SnapshotsSpec {
            snapshots,
            freeze: false,
        }))
        .await
        .unwrap();
    for force in [false, true] {
        let hint = remedy(client.send(calls::delete_volume("db2", force)).await.unwrap_err());
        assert!(hint.starts_with("delete the snapshots first"), "{hint}");
    }
    controllers.remove(0).running.stop().await;
}

#[tokio::test]
async fn invalid_controller_address_is_not_a_rejected_join() {
    let pin = stor_pki::CertificateAuthority::generate().unwrap().pin();
    let (token, key) = (JoinToken::generate(pin).unwrap(), PrivateKey::generate().unwrap());
    let addresses = ["not an address".to_owned()];
    let result = stor_pki::join(&addresses, &token, &Identity::node("s1"), &key, &[], TEST_TIMEOUT).await;
    assert!(matches!(result, Err(JoinError::Address { .. })), "{result:?}");
}
