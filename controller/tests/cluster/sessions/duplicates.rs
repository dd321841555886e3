//! Tests of duplicate node detection: two machines that use the identity of one node.

use stor_api::calls;
use stor_api::client::Client;
use stor_api::objects::{Check, Health, NodeKind, NodeState};
use stor_proto::satellite::Hello;
use tonic::Code;

use crate::controllers::{Controller, cluster, node, trust, until};
use crate::satellite::{Satellite, hello};

const ORIGINAL: &str = "10.0.0.11:3371";
const CLONE: &str = "10.0.0.21:3371";

/// Builds the `Hello` of a machine.
fn machine(address: &str, boot: &str, process: &str) -> Hello {
    Hello {
        data_address: address.into(),
        boot_id: boot.into(),
        process: process.into(),
        ..hello("s1")
    }
}

fn peers(controllers: &[Controller]) -> Vec<std::net::SocketAddr> {
    controllers.iter().map(|controller| controller.peer).collect()
}

async fn enrolled(controllers: &[Controller], hello: Hello) -> Satellite {
    let client = controllers[0].client();
    client
        .send(calls::create_node(&node("s1", NodeKind::Storage)))
        .await
        .unwrap();
    let trust = trust(&client, &peers(controllers), "s1").await;
    let satellite = Satellite::start_as(hello, peers(controllers), trust);
    wait_until_admitted(&satellite).await;
    satellite
}

/// Waits for a desired state, which only an admitted satellite receives.
async fn wait_until_admitted(satellite: &Satellite) {
    until("the satellite is admitted", async || {
        satellite.state.lock().unwrap().desired.take().is_some()
    })
    .await;
}

/// Waits for the next rejection, and checks that the satellite was never admitted.
async fn wait_until_rejected(satellite: &Satellite, code: Code) {
    satellite.state.lock().unwrap().rejection = None;
    until("the satellite is rejected", async || {
        let inside = satellite.state.lock().unwrap();
        assert!(inside.revisions.is_empty(), "the satellite was admitted");
        inside
            .rejection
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

async fn wait_for_duplicate_check(client: &Client) -> Check {
    until("status reports the duplicate", async || {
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
async fn clone_is_rejected_and_reported_without_changing_the_address() {
    for (first, second) in [
        (machine(ORIGINAL, "a", "1"), machine(CLONE, "b", "2")),
        // A clone made from a memory snapshot has the same boot id and process id.
        (machine(ORIGINAL, "a", "1"), machine(CLONE, "a", "1")),
        (machine(ORIGINAL, "a", "1"), machine(ORIGINAL, "a", "1")),
    ] {
        let (_root, controllers) = cluster(1).await;
        let client = controllers[0].client();
        let original = enrolled(&controllers, first).await;
        let sessions = original.state.lock().unwrap().sessions;
        let clone = Satellite::start_as(second.clone(), peers(&controllers), original.trust.clone());
        wait_until_rejected(&clone, Code::AlreadyExists).await;
        let check = wait_for_duplicate_check(&client).await;
        for address in [ORIGINAL, &second.data_address, "127.0.0.1"] {
            assert!(check.message.contains(address), "{check:?}");
        }
        assert!(check.remedy.contains("storctl node token s1"), "{check:?}");
        assert_eq!(data_address(&client).await, ORIGINAL);
        assert_eq!(original.state.lock().unwrap().sessions, sessions);
        stop(controllers).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn original_keeps_its_identity_after_outage_and_leader_change() {
    for (first, second) in [
        (machine(ORIGINAL, "a", "1"), machine(ORIGINAL, "a", "1")),
        (machine(ORIGINAL, "a", "1"), machine(CLONE, "b", "2")),
    ] {
        let (_root, controllers) = cluster(3).await;
        let client = controllers[0].client();
        let original = enrolled(&controllers, first).await;
        let clone = Satellite::start_as(second, peers(&controllers), original.trust.clone());
        wait_for_duplicate_check(&client).await;

        original.state.lock().unwrap().offline = true;
        until("the node is offline", async || {
            client.node("s1").await.unwrap().state == NodeState::Offline
        })
        .await;
        wait_until_rejected(&clone, Code::AlreadyExists).await;
        client.send(calls::transfer_leader("c2")).await.unwrap();
        wait_until_rejected(&clone, Code::AlreadyExists).await;
        wait_until_rejected(&clone, Code::AlreadyExists).await;

        original.state.lock().unwrap().desired = None;
        original.state.lock().unwrap().offline = false;
        wait_until_admitted(&original).await;
        wait_until_rejected(&clone, Code::AlreadyExists).await;
        wait_for_duplicate_check(&client).await;
        assert_eq!(data_address(&client).await, ORIGINAL);
        stop(controllers).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_or_reboot_with_stale_session_is_not_a_duplicate() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let mut before = enrolled(&controllers, machine(ORIGINAL, "a", "1")).await;
    for next in [
        machine(ORIGINAL, "a", "1"),
        machine(ORIGINAL, "b", "2"),
        machine(ORIGINAL, "c", ""),
        machine(CLONE, "c", "3"),
    ] {
        before.state.lock().unwrap().frozen = true;
        // Wait longer than one iteration of the satellite's loop, so that it has stopped responding.
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        let after = Satellite::start_as(next.clone(), peers(&controllers), before.trust.clone());
        wait_until_admitted(&after).await;
        assert_eq!(duplicate_check(&client).await, None);
        assert_eq!(data_address(&client).await, next.data_address);
        before = after;
    }
    stop(controllers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_join_token_transfers_the_node_identity_to_the_clone() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let original = enrolled(&controllers, machine(ORIGINAL, "a", "")).await;
    let clone = Satellite::start_as(
        machine(CLONE, "b", ""),
        peers(&controllers),
        original.trust.clone(),
    );
    wait_for_duplicate_check(&client).await;
    drop(clone);
    let joined = trust(&client, &peers(&controllers), "s1").await;
    let chosen = Satellite::start_as(machine(CLONE, "b", ""), peers(&controllers), joined);
    wait_until_admitted(&chosen).await;
    assert_eq!(data_address(&client).await, CLONE);
    assert_eq!(duplicate_check(&client).await, None);
    stop(controllers).await;
}
