//! Rebalance planning: the replica moves that even out the load of the pools.
//!
//! A pool's load is the weight of its replicas divided by its capacity. The image of clones counts once. The planner repeatedly moves a
//! replica from a more loaded pool to a less loaded one, as far as the volume's own rules allow. A move must
//! lower the higher of the two loads by half the replica's weight. Planning therefore terminates, and the
//! resulting cluster has an empty plan even if the weights drift a little.

mod loads;
pub mod locality;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use stor_catalogue::class::StoredClassSpec;
use stor_catalogue::volume::{Placement, Volume};
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::volume_row::{MAX_REPLICAS, SyncState};

use super::{Node, ReplicaConstraints, place_additional, placement_spec, reserve, single_placement};
use crate::observed::Observations;
use loads::{Footprint, Load, footprints, loads};

/// A replica that moves to another pool.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    /// The volume id.
    pub volume: VolumeId,
    /// The volume name.
    pub name: String,
    /// The volume's claim.
    pub claim: Option<String>,
    /// The replica that is replaced.
    pub replica: ReplicaId,
    /// The node and pool of the old replica.
    pub from: (String, String),
    /// The node and pool of the new replica.
    pub to: (String, String),
    /// Bytes to copy, including snapshots.
    pub bytes: u64,
}

/// The remaining moves of a rebalance.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    /// Moves that have started, for whatever reason, and whose target is connected.
    pub moving: Vec<Move>,
    /// Moves to start, in order. A later move of a volume assumes that its earlier moves are complete.
    pub planned: Vec<(Move, Placement)>,
}

/// Plans at most `limit` moves.
pub fn plan(
    volumes: &[Volume],
    classes: &BTreeMap<String, StoredClassSpec>,
    nodes: Vec<Node>,
    observed: &Observations,
    limit: usize,
) -> Plan {
    let mut planner = Planner::new(volumes, classes, nodes, observed);
    let mut plan = Plan {
        moving: planner.count_replicas(observed),
        planned: Vec::new(),
    };
    while plan.planned.len() < limit
        && let Some(next) = planner.next_move()
    {
        plan.planned.push(next);
    }
    plan
}

/// A model of the cluster with all moves planned so far applied.
struct Planner<'a> {
    volumes: Vec<Volume>,
    /// One footprint for each entry of `volumes`.
    footprints: Vec<Footprint>,
    classes: &'a BTreeMap<String, StoredClassSpec>,
    nodes: Vec<Node>,
    loads: Vec<Load>,
    /// Moves that the placement rules rejected, as volume index, replica id and target index.
    forbidden: BTreeSet<(usize, ReplicaId, usize)>,
}

impl<'a> Planner<'a> {
    fn new(
        volumes: &[Volume],
        classes: &'a BTreeMap<String, StoredClassSpec>,
        nodes: Vec<Node>,
        observed: &Observations,
    ) -> Self {
        Self {
            footprints: footprints(volumes, observed),
            loads: loads(&nodes, observed),
            volumes: volumes.to_vec(),
            classes,
            nodes,
            forbidden: BTreeSet::new(),
        }
    }

