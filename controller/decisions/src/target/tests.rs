//! Tests of the failover rules on a simulated clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_api::objects::TargetProtocol;
use stor_catalogue::attachment::{Attachment, Purpose};
use stor_catalogue::node::{EvacuationMode, NodeKind, Probe};
use stor_catalogue::target::{StoredTargetSpec, TargetPhase, TargetStep};
use stor_proto::satellite::{
    EngineStatus, GatewayStatus, ReplicaState, ReplicaStatus, Status, TargetStatus, TransportProbe,
};

use super::*;
use crate::observed::NodeReport;

/// The only in-sync replica is on s1. The target lists s3, which serves it, and s4.
struct Scene {
    target: Target,
    volume: Volume,
    nodes: Vec<Node>,
    offline: Vec<&'static str>,
    activity: EngineActivity,
    engine: EngineState,
    state: TargetState,
    failover: Failover,
    now: Instant,
}

fn node(name: &str) -> Node {
    Node {
        name: name.into(),
        address: name.into(),
        kind: NodeKind::Storage,
        properties: BTreeMap::new(),
        data_address: None,
        version: None,
        boot_id: None,
        transports: vec![Probe {
            name: "nbd".into(),
            available: true,
            remedy: String::new(),
        }],
        online: None,
        evacuation: None,
        cordoned: false,
        offline_since: None,
        rejoins: false,
        tenant: None,
        desired: 0,
        revision: 0,
    }
}

impl Scene {
    fn new() -> Self {
        let volume = crate::samples::volume();
        let spec = StoredTargetSpec {
            name: "t".into(),
            volume: volume.row.volume,
            protocol: TargetProtocol::Iscsi,
            ip: [192, 0, 2, 50].into(),
            prefix: 24,
            initiators: BTreeMap::new(),
            nodes: vec!["s3".into(), "s4".into()],
        };
        let mut scene = Self {
            target: Target {
                spec,
                phase: TargetPhase::Published,
                moving_to: None,
                created: "".into(),
                revision: 0,
            },
            volume,
            nodes: ["s1", "s3", "s4"].map(node).into(),
            offline: Vec::new(),
            activity: EngineActivity::Writing,
            engine: EngineState::Serving,
            state: TargetState::Serving,
            failover: Failover::default(),
            now: Instant::now(),
        };
        scene.attach("s3");
        scene
    }

    fn dead() -> Self {
        Self {
            offline: vec!["s3"],
            activity: EngineActivity::Silent,
            ..Self::new()
        }
    }

    fn attach(&mut self, node: &str) {
        self.volume.row.owner = Some(node.into());
        self.volume.row.view.epoch.0 += 1;
        self.volume.attachment = Some(Attachment {
            transport: "nbd".into(),
            read_only: false,
            purpose: Purpose::User,
            detaching: false,
            shared: false,
            number: self.volume.row.view.epoch.0,
        });
    }

    fn observations(&self) -> Observations {
        let volume_id = self.volume.row.volume.to_string();
        let status = Status {
            gateway: Some(GatewayStatus {
                protocols: vec![TransportProbe {
                    name: "iscsi".into(),
                    available: true,
                    remedy: String::new(),
                }],
                addresses: vec!["192.0.2.1/24".into()],
            }),
            replicas: [0, 1]
                .map(|replica| ReplicaStatus {
                    volume_id: volume_id.clone(),
                    replica,
                    state: ReplicaState::Ready.into(),
                    engine_activity: self.activity.into(),
                    ..ReplicaStatus::default()
                })
                .into(),
            engines: vec![EngineStatus {
                volume_id,
                epoch: self.volume.row.view.epoch.0,
                state: self.engine.into(),
                target: Some(TargetStatus {
                    state: self.state.into(),
                    ..TargetStatus::default()
                }),
                ..EngineStatus::default()
            }],
            ..Status::default()
        };
        let report = Arc::new(NodeReport::new(status, self.now, String::new()));
        let online = self
            .nodes
            .iter()
            .filter(|node| !self.offline.contains(&node.name.as_str()));
        Observations::new(
            online
                .map(|node| (node.name.clone(), Arc::clone(&report)))
                .collect(),
            self.now,
        )
    }

    fn facts<'a>(&'a self, observed: &'a Observations) -> Facts<'a> {
        Facts {
            target: &self.target,
            volume: &self.volume,
            nodes: &self.nodes,
            observed,
        }
    }

