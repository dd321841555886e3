//! The pools that have space for a restore. Unlike a new volume, a restored one needs space from the start.

use stor_api::size;
use stor_catalogue::snapshot::{CopyPhase, Snapshot};
use stor_proto::Features;
use stor_proto::satellite::SnapshotCopyState;

use crate::observed::Observations;
use crate::placement::failed_pools::failure;
use crate::placement::{FULL_PERCENT, Node, Report};

/// Whether a connected node can serve the snapshot to others. A full pool can.
pub(super) fn is_readable(snapshot: &Snapshot, seen: &Observations) -> bool {
    snapshot.copies.iter().any(|(replica, copy)| {
        let report = seen.copy(&copy.node, snapshot.id, *replica);
        copy.phase == CopyPhase::Ready
            && failure(seen, &copy.node, &copy.pool).is_none()
            && report.is_some_and(|report| report.state() == SnapshotCopyState::There)
    })
}

/// `nodes`, with the pools ruled out that the snapshot's data would fill. With `transfer`, each pool first gets a
/// copy of the snapshot.
pub(super) fn targets(nodes: &[Node], snapshot: &Snapshot, seen: &Observations, transfer: bool) -> Vec<Node> {
    let reports = snapshot.copies.iter();
    let reports = reports.filter_map(|(replica, copy)| seen.copy(&copy.node, snapshot.id, *replica));
    let data = reports.map(|report| report.allocated_bytes).max().unwrap_or(0);
    let mut nodes = nodes.to_vec();
    for node in &mut nodes {
        let Some(heard) = seen.node(&node.name) else {
            continue;
        };
        if transfer && !heard.features.contains(Features::SNAPSHOT_TRANSFER) {
            node.barred
                .get_or_insert_with(|| "its satellite is too old to fetch a snapshot".to_owned());
        }
        for pool in &mut node.pools {
            let Report::Space { capacity, free } = pool.report else {
                continue;
            };
            let mut copies = snapshot.copies.values();
            let local =
                copies.any(|copy| copy.phase == CopyPhase::Ready && copy.is_at(&node.name, &pool.name));
            let shares = heard
                .pools
                .get(&pool.name)
                .is_some_and(|report| report.snapshots != "copy");
            let needed = data.saturating_mul(match (local, shares) {
                (true, true) => 0,
                (false, false) if transfer => 2,
                _ => 1,
            });
            // A pool that is full already is refused by the placement, which says so.
            let usable = free.saturating_sub(capacity / 100 * (100 - FULL_PERCENT));
            if usable > 0 && needed > usable {
                pool.report = Report::Failed(format!(
                    "the restore needs {} there, and {} are left until it is {FULL_PERCENT} % full",
                    size::format(needed),
                    size::format(usable)
                ));
            }
        }
    }
    nodes
}
