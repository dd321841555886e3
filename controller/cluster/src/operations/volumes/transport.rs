//! The choice of an attachment's transport among those that its node has probed.

use stor_api::name::TransportKind;
use stor_catalogue::node::{Node, Probe};
use stor_decisions::target::can_export;

use crate::operations::{Explanation, OperationError, Result};

/// Checks that a user can choose a transport of this name.
pub fn check_transport(name: &str) -> Result<()> {
    if TransportKind::NAMES.contains(&name) {
        return Ok(());
    }
    let given: String = name.chars().take(40).collect();
    let valid = TransportKind::NAMES.join(", ");
    Err(OperationError::Invalid(format!(
        "unknown transport {given:?}; valid transports: {valid}"
    )))
}

/// Returns the requested transport, or the best one that is available on the node.
pub(in crate::operations) fn choose(
    node: &Node,
    requested: Option<String>,
    ublk_exhausted: bool,
) -> Result<String> {
    let (name, probes) = (&node.name, &node.transports);
    let unusable = |title, remedy: String| OperationError::Malformed(Explanation::boxed(title, "", remedy));
    if let Some(requested) = requested {
        return match probes.iter().find(|probe| probe.name == requested) {
            Some(probe) if probe.available => Ok(requested),
            found => Err(unusable(
                format!("node {name} does not support the transport {requested}"),
                found.map_or_default(|probe| probe.remedy.clone()),
            )),
        };
    }
    // The remedy of an available transport is a limitation of the node's kernel.
    let ublk_is_limited = probes
        .iter()
        .any(|probe| probe.name == TransportKind::Ublk.as_str() && !probe.remedy.is_empty());
    let fallback = ublk_fallback(probes).filter(|_| ublk_exhausted || ublk_is_limited);
    if let Some(best) = fallback.or_else(|| available(probes).next()) {
        return Ok(best.to_string());
    }
    let remedies: Vec<String> = probes
        .iter()
        .map(|probe| format!("{}: {}", probe.name, probe.remedy))
        .collect();
    Err(unusable(
        format!("node {name} has no working transport"),
        remedies.join("; "),
    ))
}

/// Returns the preferred transport if a gateway can use it, or else the best one that it can.
pub(crate) fn choose_for_target(
    node: &Node,
    preferred: Option<String>,
    ublk_exhausted: bool,
) -> Option<String> {
    [preferred, None, Some(TransportKind::Ublk.to_string())]
        .into_iter()
        .filter_map(|requested| choose(node, requested, ublk_exhausted).ok())
        .find(|name| can_export(name))
}

/// The working transports, in order of preference.
fn available(probes: &[Probe]) -> impl Iterator<Item = TransportKind> {
    let works = move |kind: &TransportKind| {
        probes
            .iter()
            .any(|probe| probe.name == kind.as_str() && probe.available)
    };
    TransportKind::ALL.into_iter().filter(works)
}

/// Returns the best other transport that provides a block device. A socket cannot replace one.
fn ublk_fallback(probes: &[Probe]) -> Option<TransportKind> {
    available(probes).find(|kind| *kind != TransportKind::Ublk && kind.is_block_device())
}

#[cfg(test)]
mod tests {
    use stor_api::name::TransportKind::{Fuse, Nbd, Socket, Ublk};

    use super::*;

    #[test]
    fn ublk_fallback_is_always_a_block_device() {
        let fallback = |available: &[TransportKind]| {
            ublk_fallback(&TransportKind::ALL.map(|kind| Probe {
                name: kind.to_string(),
                available: available.contains(&kind),
                remedy: String::new(),
            }))
        };
        assert_eq!(fallback(&TransportKind::ALL), Some(Nbd));
        assert_eq!(fallback(&[Ublk, Fuse, Socket]), Some(Fuse));
        assert_eq!(fallback(&[Ublk, Socket]), None);
    }
}
