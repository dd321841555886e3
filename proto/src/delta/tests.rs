//! Seeded property tests: after any sequence of changes, the deltas lead to the sender's state.

use std::collections::BTreeMap;

use prost::Message as _;

use super::*;
use crate::satellite::{
    Desired, Engine, EngineStatus, Replica, ReplicaStatus, SnapshotReplica, SnapshotReplicaStatus, Status,
    StatusKey, Volume,
};

const SEEDS: u64 = 30;
const STEPS: u64 = 40;

struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % limit
    }
}

/// The version of each object, by volume and kind: two replicas, an engine and two snapshot replicas.
#[derive(Default)]
struct Model(BTreeMap<(String, u32), u64>);

impl Model {
    /// Adds, changes or removes up to three objects. Returns their volumes.
    fn mutate(&mut self, random: &mut Random) -> Vec<String> {
        let count = random.below(4);
        let mutate = |_| {
            let key = (
                format!("v{}", random.below(6)),
                u32::try_from(random.below(5)).unwrap(),
            );
            match random.below(4) {
                0 => self.0.remove(&key),
                version => self.0.insert(key.clone(), version),
            };
            key.0
        };
        (0..count).map(mutate).collect()
    }

    fn desired(&self, revision: u64, scope: Option<&[String]>) -> Desired {
        let mut all = Desired {
            revision,
            keep: revision % 16 > 7,
            ..Desired::default()
        };
        for ((volume_id, replica), size_bytes) in self.0.clone() {
            match replica {
                _ if scope.is_some_and(|scope| !scope.contains(&volume_id)) => {}
                0 | 1 => all.replicas.push(Replica {
                    volume_id,
                    replica,
                    size_bytes,
                    ..Replica::default()
                }),
                2 => all.engines.push(Engine {
                    volume: Some(Volume {
                        volume_id,
                        size_bytes,
                        ..Volume::default()
                    }),
                    ..Engine::default()
                }),
                _ => all.snapshots.push(SnapshotReplica {
                    volume_id,
                    replica,
                    size_bytes,
                    ..SnapshotReplica::default()
                }),
            }
        }
        all
    }

    fn status(&self, step: u64) -> Status {
        let mut all = Status {
            searched: step % 16 > 7,
            ..Status::default()
        };
        for ((volume_id, replica), version) in self.0.clone() {
            match replica {
                0 | 1 => all.replicas.push(ReplicaStatus {
                    volume_id,
                    replica,
                    allocated_bytes: version,
                    ..ReplicaStatus::default()
                }),
                2 => all.engines.push(EngineStatus {
                    volume_id,
                    epoch: version,
                    ..EngineStatus::default()
                }),
                _ => all.snapshots.push(SnapshotReplicaStatus {
                    volume_id,
                    replica,
                    total_bytes: version,
                    ..SnapshotReplicaStatus::default()
                }),
            }
        }
        all
    }
}

#[test]
fn desired_deltas_reproduce_the_state() {
    for seed in 0..SEEDS {
        let (mut random, mut model) = (Random(seed), Model::default());
        let mut tracker = DesiredTracker::new(Desired::default());
        let mut received = DesiredState::default();
        for revision in 1..STEPS {
            let changed = model.mutate(&mut random);
            let scope = (random.below(3) > 0).then_some(changed.as_slice());
            let unchanged = model.desired(revision, None)
                == Desired {
                    revision,
                    ..received.to_message()
                };
            let delta = tracker.update(model.desired(revision, scope), scope);
            assert_eq!(delta.is_none(), unchanged, "seed {seed}");
            let Some(delta) = delta else { continue };
            assert!(delta.volumes.iter().all(|id| changed.contains(id)), "seed {seed}");
            received.apply(&delta).unwrap();
            assert_eq!(received.apply(&delta), Err(Mismatch), "a delta applies only once");
            assert_eq!(
                received.to_message(),
                model.desired(revision, None),
                "seed {seed}"
            );
        }
    }
}

fn patch<T>(entries: &mut Vec<T>, changed: Vec<T>, removed: &[StatusKey], key: fn(&T) -> (String, u32)) {
    let all = entries.drain(..).chain(changed);
    let mut all: BTreeMap<_, _> = all.map(|entry| (key(&entry), entry)).collect();
    for key in removed {
        all.remove(&(key.volume_id.clone(), key.replica));
    }
    entries.extend(all.into_values());
}

#[test]
fn status_deltas_reproduce_the_status() {
    for seed in 0..SEEDS {
        let (mut random, mut model) = (Random(seed), Model::default());
        let mut tracker = StatusTracker::default();
        let mut received = tracker.take_whole();
        for step in 1..STEPS {
            let changed = model.mutate(&mut random);
            let status = model.status(step);
            if random.below(2) == 0 {
                tracker.set(status.clone());
            } else {
                for id in &changed {
                    let replicas = status.replicas.iter().filter(|one| one.volume_id == *id);
                    let snapshots = status.snapshots.iter().filter(|one| one.volume_id == *id);
                    tracker.set_volume(id, replicas.cloned().collect(), snapshots.cloned().collect());
                }
                tracker.set_node(Status {
                    replicas: Vec::new(),
                    snapshots: Vec::new(),
                    ..status.clone()
                });
            }
            match random.below(8) {
                0 => received = tracker.take_whole(),
                1 | 2 => continue,
                _ => {
                    let delta = tracker.take_delta();
                    received.searched = delta.node.map_or(received.searched, |node| node.searched);
                    patch(
                        &mut received.replicas,
                        delta.replicas,
                        &delta.removed_replicas,
                        |one| (one.volume_id.clone(), one.replica),
                    );
                    patch(
                        &mut received.engines,
                        delta.engines,
                        &delta.removed_engines,
                        |one| (one.volume_id.clone(), 0),
                    );
                    patch(
                        &mut received.snapshots,
                        delta.snapshots,
                        &delta.removed_snapshots,
                        |one| (one.volume_id.clone(), one.replica),
                    );
                }
            }
            assert_eq!(received, status, "seed {seed}");
            assert_eq!(tracker.set(status), Change::None);
            assert_eq!(
                tracker.take_delta().encoded_len(),
                2,
                "a heartbeat has only its sequence number"
            );
        }
    }
}

#[test]
fn counters_are_not_state() {
    let mut tracker = StatusTracker::default();
    let mut set = |allocated_bytes, stored_epoch| {
        let replica = ReplicaStatus {
            allocated_bytes,
            stored_epoch,
            ..ReplicaStatus::default()
        };
        tracker.set_volume("", vec![replica], Vec::new())
    };
    let changes = [set(1, 1), set(1, 1), set(2, 1), set(2, 2)];
    assert_eq!(
        changes,
        [Change::State, Change::None, Change::Counters, Change::State]
    );
}
