//! When the default trash gives way.

use stor_catalogue::expendable::ExpendableReplica;
use stor_catalogue::pool::Pool;
use stor_replication::ids::{ReplicaId, VolumeId};

use crate::observed::Observations;

/// The part of a pool, in percent, that the trash leaves free. Placement stops at half of it.
const RESERVE_PERCENT: u64 = 10;
/// What fast clients write in the seconds that the trash takes to give way.
pub const BURST_BYTES: u64 = 8 << 30;
/// The trash gives way at this fill level of a thin pool's metadata, in percent, before the health check warns.
const METADATA_PERCENT: u64 = 70;
/// Maximum number of expendable replicas in a pool. Each costs its node memory and open files.
pub const MAX_PER_POOL: usize = 1000;

/// The bytes that a pool lacks for the volumes that are in use. `is_expendable` selects the other replicas.
pub fn shortfall(
    pool: &Pool,
    observed: &Observations,
    is_expendable: impl Fn(VolumeId, ReplicaId) -> bool,
) -> u64 {
    let node = observed.node(&pool.spec.node);
    let Some((node, report)) = node.and_then(|node| Some((node, node.pool(pool)?))) else {
        return 0;
    };
    // A pool that cannot be opened reports no size.
    if report.capacity_bytes == 0 {
        return 0;
    }
    let mut reserve = (report.capacity_bytes / 100 * RESERVE_PERCENT).max(pool.provisioned.min(BURST_BYTES));
    // There, a snapshot or a rollback needs the space for a whole copy at once.
    if report.snapshots == "copy" {
        let in_use = node
            .replicas
            .iter()
            .filter(|((volume, replica), _)| !is_expendable(*volume, *replica));
        let largest = in_use.map(|(_, replica)| replica.allocated_bytes).max();
        reserve = reserve.max(largest.unwrap_or(0).min(pool.provisioned));
    }
    let lacks_metadata = report.metadata_used_bytes > report.metadata_capacity_bytes / 100 * METADATA_PERCENT;
    reserve
        .saturating_sub(report.free_bytes)
        .max(lacks_metadata.into())
}

/// The bytes that a replica takes, including those that it shares.
pub fn allocated(one: &ExpendableReplica, observed: &Observations) -> u64 {
    let report = observed.replica(&one.node, one.item.volume, one.replica);
    report.map_or(0, |report| report.allocated_bytes)
}
