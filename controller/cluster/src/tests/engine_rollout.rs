//! Tests of the driver of engine rollouts, against a real catalogue and a simulated node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_catalogue::engine_rollout::{self, Rollout, RolloutPhase};
use stor_decisions::observed::{NodeReport, Observations, SatelliteSoftware};
use stor_decisions::status;
use stor_proto::satellite::{
    EngineChangeOutcome as Reported, EngineChangeStatus, EngineState, EngineStatus, ReplicaState,
    ReplicaStatus, Status,
};
use stor_replication::ids::VolumeId;

use super::*;
use crate::reconcile::engine_rollout::{CHANGE_TIMEOUT, OBSTACLE_TIMEOUT, decide};

const SOAK: Duration = Duration::from_secs(30);

/// Four volumes, attached on k1 with outdated engines, and a running upgrade with one canary and batches of two.
struct World {
    c: Catalogue,
    engines: Vec<EngineStatus>,
}

impl World {
    async fn new() -> Self {
        let mut c = cluster().await;
        insert_volumes(&mut c.conn, 4).await;
        let ids = Vec::from_iter(stor_catalogue::volume::volume_ids(&mut c.conn).await.unwrap());
        let engine = |id: &VolumeId| EngineStatus {
            volume_id: id.to_string(),
            epoch: 1,
            state: EngineState::Serving.into(),
            version: "1".into(),
            build: "old".into(),
            ..EngineStatus::default()
        };
        let mut world = Self {
            c,
            engines: ids.iter().map(engine).collect(),
        };
        let settings = RolloutSettings {
            canaries: 1,
            soak_seconds: 30,
            batch: 2,
            ..RolloutSettings::default()
        };
        let engines = ids.into_iter().map(|id| (id, "k1".to_owned())).collect();
        world
            .apply(Action::UpgradeEngines(NewRollout { settings, engines }))
            .await;
        world
    }

    async fn apply(&mut self, action: Action) {
        self.c.index += 1;
        let command = Command {
            at: "".into(),
            principal: None,
            action,
        };
        stor_catalogue::apply(&mut self.c.conn, self.c.index, &command)
            .await
            .unwrap()
            .unwrap();
    }

    fn observed(&self) -> Observations {
        let storage = |replica| {
            let of = |engine: &EngineStatus| ReplicaStatus {
                volume_id: engine.volume_id.clone(),
                replica,
                state: ReplicaState::Ready.into(),
                ..ReplicaStatus::default()
            };
            Status {
                replicas: self.engines.iter().map(of).collect(),
                ..Status::default()
            }
        };
        let client = Status {
            engines: self.engines.clone(),
            ..Status::default()
        };
        let now = Instant::now();
        let reports = [("s1", storage(0)), ("s2", storage(1)), ("k1", client)].map(|(node, status)| {
            let report = NodeReport {
                software: Arc::new(SatelliteSoftware {
                    build: "new".into(),
                    ..SatelliteSoftware::default()
                }),
                ..NodeReport::new(status, now, String::new())
            };
            (node.to_owned(), Arc::new(report))
        });
        Observations::new(reports.into(), now)
    }

    async fn rollout(&mut self) -> Rollout {
        engine_rollout::rollout(&mut self.c.conn).await.unwrap().unwrap()
    }

    /// Lets `idle` pass, and takes steps until the driver waits. Returns the phase and the volumes being changed.
    async fn drive(&mut self, mut idle: Duration) -> (RolloutPhase, Vec<usize>) {
        loop {
            let (rollout, observed) = (self.rollout().await, self.observed());
            if rollout.phase.is_running()
                && let Some(action) = decide(&mut self.c.conn, &rollout, &observed, idle).await.unwrap()
            {
                self.apply(action).await;
                idle = Duration::ZERO;
            } else {
                return (rollout.phase, self.changing().await.into_keys().collect());
            }
        }
    }

    async fn changing(&mut self) -> BTreeMap<usize, u64> {
        let changing = engine_rollout::changing_on(&mut self.c.conn, "k1").await.unwrap();
        let index = |id: &str| {
            self.engines
                .iter()
                .position(|engine| engine.volume_id == id)
                .unwrap()
        };
        changing.iter().map(|(id, serial)| (index(id), *serial)).collect()
    }

    /// Reports an outcome for every change in progress, and drives the rollout.
    async fn respond(&mut self, outcome: Reported) -> (RolloutPhase, Vec<usize>) {
        let build = if self.rollout().await.phase.goes_back() {
            "old"
        } else {
            "new"
        };
        for (index, serial) in self.changing().await {
            let (engine, reason) = (&mut self.engines[index], "why".into());
            engine.change = Some(EngineChangeStatus {
                serial,
                outcome: outcome.into(),
                reason,
            });
            if outcome == Reported::Done {
                engine.build = build.into();
            }
        }
        self.drive(Duration::ZERO).await
    }

