//! Planning of a class change. Replicas that satisfy the new rules stay, the others are replaced, and surplus
//! replicas are removed.

use std::collections::BTreeMap;

use stor_catalogue::class::StoredClassSpec;
use stor_catalogue::replica::{ReplicaLocation, ReplicaPhase};
use stor_catalogue::volume::{Placement, Volume};
use stor_replication::ids::{Milestone, ReplicaId};
use stor_replication::volume_row::{EjectReason, ReplicaEntry, SyncState};

use super::place_additional;
use super::{Node, PlacementSpec, Rejection, ReplicaConstraints, inventory, reserve, single_placement};
use crate::verdict::Verdict;

/// One step of a change of a volume's class or replica count.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Add a replica, optionally as the replacement for an existing one.
    Place(Placement, Option<ReplicaId>),
    /// Remove a surplus replica.
    Remove(ReplicaId),
}

/// Plans the steps that make the volume's replicas satisfy its spec and its class.
pub fn plan_class_change(
    volume: &Volume,
    class: &StoredClassSpec,
    usable: &BTreeMap<ReplicaId, Verdict>,
    nodes: &[Node],
) -> Result<Vec<Step>, Rejection> {
    let spec = inventory::placement_spec(&volume.spec, Some(class));
    let is_leaving = |id: &ReplicaId, member: &ReplicaEntry| {
        let mut locations = volume.locations.values();
        member.pending_removal || locations.any(|location| location.replaces == Some(*id))
    };
    let replicas = volume.row.replicas.iter();
    let mut replicas: Vec<_> = replicas.filter(|(id, member)| !is_leaving(id, member)).collect();
    // Prefer to keep the best usable replicas, then other in-sync ones, and among them those on available nodes.
    let is_available = |member: &ReplicaEntry| {
        let node = nodes.iter().find(|node| node.name == member.node);
        node.is_some_and(|node| node.online && node.excluded.is_none())
    };
    replicas.sort_by_key(|(id, member)| {
        (
            !usable.contains_key(*id),
            usable.get(*id).copied(),
            member.state != SyncState::InSync,
            !is_available(member),
        )
    });
    let (mut kept, mut others) = (Vec::new(), Vec::new());
    for (id, member) in replicas {
        let node = nodes.iter().find(|node| node.name == member.node);
        let pool = volume
            .locations
            .get(id)
            .map_or("", |location| location.pool.as_str());
        match node.filter(|node| kept.len() < spec.replicas && fits(&spec, node, pool, &kept)) {
            Some(node) => kept.push(node),
            None => others.push(*id),
        }
    }
    let missing = spec.replicas - kept.len();

    let (mut planned, mut nodes) = (volume.clone(), nodes.to_vec());
    for id in &others {
        if let Some(member) = planned.row.replicas.get_mut(id) {
            member.pending_removal = true;
        }
    }
    let mut steps = Vec::new();
    let mut others = others.into_iter();
    for _ in 0..missing {
        let old = others.next();
        let placement = place_replica(&planned, class, old, &nodes)?;
        reserve(&mut nodes, &placement.node, &placement.pool, volume.row.size);
        add_planned_replica(&mut planned, &placement, old);
        steps.push(Step::Place(placement, old));
    }
    steps.extend(others.map(Step::Remove));
    Ok(steps)
}

/// Whether a replica in `pool` on `node` satisfies the rules, together with the replicas on the `kept` nodes.
pub(super) fn fits(spec: &PlacementSpec, node: &Node, pool: &str, kept: &[&Node]) -> bool {
    let carries = |one: &super::Pool| {
        one.name == pool
            && spec.pool.as_ref().is_none_or(|wanted| *wanted == one.name)
            && spec.tags.iter().all(|tag| one.tags.contains(tag))
    };
    let agrees = |key: &Option<String>, same: bool| {
        let Some(key) = key else { return true };
        let value = node.properties.get(key).filter(|value| !value.is_empty());
        let mut others = kept.iter().map(|other| other.properties.get(key));
        value.is_some() && others.all(|other| (other == value) == same)
    };
    node.pools.iter().any(carries) && agrees(&spec.spread, false) && agrees(&spec.together, true)
}

/// Places one replica. Another pool of the replaced replica's node is preferred, because every other node may
/// be full or already hold a replica.
fn place_replica(
    volume: &Volume,
    class: &StoredClassSpec,
    old: Option<ReplicaId>,
    nodes: &[Node],
) -> Result<Placement, Rejection> {
    let held = old.and_then(|old| Some((volume.row.replicas.get(&old)?, volume.locations.get(&old)?)));
    let same_node = held.and_then(|(member, location)| {
        let node = nodes.iter().find(|node| node.name == member.node)?;
        let allowed = |pool: &&super::Pool| {
            pool.name != location.pool && class.pool.as_ref().is_none_or(|wanted| *wanted == pool.name)
        };
        node.pools.iter().filter(allowed).find_map(|pool| {
            let constraints = ReplicaConstraints {
                node: Some(node.name.clone()),
                pool: Some(pool.name.clone()),
                replaces: old,
            };
            single_placement(place_additional(volume, Some(class), &constraints, nodes).ok()?)
        })
    });
    if let Some(same_node) = same_node {
        return Ok(same_node);
    }
    let constraints = ReplicaConstraints {
        replaces: old,
        ..ReplicaConstraints::default()
    };
    let found = place_additional(volume, Some(class), &constraints, nodes)?;
    let decisions = found.decisions.clone();
    single_placement(found).ok_or(Rejection {
        wanted: 1,
        possible: 0,
        decisions,
    })
}

/// Adds a planned replica to `volume`, so that the next placement takes it into account.
pub fn add_planned_replica(volume: &mut Volume, placement: &Placement, replaces: Option<ReplicaId>) {
    let last = volume.row.replicas.keys().next_back();
    let id = ReplicaId(last.map_or(0, |last| last.0.saturating_add(1)));
    let member = ReplicaEntry {
        node: placement.node.clone(),
        joined: None,
        state: SyncState::Stale {
            since: None,
            reason: EjectReason::New,
        },
        pending_removal: false,
        milestone: Milestone(0),
    };
    let location = ReplicaLocation {
        pool: placement.pool.clone(),
        phase: ReplicaPhase::Creating,
        replaces,
    };
    volume.row.replicas.insert(id, member);
    volume.locations.insert(id, location);
}
