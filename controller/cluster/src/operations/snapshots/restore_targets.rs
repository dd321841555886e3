//! The pools that have space for a restore. Unlike a new volume, a restored one needs space from the start.

use stor_api::size;
use stor_catalogue::expendable::{self, Part};
use stor_catalogue::snapshot::{Snapshot, SnapshotReplicaPhase};
use stor_decisions::expendable::allocated;
use stor_decisions::observed::Observations;
use stor_decisions::placement::{FULL_PERCENT, Node, Pool, Report};
use stor_decisions::verdict::snapshot::readers;
use stor_proto::satellite::SnapshotReplicaState;

use crate::cluster::ReadView;
use crate::operations::Result;
use crate::operations::placing::inventory;

/// The nodes and pools for a volume that needs space from the start. That of the default trash counts as free.
pub(in crate::operations) async fn inventory_without_trash(view: &mut ReadView) -> Result<Vec<Node>> {
    let mut nodes = inventory(view).await?;
    for one in expendable::replicas(view.rows(), Part::All).await? {
        let node = nodes.iter_mut().find(|node| node.name == one.node);
        let pool = node.and_then(|node| node.pools.iter_mut().find(|pool| pool.name == one.pool));
        if let Some(Report::Space { capacity, free }) = pool.map(|pool| &mut pool.report) {
            *free = free
                .saturating_add(allocated(&one, &view.observations))
                .min(*capacity);
        }
    }
    Ok(nodes)
}

/// The nodes and pools for a volume whose replicas take `data_bytes` from the start.
pub(in crate::operations) async fn inventory_for(view: &mut ReadView, data_bytes: u64) -> Result<Vec<Node>> {
    if data_bytes == 0 {
        return inventory(view).await;
    }
    let mut nodes = inventory_without_trash(view).await?;
    for pool in nodes.iter_mut().flat_map(|node| &mut node.pools) {
        exclude_if_filled(pool, data_bytes);
    }
    Ok(nodes)
}

/// Whether a connected node can serve the snapshot to others. A full pool can.
pub(in crate::operations) fn is_readable(snapshot: &Snapshot, observed: &Observations) -> bool {
    readers(snapshot, None, observed).iter().any(|one| {
        let report = observed.snapshot_replica(&one.copy.node, snapshot.id, one.id);
        one.is_online && report.is_some_and(|report| report.state() == SnapshotReplicaState::Present)
    })
}

/// Returns `nodes` with every pool excluded that the snapshot's data would fill. With `transfer`, each pool
/// also needs space for a snapshot replica.
pub(in crate::operations) fn targets(
    nodes: &[Node],
    snapshot: &Snapshot,
    observed: &Observations,
    transfer: bool,
) -> Vec<Node> {
    let reports = snapshot.replicas.iter();
    let reports =
        reports.filter_map(|(replica, copy)| observed.snapshot_replica(&copy.node, snapshot.id, *replica));
    let data = reports.map(|report| report.allocated_bytes).max().unwrap_or(0);
    let mut nodes = nodes.to_vec();
    for node in &mut nodes {
        let Some(node_report) = observed.node(&node.name) else {
            continue;
        };
        for pool in &mut node.pools {
            let mut copies = snapshot.replicas.values();
            let local = copies
                .any(|copy| copy.phase == SnapshotReplicaPhase::Ready && copy.is_at(&node.name, &pool.name));
            let shares = node_report
                .pools
                .get(&pool.name)
                .is_some_and(|report| report.snapshots != "copy");
            let needed = data.saturating_mul(match (local, shares) {
                (true, true) => 0,
                (false, false) if transfer => 2,
                _ => 1,
            });
            exclude_if_filled(pool, needed);
        }
    }
    nodes
}

/// Excludes a pool that `needed` more bytes would fill.
fn exclude_if_filled(pool: &mut Pool, needed: u64) {
    let Report::Space { capacity, free } = pool.report else {
        return;
    };
    // The placement rejects a pool that is already full, with its own message.
    let usable = free.saturating_sub(capacity / 100 * (100 - FULL_PERCENT));
    if usable > 0 && needed > usable {
        pool.report = Report::Failed(format!(
            "the restore needs {}, but only {} remain before the pool is {FULL_PERCENT} % full",
            size::format(needed),
            size::format(usable)
        ));
    }
}
