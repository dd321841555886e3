//! The inputs of the placement, built from catalogue rows and node reports.

use std::collections::{BTreeMap, BTreeSet};

use stor_catalogue::class::StoredClassSpec;
use stor_catalogue::node::{self, EvacuationMode, NodeKind};
use stor_catalogue::pool;
use stor_catalogue::tenant::Tenant;
use stor_catalogue::volume::{StoredVolumeSpec, Volume};

use super::shared_filesystem::with_shared_totals;
use super::{Node, PlacementSpec, Pool, Report};
use crate::observed::Observations;

/// The number of replicas of a new volume or class that asks for none: three if the rules of `spec` can place them,
/// and otherwise two. With three, flushed data survives a dead disk during the reboot of another node.
pub fn default_replicas(spec: &PlacementSpec, nodes: &[Node]) -> u8 {
    let three = PlacementSpec {
        replicas: MOST_BY_DEFAULT.into(),
        ..spec.clone()
    };
    if super::place(&three, nodes).is_ok() {
        MOST_BY_DEFAULT
    } else {
        FEWEST_BY_DEFAULT
    }
}

/// A copy of a volume with this many replicas gets the default too. Otherwise nothing could be restored in a cluster of three
/// nodes while one is down, or at a second site with two.
pub const MOST_BY_DEFAULT: u8 = 3;
const FEWEST_BY_DEFAULT: u8 = 2;

/// The nodes that are available for placement. Tenant nodes are left out, because they never hold replicas.
pub fn nodes(
    nodes: &[node::Node],
    pools: &[pool::Pool],
    tenants: &[Tenant],
    observed: &Observations,
) -> Vec<Node> {
    let pools = with_shared_totals(pools.to_vec(), observed);
    let mut pools_on: BTreeMap<&str, Vec<Pool>> = BTreeMap::new();
    for row in &pools {
        pools_on
            .entry(&row.spec.node)
            .or_default()
            .push(pool(row, tenants, observed));
    }
    let one = |node: &node::Node| Node {
        name: node.name.clone(),
        diskless: node.kind == NodeKind::Diskless,
        online: observed.online(&node.name),
        unreachable: observed.overdue.unreachable.contains(&node.name),
        excluded: match node.evacuation {
            Some(EvacuationMode::Drain) => Some("the node is being drained"),
            Some(EvacuationMode::Lost) => Some("the node was declared lost"),
            None => node.cordoned.then_some("the node is cordoned"),
        }
        .map(str::to_owned),
        properties: node.properties.clone(),
        pools: pools_on.remove(node.name.as_str()).unwrap_or_default(),
    };
    nodes
        .iter()
        .filter(|node| node.tenant.is_none())
        .map(one)
        .collect()
}

fn pool(row: &pool::Pool, tenants: &[Tenant], observed: &Observations) -> Pool {
    let closed =
        |tenant: &&Tenant| !tenant.spec.pools.is_empty() && !tenant.spec.pools.contains(&row.spec.name);
    let node_report = observed.node(&row.spec.node);
    let report = node_report.and_then(|node_report| node_report.pool(row));
    // The limit still holds while the node is offline.
    let last = observed
        .last(&row.spec.node)
        .and_then(|node_report| node_report.pool(row));
    Pool {
        name: row.spec.name.clone(),
        revision: row.revision,
        tags: row.spec.tags.clone(),
        closed_to: tenants
            .iter()
            .filter(closed)
            .map(|tenant| tenant.spec.name.clone())
            .collect(),
        provisioned: row.provisioned,
        replicas: row.replicas,
        overprovision_milli: row.spec.overprovision_milli,
        max_volume: last.map(|report| report.max_volume_bytes).filter(|max| *max > 0),
        is_failing: crate::verdict::is_failing(row),
        is_thin: row.spec.kind == pool::PoolKind::LvmThin,
        report: match report {
            None => Report::None,
            Some(report) if !report.error.is_empty() => Report::Failed(report.error.clone()),
            Some(report) => Report::Space {
                capacity: report.capacity_bytes,
                free: report.free_bytes,
            },
        },
    }
}

/// Builds the placement spec of a volume. Its class supplies the settings that the volume leaves unset.
pub fn placement_spec(spec: &StoredVolumeSpec, class: Option<&StoredClassSpec>) -> PlacementSpec {
    let replicas = spec
        .replicas
        .or(class.map(|class| class.replicas))
        .unwrap_or(FEWEST_BY_DEFAULT);
    let from_class = |own: &Option<String>, of: fn(&StoredClassSpec) -> &Option<String>| {
        own.clone().or_else(|| class.and_then(|class| of(class).clone()))
    };
    PlacementSpec {
        size: spec.size,
        replicas: usize::from(replicas),
        pool: from_class(&spec.pool, |class| &class.pool),
        tenant: spec.tenant.clone(),
        tags: if spec.tags.is_empty() {
            class.map_or_default(|class| class.tags.clone())
        } else {
            spec.tags.clone()
        },
        spread: from_class(&spec.anti_affinity, |class| &class.anti_affinity),
        together: from_class(&spec.affinity, |class| &class.affinity),
        nodes: BTreeSet::new(),
        near: BTreeMap::new(),
        copies: BTreeSet::new(),
        clones: BTreeMap::new(),
        avoid: BTreeSet::new(),
    }
}

/// The names of the placement rules in which a volume differs from `wanted`. `current` has the settings that its class
/// has now. A rule that the volume sets itself is never outdated.
pub fn outdated_rules(volume: &Volume, current: &StoredClassSpec, wanted: &StoredClassSpec) -> Vec<String> {
    let has = placement_spec(&volume.spec, volume.class_rules(Some(current)));
    let wanted = placement_spec(&volume.spec, Some(wanted));
    let rules = [
        ("replicas", has.replicas != wanted.replicas),
        ("pool", has.pool != wanted.pool),
        ("tags", has.tags != wanted.tags),
        ("spread", has.spread != wanted.spread),
        ("together", has.together != wanted.together),
    ];
    let differing = rules
        .into_iter()
        .filter(|(_, differs)| *differs && !volume.deletion_deferred);
    differing.map(|(name, _)| name.to_owned()).collect()
}
