//! The API object and the health checks of a target.

use stor_api::objects::{Check, Severity, Target, TargetState};
use stor_catalogue::target::TargetPhase;

use super::check::check;
use crate::target::{Condition, Facts};

const MAX_STANDBY_NODES: usize = 16;

/// Builds the API object, which has no secrets.
pub fn target(facts: &Facts<'_>) -> Target {
    let (row, spec) = (facts.target, &facts.target.spec);
    let mut target = Target {
        name: spec.name.clone(),
        volume: facts.volume.name.clone(),
        claim: facts.volume.claim(),
        protocol: spec.protocol,
        address: spec.address(),
        port: spec.protocol.port(),
        qualified_name: spec.qualified_name(),
        initiators: spec.initiators.keys().cloned().collect(),
        authentication: spec.authenticates(),
        nodes: spec.nodes.clone(),
        gateway: facts.gateway().map(str::to_owned),
        standby: facts
            .standby()
            .take(MAX_STANDBY_NODES)
            .map(|node| node.name.clone())
            .collect(),
        sector_size: facts.volume.format.sector_bytes(),
        created: row.created.to_string(),
        revision: row.revision,
        ..Target::default()
    };
    let (condition, reason) = facts.condition();
    let is_unlisted = facts
        .nodes
        .iter()
        .any(|node| facts.gateway() == Some(&node.name) && !facts.admits(node));
    target.state = match (row.phase, condition) {
        (TargetPhase::Creating, _) => TargetState::Creating,
        (TargetPhase::Deleting, _) => TargetState::Deleting,
        (_, Condition::Serving) if is_unlisted && !target.standby.is_empty() => TargetState::Moving,
        (_, Condition::Serving) => TargetState::Serving,
        (_, Condition::Starting) => TargetState::Starting,
        // A new leader presumes the node to be online.
        (_, Condition::Offline) if facts.gateway().is_some_and(|node| facts.observed.online(node)) => {
            TargetState::Starting
        }
        (_, Condition::Leaving | Condition::Absent) if facts.outage().is_none() => TargetState::Moving,
        _ => TargetState::Unavailable,
    };
    target.reason = match target.state {
        TargetState::Serving if target.standby.is_empty() && !facts.observed.awaits_nodes() => {
            facts.obstacles()
        }
        TargetState::Unavailable if condition != Condition::Absent => match facts.outage() {
            Some(outage) => format!("{reason}; no failover is possible: {outage}"),
            None => reason,
        },
        TargetState::Deleting if condition == Condition::Absent => String::new(),
        _ => reason,
    };
    target
}

pub(super) fn health(target: &Target) -> Option<Check> {
    let Target { name, reason, .. } = target;
    let (code, severity, problem) = match target.state {
        TargetState::Unavailable => ("TARGET_UNAVAILABLE", Severity::Error, "is unavailable"),
        TargetState::Starting => ("TARGET_STARTING", Severity::Warning, "is starting"),
        // A list of one node asks for no failover.
        TargetState::Serving if !reason.is_empty() && target.nodes.len() != 1 => {
            ("TARGET_NO_STANDBY", Severity::Warning, "cannot fail over")
        }
        _ => return None,
    };
    let remedy =
        format!("if this lasts, fix the cause, or list other nodes: storctl target set {name} --node NODE");
    Some(check(
        code,
        severity,
        format!("target {name} {problem}: {reason}"),
        format!("target/{name}"),
        &remedy,
    ))
}
