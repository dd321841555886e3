//! The command that rolls a volume back, and the snapshot replicas that it uses.

use std::collections::BTreeMap;

use stor_catalogue::checksums::Loss;
use stor_catalogue::snapshot::{RollBack, Snapshot, SnapshotReplica};
use stor_catalogue::volume::Volume;
use stor_decisions::checksums;
use stor_decisions::observed::Observations;
use stor_decisions::verdict::snapshot::{readers, sources_to_check};
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::{Lineage, ReplicaId};
use uuid::Uuid;

/// Drafts a rollback that can be undone until it completes.
pub fn draft(volume: &Volume, snapshot: &Snapshot, observed: &Observations) -> RollBack {
    let sources: Vec<_> = usable_sources(volume, snapshot, observed).into_keys().collect();
    RollBack {
        volume: volume.row.volume,
        snapshot: snapshot.id,
        expect: volume.row.view.epoch,
        lineage: Lineage(Uuid::new_v4()),
        check: sources_to_check(snapshot, Some(volume), &sources, observed),
        sources,
        keep_previous: true,
    }
}

/// Returns the readable snapshot replicas in working pools. One that shares a pool with a failed volume replica
/// is omitted if there are others, because the same disk would fail again.
pub fn usable_sources<'a>(
    volume: &Volume,
    snapshot: &'a Snapshot,
    observed: &'a Observations,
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
    let online = readers(snapshot, Some(volume), observed)
        .into_iter()
        .filter(|one| one.is_online);
    let online: BTreeMap<_, _> = online.map(|one| (one.id, one.copy)).collect();
    let mut healthy = online.clone();
    healthy.retain(|_, copy| !failed(copy));
    if healthy.is_empty() { online } else { healthy }
}

/// Whether the rollback would give up good data of the volume for sectors that no available snapshot replica has.
pub fn adds_damage(volume: &Volume, snapshot: &Snapshot, observed: &Observations) -> bool {
    let online = readers(snapshot, Some(volume), observed);
    let loss = snapshot.loss_among(|id| online.iter().any(|one| one.id == id && one.is_online));
    let lost = Loss::listed(checksums::damage(volume, observed).lost.into_keys().collect());
    loss.is_some_and(|loss| lost.is_none_or(|lost| !loss.is_within(&lost)))
}
