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
async fn lost_connection_is_restored_only_for_the_affected_device() {
    let world = World::serving(TransportKind::Nbd).await;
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

/// The file system on the fenced device has lost writes, although the very next epoch belongs to this node
/// again.
#[tokio::test]
async fn fenced_device_is_not_reconnected_by_the_next_agent() {
    let mut world = World::serving(TransportKind::Nbd).await;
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
    world.crash_engine_and_agent(|_| {}).await;
    world.serve();
    world.wait_for_state(EngineState::Serving, 3).await;
    assert_eq!(world.devices.calls()[3..], ["connect"]);
}
