//! Tests of ublk devices: they are created before their engine and passed to each new engine.

use super::*;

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
