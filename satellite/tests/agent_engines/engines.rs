//! Tests of the engine lifecycle: start, restart, rediscovery by a new agent, and stop.

use super::*;

#[tokio::test]
async fn engine_starts_with_the_epoch_from_the_catalogue() {
    let mut world = World::new("db", TransportKind::Socket);
    world.serve();
    let status = world.wait_for_state(EngineState::Serving, 1).await;
    let socket = world.paths.nbd_socket(world.volume);
    assert_eq!(
        status.nbd_uri,
        format!("nbd+unix:///db?socket={}", socket.display())
    );
    assert_eq!(status.device, "");
    assert_eq!(world.catalogue.requests(), []);
    assert_eq!(process::used_epoch(&world.paths, world.volume), Epoch(1));
    let pid_file = std::fs::read_to_string(world.paths.engine(world.volume).join("pid")).unwrap();
    assert!(
        pid_file.starts_with(&format!("{} ", world.process().pid())),
        "{pid_file}"
    );
}

#[tokio::test]
async fn crashed_engine_is_restarted_with_a_new_epoch() {
    let world = World::serving(TransportKind::Socket).await;
    world.kill();
    world.wait_for_state(EngineState::Serving, 2).await;
    assert_eq!(world.catalogue.requests(), [World::restart(1)]);
    world.kill();
    world.wait_for_state(EngineState::Serving, 3).await;
    assert_eq!(world.catalogue.requests(), [World::restart(1), World::restart(2)]);
}

#[tokio::test]
async fn engine_receives_its_attach_token_and_every_renewal() {
    let mut world = World::serving(TransportKind::Socket).await;
    let has_token = |world: &World, token: &AttachToken| {
        let field = format!("\"right\":{}", serde_json::to_string(token).unwrap());
        world.engine_log().contains(&field).then_some(())
    };
    until("the engine has the attach token for epoch 1", || {
        has_token(&world, &token_for(Epoch(1)))
    })
    .await;
    let process = world.process();
    let renewed = AttachToken::new(vec![99; 4]);
    world.token = Some(renewed.clone());
    world.serve();
    until("the engine has the renewed attach token", || {
        has_token(&world, &renewed)
    })
    .await;
    assert_eq!(world.process(), process);
    // The desired state is outdated. The token for the new epoch arrives with the response that grants the
    // epoch.
    world.kill();
    world.wait_for_state(EngineState::Serving, 2).await;
    until("the engine has the attach token for epoch 2", || {
        has_token(&world, &token_for(Epoch(2)))
    })
    .await;
    world.serve();
    until(
        "the engine has a token newer than the one in the response",
        || {
            let last = world.engine_log().lines().last().unwrap_or_default().to_owned();
            last.contains("\"right\":[99,").then_some(())
        },
    )
    .await;
}

#[tokio::test]
async fn epoch_is_not_reused_while_controllers_are_offline() {
    let mut world = World::serving(TransportKind::Socket).await;
    *world.catalogue.offline.lock().unwrap() = true;
    world.kill();
    let status = world.wait_for_state(EngineState::Starting, 1).await;
    assert!(
        status.reason.contains("the engine exited unexpectedly"),
        "{status:?}"
    );
    world.wait_for_exit().await;
    // A new agent has only the state on disk, which records that the epoch was used.
    world.restart_agent().await;
    world.serve();
    world.wait_for_state(EngineState::Starting, 1).await;
    assert_eq!(world.processes(), []);
    *world.catalogue.offline.lock().unwrap() = false;
    world.wait_for_state(EngineState::Serving, 2).await;
}

#[tokio::test]
async fn restarted_agent_adopts_the_running_engine() {
    let mut world = World::serving(TransportKind::Socket).await;
    let process = world.process();
    world.restart_agent().await;
    assert_eq!(
        world.status(),
        None,
        "no status may be reported before the desired state is known"
    );
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    assert_eq!(world.process(), process);
    assert_eq!(world.catalogue.requests(), []);
}

#[tokio::test]
async fn engine_of_a_supported_release_passes_the_check_and_keeps_serving() {
    let mut world = World::serving(TransportKind::Socket).await;
    let process = world.process();
    world.volumes = agent_without_volumes(&world);
    engine_release::check(&world.paths).await.unwrap();
    world.restart_agent().await;
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    assert_eq!(world.process(), process);
}

#[tokio::test]
async fn engine_of_an_old_release_is_refused_and_left_running() {
    let mut world = World::new("ancient", TransportKind::Socket);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    let (process, heard) = (world.process(), world.engine_log());
    let expected = format!("the engine of volume {} runs release 0.4.0", world.volume);
    world.volumes = agent_without_volumes(&world);
    let refusal = engine_release::check(&world.paths).await.unwrap_err().to_string();
    assert!(refusal.starts_with(&expected), "{refusal}");
    // An agent gets this far if the engine was silent during the check.
    world.restart_agent().await;
    world.serve();
    until("the status has the refusal", || {
        world
            .status()
            .filter(|status| status.reason.starts_with(&expected))
    })
    .await;
    assert_eq!((world.process(), world.engine_log()), (process, heard));
    assert_eq!(world.catalogue.requests(), []);
}

/// Returns an agent of another state directory. It replaces one that must let go of its engine's control socket.
fn agent_without_volumes(world: &World) -> Volumes {
    let state = StateDir::open(&world.paths.root().with_file_name("other"), NODE).unwrap();
    agent(world.name, state.paths(), &world.catalogue, &world.devices).0
}