    /// Describes the first decision within `seconds`.
    fn run(&mut self, seconds: u32) -> String {
        for second in 0..seconds {
            self.now += Duration::from_secs(1);
            let facts = Facts {
                target: &self.target,
                volume: &self.volume,
                nodes: &self.nodes,
                observed: &self.observations(),
            };
            let step = match self.failover.decide(&facts, self.now) {
                None => continue,
                Some(Decision::Attach(node, _)) => format!("Attach {}", node.name),
                Some(Decision::Step(TargetStep::Move { to, .. })) => format!("Move {to}"),
                Some(Decision::Step(TargetStep::Cancel { .. })) => "Cancel".to_owned(),
                Some(Decision::Step(step)) => format!("{step:?}"),
            };
            return format!("{step} at {second}");
        }
        "nothing".to_owned()
    }
}

#[test]
fn dead_gateway_is_replaced_and_does_not_get_the_target_back() {
    let mut scene = Scene::dead();
    assert_eq!(scene.run(99), "Attach s4 at 3");
    scene.attach("s4");
    scene.offline.clear();
    assert_eq!(scene.run(999), "nothing");
}

#[test]
fn gateway_is_overdue_in_the_second_before_it_is_offline() {
    let scene = Scene::new();
    let report = Arc::new(NodeReport::new(Status::default(), scene.now, String::new()));
    let overdue = [0, 2900, 3000, 3900, 4000].map(|millis| {
        let now = scene.now + Duration::from_millis(millis);
        let observed = Observations::new([("s3".into(), Arc::clone(&report))].into(), now);
        scene.facts(&observed).is_gateway_overdue()
    });
    assert_eq!(overdue, [false, false, true, true, false]);
}

#[test]
fn gateway_whose_engine_may_run_has_time_to_reconnect() {
    for activity in [EngineActivity::Running, EngineActivity::Unspecified] {
        let mut scene = Scene {
            activity,
            ..Scene::new()
        };
        // After each outage of the controllers, the gateway is the last to return.
        for (offline, seconds) in [
            (vec!["s3"], 25),
            (vec!["s1", "s3", "s4"], 99),
            (vec!["s3"], 25),
            (vec![], 1),
        ] {
            scene.offline = offline;
            assert_eq!(scene.run(seconds), "nothing");
        }
        scene.offline = vec!["s3"];
        assert_eq!(scene.run(99), "Attach s4 at 26");
    }
}

#[test]
fn nothing_is_fenced_unless_another_node_can_serve() {
    let obstacles: [fn(&mut Scene); 8] = [
        |scene| scene.offline.push("s4"),
        |scene| scene.offline.push("s1"),
        |scene| scene.volume.row.min_in_sync = 2,
        |scene| scene.volume.maybe_stale = true,
        |scene| scene.nodes[2].transports[0].name = "fuse".into(),
        |scene| scene.target.spec.protocol = TargetProtocol::NvmeTcp,
        |scene| scene.target.spec.ip = [198, 51, 100, 1].into(),
        |scene| scene.target.spec.prefix = 8,
    ];
    for (index, add) in obstacles.into_iter().enumerate() {
        let mut scene = Scene::dead();
        add(&mut scene);
        assert_eq!(scene.run(200), "nothing", "obstacle {index}");
    }
}

#[test]
fn failing_gateways_take_turns_ever_more_slowly() {
    let mut scene = Scene {
        state: TargetState::Failed,
        ..Scene::new()
    };
    let delays = [5, 20, 20, 35, 35, 65, 65, 125, 125, 245, 245, 305, 305, 305];
    for (delay, next) in delays.into_iter().zip(["s4", "s3"].into_iter().cycle()) {
        assert_eq!(scene.run(999), format!("Move {next} at {delay}"));
        scene.attach(next);
    }
    (scene.state, scene.nodes[1].evacuation) = (TargetState::Serving, Some(EvacuationMode::Drain));
    assert_eq!(
        scene.run(999),
        "nothing",
        "a drain does not give a working target to a failing node"
    );
}

#[test]
fn suspended_engine_is_replaced_only_if_no_replica_hears_it() {
    let mut scene = Scene {
        engine: EngineState::Suspended,
        ..Scene::new()
    };
    assert_eq!(scene.run(999), "nothing");
    scene.activity = EngineActivity::Silent;
    assert_eq!(scene.run(99), "Attach s4 at 5");
}

