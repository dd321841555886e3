//! Status of tombstones: replicas of deleted volumes that await removal.

use stor_api::objects::{Tombstone, TombstoneState};
use stor_catalogue::replica;

use super::volume::failure;
use crate::observed::Observations;

/// Builds the API object for a replica of a deleted volume that its node has not removed yet.
pub fn tombstone(row: &replica::Tombstone, observed: &Observations) -> Tombstone {
    let reported = observed.replica(&row.node, row.volume, row.replica);
    let (state, reason) = if !observed.online(&row.node) {
        (
            TombstoneState::Offline,
            format!("node {} is not connected", row.node),
        )
    } else if let Some(error) = reported.and_then(failure) {
        (TombstoneState::Failed, error)
    } else if row.held {
        let reason = format!(
            "kept until the rollback of volume {} to a snapshot has finished",
            row.name
        );
        (TombstoneState::Removing, reason)
    } else {
        (TombstoneState::Removing, String::new())
    };
    let last = observed.last(&row.node);
    let last_report = last.and_then(|last_report| last_report.replicas.get(&(row.volume, row.replica)));
    Tombstone {
        volume: row.name.clone(),
        volume_id: row.volume.to_string(),
        replica: row.replica.0,
        node: row.node.clone(),
        pool: row.pool.clone(),
        size_bytes: row.size,
        allocated_bytes: row.allocated.or(last_report.map(|report| report.allocated_bytes)),
        state,
        reason,
        deleted: row.deleted.to_string(),
    }
}
