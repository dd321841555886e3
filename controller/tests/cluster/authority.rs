//! Another authority takes the place of the cluster's: whatever happens at the same time, what is shown, believed and issued fits
//! together.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use stor_api::client::Error;
use stor_api::objects::NodeKind;
use stor_controller::server::{self, Running};
use stor_controller::settings::Settings;
use stor_pki::{Authority, Identity, Revoked, Trust};
use stor_raft::Timing;

use crate::controllers::{Controller, PATIENCE, cluster, node, trust, until};
use crate::satellite::Satellite;

/// The authority in a file of a controller's directory.
fn kept(controller: &Controller, file: &str) -> Option<Authority> {
    let pem = fs::read_to_string(controller.dir.join(file)).ok()?;
    Some(Authority::from_pem(&pem).unwrap())
}

/// Waits until each controller has the key of the authority that the catalogue names, and no other.
async fn all_have_its_key(controllers: &[Controller]) {
    let named = controllers[0].client().authority().await.unwrap().fingerprint;
    until("every controller has the key", async || {
        controllers.iter().all(|controller| {
            let key = kept(controller, "authority.pem").unwrap();
            key.pin().to_string() == named && kept(controller, "authority-next.pem").is_none()
        })
    })
    .await;
}

/// As after an end of any kind.
async fn start(dir: &Path) -> Running {
    let settings = Settings::load(dir).unwrap();
    server::start(dir, &settings, Timing::fast()).await.unwrap()
}

async fn renewed(peers: &[SocketAddr], name: &str, who: &Trust) -> Trust {
    let peers: Vec<String> = peers.iter().map(ToString::to_string).collect();
    let renewed = stor_pki::renew(&peers, who, &Identity::node(name), &[], PATIENCE).await;
    Trust::new(renewed.unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_several_that_are_begun_at_once_one_comes_through_and_every_controller_has_its_key() {
    let (_root, controllers) = cluster(3).await;
    let before = controllers[0].client().authority().await.unwrap().fingerprint;
    let clients: Vec<_> = (0..6).map(|n| controllers[n % 3].client()).collect();
    let beginning = clients.iter().map(stor_api::client::Client::succeed_authority);
    let begun = futures_util::future::join_all(beginning).await;
    assert!(begun.iter().any(Result::is_ok), "{begun:?}");
    for refused in begun.into_iter().filter_map(Result::err) {
        assert!(matches!(refused, Error::Conflict(_)), "{refused}");
    }
    let now = controllers[0].client().authority().await.unwrap();
    assert_eq!(now.former, Some(before));
    all_have_its_key(&controllers).await;
    let client = controllers[1].client();
    until("everybody follows", async || {
        client.authority().await.unwrap().behind.is_empty()
    })
    .await;
    client.drop_former_authority(false).await.unwrap();
    for controller in controllers {
        controller.running.stop().await;
    }
}

/// The controller may not have looked into its catalogue yet: it has just begun to lead, or a command comes right behind another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_told_and_get_what_was_agreed_on() {
    let (_root, controllers) = cluster(1).await;
    let (client, peers) = (controllers[0].client(), [controllers[0].peer]);
    for name in ["k1", "k2"] {
        client.create_node(&node(name, NodeKind::Diskless)).await.unwrap();
    }
    let (k1, k2) = (
        trust(&client, &peers, "k1").await,
        trust(&client, &peers, "k2").await,
    );
    client.succeed_authority().await.unwrap();
    let now = client.authority().await.unwrap().fingerprint;
    let k1 = renewed(&peers, "k1", &k1).await;
    let issued_by = |who: &Trust| stor_pki::fingerprint(&who.credentials().roots()[0]).to_string();
    assert_eq!(issued_by(&k1), now);

    let files = controllers[0].running.cluster().papers.files.lock().await;
    client.delete_node("k2", false).await.unwrap();
    let satellite = Satellite::start("k1", peers.to_vec(), k1);
    until("k1 is told", async || {
        !satellite.inside.lock().unwrap().believe.is_empty()
    })
    .await;
    let told = satellite.inside.lock().unwrap().believe[0].clone();
    let key = k2.credentials().public_key().unwrap().id();
    assert!(
        Revoked::from_bytes(&told.revoked).contains(&key),
        "k2 is believed"
    );
    assert_eq!(told.authorities.len(), 2);
    drop(files);
    drop(satellite);
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_joined_and_was_not_heard_yet_is_not_shut_out() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    client.create_node(&node("k1", NodeKind::Diskless)).await.unwrap();
    client.create_node(&node("k2", NodeKind::Diskless)).await.unwrap();
    trust(&client, &[controllers[0].peer], "k1").await;
    client.succeed_authority().await.unwrap();
    let refused = client.drop_former_authority(false).await.unwrap_err().to_string();
    assert!(refused.contains("still needed"), "{refused}");
    let behind = client.authority().await.unwrap().behind;
    // There is no k2 yet.
    assert!(behind.iter().any(|one| one.object == "node/k1"), "{behind:?}");
    assert!(behind.iter().all(|one| one.object != "node/k2"), "{behind:?}");
    for controller in controllers {
        controller.running.stop().await;
    }
}

/// As one that joined when the others had been given the key. It may even lead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_controller_without_the_key_gets_it_also_when_it_leads() {
    let (_root, mut controllers) = cluster(3).await;
    let files = ["authority.pem", "identity.pem"];
    let before = files.map(|file| fs::read(controllers[2].dir.join(file)).unwrap());
    controllers[0].client().succeed_authority().await.unwrap();
    all_have_its_key(&controllers).await;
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
    // Refused when it leads already.
    drop(controllers[1].client().transfer_leader("c3").await);
    all_have_its_key(&controllers).await;
    for controller in controllers {
        controller.running.stop_now().await;
    }
}

