//! The check for volumes that are in the pools and not in the catalogue, for example after all controllers were lost.

use std::collections::{BTreeMap, BTreeSet};

use stor_api::objects::{Check, Severity};
use stor_api::size;
use stor_catalogue::row::Volume;
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::VolumeId;

use super::health::check;
use crate::observed::Observations;

/// One check for each such volume. With `restored`, nodes may still serve its replicas for the catalogue before.
pub(super) fn checks(rows: &[Volume], seen: &Observations, restored: bool) -> Vec<Check> {
    let known: BTreeSet<VolumeId> = rows.iter().map(|row| row.row.volume).collect();
    let mut unknown: BTreeMap<VolumeId, (BTreeSet<&str>, u64)> = BTreeMap::new();
    for (node, heard) in seen.nodes().filter(|(node, _)| seen.node(node).is_some()) {
        for ((volume, _), report) in &heard.replicas {
            // Otherwise a served replica is of a volume that was deleted a moment ago.
            let counts =
                report.state() == ReplicaState::Found || restored && report.state() == ReplicaState::Ready;
            if counts && !known.contains(volume) {
                let (nodes, bytes) = unknown.entry(*volume).or_default();
                nodes.insert(node);
                let stored = report.stored.as_ref().map_or(0, |stored| stored.size_bytes);
                *bytes = stored.max(*bytes);
            }
        }
    }
    let describe = |(volume, (nodes, bytes)): (VolumeId, (BTreeSet<&str>, u64))| {
        let otherwise = if restored {
            ""
        } else {
            "; storctl pool check lists all such volumes, and deletes them with --remove"
        };
        check(
            "REPLICA_UNKNOWN",
            Severity::Warning,
            format!(
                "replicas of a volume of {} that the catalogue does not know are on {}; they are kept",
                size::format(bytes),
                Vec::from_iter(nodes).join(", ")
            ),
            format!("volume/{volume}"),
            &format!("give it a name: storctl volume adopt NAME --id {volume}{otherwise}"),
        )
    };
    unknown.into_iter().map(describe).collect()
}
