//! The health checks for nodes and controllers that run, but are refused or cannot connect to the leader.

use stor_api::objects::{Check, ControllerRole, Severity};
use stor_pki::Role;

use super::check::check;
use super::inputs::StatusInputs;
use crate::observed::Observations;

/// Replaces the checks that take a refused peer for an absent one.
pub(super) fn explain(checks: &mut [Check], observed: &Observations) {
    for (who, refusal) in &*observed.refusals {
        let (object, code) = match who.role {
            // That has its own check.
            Role::Node if observed.refused.contains_key(&who.name) => continue,
            Role::Node => (format!("node/{}", who.name), "NODE_REFUSED"),
            Role::Controller => (format!("controller/{}", who.name), "CONTROLLER_REFUSED"),
        };
        if let Some(absent) = checks.iter_mut().find(|check| check.objects == [object.as_str()]) {
            let message = format!("{who} is refused: {}", refusal.reason);
            *absent = check(code, Severity::Warning, message, object, &refusal.remedy);
        }
    }
}

/// Returns one check for each node that reaches the leader only through a follower.
pub(super) fn relayed(inputs: &StatusInputs<'_>) -> Vec<Check> {
    let mut controllers = inputs.controllers.iter();
    let Some(leader) = controllers.find(|one| one.role == ControllerRole::Leader) else {
        return Vec::new();
    };
    let address = leader.peer_address.trim_start_matches("https://");
    let is_relayed = |node: &&String| {
        inputs.observed.online(node) && inputs.observed.last(node).is_some_and(|report| report.is_relayed)
    };
    let explain = |node| {
        check(
            "NODE_RELAYED",
            Severity::Warning,
            format!(
                "node {node} cannot connect to the leader {}, and reaches it through another controller",
                leader.name
            ),
            format!("node/{node}"),
            &format!("check the firewall and the routes from that node to {address}"),
        )
    };
    let names = inputs.nodes.iter().map(|node| &node.name);
    names.filter(is_relayed).map(explain).collect()
}