/// The catalogue is not flushed with each change. After a power cut it may be as it was before the key was kept, until there is a
/// leader and the log is applied again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_key_of_an_authority_that_succeeds_outlives_a_power_cut() {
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
    controllers[0].client().succeed_authority().await.unwrap();
    all_have_its_key(&controllers).await;
    let mut stopped = Vec::new();
    for controller in controllers.drain(..) {
        controller.running.stop_now().await;
        stopped.push((controller.dir, controller.peer));
    }
    // Nobody had begun to show the new one.
    for ((dir, _), (catalogue, kept)) in stopped.iter().zip(before) {
        fs::copy(dir.join("authority.pem"), dir.join("authority-next.pem")).unwrap();
        for (file, bytes) in files.iter().zip(kept) {
            fs::write(dir.join(file), bytes).unwrap();
        }
        for file in ["catalogue.db-wal", "catalogue.db-shm"] {
            drop(fs::remove_file(dir.join(file)));
        }
        fs::copy(catalogue, dir.join("catalogue.db")).unwrap();
    }
    // Each comes back before there is a majority, and looks into its catalogue.
    for (dir, _) in &stopped {
        let running = start(dir).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        running.stop_now().await;
    }
    for (dir, peer) in stopped {
        let running = start(&dir).await;
        controllers.push(Controller { running, dir, peer });
    }
    all_have_its_key(&controllers).await;
    for controller in controllers {
        controller.running.stop_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_begun_while_a_controller_is_away() {
    let (_root, mut controllers) = cluster(3).await;
    controllers.pop().unwrap().running.stop().await;
    let refused = controllers[0].client().succeed_authority().await.unwrap_err();
    assert!(
        refused.to_string().contains("controller c3 does not answer"),
        "{refused}"
    );
    for controller in &controllers {
        assert!(kept(controller, "authority-next.pem").is_none());
    }
    for controller in controllers {
        controller.running.stop_now().await;
    }
}
