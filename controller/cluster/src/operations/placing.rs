//! The inputs of a placement, and its decisions filtered for the caller.

use std::collections::BTreeSet;

use stor_api::name;
use stor_api::objects::PlacementVerdict;
use stor_catalogue::{node, pool, tenant};
use stor_decisions::placement::{self, Decision};

use super::{Explanation, OperationError, Result};
use crate::cluster::ReadView;

/// Maximum length of the list of nodes in a request.
const MAX_REQUESTED_NODES: usize = 4096;

/// Validates the nodes to which a request restricts a placement. It does not look them up, so that a tenant
/// cannot probe for the nodes that are hidden from it.
pub(super) fn requested_nodes(nodes: &[String]) -> Result<BTreeSet<String>> {
    if nodes.len() > MAX_REQUESTED_NODES {
        return Err(OperationError::Malformed(Explanation::boxed(
            format!(
                "too many nodes: {}, the maximum is {MAX_REQUESTED_NODES}",
                nodes.len()
            ),
            "",
            "list fewer nodes, or select the pools by tag",
        )));
    }
    for node in nodes {
        name::check(name::Kind::Node, node).map_err(OperationError::invalid)?;
    }
    Ok(nodes.iter().cloned().collect())
}

/// The nodes and pools that a placement chooses from.
pub(super) async fn inventory(view: &mut ReadView) -> Result<Vec<placement::Node>> {
    let nodes = node::nodes(view.rows()).await?;
    let pools = pool::pools(view.rows()).await?;
    let tenants = tenant::all(view.rows()).await?;
    let mut nodes = placement::nodes(&nodes, &pools, &tenants, &view.observations);
    for (at, size, data_bytes) in &view.reserved {
        let pools = nodes
            .iter_mut()
            .filter(|node| node.name == at.node)
            .flat_map(|node| &mut node.pools);
        for pool in pools.filter(|pool| pool.name == at.pool) {
            (pool.provisioned, pool.replicas) = (pool.provisioned.saturating_add(*size), pool.replicas + 1);
            if let placement::Report::Space { free, .. } = &mut pool.report {
                *free = free.saturating_sub(*data_bytes);
            }
        }
    }
    Ok(nodes)
}

/// The placement decisions that the caller may see. Pools that a tenant may not use are hidden from it.
pub(super) fn visible(view: &ReadView, decisions: Vec<Decision>) -> Vec<PlacementVerdict> {
    decisions
        .into_iter()
        .filter(|decision| view.tenant().is_none() || !decision.closed_to_tenant)
        .map(|decision| PlacementVerdict {
            node: decision.node,
            pool: decision.pool,
            chosen: decision.chosen,
            reason: decision.reason,
        })
        .collect()
}

/// Builds the error for a failed placement. Its detail repeats the decisions in one sentence, for clients
/// that show no table.
pub(super) fn no_placement(
    view: &ReadView,
    title: String,
    remedy: &str,
    decisions: Vec<Decision>,
) -> OperationError {
    let no_nodes = decisions.is_empty();
    let decisions = visible(view, decisions);
    let detail = if no_nodes {
        "No node is registered.".to_owned()
    } else {
        let each = decisions
            .iter()
            .map(|decision| format!("{}: {}", decision.node, decision.reason));
        format!("{}.", each.collect::<Vec<_>>().join("; "))
    };
    OperationError::NoPlacement(Explanation::boxed(title, detail, remedy), decisions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_nodes_are_bounded_and_well_formed() {
        let repeated = |count| requested_nodes(&vec!["s1".to_owned(); count]);
        assert_eq!(repeated(MAX_REQUESTED_NODES).unwrap().len(), 1);
        assert!(repeated(MAX_REQUESTED_NODES + 1).is_err());
        assert!(requested_nodes(&["s 1".to_owned()]).is_err());
    }
}
