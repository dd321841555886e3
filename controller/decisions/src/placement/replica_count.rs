//! Planning of a change of a volume's replica count. Replicas are only added or only removed; none is moved.
//!
//! A move in progress counts as one replica, and both of its ends are kept or removed together.

use std::collections::BTreeMap;

use stor_catalogue::class::StoredClassSpec;
use stor_catalogue::volume::Volume;
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::{ReplicaEntry, SyncState};

use super::class_change::fits;
use super::{
    Node, PlacementSpec, Rejection, ReplicaConstraints, Step, add_planned_replica, place_additional,
    placement_spec, reserve, single_placement,
};
use crate::verdict::Verdict;

/// The replicas that are neither being removed nor being replaced.
pub fn staying_replicas(volume: &Volume) -> Vec<ReplicaId> {
    let is_active = |id: &ReplicaId| {
        volume
            .row
            .replicas
            .get(id)
            .is_some_and(|member| !member.pending_removal)
    };
    let is_replaced = |id: &ReplicaId| {
        let mut locations = volume.locations.iter();
        locations.any(|(new, location)| location.replaces == Some(*id) && is_active(new))
    };
    let ids = volume.row.replicas.keys().copied();
    ids.filter(|id| is_active(id) && !is_replaced(id)).collect()
}

/// Plans the steps that leave the volume with `count` replicas. `usable` are the replicas that are in sync and
/// reachable.
pub fn plan_replica_count(
    volume: &Volume,
    class: Option<&StoredClassSpec>,
    count: usize,
    usable: &BTreeMap<ReplicaId, Verdict>,
    nodes: &[Node],
) -> Result<Vec<Step>, Rejection> {
    let staying = staying_replicas(volume);
    if staying.len() > count {
        let spec = placement_spec(&volume.spec, volume.class_rules(class));
        let surplus = surplus(volume, &spec, staying, count, usable, nodes);
        // Remove the source of a move first. Otherwise a drain or rebuild could replace it again.
        let removed = surplus
            .into_iter()
            .flat_map(|id| with_replaced(volume, id).into_iter().rev());
        return Ok(removed.map(Step::Remove).collect());
    }
    let (mut planned, mut nodes) = (volume.clone(), nodes.to_vec());
    let mut steps = Vec::new();
    for possible in staying.len()..count {
        let rejection = |decisions| Rejection {
            wanted: count,
            possible,
            decisions,
        };
        let found = place_additional(&planned, class, &ReplicaConstraints::default(), &nodes)
            .map_err(|rejected| rejection(rejected.decisions))?;
        let placement = single_placement(found).ok_or_else(|| rejection(Vec::new()))?;
        reserve(&mut nodes, &placement.node, &placement.pool, volume.row.size);
        add_planned_replica(&mut planned, &placement, None);
        steps.push(Step::Place(placement, None));
    }
    Ok(steps)
}

/// A replica, followed by the replicas that it replaces.
fn with_replaced(volume: &Volume, replica: ReplicaId) -> Vec<ReplicaId> {
    std::iter::successors(Some(replica), |id| volume.locations.get(id)?.replaces)
        .take(volume.locations.len())
        .filter(|id| {
            volume
                .row
                .replicas
                .get(id)
                .is_some_and(|member| !member.pending_removal)
        })
        .collect()
}

/// The drawbacks of keeping a replica, most serious first. The replica with the smallest value is kept first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
#[expect(clippy::struct_excessive_bools, reason = "a sort key")]
struct Drawbacks {
    unusable: bool,
    out_of_sync: bool,
    offline: bool,
    never_in_sync: bool,
    violates_rules: bool,
    verdict: Option<Verdict>,
    /// Its node is cordoned or being evacuated.
    excluded: bool,
    /// The volume is not attached on its node.
    remote: bool,
}

/// Returns the `candidates` that remain after the `count` most useful ones are kept.
fn surplus(
    volume: &Volume,
    spec: &PlacementSpec,
    mut candidates: Vec<ReplicaId>,
    count: usize,
    usable: &BTreeMap<ReplicaId, Verdict>,
    nodes: &[Node],
) -> Vec<ReplicaId> {
    let node_of = |id: ReplicaId| {
        let member = volume.row.replicas.get(&id)?;
        nodes.iter().find(|node| node.name == member.node)
    };
    let drawbacks = |id: ReplicaId, kept: &[&Node]| {
        let ends = with_replaced(volume, id);
        let members = || ends.iter().filter_map(|id| volume.row.replicas.get(id));
        let pool = volume.locations.get(&id).map_or("", |location| &location.pool);
        let node = node_of(id);
        Drawbacks {
            unusable: !ends.iter().any(|id| usable.contains_key(id)),
            out_of_sync: members().all(|member| member.state != SyncState::InSync),
            offline: node.is_none_or(|node| !node.online),
            never_in_sync: members().all(ReplicaEntry::is_new),
            violates_rules: node.is_none_or(|node| !fits(spec, node, pool, kept)),
            verdict: ends.iter().filter_map(|id| usable.get(id).copied()).min(),
            excluded: node.is_none_or(|node| node.excluded.is_some()),
            remote: node.is_none_or(|node| volume.row.owner.as_ref() != Some(&node.name)),
        }
    };
    let mut kept = Vec::new();
    for _ in 0..count {
        let best = candidates.iter().copied().min_by_key(|id| drawbacks(*id, &kept));
        candidates.retain(|id| Some(*id) != best);
        kept.extend(best.and_then(node_of));
    }
    candidates
}
