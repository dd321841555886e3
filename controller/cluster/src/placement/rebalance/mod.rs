//! Planning the replica moves that even out the pools.
//!
//! A pool's load is the weight of its replicas divided by its capacity. The planner repeatedly moves a replica from a
//! more loaded pool to a less loaded one, as far as the volume's own rules allow. A move has to lower the higher of
//! the two loads by half the replica's weight. So planning ends, and the resulting cluster has an empty plan even
//! if the weights drift a little.

mod loads;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use stor_catalogue::command::{ClassWish, Placement};
use stor_catalogue::row::{Volume, VolumePhase};
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::volume_row::{MAX_REPLICAS, MemberState};

use super::{Asked, Node, further, placed, take, wish};
use crate::observed::Observations;
use loads::{Footprint, Load, footprints, loads};

/// A replica that moves to another pool.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    /// The volume.
    pub volume: VolumeId,
    /// Its name.
    pub name: String,
    /// The replica that is replaced.
    pub replica: ReplicaId,
    /// The node and pool that it leaves.
    pub from: (String, String),
    /// The node and pool of the new replica.
    pub to: (String, String),
    /// Bytes to copy, with its snapshots.
    pub bytes: u64,
}

/// What is left to do.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    /// Moves that have started, for whatever reason, and whose target is connected.
    pub moving: Vec<Move>,
    /// Moves to start, in order. A later move of a volume presumes its earlier ones.
    pub planned: Vec<(Move, Placement)>,
}

/// Plans at most `limit` moves.
pub fn plan(
    volumes: &[Volume],
    classes: &BTreeMap<String, ClassWish>,
    nodes: Vec<Node>,
    seen: &Observations,
    limit: usize,
) -> Plan {
    let mut planner = Planner {
        footprints: footprints(volumes, seen),
        loads: loads(&nodes, seen),
        volumes: volumes.to_vec(),
        classes,
        nodes,
        forbidden: BTreeSet::new(),
    };
    let mut plan = Plan {
        moving: planner.take_stock(seen),
        planned: Vec::new(),
    };
    while plan.planned.len() < limit
        && let Some(next) = planner.next_move()
    {
        plan.planned.push(next);
    }
    plan
}

/// The cluster as it will be after the moves so far.
struct Planner<'a> {
    volumes: Vec<Volume>,
    /// One for each of `volumes`.
    footprints: Vec<Footprint>,
    classes: &'a BTreeMap<String, ClassWish>,
    nodes: Vec<Node>,
    loads: Vec<Load>,
    /// Volume, replica and target that the rules refused, by index.
    forbidden: BTreeSet<(usize, ReplicaId, usize)>,
}

