//! The command that rolls a volume back, and the snapshot replicas that it uses.

use std::collections::BTreeMap;

use stor_catalogue::command::RollBack;
use stor_catalogue::row;
use stor_catalogue::snapshot::{Snapshot, SnapshotReplica, SnapshotReplicaPhase};
use stor_decisions::observed::Observations;
use stor_decisions::placement::failed_pools::failure;
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::{Lineage, ReplicaId};
use uuid::Uuid;

/// Drafts a rollback that can be undone until it completes.
pub fn draft(volume: &row::Volume, snapshot: &Snapshot, observed: &Observations) -> RollBack {
    RollBack {
        volume: volume.row.volume,
        snapshot: snapshot.id,
        expect: volume.row.view.epoch,
        lineage: Lineage(Uuid::new_v4()),
        sources: usable_sources(volume, snapshot, observed).into_keys().collect(),
        keep_previous: true,
    }
}

/// Returns the ready snapshot replicas in working pools. One that shares a pool with a failed volume replica
/// is omitted if there are others, because the same disk would fail again.
pub fn usable_sources<'a>(
    volume: &row::Volume,
    snapshot: &'a Snapshot,
    observed: &Observations,
) -> BTreeMap<ReplicaId, &'a SnapshotReplica> {
    let failed = |copy: &SnapshotReplica| {
        volume.row.replicas.iter().any(|(id, member)| {
            let same_pool = volume
                .locations
                .get(id)
                .is_some_and(|location| location.pool == copy.pool);
            let report = observed.replica(&member.node, volume.row.volume, *id);
            same_pool
                && member.node == copy.node
                && report.is_some_and(|report| report.state() == ReplicaState::Failed)
        })
    };
    let ready = snapshot
        .replicas
        .iter()
        .filter(|(_, copy)| copy.phase == SnapshotReplicaPhase::Ready);
    let online: BTreeMap<ReplicaId, &SnapshotReplica> = ready
        .filter(|(_, copy)| {
            observed.online(&copy.node) && failure(observed, &copy.node, &copy.pool).is_none()
        })
        .map(|(replica, copy)| (*replica, copy))
        .collect();
    let mut healthy = online.clone();
    healthy.retain(|_, copy| !failed(copy));
    if healthy.is_empty() { online } else { healthy }
}
