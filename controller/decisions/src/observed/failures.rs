//! What connected nodes report about failed pools and replicas.

use stor_catalogue::volume::Volume;
use stor_proto::satellite::{PoolStatus, ReplicaState};
use stor_replication::ids::{ReplicaId, VolumeId};

use super::Observations;

/// Whether a pool's data cannot be read or written. A full pool has not failed.
pub fn has_failed(report: &PoolStatus) -> bool {
    // A pool that waits for its predecessor to be released has no flag, and no capacity.
    !report.error.is_empty() && (report.storage_failed || report.capacity_bytes == 0)
}

/// The report for a pool, if its node is connected and reports the pool as failed.
pub fn failure<'a>(observed: &'a Observations, node: &str, pool: &str) -> Option<&'a PoolStatus> {
    observed
        .node(node)?
        .pools
        .get(pool)
        .filter(|report| has_failed(report))
}

/// Whether a replica's node is connected and reports that the replica or its pool is unusable.
pub fn is_unusable(volume: &Volume, replica: ReplicaId, observed: &Observations) -> bool {
    let (Some(member), Some(replica_location)) =
        (volume.row.replicas.get(&replica), volume.locations.get(&replica))
    else {
        return false;
    };
    failure(observed, &member.node, &replica_location.pool).is_some()
        || is_broken(observed, &member.node, volume.row.volume, replica)
}

/// Whether a node reports that its replica has failed or is missing.
pub(crate) fn is_broken(observed: &Observations, node: &str, volume: VolumeId, replica: ReplicaId) -> bool {
    observed
        .replica(node, volume, replica)
        .is_some_and(|report| matches!(report.state(), ReplicaState::Failed | ReplicaState::Missing))
}