    async fn soaking() -> Self {
        let mut world = Self::new().await;
        assert_eq!(world.drive(Duration::ZERO).await, (RolloutPhase::Canary, vec![0]));
        assert_eq!(
            world.respond(Reported::InProgress).await,
            (RolloutPhase::Canary, vec![0])
        );
        assert_eq!(world.respond(Reported::Done).await, (RolloutPhase::Soak, vec![]));
        world
    }

    /// The numbers of engines that are done, left out and failed.
    async fn counts(&mut self) -> [u64; 3] {
        let changes = engine_rollout::changes(&mut self.c.conn).await.unwrap();
        let shown = status::engine::rollout(&self.rollout().await, &changes);
        [shown.done, shown.left_out_count, shown.failed_count]
    }
}

#[tokio::test]
async fn canary_soaks_before_the_others_follow_in_batches() {
    let mut world = World::soaking().await;
    assert_eq!(world.drive(SOAK / 2).await, (RolloutPhase::Soak, vec![]));
    assert_eq!(world.drive(SOAK).await, (RolloutPhase::Upgrading, vec![1, 2]));
    assert_eq!(
        world.respond(Reported::Done).await,
        (RolloutPhase::Upgrading, vec![3])
    );
    assert_eq!(
        world.respond(Reported::Done).await,
        (RolloutPhase::Upgrading, vec![])
    );
    assert_eq!(world.drive(SOAK).await.0, RolloutPhase::Upgraded);
    assert_eq!(world.counts().await, [4, 0, 0]);
}

#[tokio::test]
async fn failure_in_a_batch_rolls_back_every_started_engine() {
    let mut world = World::soaking().await;
    world.drive(SOAK).await;
    assert_eq!(
        world.respond(Reported::Reverted).await,
        (RolloutPhase::RollingBack, vec![0, 1])
    );
    assert_eq!(
        world.rollout().await.reason,
        "volume x00002 on k1 failed the upgrade: why"
    );
    // The outcomes of the upgrade are still reported, and are not those of the rollback.
    assert_eq!(
        world.drive(Duration::ZERO).await,
        (RolloutPhase::RollingBack, vec![0, 1])
    );
    assert_eq!(
        world.respond(Reported::Impossible).await,
        (RolloutPhase::RollingBack, vec![2])
    );
    assert_eq!(world.respond(Reported::Done).await.0, RolloutPhase::RolledBack);
    assert_eq!(world.counts().await, [1, 0, 2]);
}

#[tokio::test]
async fn canary_that_fails_during_the_soak_time_aborts_the_upgrade() {
    let failures: [fn(&mut EngineStatus); 4] = [
        |engine| engine.change.as_mut().unwrap().set_outcome(Reported::Reverted),
        |engine| engine.set_state(EngineState::Failed),
        |engine| engine.unresponsive = true,
        |engine| engine.epoch += 1,
    ];
    let mut world = World::soaking().await;
    let (rollout, healthy) = (world.rollout().await, world.engines[0].clone());
    for fail in failures {
        fail(&mut world.engines[0]);
        let observed = world.observed();
        let action = decide(&mut world.c.conn, &rollout, &observed, Duration::ZERO)
            .await
            .unwrap();
        assert!(
            matches!(action, Some(Action::AbortEngineUpgrade(_))),
            "{action:?}"
        );
        world.engines[0] = healthy.clone();
    }
    world.engines[0].set_state(EngineState::Suspended);
    assert_eq!(world.drive(SOAK).await, (RolloutPhase::Soak, vec![]));
    assert_eq!(
        world.drive(SOAK + CHANGE_TIMEOUT).await,
        (RolloutPhase::RollingBack, vec![0])
    );
}

#[tokio::test]
async fn silent_node_ends_the_upgrade_and_its_rollback() {
    let mut world = World::new().await;
    world.drive(Duration::ZERO).await;
    assert_eq!(
        world.drive(CHANGE_TIMEOUT).await,
        (RolloutPhase::RollingBack, vec![0])
    );
    assert_eq!(world.drive(CHANGE_TIMEOUT).await.0, RolloutPhase::RolledBack);
    assert_eq!(world.counts().await, [0, 0, 1]);
}

#[tokio::test]
async fn engines_that_cannot_be_changed_are_left_out_and_are_no_canaries() {
    let mut world = World::new().await;
    world.engines[0].set_state(EngineState::Suspended);
    world.engines[1].build = "new".into();
    assert_eq!(world.drive(Duration::ZERO).await, (RolloutPhase::Canary, vec![2]));
    assert_eq!(
        world.respond(Reported::Impossible).await,
        (RolloutPhase::Canary, vec![3])
    );
    assert_eq!(world.respond(Reported::Done).await, (RolloutPhase::Soak, vec![]));
    assert_eq!(world.drive(SOAK).await, (RolloutPhase::Upgrading, vec![]));
    assert_eq!(
        world.drive(OBSTACLE_TIMEOUT).await,
        (RolloutPhase::Upgrading, vec![])
    );
    assert_eq!(world.drive(SOAK).await.0, RolloutPhase::Upgraded);
    assert_eq!(world.counts().await, [1, 3, 0]);
}
