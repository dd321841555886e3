//! Tests of FUSE devices: they survive engine and agent restarts, and are removed when it is unsafe to keep
//! them.

use super::*;

#[tokio::test]
async fn device_survives_engine_and_agent_restarts() {
    let mut world = World::serving(TransportKind::Fuse).await;
    world.kill();
    world.wait_for_state(EngineState::Serving, 2).await;
    assert_eq!(world.devices.calls(), ["mount", "attach"]);
    world.restart_agent().await;
    world.serve();
    world.wait_for_state(EngineState::Serving, 2).await;
    // The new agent received the FUSE connection from the engine, and passes it to the next engine.
    world.kill();
    world.wait_for_state(EngineState::Serving, 3).await;
    assert!(
        !world.devices.calls().iter().any(|call| call.contains("down")),
        "{:?}",
        world.devices.calls()
    );
    assert_eq!(
        world
            .devices
            .calls()
            .iter()
            .filter(|call| *call == "mount")
            .count(),
        1
    );
}

#[tokio::test]
async fn device_is_found_after_transient_lookup_errors() {
    let mut world = World::serving(TransportKind::Fuse).await;
    let process = world.process();
    *world.devices.find_failures.lock().unwrap() = 2;
    world.restart_agent().await;
    world.serve();
    let status = world.wait_for_state(EngineState::Serving, 1).await;
    assert_eq!(status.device, "/dev/stor/db");
    assert_eq!(world.process(), process);
    assert_eq!(world.devices.calls(), ["mount", "attach", "attach"]);
}

#[tokio::test]
async fn dead_fuse_connection_is_removed_before_remounting() {
    let mut world = World::serving(TransportKind::Fuse).await;
    // The agent and the engine crash together, so no process holds the FUSE connection.
    world.crash_engine_and_agent(|_| {}).await;
    world.serve();
    world.wait_for_state(EngineState::Serving, 2).await;
    assert_eq!(
        world.devices.calls(),
        ["mount", "attach", "force down", "mount", "attach"]
    );
}

#[tokio::test]
async fn device_is_recreated_after_takeover_by_another_node() {
    let mut world = World::serving(TransportKind::Fuse).await;
    // This node observes neither of the two takeovers.
    world.catalogue.force_attach_elsewhere_and_back();
    world.serve();
    world.wait_for_state(EngineState::Serving, 3).await;
    assert_eq!(
        world.devices.calls(),
        ["mount", "attach", "force down", "mount", "attach"]
    );
}

#[tokio::test]
async fn outdated_rejection_does_not_hide_the_busy_device() {
    let mut world = World::serving(TransportKind::Fuse).await;
    let before = world.catalogue.row();
    *world.catalogue.offline.lock().unwrap() = true;
    world.kill();
    world.wait_for_exit().await;
    world.catalogue.force_attach_elsewhere_and_back();
    *world.devices.busy.lock().unwrap() = true;
    world.restart_agent().await;
    *world.catalogue.offline.lock().unwrap() = false;
    world.set_desired(before, false);
    let reports_busy_device =
        |status: &EngineStatus| status.epoch == 3 && status.reason.contains("mounted on /data");
    let status = until("the status names the user of the device", || {
        world.status().filter(reports_busy_device)
    })
    .await;
    assert!(status.fenced, "the mounted device must be fenced");
    assert_eq!(world.catalogue.requests(), [World::restart(1)]);
}
