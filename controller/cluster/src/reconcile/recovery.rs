//! Verification of rows after a catalogue restore. A row is unlocked once every node that could hold newer
//! data has reported. It stays locked if any node does hold newer data.

use std::collections::BTreeSet;

use stor_catalogue::Action;
use stor_catalogue::node::{Node, NodeKind};
use stor_catalogue::recovery::Timeline;
use stor_catalogue::volume::{Volume, VolumePhase};
use stor_decisions::observed::Observations;
use stor_decisions::recovery::{Findings, RecoveryStatus, recovery_status};
use stor_pki::RevokedKeys;

/// Maximum number of rows in one command.
const MAX_ROWS_PER_COMMAND: usize = 256;

/// Recovers the revoked keys that nodes report and the restored catalogue lacks.
pub(super) fn revoked(known: &RevokedKeys, observed: &Observations) -> Option<Action> {
    let node_report = observed
        .nodes()
        .flat_map(|(_, node_report)| node_report.revoked.keys());
    let new: BTreeSet<String> = node_report
        .filter(|key| !known.contains(key))
        .map(|key| key.0)
        .collect();
    (!new.is_empty()).then(|| Action::RecoverRevokedKeys {
        keys: new.into_iter().collect(),
    })
}

/// Whether a majority of the storage nodes has exactly the catalogue's trust bundle, and so knows no further
/// revocation. One of them was online at any revocation that a majority has seen.
pub(super) fn knows_revocations(nodes: &[Node], observed: &Observations, digest: &str) -> bool {
    let storage = nodes.iter().filter(|node| node.kind == NodeKind::Storage);
    let agrees = |node: &&Node| {
        observed
            .node(&node.name)
            .is_some_and(|report| report.trust_digest == digest)
    };
    2 * storage.clone().filter(agrees).count() > storage.count()
}

/// Returns the next recovery command. `maybe_stale` holds all possibly stale rows, and `known` the ids of all
/// volumes in the catalogue.
pub(super) fn decide(
    maybe_stale: &[Volume],
    known: &BTreeSet<stor_replication::ids::VolumeId>,
    nodes: &[Node],
    timeline: &Timeline,
    observed: &Observations,
) -> Vec<Action> {
    let id = timeline.id.to_string();
    let findings = Findings::of(nodes, observed, &id);
    let verified: Vec<_> = maybe_stale
        .iter()
        .filter(|volume| volume.phase != VolumePhase::Deleting)
        .filter(|volume| recovery_status(volume, &findings) == RecoveryStatus::Verified)
        .map(|volume| (volume.row.volume, volume.row.view))
        .take(MAX_ROWS_PER_COMMAND)
        .collect();
    if !verified.is_empty() {
        return vec![Action::MarkVerified { volumes: verified }];
    }
    let all_reported = nodes.iter().all(|node| {
        observed
            .node(&node.name)
            .is_some_and(|node_report| node_report.timeline == id)
    });
    let has_stray_engines = nodes
        .iter()
        .filter_map(|node| observed.node(&node.name))
        .any(|node_report| {
            let mut engines = node_report.engines.keys();
            engines.any(|volume| !known.contains(volume))
        });
    let complete = timeline.in_recovery
        && maybe_stale.is_empty()
        && findings.unreported.is_empty()
        && findings.unknown(known).is_empty()
        && all_reported
        && !has_stray_engines
        && nodes.iter().any(|node| node.kind == NodeKind::Storage);
    if complete {
        return vec![Action::CompleteRecovery {
            timeline: timeline.id,
        }];
    }
    Vec::new()
}
