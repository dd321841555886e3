//! Replica placement: chooses the nodes and pools for the replicas of a volume.
//!
//! [`place`] is a pure function. It takes a spec and the node inventory, and returns a placement or a
//! rejection, both with a decision for every node. It reserves nothing: the command that creates the volume
//! carries the assumptions of the placement, and is rejected if they no longer hold.

mod add_replica;
mod class_change;
mod clone_spread;
pub mod evacuation;
pub mod failed_pools;
mod from_snapshot;
mod inventory;
mod moves;
mod ranking;
pub mod rebalance;
mod replica_count;
mod shared_filesystem;
pub mod slow_replicas;

#[cfg(test)]
mod tests;

pub use add_replica::{ReplicaConstraints, place_additional, reserve, single_placement};
pub use class_change::{Step, add_planned_replica, plan_class_change};
pub use from_snapshot::{InitialReplica, place_by_transfer, place_from_snapshot};
pub use inventory::{MOST_BY_DEFAULT, default_replicas, nodes, outdated_rules, placement_spec};
pub use moves::{finished_moves, redirect_move};
pub use replica_count::{plan_replica_count, staying_replicas};

use std::collections::{BTreeMap, BTreeSet};

use stor_api::size::format as bytes;
use stor_catalogue::volume;

use ranking::{Candidate, choose, reason_not_chosen};

/// No new replica goes to a pool fuller than this, in percent of its capacity.
pub const FULL_PERCENT: u64 = 95;

/// From this fill level, in percent, clones and rebalancing prefer other pools. It is also the threshold of
/// the first health warning.
const HIGH_PERCENT: u64 = 80;

/// Fill levels are compared in steps of this many percent of the capacity. Usage changes all the time, and
/// small differences must not prevent replicas from being spread.
const STEP_PERCENT: u64 = 5;

/// The requirements for a placement.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PlacementSpec {
    /// Size of each replica, in bytes.
    pub size: u64,
    /// Number of replicas.
    pub replicas: usize,
    /// If set, only pools with this name are considered.
    pub pool: Option<String>,
    /// The tenant that owns the volume.
    pub tenant: Option<String>,
    /// If not empty, only these nodes are considered.
    pub nodes: BTreeSet<String>,
    /// Tags that a pool must have. All are required.
    pub tags: Vec<String>,
    /// Anti-affinity: a node property whose value must differ for every replica.
    pub spread: Option<String>,
    /// Affinity: a node property whose value must be the same for all replicas.
    pub together: Option<String>,
    /// Preferred values for the `together` property.
    pub near: BTreeMap<String, String>,
    /// Nodes and pools that already hold the data, and are therefore preferred.
    pub copies: BTreeSet<(String, String)>,
    /// Number of replicas of earlier clones of the same image, by node and pool.
    pub clones: BTreeMap<(String, String), u64>,
    /// Nodes and pools that are chosen last.
    pub avoid: BTreeSet<(String, String)>,
}

/// A node as the planner sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    /// The node name.
    pub name: String,
    /// Whether the node is diskless and therefore has no pools.
    pub diskless: bool,
    /// Whether the node's satellite is connected.
    pub online: bool,
    /// An engine has been unable to reach its data port, or has found it persistently slow. Other nodes are preferred;
    /// it is not excluded, because the fault may be on the engine's side.
    pub unreachable: bool,
    /// If set, the reason why the node is excluded from placement, regardless of its pools.
    pub excluded: Option<String>,
    /// Node properties, for `spread` and `together`.
    pub properties: BTreeMap<String, String>,
    /// The node's pools.
    pub pools: Vec<Pool>,
}

/// A pool on one node as the planner sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pool {
    /// The pool name.
    pub name: String,
    /// Catalogue revision.
    pub revision: u64,
    /// The pool's tags.
    pub tags: Vec<String>,
    /// Tenants that may not use the pool.
    pub closed_to: Vec<String>,
    /// Bytes provisioned to replicas.
    pub provisioned: u64,
    /// Number of replicas in the pool.
    pub replicas: u64,
    /// Maximum ratio of provisioned bytes to capacity, in thousandths.
    pub overprovision_milli: u64,
    /// The largest replica that the pool can hold, if its node has reported a limit.
    pub max_volume: Option<u64>,
    /// Its disk may be failing, so it is chosen last.
    pub is_failing: bool,
    /// It is a thin pool, in which a new replica shares blocks only with data that is already there.
    pub is_thin: bool,
    /// The pool state that its node reports.
    pub report: Report,
}

