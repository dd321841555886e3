//! The health checks for nodes and controllers that run, but are refused.

use stor_api::objects::{Check, Severity};
use stor_pki::Role;

use super::check::check;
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