impl Planner<'_> {
    /// Adds every replica to the load of its pool, and returns the moves under way. These count as done.
    fn take_stock(&mut self, seen: &Observations) -> Vec<Move> {
        let index = |(index, load): (usize, &Load)| (load.location.clone(), index);
        let pools: BTreeMap<_, _> = self.loads.iter().enumerate().map(index).collect();
        let mut moving = Vec::new();
        for (index, (volume, footprint)) in self.volumes.iter().zip(&self.footprints).enumerate() {
            let movable = is_movable(volume, seen);
            for (replica, member) in &volume.row.replicas {
                let old = volume.places.get(replica).and_then(|place| place.replaces);
                let under_way = old.filter(|_| seen.online(&member.node));
                moving.extend(
                    under_way.map(|old| describe(volume, old, location(volume, *replica), footprint)),
                );
                let replaced = volume
                    .places
                    .values()
                    .any(|place| place.replaces == Some(*replica));
                let load = pools.get(&location(volume, *replica));
                let Some(load) = load.and_then(|load| self.loads.get_mut(*load)) else {
                    continue;
                };
                if replaced || member.leaving {
                    load.used = load.used.saturating_sub(footprint.bytes);
                    continue;
                }
                load.weight += footprint.weight;
                load.movable.extend(movable.then_some((index, *replica)));
                if old.is_some() && member.state != MemberState::InSync {
                    load.used += footprint.bytes;
                }
            }
        }
        for load in &mut self.loads {
            // Heavy replicas first: fewer moves.
            let weight = |volume: usize| self.footprints.get(volume).map(|one| one.weight);
            load.movable.sort_by_key(|(volume, _)| Reverse(weight(*volume)));
        }
        moving
    }

    /// Finds the next move, from the most loaded pool to the least loaded one that allows any, and applies it.
    fn next_move(&mut self) -> Option<(Move, Placement)> {
        let mut order: Vec<(usize, &Load)> = self.loads.iter().enumerate().collect();
        order.sort_by_key(|(_, load)| load.level());
        let mut found = None;
        'search: for (from, source) in order.iter().rev() {
            for (to, target) in order.iter().filter(|(_, target)| source.may_give_to(target)) {
                for (volume, replica) in &source.movable {
                    let key = (*volume, *replica, *to);
                    if !source.gains(target, self.footprints.get(*volume)?) || self.forbidden.contains(&key) {
                        continue;
                    }
                    if let Some(placement) = self.allowed(self.volumes.get(*volume)?, *replica, target) {
                        found = Some((*from, key, placement));
                        break 'search;
                    }
                    self.forbidden.insert(key);
                }
            }
        }
        let (from, (volume, replica, to), placement) = found?;
        let described = self.apply(volume, replica, from, to)?;
        Some((described, placement))
    }

    /// The placement in the target, if the rules of the volume, its class and its tenant allow it.
    fn allowed(&self, volume: &Volume, replica: ReplicaId, target: &Load) -> Option<Placement> {
        let (node, pool) = &target.location;
        let class = volume
            .wish
            .class
            .as_ref()
            .and_then(|class| self.classes.get(class));
        if wish(&volume.wish, class).pool.is_some_and(|own| own != *pool) {
            return None;
        }
        let asked = Asked {
            node: Some(node.clone()),
            pool: Some(pool.clone()),
            replaces: Some(replica),
        };
        let holds = |name: &String| volume.row.replicas.values().any(|member| member.node == *name);
        let involved = self
            .nodes
            .iter()
            .filter(|one| one.name == *node || holds(&one.name));
        placed(further(volume, class, &asked, &involved.cloned().collect::<Vec<_>>()).ok()?)
    }

    fn apply(&mut self, index: usize, replica: ReplicaId, from: usize, to: usize) -> Option<Move> {
        let (volume, footprint) = (self.volumes.get_mut(index)?, self.footprints.get(index)?);
        let [source, target] = self.loads.get_disjoint_mut([from, to]).ok()?;
        let described = describe(volume, replica, target.location.clone(), footprint);
        source.movable.retain(|one| *one != (index, replica));
        source.give(target, footprint);
        let (node, pool) = &target.location;
        take(&mut self.nodes, node, pool, volume.row.size);
        volume.row.replicas.get_mut(&replica)?.node.clone_from(node);
        volume.places.get_mut(&replica)?.pool.clone_from(pool);
        self.forbidden.retain(|(volume, ..)| *volume != index);
        Some(described)
    }
}

/// Only a volume with its full redundancy and no other change under way is moved.
fn is_movable(volume: &Volume, seen: &Observations) -> bool {
    let healthy = volume.row.replicas.iter().all(|(id, member)| {
        let report = seen.replica(&member.node, volume.row.volume, *id);
        member.state == MemberState::InSync
            && !member.leaving
            && report.is_some_and(|report| report.state() == ReplicaState::Ready)
    });
    healthy
        && volume.phase == VolumePhase::Available
        && !volume.doubt
        && volume.grow_to.is_none()
        && volume.differing().is_none()
        && volume.row.replicas.len() < MAX_REPLICAS
        && volume.places.values().all(|place| place.replaces.is_none())
}

fn location(volume: &Volume, replica: ReplicaId) -> (String, String) {
    let found = volume.row.replicas.get(&replica).zip(volume.places.get(&replica));
    found.map_or_else(Default::default, |(member, place)| {
        (member.node.clone(), place.pool.clone())
    })
}

fn describe(volume: &Volume, replica: ReplicaId, to: (String, String), footprint: &Footprint) -> Move {
    Move {
        volume: volume.row.volume,
        name: volume.name.clone(),
        replica,
        from: location(volume, replica),
        to,
        bytes: footprint.bytes,
    }
}