impl Pool {
    /// Why the pool cannot hold a replica of this size, however empty it is.
    pub fn too_large(&self, size: u64) -> Option<String> {
        let max = self.max_volume.filter(|max| size > *max)?;
        // Also give the limit in bytes: on ext4 it is 4 KiB less than 16 TiB.
        Some(format!(
            "the pool's file system limits a volume to {} ({max} bytes)",
            bytes(max)
        ))
    }
}

/// The state of a pool as reported by its node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Report {
    /// The node has not reported the pool yet.
    None,
    /// The pool is unusable. Holds the error.
    Failed(String),
    /// The pool is usable.
    Space {
        /// Size of the file system, in bytes.
        capacity: u64,
        /// Free space, in bytes.
        free: u64,
    },
}

/// The location chosen for a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location {
    /// The node name.
    pub node: String,
    /// The pool name.
    pub pool: String,
    /// The pool revision that the placement is based on.
    pub pool_revision: u64,
    /// Maximum bytes that may be provisioned in the pool, including this replica.
    pub provision_limit: u64,
}

impl From<Location> for volume::Placement {
    /// Converts a location to the form that a command carries.
    fn from(location: Location) -> Self {
        Self {
            node: location.node,
            pool: location.pool,
            pool_revision: location.pool_revision,
            provision_limit: location.provision_limit,
        }
    }
}

/// The placement decision for a node, or for one of its pools if several were considered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Decision {
    /// The node name.
    pub node: String,
    /// The pool that was considered. Empty if the node has no pool to consider.
    pub pool: String,
    /// Whether the pool was chosen for a replica.
    pub chosen: bool,
    /// The first rule that excluded the pool. Empty if it was chosen.
    pub reason: String,
    /// Whether the pool was excluded because the volume's tenant may not use it.
    pub closed_to_tenant: bool,
}

/// A successful placement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Placement {
    /// One location for each replica, in order of preference.
    pub locations: Vec<Location>,
    /// The decision for every node, sorted by name.
    pub decisions: Vec<Decision>,
}

/// A failed placement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rejection {
    /// Number of replicas requested.
    pub wanted: usize,
    /// Number of replicas that could be placed.
    pub possible: usize,
    /// The decision for every node, sorted by name.
    pub decisions: Vec<Decision>,
}

/// Places the replicas of `spec`.
pub fn place(spec: &PlacementSpec, nodes: &[Node]) -> Result<Placement, Rejection> {
    let mut decisions = Vec::new();
    let mut admitted = Vec::new();
    for node in nodes {
        admit_node(spec, node, &mut admitted, &mut decisions);
    }
    // Prefer pools that already hold the data. Then prefer the emptiest, so that no pool fills up while
    // others have free space, and then the pool with the fewest replicas. Ties are broken by name, so that
    // the result is deterministic.
    admitted
        .sort_by(|a, b| (a.load(), &a.node.name, &a.pool.name).cmp(&(b.load(), &b.node.name, &b.pool.name)));
    let choice = choose(spec, &admitted);
    let enough = choice.len() == spec.replicas;
    for candidate in &admitted {
        let chosen = enough && choice.iter().any(|c| std::ptr::eq(*c, candidate));
        let reason = if chosen {
            String::new()
        } else {
            reason_not_chosen(spec, candidate, &choice, enough)
        };
        decisions.push(Decision {
            node: candidate.node.name.clone(),
            pool: candidate.pool.name.clone(),
            chosen,
            reason,
            closed_to_tenant: false,
        });
    }
    decisions.sort_by(|a, b| (&a.node, &a.pool).cmp(&(&b.node, &b.pool)));
    if !enough {
        return Err(Rejection {
            wanted: spec.replicas,
            possible: choice.len(),
            decisions,
        });
    }
    let locations = choice
        .iter()
        .map(|candidate| Location {
            node: candidate.node.name.clone(),
            pool: candidate.pool.name.clone(),
            pool_revision: candidate.pool.revision,
            provision_limit: candidate.limit,
        })
        .collect();
    Ok(Placement { locations, decisions })
}

