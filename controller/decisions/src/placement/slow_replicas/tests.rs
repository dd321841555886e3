use std::sync::Arc;

use stor_proto::satellite::{EngineStatus, Status};

use super::*;
use crate::observed::NodeReport;
use crate::placement::add_planned_replica;
use crate::placement::tests::node;

const SLOW: ReplicaId = ReplicaId(1);

/// Volumes on s1 and s2, whose engines on s1 report one replica as slow.
struct Scene {
    tracker: SlowReplicas,
    volumes: Vec<Volume>,
    fault: ReplicaFault,
    nodes: usize,
    policy: Policy,
    now: Instant,
    events: usize,
}

impl Scene {
    fn new(volumes: u128) -> Self {
        let volume = |number| {
            let mut volume = crate::samples::volume();
            volume.row.volume = VolumeId(uuid::Uuid::from_u128(number));
            volume.row.owner = Some("s1".into());
            volume.row.replicas.get_mut(&SLOW).unwrap().state = SyncState::InSync;
            volume
        };
        Self {
            tracker: SlowReplicas::default(),
            volumes: (1..=volumes).map(volume).collect(),
            fault: ReplicaFault {
                replica: SLOW.0,
                kind: FaultKind::Slow.into(),
                persistent: true,
                ..ReplicaFault::default()
            },
            nodes: 9,
            policy: Policy::default(),
            now: Instant::now(),
            events: 0,
        }
    }

    fn member(&mut self, volume: usize, replica: u32) -> &mut ReplicaEntry {
        self.volumes[volume]
            .row
            .replicas
            .get_mut(&ReplicaId(replica))
            .unwrap()
    }

    /// Makes one pass per minute, and returns the target nodes of the moves.
    fn run(&mut self, minutes: u32) -> Vec<String> {
        (0..minutes).filter_map(|_| self.pass()).collect()
    }

    fn pass(&mut self) -> Option<String> {
        self.now += Duration::from_mins(1);
        let engine = |volume: &Volume| EngineStatus {
            volume_id: volume.row.volume.to_string(),
            epoch: volume.row.view.epoch.0,
            faults: vec![self.fault.clone()],
            ..EngineStatus::default()
        };
        let status = Status {
            engines: self.volumes.iter().map(engine).collect(),
            ..Status::default()
        };
        let report = Arc::new(NodeReport::new(status, self.now, String::new()));
        let observed = Observations::new([("s1".to_owned(), report)].into(), self.now);
        self.events += self.tracker.observe(&self.volumes, &observed, self.now).len();
        let due = self.tracker.due(&self.volumes, self.policy, self.now);
        let nodes = (1..=self.nodes).map(|n| node(&format!("s{n}"), &[])).collect();
        let Action::PlaceReplica(place) =
            self.tracker
                .replace(&due, &BTreeMap::new(), nodes, self.policy, self.now)?
        else {
            return None;
        };
        assert_eq!(place.replaces, Some(ReplicaId(self.fault.replica)));
        let volume = self
            .volumes
            .iter_mut()
            .find(|one| one.row.volume == place.volume)?;
        add_planned_replica(volume, &place.placement, place.replaces);
        Some(place.placement.node)
    }
}

fn stale() -> SyncState {
    crate::samples::volume().row.replicas[&SLOW].state
}

#[test]
fn in_sync_replica_is_replaced_sooner_than_an_excluded_one() {
    for (state, minutes) in [(SyncState::InSync, 2), (stale(), 60)] {
        let mut scene = Scene::new(1);
        scene.member(0, 1).state = state;
        assert_eq!(scene.run(minutes).first(), None);
        assert_eq!(scene.run(1), ["s3"]);
        assert_eq!((scene.run(100).len(), scene.events), (0, 1));
    }
}

#[test]
fn nothing_moves_without_good_reason() {
    type Change = fn(&mut Scene);
    let cases: [(&str, Change); 6] = [
        ("only a warning, as from an old engine", |scene| {
            scene.fault.persistent = false;
        }),
        ("rebuilds are off", |scene| scene.policy.replace_after = None),
        ("no other node", |scene| scene.nodes = 2),
        ("the reporter's link", |scene| {
            scene.member(1, 1).node = "s3".into();
        }),
        ("another replica is stale", |scene| {
            (0..2).for_each(|n| scene.member(n, 0).state = stale());
        }),
        ("many slow nodes", |scene| {
            scene.nodes = 5;
            scene.member(0, 0).node = "s4".into();
            scene.member(1, 1).node = "s3".into();
        }),
    ];
    for (name, change) in cases {
        let mut scene = Scene::new(2);
        change(&mut scene);
        assert!(scene.run(100).is_empty(), "{name}");
    }
}

#[test]
fn volumes_leave_a_slow_disk_a_few_at_a_time() {
    let mut scene = Scene::new(40);
    assert_eq!((scene.run(20).len(), scene.events), (MAX_CONCURRENT_MOVES, 40));
    scene.volumes.remove(0);
    assert_eq!(scene.run(20).len(), 1);
}

#[test]
fn volume_moves_at_most_once_a_day() {
    let mut scene = Scene::new(1);
    let before = scene.volumes.clone();
    assert_eq!(scene.run(3), ["s3"]);
    (scene.volumes, scene.fault.replica) = (before, 0);
    assert_eq!(scene.run(23 * 60).first(), None);
    assert_eq!(Vec::from_iter(scene.tracker.nodes()), ["s1", "s2"]);
    assert_eq!(scene.run(70), ["s3"]);
}

#[test]
fn rejected_move_is_repeated_but_cancelled_move_is_not() {
    for (minutes, repeats) in [(3, 1), (4, 0)] {
        let mut scene = Scene::new(1);
        let before = scene.volumes.clone();
        assert_eq!(scene.run(minutes), ["s3"]);
        scene.volumes = before;
        assert_eq!(scene.run(10).len(), repeats);
    }
}
