//! Tests of ublk devices: they are created before their engine and passed to each new engine.

use super::*;

#[tokio::test]
async fn device_is_created_and_removed_before_its_engine() {
    let mut world = World::new("db", TransportKind::Ublk);
    world.serve();
    let status = world.wait_for_state(EngineState::Serving, 1).await;
    assert_eq!(
        (status.device.as_str(), status.transport.as_str()),
        ("/dev/stor/db", "ublk")
    );
    assert_eq!(world.devices.calls(), ["make", "start"]);
    // The engine's configuration contains the device index.
    assert!(
        world.engine_log().contains(r#""device":7"#),
        "{}",
        world.engine_log()
    );
    world.stop();
    until("the volume is detached", || {
        world.catalogue.row().owner.is_none().then_some(())
    })
    .await;
    assert_eq!(
        world.devices.calls(),
        ["make", "start", "write out", "down with the claim"]
    );
    assert_eq!(world.catalogue.requests(), [World::detach(1, true)]);
}

#[tokio::test]
async fn device_survives_separate_and_simultaneous_engine_and_agent_crashes() {
    let mut world = World::new("db", TransportKind::Ublk);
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
    let calls = ["make", "start", "recover", "start", "start", "recover", "start"];
    assert_eq!(world.devices.calls(), calls);
}

#[tokio::test]
async fn device_is_force_removed_if_another_node_may_have_written() {
    let mut world = World::new("db", TransportKind::Ublk);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    *world.catalogue.offline.lock().unwrap() = true;
    world.kill();
    world.wait_for_exit().await;
    world.catalogue.force_attach_elsewhere_and_back();
    world.restart_agent().await;
    *world.catalogue.offline.lock().unwrap() = false;
    world.serve();
    world.wait_for_state(EngineState::Serving, 3).await;
    let calls = ["make", "start", "force down", "make", "start"];
    assert_eq!(world.devices.calls(), calls);
}

#[tokio::test]
async fn node_shutdown_removes_the_device_before_the_engine() {
    let mut world = World::new("db", TransportKind::Ublk);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    world.volumes.halt().await;
    assert_eq!(world.processes(), []);
    assert_eq!(
        world.devices.calls(),
        ["make", "start", "write out", "down with the claim"]
    );
    assert_eq!(world.catalogue.row().owner.as_deref(), Some(NODE));
}

/// For a volume named `grown`, the fake engine reports twice the original size.
#[tokio::test]
async fn unsupported_resize_is_reported_and_not_retried() {
    let mut world = World::new("grown", TransportKind::Ublk);
    *world.devices.fixed_size.lock().unwrap() = true;
    world.serve();
    until("the status reports the failed resize", || {
        world
            .status()
            .filter(|status| status.state() == EngineState::Serving && status.reason == "it keeps its size")
    })
    .await;
    world.restart_agent().await;
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    until("the next agent also reports the failed resize", || {
        world
            .status()
            .filter(|status| status.reason == "it keeps its size")
    })
    .await;
    let resize = format!("resize to {}", 2_u64 << 30);
    let calls = ["make", "start", resize.as_str(), "start", resize.as_str()];
    assert_eq!(world.devices.calls(), calls);
}

#[tokio::test]
async fn ublk_and_nbd_devices_grow_with_their_volume() {
    for (transport, setup_calls) in [
        (TransportKind::Ublk, vec!["make", "start"]),
        (TransportKind::Nbd, vec!["connect"]),
    ] {
        let mut world = World::new("grown", transport);
        world.serve();
        let resize = format!("resize to {}", 2_u64 << 30);
        until("the device is resized", || {
            world.devices.calls().contains(&resize).then_some(())
        })
        .await;
        let status = world.wait_for_state(EngineState::Serving, 1).await;
        assert_eq!(status.reason, "");
        assert_eq!(
            world.devices.calls(),
            [setup_calls, vec![resize.as_str()]].concat()
        );
    }
}
