//! The health check for nodes that more than one machine claims to be.

use stor_api::objects::{Check, Severity};

use super::check::check;
use super::inputs::StatusInputs;
use crate::observed::duplicates::{Conflict, Machine};

/// Returns one check for each node with duplicates.
pub(super) fn checks(facts: &StatusInputs<'_>) -> Vec<Check> {
    let conflicts = facts.observed.conflicts().iter();
    conflicts.map(|conflict| describe(conflict, facts)).collect()
}

fn describe(conflict: &Conflict, facts: &StatusInputs<'_>) -> Check {
    let node = &conflict.node;
    let row = facts.node_rows.iter().find(|row| row.name == *node);
    let recorded = || Machine {
        data_address: row.and_then(|row| row.data_address.clone()),
        boot_id: row.and_then(|row| row.boot_id.clone()).unwrap_or_default(),
        ..Machine::default()
    };
    let second_cluster = match row.and_then(|row| row.tenant.as_ref()) {
        Some(_) => {
            "if it is in another Kubernetes cluster, install the driver there with a tenant of its own; "
        }
        None => "",
    };
    let admitted = conflict.admitted.clone().unwrap_or_else(recorded);
    let rejected: Vec<String> = conflict.rejected.iter().map(ToString::to_string).collect();
    check(
        "NODE_DUPLICATE",
        Severity::Warning,
        format!(
            "more than one machine runs as node {node}: {admitted} is admitted; rejected: {}",
            rejected.join(", ")
        ),
        format!("node/{node}"),
        &format!(
            "stop stor-satellite on the rejected machine; {second_cluster}to make the rejected machine the node \
             instead, shut down the other machine and restart the rejected satellite with a new join token: \
             storctl node token {node}"
        ),
    )
}