    /// Adds every replica to the load of its pool, and returns the moves in progress. These count as
    /// complete.
    fn count_replicas(&mut self, observed: &Observations) -> Vec<Move> {
        let index = |(index, load): (usize, &Load)| (load.location.clone(), index);
        let pools: BTreeMap<_, _> = self.loads.iter().enumerate().map(index).collect();
        let mut moving = Vec::new();
        for (index, (volume, footprint)) in self.volumes.iter().zip(&self.footprints).enumerate() {
            let movable = is_movable(volume, observed);
            for (replica, member) in &volume.row.replicas {
                let old = volume
                    .locations
                    .get(replica)
                    .and_then(|replica_location| replica_location.replaces);
                let in_progress = old.filter(|_| observed.online(&member.node));
                moving.extend(
                    in_progress.map(|old| describe(volume, old, location(volume, *replica), footprint)),
                );
                let replaced = volume
                    .locations
                    .values()
                    .any(|replica_location| replica_location.replaces == Some(*replica));
                let load = pools.get(&location(volume, *replica));
                let Some(load) = load.and_then(|load| self.loads.get_mut(*load)) else {
                    continue;
                };
                if replaced || member.pending_removal {
                    load.used = load.used.saturating_sub(footprint.bytes);
                    continue;
                }
                load.add(footprint);
                // Data locality would move this replica back.
                let is_local = volume.locality && volume.row.owner.as_ref() == Some(&member.node);
                load.movable
                    .extend((movable && !is_local).then_some((index, *replica)));
                if old.is_some() && member.state != SyncState::InSync {
                    load.used += footprint.bytes;
                }
            }
        }
        for load in &mut self.loads {
            load.deduct_shared();
            // Heavy replicas first, so that fewer moves are needed.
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
            for (to, target) in order.iter().filter(|(_, target)| source.may_move_to(target)) {
                for (volume, replica) in &source.movable {
                    let key = (*volume, *replica, *to);
                    if !source.is_improved_by_move(target, self.footprints.get(*volume)?)
                        || self.forbidden.contains(&key)
                    {
                        continue;
                    }
                    if let Ok(placement) = self.allowed(self.volumes.get(*volume)?, *replica, target) {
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

    /// The placement in the target, or the rule of the volume, its class or its tenant that forbids it.
    fn allowed(&self, volume: &Volume, replica: ReplicaId, target: &Load) -> Result<Placement, String> {
        let (node, pool) = &target.location;
        let class = volume
            .spec
            .class
            .as_ref()
            .and_then(|class| self.classes.get(class));
        if let Some(own) = placement_spec(&volume.spec, volume.class_rules(class)).pool
            && own != *pool
        {
            return Err(format!("the volume requires pool {own}"));
        }
        let mut pools = self
            .nodes
            .iter()
            .filter(|one| one.name == *node)
            .flat_map(|one| &one.pools);
        if pools.any(|one| one.name == *pool && one.is_failing) {
            return Err("its disk may be failing".to_owned());
        }
        let constraints = ReplicaConstraints {
            node: Some(node.clone()),
            pool: Some(pool.clone()),
            replaces: Some(replica),
        };
        let holds = |name: &String| volume.row.replicas.values().any(|member| member.node == *name);
        let involved = self
            .nodes
            .iter()
            .filter(|one| one.name == *node || holds(&one.name));
        let involved: Vec<_> = involved.cloned().collect();
        match place_additional(volume, class, &constraints, &involved) {
            Ok(placement) => single_placement(placement).ok_or_else(String::new),
            Err(rejection) => {
                let of_target = rejection.decisions.into_iter().filter(|one| one.node == *node);
                Err(of_target.map(|one| one.reason).collect())
            }
        }
    }

    fn apply(&mut self, index: usize, replica: ReplicaId, from: usize, to: usize) -> Option<Move> {
        let (volume, footprint) = (self.volumes.get_mut(index)?, self.footprints.get(index)?);
        let [source, target] = self.loads.get_disjoint_mut([from, to]).ok()?;
        let described = describe(volume, replica, target.location.clone(), footprint);
        source.movable.retain(|one| *one != (index, replica));
        source.record_move(target, footprint);
        let (node, pool) = &target.location;
        reserve(&mut self.nodes, node, pool, volume.row.size);
        volume.row.replicas.get_mut(&replica)?.node.clone_from(node);
        volume.locations.get_mut(&replica)?.pool.clone_from(pool);
        self.forbidden.retain(|(volume, ..)| *volume != index);
        Some(described)
    }
}

/// A volume is moved only if it has full redundancy and no other change is in progress.
fn is_movable(volume: &Volume, observed: &Observations) -> bool {
    let healthy = volume.row.replicas.iter().all(|(id, member)| {
        let report = observed.replica(&member.node, volume.row.volume, *id);
        member.state == SyncState::InSync
            && !member.pending_removal
            && report.is_some_and(|report| report.state() == ReplicaState::Ready)
    });
    healthy
        && volume.is_steady()
        && volume.grow_to.is_none()
        && volume.describe_mismatches().is_none()
        && volume.row.replicas.len() < MAX_REPLICAS
        && volume
            .locations
            .values()
            .all(|replica_location| replica_location.replaces.is_none())
}

fn location(volume: &Volume, replica: ReplicaId) -> (String, String) {
    let found = volume
        .row
        .replicas
        .get(&replica)
        .zip(volume.locations.get(&replica));
    found.map_or_else(Default::default, |(member, replica_location)| {
        (member.node.clone(), replica_location.pool.clone())
    })
}

fn describe(volume: &Volume, replica: ReplicaId, to: (String, String), footprint: &Footprint) -> Move {
    Move {
        volume: volume.row.volume,
        name: volume.name.clone(),
        claim: volume.claim(),
        replica,
        from: location(volume, replica),
        to,
        bytes: footprint.bytes,
    }
}