#[tokio::test]
async fn engine_keeps_running_until_desired_state_is_known() {
    let mut world = World::new("proposer", TransportKind::Socket);
    *world.catalogue.offline.lock().unwrap() = true;
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    let process = world.process();
    world.restart_agent().await;
    *world.catalogue.offline.lock().unwrap() = false;
    // The engine's proposals still get their outcome, because I/O may be waiting for it.
    until("the engine receives the outcome", || {
        world.engine_log().contains("outcome").then_some(())
    })
    .await;
    assert_eq!(world.process(), process);
    world.volumes.set(&Desired::default());
    world.wait_for_exit().await;
}

#[tokio::test]
async fn proposal_outcome_carries_the_row_from_the_catalogue() {
    let mut world = World::new("proposer", TransportKind::Socket);
    world.serve();
    until("the engine receives the outcome", || {
        world.engine_log().contains("outcome").then_some(())
    })
    .await;
    let row = world.catalogue.row();
    assert_eq!(row.in_sync().collect::<Vec<_>>(), [ReplicaId(1)]);
    let outcome = format!(
        r#""id":1,"row":{},"refusal":null"#,
        serde_json::to_string(&row).unwrap()
    );
    assert!(world.engine_log().contains(&outcome), "{}", world.engine_log());
}

#[tokio::test]
async fn stopped_engine_detaches_and_reports_a_clean_shutdown() {
    let mut world = World::serving(TransportKind::Socket).await;
    world.stop();
    until("the volume is detached", || {
        world.catalogue.row().owner.is_none().then_some(())
    })
    .await;
    assert_eq!(world.catalogue.requests(), [World::detach(1, true)]);
    world.wait_for_exit().await;
    world.volumes.set(&Desired::default());
    until("the engine directory is removed", || {
        (!world.paths.engine(world.volume).exists()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn killed_engine_is_reported_as_an_unclean_shutdown() {
    let mut world = World::serving(TransportKind::Socket).await;
    world.crash_engine_and_agent(|_| {}).await;
    world.stop();
    until("the volume is detached", || {
        world.catalogue.row().owner.is_none().then_some(())
    })
    .await;
    assert_eq!(world.catalogue.requests().last(), Some(&World::detach(1, false)));
}

#[tokio::test]
async fn engine_with_an_older_epoch_is_replaced() {
    let mut world = World::serving(TransportKind::Socket).await;
    let old = world.process();
    {
        let mut row = world.catalogue.row.lock().unwrap();
        let attach = Change::Attach {
            owner: NODE.to_owned(),
            expect: Epoch(1),
            force: true,
        };
        *row = decide(&row, &attach).unwrap();
    }
    world.serve();
    world.wait_for_state(EngineState::Serving, 2).await;
    assert!(!old.is_alive());
    assert_eq!(
        world.catalogue.requests(),
        [],
        "the epoch was unused, so no restart should be requested"
    );
}

#[tokio::test]
async fn engine_that_ignores_stop_is_killed() {
    let mut world = World::new("deaf", TransportKind::Socket);
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    world.volumes.set(&Desired::default());
    world.wait_for_exit().await;
    until("the engine directory is removed", || {
        (!world.paths.engine(world.volume).exists()).then_some(())
    })
    .await;
    assert_eq!(world.engine_log(), "");
}

#[tokio::test]
async fn no_engine_starts_for_a_volume_attached_elsewhere() {
    let mut world = World::new("db", TransportKind::Socket);
    let mut row = world.catalogue.row();
    row.owner = Some("k2".to_owned());
    world.set_desired(row, false);
    let status = world.wait_for_state(EngineState::Starting, 1).await;
    assert_eq!(status.reason, "the volume is attached on node k2");
    assert_eq!(world.processes(), []);
}

#[tokio::test]
async fn engine_is_rediscovered_after_its_volume_task_exits() {
    let mut world = World::new("proposer", TransportKind::Socket);
    // The task exits when the channel for catalogue requests is closed.
    world.catalogue_task.abort();
    world.serve();
    until("the volume task exits", || {
        world.volumes.any_ended().then_some(())
    })
    .await;
    let process = world.process();
    world.serve();
    world.wait_for_state(EngineState::Serving, 1).await;
    assert_eq!(world.process(), process);
}

#[tokio::test]
async fn node_shutdown_stops_engines_but_keeps_attachments() {
    let mut world = World::serving(TransportKind::Fuse).await;
    world.volumes.halt().await;
    assert_eq!(world.processes(), []);
    assert_eq!(world.devices.calls(), ["mount", "attach", "down"]);
    assert_eq!(world.catalogue.requests(), []);
    assert_eq!(world.catalogue.row().owner.as_deref(), Some(NODE));
    world.restart_agent().await;
    world.serve();
    world.wait_for_state(EngineState::Serving, 2).await;
}

#[tokio::test]
async fn engine_directory_of_an_undesired_volume_is_removed() {
    let mut world = World::new("db", TransportKind::Socket);
    world.paths.create_engine_dirs(world.volume).unwrap();
    process::record_epoch(&world.paths, world.volume, Epoch(7)).unwrap();
    world.restart_agent().await;
    assert!(world.paths.engine(world.volume).exists());
    world.volumes.set(&Desired::default());
    until("the engine directory is removed", || {
        (!world.paths.engine(world.volume).exists()).then_some(())
    })
    .await;
}
