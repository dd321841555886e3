//! Two machines with the identity of one node.

use stor_api::client::Client;
use stor_api::objects::{Check, Health, NodeKind, NodeState};
use stor_proto::satellite::Hello;
use tonic::Code;

use crate::controllers::{Controller, cluster, node, trust, until};
use crate::satellite::{Satellite, hello};

const ORIGINAL: &str = "10.0.0.11:3371";
const CLONE: &str = "10.0.0.21:3371";

/// An empty `process` is a satellite of release 0.1.0.
fn machine(address: &str, boot: &str, process: &str) -> Hello {
    Hello {
        data_address: address.into(),
        boot_id: boot.into(),
        process: process.into(),
        ..hello("s1")
    }
}

fn peers(controllers: &[Controller]) -> Vec<std::net::SocketAddr> {
    controllers.iter().map(|one| one.peer).collect()
}

async fn enrolled(controllers: &[Controller], hello: Hello) -> Satellite {
    let client = controllers[0].client();
    client.create_node(&node("s1", NodeKind::Storage)).await.unwrap();
    let trust = trust(&client, &peers(controllers), "s1").await;
    let satellite = Satellite::start_as(hello, peers(controllers), trust);
    admitted(&satellite).await;
    satellite
}

/// Waits for a desired state, which only an admitted satellite gets.
async fn admitted(satellite: &Satellite) {
    until("it is admitted", async || {
        satellite.inside.lock().unwrap().desired.take().is_some()
    })
    .await;
}

/// Waits for a further refusal, and checks that it was never admitted.
async fn refused(satellite: &Satellite, code: Code) {
    satellite.inside.lock().unwrap().refused = None;
    until("it is refused", async || {
        let inside = satellite.inside.lock().unwrap();
        assert!(inside.revisions.is_empty(), "it was admitted");
        inside
            .refused
            .as_ref()
            .is_some_and(|status| status.code() == code)
    })
    .await;
}

async fn duplicate_check(client: &Client) -> Option<Check> {
    let status = client.status().await.unwrap();
    let check = status
        .checks
        .into_iter()
        .find(|check| check.code == "NODE_DUPLICATE")?;
    assert_ne!(status.health, Health::Ok);
    Some(check)
}

async fn reported(client: &Client) -> Check {
    until("status reports it", async || {
        duplicate_check(client).await.is_some()
    })
    .await;
    duplicate_check(client).await.unwrap()
}

async fn data_address(client: &Client) -> String {
    client.node("s1").await.unwrap().data_address.unwrap()
}

async fn stop(controllers: Vec<Controller>) {
    for controller in controllers {
        controller.running.stop_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_gets_neither_the_session_nor_the_address_and_is_reported() {
    for (first, second) in [
        (machine(ORIGINAL, "a", "1"), machine(CLONE, "b", "2")),
        // Memory snapshots.
        (machine(ORIGINAL, "a", "1"), machine(CLONE, "a", "1")),
        (machine(ORIGINAL, "a", "1"), machine(ORIGINAL, "a", "1")),
        (machine(ORIGINAL, "a", ""), machine(CLONE, "b", "")),
        (machine(ORIGINAL, "a", ""), machine(ORIGINAL, "a", "")),
    ] {
        let (_root, controllers) = cluster(1).await;
        let client = controllers[0].client();
        let original = enrolled(&controllers, first).await;
        let sessions = original.inside.lock().unwrap().sessions;
        let clone = Satellite::start_as(second.clone(), peers(&controllers), original.trust.clone());
        refused(&clone, Code::AlreadyExists).await;
        let check = reported(&client).await;
        for named in [ORIGINAL, &second.data_address, "127.0.0.1"] {
            assert!(check.message.contains(named), "{check:?}");
        }
        assert!(check.remedy.contains("storctl node token s1"), "{check:?}");
        assert_eq!(data_address(&client).await, ORIGINAL);
        assert_eq!(original.inside.lock().unwrap().sessions, sessions);
        stop(controllers).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_original_wins_after_an_outage_and_under_a_new_leader() {
    for (first, second) in [
        (machine(ORIGINAL, "a", "1"), machine(ORIGINAL, "a", "1")),
        (machine(ORIGINAL, "a", ""), machine(CLONE, "b", "")),
    ] {
        let (_root, controllers) = cluster(3).await;
        let client = controllers[0].client();
        let original = enrolled(&controllers, first).await;
        let is_old = second.process.is_empty();
        let clone = Satellite::start_as(second, peers(&controllers), original.trust.clone());
        reported(&client).await;

        original.inside.lock().unwrap().away = true;
        until("the node is offline", async || {
            client.node("s1").await.unwrap().state == NodeState::Offline
        })
        .await;
        refused(&clone, Code::AlreadyExists).await;
        client.transfer_leader("c2").await.unwrap();
        // A new leader does not know an old satellite as a duplicate, and lets it wait.
        let code = if is_old {
            Code::Unavailable
        } else {
            Code::AlreadyExists
        };
        refused(&clone, code).await;
        refused(&clone, code).await;

        original.inside.lock().unwrap().desired = None;
        original.inside.lock().unwrap().away = false;
        admitted(&original).await;
        refused(&clone, Code::AlreadyExists).await;
        reported(&client).await;
        assert_eq!(data_address(&client).await, ORIGINAL);
        stop(controllers).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_or_reboot_is_no_duplicate_though_the_old_session_is_still_open() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let mut before = enrolled(&controllers, machine(ORIGINAL, "a", "1")).await;
    for next in [
        machine(ORIGINAL, "a", "1"),
        machine(ORIGINAL, "b", "2"),
        machine(ORIGINAL, "c", ""),
        machine(CLONE, "c", "3"),
    ] {
        before.inside.lock().unwrap().frozen = true;
        // Longer than a turn of its loop: it must not answer any more.
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        let after = Satellite::start_as(next.clone(), peers(&controllers), before.trust.clone());
        admitted(&after).await;
        assert_eq!(duplicate_check(&client).await, None);
        assert_eq!(data_address(&client).await, next.data_address);
        before = after;
    }
    stop(controllers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_join_token_makes_the_clone_the_node() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let original = enrolled(&controllers, machine(ORIGINAL, "a", "")).await;
    let clone = Satellite::start_as(
        machine(CLONE, "b", ""),
        peers(&controllers),
        original.trust.clone(),
    );
    reported(&client).await;
    drop(clone);
    let joined = trust(&client, &peers(&controllers), "s1").await;
    let chosen = Satellite::start_as(machine(CLONE, "b", ""), peers(&controllers), joined);
    admitted(&chosen).await;
    assert_eq!(data_address(&client).await, CLONE);
    assert_eq!(duplicate_check(&client).await, None);
    stop(controllers).await;
}