fn admit_node<'a>(
    spec: &PlacementSpec,
    node: &'a Node,
    admitted: &mut Vec<Candidate<'a>>,
    decisions: &mut Vec<Decision>,
) {
    let mut reject = |pool: Option<&Pool>, reason: String| {
        decisions.push(Decision {
            node: node.name.clone(),
            pool: pool.map_or_default(|pool| pool.name.clone()),
            closed_to_tenant: pool.is_some_and(|pool| is_closed(spec, pool)),
            chosen: false,
            reason,
        });
    };
    if node.diskless {
        return reject(None, "the node is diskless".into());
    }
    if let Some(exclusion) = &node.excluded {
        return reject(None, exclusion.clone());
    }
    let considered: Vec<&Pool> = node
        .pools
        .iter()
        .filter(|pool| spec.pool.as_ref().is_none_or(|name| *name == pool.name))
        .collect();
    if considered.is_empty() {
        return reject(
            None,
            match &spec.pool {
                Some(name) => format!("the node has no pool {name}"),
                None => "the node has no pool".into(),
            },
        );
    }
    for pool in considered {
        match admit_pool(spec, node, pool) {
            Ok((limit, percent)) => admitted.push(Candidate {
                node,
                pool,
                has_data: spec.copies.contains(&(node.name.clone(), pool.name.clone())),
                avoided: spec.avoid.contains(&(node.name.clone(), pool.name.clone())),
                limit,
                fill: percent / STEP_PERCENT,
            }),
            Err(reason) => reject(Some(pool), reason),
        }
    }
}

/// Maximum bytes that may be provisioned in a pool of `capacity` bytes.
pub fn provision_limit(capacity: u64, overprovision_milli: u64) -> u64 {
    let limit = u128::from(capacity) * u128::from(overprovision_milli) / 1000;
    u64::try_from(limit).unwrap_or(u64::MAX)
}

/// Whether the volume's tenant may not use the pool.
fn is_closed(spec: &PlacementSpec, pool: &Pool) -> bool {
    spec.tenant
        .as_ref()
        .is_some_and(|tenant| pool.closed_to.contains(tenant))
}

/// Checks the rules for one pool, in the order in which violations are reported. Returns the pool's
/// provisioning limit and its fill level in percent.
fn admit_pool(spec: &PlacementSpec, node: &Node, pool: &Pool) -> Result<(u64, u64), String> {
    if is_closed(spec, pool) {
        return Err("the volume's tenant may not use the pool".into());
    }
    // Excluding the node as a whole would reveal it to a tenant that may use none of its pools.
    if !spec.nodes.is_empty() && !spec.nodes.contains(&node.name) {
        return Err("the node is not one of the requested nodes".into());
    }
    if let Some(tag) = spec.tags.iter().find(|tag| !pool.tags.contains(tag)) {
        return Err(format!("the pool does not have the tag {tag}"));
    }
    for key in [&spec.spread, &spec.together].into_iter().flatten() {
        if node.properties.get(key).is_none_or(String::is_empty) {
            return Err(format!("the node has no property {key}"));
        }
    }
    if let Some(reason) = pool.too_large(spec.size) {
        return Err(reason);
    }
    if !node.online {
        return Err("the node is not connected".into());
    }
    let (capacity, free) = match &pool.report {
        Report::None => return Err("the node has not reported the pool yet".into()),
        Report::Failed(error) => return Err(format!("the pool is unusable: {error}")),
        Report::Space { capacity, free } => (*capacity, *free),
    };
    let used = u128::from(capacity.saturating_sub(free)) * 100;
    let percent = used.checked_div(u128::from(capacity)).unwrap_or(100);
    let percent = u64::try_from(percent).unwrap_or(100);
    if percent >= FULL_PERCENT {
        return Err(format!(
            "the pool is {percent} % full (placement stops at {FULL_PERCENT} %)"
        ));
    }
    let limit = provision_limit(capacity, pool.overprovision_milli);
    if pool.provisioned.saturating_add(spec.size) > limit {
        return Err(format!(
            "{} are already provisioned and another {} would exceed the overprovisioning limit of {}",
            bytes(pool.provisioned),
            bytes(spec.size),
            bytes(limit)
        ));
    }
    Ok((limit, percent))
}
