//! Tests of CA rotation: presented certificates, trust bundles and issued certificates stay consistent under
//! concurrent changes and failures.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use stor_api::calls;
use stor_api::client::Error;
use stor_api::objects::NodeKind;
use stor_controller::server::{self, Running};
use stor_controller::settings::Settings;
use stor_pki::{CertificateAuthority, Identity, RevokedKeys, Trust};
use stor_raft::Timing;

use crate::controllers::{Controller, TEST_TIMEOUT, cluster, node, trust, until};
use crate::satellite::Satellite;

/// Loads the CA from a file in a controller's directory, if the file exists.
fn stored_ca(controller: &Controller, file: &str) -> Option<CertificateAuthority> {
    let pem = fs::read_to_string(controller.dir.join(file)).ok()?;
    Some(CertificateAuthority::from_pem(&pem).unwrap())
}

/// Waits until every controller has the key of the catalogue's current CA, and no other CA key.
async fn wait_for_ca_key(controllers: &[Controller]) {
    let fingerprint = controllers[0].client().authority().await.unwrap().fingerprint;
    until("every controller has the CA key", async || {
        controllers.iter().all(|controller| {
            let key = stored_ca(controller, "authority.pem").unwrap();
            key.pin().to_string() == fingerprint && stored_ca(controller, "authority-next.pem").is_none()
        })
    })
    .await;
}

/// Restarts the controller in `dir`, as after a shutdown or crash.
async fn start(dir: &Path) -> Running {
    let settings = Settings::load(dir).unwrap();
    server::start(dir, &settings, Timing::default()).await.unwrap()
}

async fn renewed(peers: &[SocketAddr], name: &str, current: &Trust) -> Trust {
    let peers: Vec<String> = peers.iter().map(ToString::to_string).collect();
    let renewed = stor_pki::renew(&peers, current, &Identity::node(name), &[], TEST_TIMEOUT).await;
    Trust::new(renewed.unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_ca_rotations_install_exactly_one_new_ca() {
    let (_root, controllers) = cluster(3).await;
    let before = controllers[0].client().authority().await.unwrap().fingerprint;
    let clients: Vec<_> = (0..6).map(|n| controllers[n % 3].client()).collect();
    let requests = clients
        .iter()
        .map(|client| client.send(calls::succeed_authority()));
    let results = futures_util::future::join_all(requests).await;
    assert!(results.iter().any(Result::is_ok), "{results:?}");
    for error in results.into_iter().filter_map(Result::err) {
        assert!(matches!(error, Error::Conflict(_)), "{error}");
    }
    let now = controllers[0].client().authority().await.unwrap();
    assert_eq!(now.former, Some(before));
    wait_for_ca_key(&controllers).await;
    let client = controllers[1].client();
    until("every controller has the new trust bundle", async || {
        client.authority().await.unwrap().behind.is_empty()
    })
    .await;
    client.send(calls::drop_former_authority(false)).await.unwrap();
    for controller in controllers {
        controller.running.stop().await;
    }
}

/// The controller may not have reloaded its trust bundle from the catalogue yet, because it has just become
/// leader or two commands came in quick succession.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_get_the_committed_ca_and_revocations() {
    let (_root, controllers) = cluster(1).await;
    let (client, peers) = (controllers[0].client(), [controllers[0].peer]);
    for name in ["k1", "k2"] {
        client
            .send(calls::create_node(&node(name, NodeKind::Diskless)))
            .await
            .unwrap();
    }
    let (k1, k2) = (
        trust(&client, &peers, "k1").await,
        trust(&client, &peers, "k2").await,
    );
    client.send(calls::succeed_authority()).await.unwrap();
    let now = client.authority().await.unwrap().fingerprint;
    let k1 = renewed(&peers, "k1", &k1).await;
    let issued_by =
        |node_trust: &Trust| stor_pki::fingerprint(&node_trust.credentials().roots()[0]).to_string();
    assert_eq!(issued_by(&k1), now);

    let files = controllers[0].running.cluster().credentials.files.lock().await;
    client.send(calls::delete_node("k2", false)).await.unwrap();
    let satellite = Satellite::start("k1", peers.to_vec(), k1);
    until("k1 has received a trust bundle", async || {
        !satellite.state.lock().unwrap().trust_bundles.is_empty()
    })
    .await;
    let bundle = satellite.state.lock().unwrap().trust_bundles[0].clone();
    let key = k2.credentials().public_key().unwrap().id();
    assert!(
        RevokedKeys::from_bytes(&bundle.revoked).contains(&key),
        "the key of k2 is not revoked"
    );
    assert_eq!(bundle.authorities.len(), 2);
    drop(files);
    drop(satellite);
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joined_but_unreported_node_blocks_finishing_the_rotation() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    client
        .send(calls::create_node(&node("k1", NodeKind::Diskless)))
        .await
        .unwrap();
    client
        .send(calls::create_node(&node("k2", NodeKind::Diskless)))
        .await
        .unwrap();
    trust(&client, &[controllers[0].peer], "k1").await;
    client.send(calls::succeed_authority()).await.unwrap();
    let error = client
        .send(calls::drop_former_authority(false))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("still needed"), "{error}");
    let pending = client.authority().await.unwrap().behind;
    // k2 is registered but has not joined.
    assert!(pending.iter().any(|one| one.object == "node/k1"), "{pending:?}");
    assert!(pending.iter().all(|one| one.object != "node/k2"), "{pending:?}");
    for controller in controllers {
        controller.running.stop().await;
    }
}

