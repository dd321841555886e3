//! The health check for nodes that more than one machine claims to be.

use stor_api::objects::{Check, Severity};

use super::health::{Facts, check};
use crate::observed::duplicates::{Conflict, Machine};

/// One check for each such node.
pub(super) fn checks(facts: &Facts<'_>) -> Vec<Check> {
    let conflicts = facts.seen.conflicts().iter();
    conflicts.map(|conflict| describe(conflict, facts)).collect()
}

fn describe(conflict: &Conflict, facts: &Facts<'_>) -> Check {
    let node = &conflict.node;
    let recorded = || {
        let row = facts.node_rows.iter().find(|row| row.name == *node);
        Machine {
            data_address: row.and_then(|row| row.data_address.clone()),
            boot_id: row.and_then(|row| row.boot_id.clone()).unwrap_or_default(),
            ..Machine::default()
        }
    };
    let admitted = conflict.admitted.clone().unwrap_or_else(recorded);
    let refused: Vec<String> = conflict.refused.iter().map(ToString::to_string).collect();
    check(
        "NODE_DUPLICATE",
        Severity::Warning,
        format!(
            "more than one machine runs as node {node}: {admitted} is the node; refused: {}",
            refused.join(", ")
        ),
        format!("node/{node}"),
        &format!(
            "stop stor-satellite on the refused machine; to make that one the node instead, shut the other one down \
             and restart the refused satellite with a new join token: storctl node token {node}"
        ),
    )
}
