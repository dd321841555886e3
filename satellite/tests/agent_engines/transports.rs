//! What holds for the devices of several transports.

use super::*;

/// A transport, with the calls that create its device and those that remove it.
type Life = (TransportKind, &'static [&'static str], &'static [&'static str]);

const FUSE: Life = (TransportKind::Fuse, &["mount", "attach"], &["down"]);
const NBD: Life = (
    TransportKind::Nbd,
    &["connect"],
    &["write out", "down with the claim"],
);
const UBLK: Life = (TransportKind::Ublk, &["make", "start"], NBD.2);

#[tokio::test]
async fn device_is_removed_before_its_engine_once_it_is_unused() {
    for (transport, create, remove) in [FUSE, NBD, UBLK] {
        let mut world = World::new("db", transport);
        world.serve();
        let status = world.wait_for_state(EngineState::Serving, 1).await;
        assert_eq!(status.device, "/dev/stor/db");
        assert_eq!(status.transport, transport.as_str());
        assert_eq!(status.nbd_uri, "");
        assert_eq!(world.devices.calls(), create);
        // Only a ublk device exists before its engine, whose configuration has the index.
        assert_eq!(
            world.engine_log().contains(r#""device":7"#),
            transport == TransportKind::Ublk
        );
        *world.devices.busy.lock().unwrap() = true;
        world.stop();
        let status = until("the status reports a reason", || {
            world.status().filter(|status| !status.reason.is_empty())
        })
        .await;
        assert_eq!(status.state(), EngineState::Stopping);
        let user = status.reason.strip_prefix("the device is in use: /dev/");
        assert!(
            user.is_some_and(|user| user.ends_with("7: mounted on /data")),
            "{status:?}"
        );
        assert!(
            !status.fenced,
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
        assert_eq!(world.devices.calls(), [create, remove].concat());
        assert_eq!(world.catalogue.requests(), [World::detach(1, true)]);
    }
}

#[tokio::test]
async fn device_survives_separate_and_simultaneous_engine_and_agent_crashes() {
    // The new agent connects once more, because it cannot know how many connections are alive.
    let nbd = &["connect"; 4][..];
    let ublk = &["make", "start", "recover", "start", "start", "recover", "start"][..];
    for (transport, calls) in [(TransportKind::Nbd, nbd), (TransportKind::Ublk, ublk)] {
        let mut world = World::serving(transport).await;
        world.kill();
        world.wait_for_state(EngineState::Serving, 2).await;
        world.restart_agent().await;
        world.serve();
        world.wait_for_state(EngineState::Serving, 2).await;
        world.crash_engine_and_agent(|_| {}).await;
        world.serve();
        world.wait_for_state(EngineState::Serving, 3).await;
        assert_eq!(world.devices.calls(), calls);
    }
}

#[tokio::test]
async fn device_is_recreated_if_another_node_may_have_written() {
    for (transport, create, _) in [FUSE, NBD, UBLK] {
        let mut world = World::serving(transport).await;
        world
            .crash_engine_and_agent(|world| world.catalogue.force_attach_elsewhere_and_back())
            .await;
        world.serve();
        world.wait_for_state(EngineState::Serving, 3).await;
        assert_eq!(world.devices.calls(), [create, &["force down"], create].concat());
    }
}

#[tokio::test]
async fn device_is_replaced_when_attach_options_change() {
    let socket: Life = (TransportKind::Socket, &[], &[]);
    for ((transport, create, _), (next, create_next, _)) in [(FUSE, socket), (NBD, FUSE)] {
        let mut world = World::serving(transport).await;
        world.read_only = true;
        world.catalogue.force_attach(NODE, 1);
        // The new agent reads the previous attach options from the device.
        world.restart_agent().await;
        world.serve();
        world.wait_for_state(EngineState::Serving, 2).await;
        let first = [create, &["force down"], create].concat();
        assert_eq!(world.devices.calls(), first);
        world.transport = next;
        world.catalogue.force_attach(NODE, 2);
        world.serve();
        let status = world.wait_for_state(EngineState::Serving, 3).await;
        assert_eq!(status.device.is_empty(), create_next.is_empty());
        assert_eq!(
            world.devices.calls(),
            [&first[..], &["force down"], create_next].concat()
        );
    }
}

#[tokio::test]
async fn node_shutdown_removes_the_device_before_the_engine() {
    for (transport, create, remove) in [NBD, UBLK] {
        let mut world = World::serving(transport).await;
        world.volumes.halt().await;
        assert_eq!(world.processes(), []);
        assert_eq!(world.devices.calls(), [create, remove].concat());
        assert_eq!(world.catalogue.row().owner.as_deref(), Some(NODE));
    }
}

#[tokio::test]
async fn device_grows_with_its_volume() {
    for (transport, create, _) in [NBD, UBLK] {
        let mut world = World::new("grown", transport);
        world.serve();
        let resize = format!("resize to {}", 2_u64 << 30);
        until("the device is resized", || {
            world.devices.calls().contains(&resize).then_some(())
        })
        .await;
        let status = world.wait_for_state(EngineState::Serving, 1).await;
        assert_eq!(status.reason, "");
        assert_eq!(world.devices.calls(), [create, &[resize.as_str()]].concat());
    }
}
