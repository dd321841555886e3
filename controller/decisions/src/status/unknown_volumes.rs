//! Health check for volumes that exist in pools but not in the catalogue, for example after all controllers
//! were lost.

use std::collections::{BTreeMap, BTreeSet};

use stor_api::objects::{Check, Severity};
use stor_api::size;
use stor_catalogue::volume::Volume;
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::VolumeId;

use super::check::check;
use crate::observed::Observations;

/// Returns one check for each unknown volume. `restored` means that the catalogue was restored from a backup,
/// so nodes may still serve replicas that only the previous catalogue knew.
pub(super) fn checks(rows: &[Volume], observed: &Observations, restored: bool) -> Vec<Check> {
    let known: BTreeSet<VolumeId> = rows.iter().map(|row| row.row.volume).collect();
    let mut unknown: BTreeMap<VolumeId, (BTreeSet<&str>, u64)> = BTreeMap::new();
    for (node, node_report) in observed.nodes().filter(|(node, _)| observed.node(node).is_some()) {
        for ((volume, _), report) in &node_report.replicas {
            // Without a restore, a served replica that is not in the catalogue belongs to a volume that was
            // just deleted.
            let is_candidate =
                report.state() == ReplicaState::Found || restored && report.state() == ReplicaState::Ready;
            if is_candidate && !known.contains(volume) {
                let (nodes, bytes) = unknown.entry(*volume).or_default();
                nodes.insert(node);
                let stored = report.stored.as_ref().map_or(0, |stored| stored.size_bytes);
                *bytes = stored.max(*bytes);
            }
        }
    }
    let describe = |(volume, (nodes, bytes)): (VolumeId, (BTreeSet<&str>, u64))| {
        let cleanup_hint = if restored {
            ""
        } else {
            "; storctl pool check lists all unknown volumes, and deletes them with --remove"
        };
        check(
            "REPLICA_UNKNOWN",
            Severity::Warning,
            format!(
                "a volume of {} is not in the catalogue but has replicas on {}; the replicas are kept",
                size::format(bytes),
                Vec::from_iter(nodes).join(", ")
            ),
            format!("volume/{volume}"),
            &format!("adopt the volume under a name: storctl volume adopt NAME --id {volume}{cleanup_hint}"),
        )
    };
    unknown.into_iter().map(describe).collect()
}
