//! Health checks for a restored or stale catalogue.

use stor_api::objects::{Check, Severity};
use stor_catalogue::Time;
use stor_catalogue::volume::VolumePhase;

use super::check::check;
use super::inputs::StatusInputs;
use super::unknown_volumes;
use crate::recovery::{self, Findings, RecoveryStatus};

/// Maximum number of unknown volumes that are listed.
const MAX_LISTED: usize = 100;

/// Checks for locked volumes, unknown replicas, and nodes that have not reported since the restore.
pub(super) fn checks(inputs: &StatusInputs<'_>) -> Vec<Check> {
    let restored = inputs.timeline.as_ref().filter(|timeline| timeline.in_recovery);
    let has_maybe_stale = inputs.rows.iter().any(|row| row.maybe_stale);
    let id = inputs
        .timeline
        .as_ref()
        .map_or_default(|timeline| timeline.id.to_string());
    let findings = if restored.is_some() || has_maybe_stale {
        Findings::of(inputs.node_rows, inputs.observed, &id)
    } else {
        Findings::default()
    };
    let mut checks = Vec::new();
    for row in inputs
        .rows
        .iter()
        .filter(|row| row.phase != VolumePhase::Deleting)
    {
        let found =
            if row.maybe_stale {
                match recovery::recovery_status(row, &findings) {
                // The volume is about to be unlocked.
                RecoveryStatus::Verified => continue,
                RecoveryStatus::Deleted => Some((
                    "VOLUME_GONE",
                    "all nodes have reported and none has a replica of it; it was deleted after the backup"
                        .to_owned(),
                    format!("remove it from the catalogue: storctl volume delete {}", row.name),
                )),
                RecoveryStatus::Stale(reason) => Some(("CATALOGUE_BEHIND", reason, adopt_remedy(&row.name))),
                RecoveryStatus::Pending(pending) => Some((
                    "CATALOGUE_BEHIND",
                    format!("some nodes that may hold newer data have not reported: {}", pending.join("; ")),
                    format!(
                        "bring these nodes back online, or adopt the volume without them: storctl volume \
                         adopt {} --force",
                        row.name
                    ),
                )),
            }
            } else {
                recovery::stale_reason(row, inputs.observed)
                    .map(|reason| ("CATALOGUE_BEHIND", reason, adopt_remedy(&row.name)))
            };
        if let Some((code, reason, remedy)) = found {
            let message = format!("volume {} is locked: {reason}", row.name);
            checks.push(check(
                code,
                Severity::Error,
                message,
                format!("volume/{}", row.name),
                &remedy,
            ));
        }
    }
    let unknown = unknown_volumes::checks(inputs.rows, inputs.observed, restored.is_some());
    checks.extend(unknown.into_iter().take(MAX_LISTED));
    if let Some(timeline) = restored {
        let unreported = if findings.unreported.is_empty() {
            String::new()
        } else {
            format!("; {}", findings.unreported.join("; "))
        };
        checks.push(check(
            "CATALOGUE_RESTORED",
            Severity::Warning,
            format!(
                "the catalogue was restored from a backup at {} and may still lack later changes{unreported}",
                timeline.restored.as_ref().map_or("?", Time::as_str)
            ),
            "cluster".to_owned(),
            "bring every node back online, or declare it lost and delete it, and resolve the volumes listed \
             here; this warning then clears automatically. Tokens wait for most storage nodes, or for storctl \
             controller resume-access",
        ));
    }
    checks
}

fn adopt_remedy(name: &str) -> String {
    format!(
        "inspect the replicas with storctl volume adopt {name} --dry-run, then run it without --dry-run to \
         update the catalogue"
    )
}