/// Simulates a controller that joined after the new CA key was distributed. It may even become the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn controller_without_ca_key_fetches_it_even_as_leader() {
    let (_root, mut controllers) = cluster(3).await;
    let files = ["authority.pem", "identity.pem"];
    let before = files.map(|file| fs::read(controllers[2].dir.join(file)).unwrap());
    controllers[0]
        .client()
        .send(calls::succeed_authority())
        .await
        .unwrap();
    wait_for_ca_key(&controllers).await;
    let mut stopped = Vec::new();
    for controller in controllers.drain(..) {
        controller.running.stop_now().await;
        stopped.push((controller.dir, controller.peer));
    }
    for (file, bytes) in files.iter().zip(before) {
        fs::write(stopped[2].0.join(file), bytes).unwrap();
    }
    for (dir, peer) in [stopped.remove(2), stopped.remove(0)] {
        let running = start(&dir).await;
        controllers.push(Controller { running, dir, peer });
    }
    // This is rejected if c3 is already the leader.
    drop(controllers[1].client().send(calls::transfer_leader("c3")).await);
    wait_for_ca_key(&controllers).await;
    for controller in controllers {
        controller.running.stop_now().await;
    }
}

/// The catalogue is not flushed after each change. After a power failure it may be older than the stored CA
/// key, until a leader is elected and the log is applied again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_ca_key_survives_a_power_failure() {
    let (root, mut controllers) = cluster(3).await;
    let files = ["authority.pem", "identity.pem"];
    let mut before = Vec::new();
    for (n, controller) in controllers.iter().enumerate() {
        let catalogue = root.path().join(format!("before-{n}"));
        controller
            .running
            .cluster()
            .raft
            .backup(&catalogue)
            .await
            .unwrap();
        before.push((
            catalogue,
            files.map(|file| fs::read(controller.dir.join(file)).unwrap()),
        ));
    }
    controllers[0]
        .client()
        .send(calls::succeed_authority())
        .await
        .unwrap();
    wait_for_ca_key(&controllers).await;
    let mut stopped = Vec::new();
    for controller in controllers.drain(..) {
        controller.running.stop_now().await;
        stopped.push((controller.dir, controller.peer));
    }
    // Restore the state in which no controller had started to use the new CA.
    for ((dir, _), (catalogue, contents)) in stopped.iter().zip(before) {
        fs::copy(dir.join("authority.pem"), dir.join("authority-next.pem")).unwrap();
        for (file, bytes) in files.iter().zip(contents) {
            fs::write(dir.join(file), bytes).unwrap();
        }
        for file in ["catalogue.db-wal", "catalogue.db-shm"] {
            drop(fs::remove_file(dir.join(file)));
        }
        fs::copy(catalogue, dir.join("catalogue.db")).unwrap();
    }
    // Each controller starts alone, without a majority, and reads its outdated catalogue.
    for (dir, _) in &stopped {
        let running = start(dir).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        running.stop_now().await;
    }
    for (dir, peer) in stopped {
        let running = start(&dir).await;
        controllers.push(Controller { running, dir, peer });
    }
    wait_for_ca_key(&controllers).await;
    for controller in controllers {
        controller.running.stop_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ca_rotation_is_rejected_while_a_controller_is_offline() {
    let (_root, mut controllers) = cluster(3).await;
    controllers.pop().unwrap().running.stop().await;
    let error = controllers[0]
        .client()
        .send(calls::succeed_authority())
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("controller c3 does not respond"),
        "{error}"
    );
    for controller in &controllers {
        assert!(stored_ca(controller, "authority-next.pem").is_none());
    }
    for controller in controllers {
        controller.running.stop_now().await;
    }
}
