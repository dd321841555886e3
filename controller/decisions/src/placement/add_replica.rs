//! Placement of an additional replica. The rules for a new volume apply, plus the constraints that follow
//! from the existing replicas.

use stor_catalogue::class::StoredClassSpec;
use stor_catalogue::volume::{self, Volume};
use stor_replication::ids::ReplicaId;

use super::{Node, Placement, PlacementSpec, Rejection, place};

/// Constraints for a new replica, in addition to the volume's own rules.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReplicaConstraints {
    /// The node to use.
    pub node: Option<String>,
    /// The pool to use. Overrides the volume's own pool.
    pub pool: Option<String>,
    /// The replica that the new one replaces.
    pub replaces: Option<ReplicaId>,
}

/// Places one more replica of `volume`.
pub fn place_additional(
    volume: &Volume,
    class: Option<&StoredClassSpec>,
    constraints: &ReplicaConstraints,
    nodes: &[Node],
) -> Result<Placement, Rejection> {
    let mut spec = super::inventory::placement_spec(&volume.spec, volume.class_rules(class));
    spec.replicas = 1;
    spec.size = volume.row.size.max(volume.grow_to.unwrap_or(0));
    if constraints.pool.is_some() {
        spec.pool.clone_from(&constraints.pool);
    }
    let exclude = |node: &Node| Node {
        excluded: node
            .excluded
            .clone()
            .or_else(|| node_mismatch(node, constraints))
            .or_else(|| replica_conflict(node, volume, constraints, &spec))
            .or_else(|| affinity_conflict(node, volume, constraints, &spec, nodes)),
        ..node.clone()
    };
    let candidates: Vec<Node> = nodes.iter().map(exclude).collect();
    // Affinity and anti-affinity with the existing replicas were checked above. They add no constraint for a
    // single replica.
    place(&spec, &candidates)
}

fn node_mismatch(node: &Node, constraints: &ReplicaConstraints) -> Option<String> {
    let wanted = constraints.node.as_ref().filter(|wanted| **wanted != node.name)?;
    Some(format!("node {wanted} was requested"))
}

/// Excludes a node that already holds a replica, unless that replica moves to another pool of the node.
fn replica_conflict(
    node: &Node,
    volume: &Volume,
    constraints: &ReplicaConstraints,
    spec: &PlacementSpec,
) -> Option<String> {
    let of_node = |id: &ReplicaId| {
        let member = volume.row.replicas.get(id);
        member.is_some_and(|member| member.node == node.name)
    };
    let held = volume.locations.iter().filter(|(id, _)| of_node(id));
    let moves = |id: ReplicaId, pool: &str| {
        constraints.replaces == Some(id) && spec.pool.as_deref().is_some_and(|wanted| wanted != pool)
    };
    let stays = held
        .into_iter()
        .find(|(id, location)| !moves(**id, &location.pool));
    stays.map(|(_, location)| format!("it holds a replica of the volume in pool {}", location.pool))
}

/// Excludes a node that violates `spread` or `together` with respect to the remaining replicas.
fn affinity_conflict(
    node: &Node,
    volume: &Volume,
    constraints: &ReplicaConstraints,
    spec: &PlacementSpec,
    nodes: &[Node],
) -> Option<String> {
    let remaining = volume
        .row
        .replicas
        .iter()
        .filter(|(id, member)| Some(**id) != constraints.replaces && !member.pending_removal);
    let holders: Vec<&Node> = remaining
        .filter_map(|(_, member)| nodes.iter().find(|node| node.name == member.node))
        .collect();
    let value = |node: &Node, key: &String| node.properties.get(key).cloned().unwrap_or_default();
    if let Some(key) = &spec.spread
        && let Some(holder) = holders
            .iter()
            .find(|holder| value(holder, key) == value(node, key))
    {
        return Some(format!(
            "{key}={} is already used by node {}",
            value(node, key),
            holder.name
        ));
    }
    if let Some(key) = &spec.together
        && let Some(holder) = holders
            .iter()
            .find(|holder| value(holder, key) != value(node, key))
    {
        return Some(format!("all replicas must be in {key}={}", value(holder, key)));
    }
    None
}

/// Converts the placement of a single replica to the form that a command carries.
pub fn single_placement(placement: Placement) -> Option<volume::Placement> {
    placement
        .locations
        .into_iter()
        .next()
        .map(volume::Placement::from)
}

/// Accounts for a planned replica in `nodes`, so that later placements see less available capacity.
pub fn reserve(nodes: &mut [Node], node: &str, pool: &str, size: u64) {
    let pools = nodes
        .iter_mut()
        .filter(|one| one.name == node)
        .flat_map(|one| &mut one.pools);
    for pool in pools.filter(|one| one.name == pool) {
        pool.provisioned = pool.provisioned.saturating_add(size);
        pool.replicas += 1;
    }
}