#[test]
fn crash_loop_does_not_restart_the_timer() {
    let mut scene = Scene::new();
    for engine in [EngineState::Starting, EngineState::Failed].repeat(15) {
        scene.engine = engine;
        assert_eq!(scene.run(3), "nothing");
    }
    scene.engine = EngineState::Starting;
    assert_eq!(scene.run(3), "Move s4 at 0");
}

#[test]
fn drain_moves_the_target_and_returns_it_if_the_destination_is_gone() {
    let mut scene = Scene::new();
    scene.nodes[1].evacuation = Some(EvacuationMode::Drain);
    assert_eq!(scene.run(1), "Move s4 at 0");
    scene.target.moving_to = Some("s4".into());
    scene.volume.attachment.as_mut().unwrap().detaching = true;
    assert_eq!(scene.run(99), "Attach s4 at 20");
    (scene.volume.row.owner, scene.offline) = (None, vec!["s4"]);
    assert_eq!(scene.run(1), "Attach s3 at 0");
}

#[test]
fn target_belongs_to_an_evacuated_node_until_it_serves_elsewhere() {
    let mut scene = Scene::new();
    scene.target.spec.nodes.clear();
    scene.attach("s4");
    let drain = Some(EvacuationMode::Drain);
    for (evacuation, state, last, expected) in [
        (drain, TargetState::Starting, Some("s3"), "s3 s4"),
        (drain, TargetState::Failed, Some("s3"), "s3 s4"),
        (drain, TargetState::Serving, Some("s3"), "s4"),
        (drain, TargetState::Starting, Some("s4"), "s4"),
        (None, TargetState::Starting, Some("s3"), "s4"),
        // A new leader.
        (drain, TargetState::Starting, None, "s1 s3 s4"),
        (drain, TargetState::Serving, None, "s4"),
    ] {
        (scene.nodes[0].evacuation, scene.nodes[1].evacuation) = (evacuation, evacuation);
        scene.state = state;
        let mut observed = scene.observations();
        let known = last.map(|node| (scene.volume.row.volume, node.to_owned()));
        observed.last_gateways = Arc::new(known.into_iter().collect());
        let facts = scene.facts(&observed);
        let mut nodes = vec!["s1", "s3", "s4"];
        nodes.retain(|node| facts.belongs_to(node));
        assert_eq!(nodes.join(" "), expected, "{evacuation:?} {state:?} {last:?}");
    }
}

#[test]
fn listed_order_decides_and_then_the_absence_of_a_replica() {
    let mut scene = Scene::dead();
    scene.target.spec.nodes.clear();
    assert_eq!(scene.run(9), "Attach s4 at 3");
    scene.target.spec.nodes = vec!["s1".into(), "s4".into()];
    scene.offline.clear();
    assert_eq!(scene.run(9), "Move s1 at 0");
}

#[test]
fn creation_and_deletion_always_end() {
    let with = |state| Scene {
        state,
        ..Scene::new()
    };
    let mut without_nodes = Scene {
        offline: vec!["s3", "s4"],
        ..Scene::new()
    };
    without_nodes.volume.row.owner = None;
    for (phase, mut scene, expected) in [
        (TargetPhase::Creating, Scene::new(), "Publish at 0"),
        (TargetPhase::Creating, with(TargetState::Failed), "Cancel at 0"),
        (TargetPhase::Creating, with(TargetState::Starting), "Cancel at 90"),
        (TargetPhase::Creating, Scene::dead(), "Cancel at 3"),
        (TargetPhase::Creating, without_nodes, "Cancel at 26"),
        (TargetPhase::Deleting, Scene::dead(), "Remove at 3"),
    ] {
        scene.target.phase = phase;
        assert_eq!(scene.run(99), expected);
    }
}

#[test]
fn out_of_sync_replica_counts_for_a_failover_beside_one_in_sync() {
    let mut scene = Scene::dead();
    scene.volume.row.min_in_sync = 2;
    let can_start = |scene: &Scene| scene.facts(&scene.observations()).outage().is_none();
    assert!(!can_start(&scene));
    scene.nodes.push(node("s2"));
    assert!(can_start(&scene));
    (scene.volume.row.min_in_sync, scene.offline) = (1, vec!["s1", "s3"]);
    assert!(!can_start(&scene));
}
