//! Tests of nbd devices: they are reconnected to each new engine, and removed when it is unsafe to keep them.

use super::*;

const INDEX: u32 = 7;

/// Waits until the device has been connected `times` times.
async fn connected(world: &World, times: usize) {
    until(&format!("connected {times} times"), || {
        let calls = world.devices.calls();
        (calls.iter().filter(|call| *call == "connect").count() == times).then_some(())
    })
    .await;
}

#[tokio::test]
async fn device_is_created_after_engine_and_removed_before_it() {
    let mut world = World::new("db", TransportKind::Nbd);
    world.serve();
    let status = world.wait_for_state(EngineState::Serving, 1).await;
    assert_eq!(
        (status.device.as_str(), status.transport.as_str()),
        ("/dev/stor/db", "nbd")
    );
    assert_eq!(status.nbd_uri, "");
    assert_eq!(world.devices.calls(), ["connect"]);
    *world.devices.busy.lock().unwrap() = true;
    world.stop();
    until("the status reports a reason", || {
        world
            .status()
            .filter(|status| status.reason.contains("mounted on /data"))
    })
    .await;
    assert!(
        !world.engine_log().contains("stop"),
        "the engine was stopped while its device was in use"
    );
    *world.devices.busy.lock().unwrap() = false;
    until("the volume is detached", || {
        world.catalogue.row().owner.is_none().then_some(())
    })
    .await;
    assert_eq!(
        world.devices.calls(),
        ["connect", "write out", "down with the claim"]
    );
    assert_eq!(world.catalogue.requests(), [World::detach(1, true)]);
}

#[tokio::test]
async fn device_survives_separate_and_simultaneous_engine_and_agent_crashes() {
    let mut world = World::new("db", TransportKind::Nbd);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    world.kill();
    world.wait_for_state(EngineState::Serving, 2).await;
    world.restart_agent().await;
    world.serve();
    world.wait_for_state(EngineState::Serving, 2).await;
    *world.catalogue.offline.lock().unwrap() = true;
    world.kill();
    world.wait_for_exit().await;
    world.restart_agent().await;
    *world.catalogue.offline.lock().unwrap() = false;
    world.serve();
    world.wait_for_state(EngineState::Serving, 3).await;
    // One connect for each engine, plus one by the new agent, which cannot know how many connections are
    // alive.
    assert_eq!(world.devices.calls(), ["connect"; 4]);
}

#[tokio::test]
async fn lost_connection_is_restored_only_for_the_affected_device() {
    let mut world = World::new("db", TransportKind::Nbd);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    let process = world.process();
    world.devices.links.0.send(INDEX + 1).unwrap();
    world.devices.links.0.send(INDEX).unwrap();
    connected(&world, 2).await;
    world.wait_for_state(EngineState::Serving, 1).await;
    // Notifications were dropped, so any device may have lost a connection.
    world
        .devices
        .links
        .0
        .send(stor_satellite::attach::device::ALL_NBD)
        .unwrap();
    connected(&world, 3).await;
    world.wait_for_state(EngineState::Serving, 1).await;
    assert_eq!(world.process(), process);
    assert_eq!(world.devices.calls(), ["connect"; 3]);
}

#[tokio::test]
async fn device_is_recreated_after_takeover_by_another_node() {
    let mut world = World::new("db", TransportKind::Nbd);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    // This node observes neither of the two takeovers, and the agent loses its in-memory state.
    *world.catalogue.offline.lock().unwrap() = true;
    world.kill();
    world.wait_for_exit().await;
    world.catalogue.force_attach_elsewhere_and_back();
    world.restart_agent().await;
    *world.catalogue.offline.lock().unwrap() = false;
    world.serve();
    world.wait_for_state(EngineState::Serving, 3).await;
    assert_eq!(world.devices.calls(), ["connect", "force down", "connect"]);
}

/// The file system on the fenced device has lost writes, although the very next epoch belongs to this node
/// again.
#[tokio::test]
async fn fenced_device_is_not_reconnected_by_the_next_agent() {
    let mut world = World::new("db", TransportKind::Nbd);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    *world.devices.busy.lock().unwrap() = true;
    world.volumes.set(&Desired::default());
    let is_used = |status: &EngineStatus| status.fenced && status.reason.contains("mounted on /data");
    until("the device is fenced", || world.status().filter(is_used)).await;
    world.catalogue.force_attach(NODE, 1);
    world.restart_agent().await;
    *world.devices.busy.lock().unwrap() = false;
    world.serve();
    let status = world.wait_for_state(EngineState::Serving, 2).await;
    assert_eq!(world.devices.calls(), ["connect", "force down", "connect"]);
    assert!(!status.fenced);
    // The new device is not mistaken for the fenced one.
    *world.catalogue.offline.lock().unwrap() = true;
    world.kill();
    world.wait_for_exit().await;
    world.restart_agent().await;
    *world.catalogue.offline.lock().unwrap() = false;
    world.serve();
    world.wait_for_state(EngineState::Serving, 3).await;
    assert_eq!(world.devices.calls()[3..], ["connect"]);
}

#[tokio::test]
async fn device_is_replaced_when_attach_options_change() {
    let mut world = World::new("db", TransportKind::Nbd);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    world.read_only = true;
    world.catalogue.force_attach(NODE, 1);
    world.restart_agent().await;
    world.serve();
    world.wait_for_state(EngineState::Serving, 2).await;
    assert_eq!(world.devices.calls(), ["connect", "force down", "connect"]);
    world.transport = TransportKind::Fuse;
    world.read_only = false;
    world.catalogue.force_attach(NODE, 2);
    world.serve();
    world.wait_for_state(EngineState::Serving, 3).await;
    assert_eq!(
        world.devices.calls()[3..],
        ["force down", "mount", "attach"],
        "{:?}",
        world.devices.calls()
    );
}

#[tokio::test]
async fn node_shutdown_removes_the_device_before_the_engine() {
    let mut world = World::new("db", TransportKind::Nbd);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    world.volumes.halt().await;
    assert_eq!(world.processes(), []);
    assert_eq!(
        world.devices.calls(),
        ["connect", "write out", "down with the claim"]
    );
    assert_eq!(world.catalogue.row().owner.as_deref(), Some(NODE));
}
