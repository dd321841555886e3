//! Tests of FUSE devices: they survive engine and agent restarts, and are removed when it is unsafe to keep
//! them.

use super::*;

#[tokio::test]
async fn device_is_created_after_engine_and_removed_before_it() {
    let mut world = World::new("db", TransportKind::Fuse);
    world.serve();
    let status = world.wait_for_state(EngineState::Serving, 1).await;
    assert_eq!(status.device, "/dev/stor/db");
    assert_eq!(world.devices.calls(), ["mount", "attach"]);
    *world.devices.busy.lock().unwrap() = true;
    world.stop();
    let reason = until("the status reports a reason", || {
        world.status().filter(|status| !status.reason.is_empty())
    })
    .await;
    assert_eq!(reason.state(), EngineState::Stopping);
    assert_eq!(
        reason.reason,
        "the device is in use: /dev/loop7: mounted on /data"
    );
    assert!(
        !reason.fenced,
        "a mounted device must not be fenced by a normal stop"
    );
    assert!(world.process().is_alive());
    assert!(
        !world.engine_log().contains("stop"),
        "the engine was stopped while its device was in use"
    );
    *world.devices.busy.lock().unwrap() = false;
    until("the volume is detached", || {
        world.catalogue.row().owner.is_none().then_some(())
    })
    .await;
    assert_eq!(world.devices.calls(), ["mount", "attach", "down"]);
    assert_eq!(world.catalogue.requests(), [World::detach(1, true)]);
}

#[tokio::test]
async fn device_survives_engine_and_agent_restarts() {
    let mut world = World::new("db", TransportKind::Fuse);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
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
    let mut world = World::new("db", TransportKind::Fuse);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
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
    let mut world = World::new("db", TransportKind::Fuse);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    // The agent and the engine crash together, so no process holds the FUSE connection.
    *world.catalogue.offline.lock().unwrap() = true;
    world.kill();
    world.wait_for_exit().await;
    world.restart_agent().await;
    *world.catalogue.offline.lock().unwrap() = false;
    world.serve();
    world.wait_for_state(EngineState::Serving, 2).await;
    assert_eq!(
        world.devices.calls(),
        ["mount", "attach", "force down", "mount", "attach"]
    );
}

#[tokio::test]
async fn device_is_recreated_after_takeover_by_another_node() {
    let mut world = World::new("db", TransportKind::Fuse);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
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
    let mut world = World::new("db", TransportKind::Fuse);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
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

#[tokio::test]
async fn device_is_replaced_when_attach_options_change() {
    let mut world = World::new("db", TransportKind::Fuse);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    world.read_only = true;
    world.catalogue.force_attach(NODE, 1);
    // The new agent reads the previous attach options from the device.
    world.restart_agent().await;
    world.serve();
    world.wait_for_state(EngineState::Serving, 2).await;
    let first = ["mount", "attach", "force down", "mount", "attach"];
    assert_eq!(world.devices.calls(), first);
    world.transport = TransportKind::Socket;
    world.catalogue.force_attach(NODE, 2);
    world.serve();
    let status = world.wait_for_state(EngineState::Serving, 3).await;
    assert_eq!(status.device, "");
    assert_eq!(world.devices.calls(), [&first[..], &["force down"]].concat());
}
