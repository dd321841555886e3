//! Completion of pending changes: removes replicas of detached volumes, grows volumes once their replicas
//! have grown, and finishes deferred deletions after the last snapshot is gone.

use std::collections::BTreeSet;

use stor_catalogue::Action;
use stor_catalogue::replica::{RemoveReplica, ReplicaPhase};
use stor_catalogue::volume::{
    DeleteVolume, ForcedDelete, GrowVolume, TrashVolume, Volume, VolumePhase, WithSnapshots,
};
use stor_decisions::observed::Observations;
use stor_decisions::observed::failures::is_unusable;
use stor_decisions::placement;
use stor_decisions::verdict::is_rolled_back;
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::{Change, SyncState, decide};

/// Removes replicas whose removal was still pending when their engine stopped. After a clean shutdown they
/// are removed once the remaining replicas are online. Otherwise the offline resync starts an engine for
/// that.
pub(super) fn pending_removals(volumes: &[Volume], observed: &Observations) -> Vec<Action> {
    let ready = |volume: &Volume| volume.row.owner.is_none() && volume.row.clean && !volume.maybe_stale;
    let action_for = |volume: &Volume| {
        let replicas = volume.row.replicas.iter();
        let mut leaving = replicas.filter(|(id, member)| member.pending_removal && may_remove(volume, **id));
        Some(Action::RemoveReplica(RemoveReplica {
            volume: volume.row.volume,
            replica: *leaving.next()?.0,
        }))
    };
    let none = BTreeSet::new();
    let due = volumes
        .iter()
        .filter(|volume| ready(volume) && remaining_are_ready(volume, &none, observed));
    due.filter_map(action_for).collect()
}

/// Whether the catalogue would accept the removal. It rejects one that violates the minimum of in-sync
/// replicas.
fn may_remove(volume: &Volume, replica: ReplicaId) -> bool {
    volume.phase == VolumePhase::Available && decide(&volume.row, &Change::RequestRemoval { replica }).is_ok()
}

/// Whether in-sync replicas remain without the `excluded` ones, and all of them are usable and not rolled
/// back.
pub(super) fn remaining_are_ready(
    volume: &Volume,
    excluded: &BTreeSet<ReplicaId>,
    observed: &Observations,
) -> bool {
    let replicas = volume.row.replicas.iter();
    let mut remaining = replicas
        .filter(|(id, member)| {
            member.state == SyncState::InSync && !member.pending_removal && !excluded.contains(id)
        })
        .peekable();
    remaining.peek().is_some()
        && remaining.all(|(id, member)| {
            let report = observed.replica(&member.node, volume.row.volume, *id);
            report.is_some_and(|report| report.state() == ReplicaState::Ready)
                && !is_unusable(volume, *id, observed)
                && !is_rolled_back(volume, *id, observed)
        })
}

/// Removes the replicas whose moves have finished. An engine verifies the
/// remaining replicas before it removes an in-sync replica. In all other cases the removal is immediate, so
/// they are checked here.
pub(super) fn replaced(
    volumes: &[Volume],
    lost_nodes: &BTreeSet<String>,
    observed: &Observations,
) -> Vec<Action> {
    let due = |volume: &Volume| {
        let id = volume.row.volume;
        let old = placement::finished_moves(volume, lost_nodes);
        let remaining_ready = remaining_are_ready(volume, &old, observed);
        let engine_verifies = |replica: &ReplicaId| {
            volume.row.owner.is_some() && volume.row.in_sync().any(|member| member == *replica)
        };
        let removable = old
            .iter()
            .filter(|replica| (remaining_ready || engine_verifies(replica)) && may_remove(volume, **replica));
        let leave = |replica: &ReplicaId| {
            Action::RemoveReplica(RemoveReplica {
                volume: id,
                replica: *replica,
            })
        };
        removable.map(leave).collect::<Vec<_>>()
    };
    let verified = volumes.iter().filter(|volume| !volume.maybe_stale);
    verified.flat_map(due).collect()
}

/// Grows the volumes whose replicas have all reached the new size. An offline replica that is out of sync is
/// exempt: it grows when it reconnects, before its resync.
//= docs/dev/replication.md#G3
pub(super) fn growing(volumes: &[Volume], observed: &Observations) -> Vec<Action> {
    let grown = |volume: &Volume, size: u64| {
        volume.row.replicas.iter().all(|(id, member)| {
            let report = observed.replica(&member.node, volume.row.volume, *id);
            let location = volume.locations.get(id);
            let created = location.is_some_and(|location| location.phase == ReplicaPhase::Ready);
            match report.filter(|report| report.state() == ReplicaState::Ready && created) {
                Some(report) => report.size_bytes >= size,
                None => member.state != SyncState::InSync,
            }
        })
    };
    let action_for = |volume: &Volume| {
        let size = volume
            .grow_to
            .filter(|size| !volume.maybe_stale && grown(volume, *size))?;
        Some(Action::GrowVolume(GrowVolume {
            volume: volume.row.volume,
            size,
            expect: Some(volume.row.view),
        }))
    };
    volumes.iter().filter_map(action_for).collect()
}

/// Finishes the deletions that wait only for nodes that were declared lost. Their replicas become tombstones.
pub(super) fn abandoned_deletions(volumes: &[Volume], lost_nodes: &BTreeSet<&str>) -> Vec<Action> {
    let is_abandoned = |volume: &&Volume| {
        let mut members = volume.row.replicas.values();
        volume.phase == VolumePhase::Deleting && members.all(|member| lost_nodes.contains(&*member.node))
    };
    let action_for = |volume: &Volume| {
        Action::DeleteVolume(DeleteVolume {
            name: volume.name.clone(),
            // Another volume may have got the name when this is applied.
            expect: Some(volume.row.revision),
            absent: false,
            force: Some(ForcedDelete {
                expect: volume.row.view.epoch,
                allocated: Vec::new(),
            }),
        })
    };
    volumes.iter().filter(is_abandoned).map(action_for).collect()
}

/// Finishes the deferred deletion of volumes whose last snapshot is gone.
pub(super) fn deferred_deletions(volumes: &[Volume]) -> Vec<Action> {
    let action_for = |volume: &Volume| {
        let (name, expect) = (volume.name.clone(), Some(volume.row.revision));
        match &volume.trash {
            Some(trash) => Action::TrashVolume(TrashVolume {
                name,
                expect,
                keep_seconds: trash.keep_seconds.unwrap_or_default(),
                snapshots: WithSnapshots::Keep,
                is_expendable: trash.is_expendable,
            }),
            None => Action::DeleteVolume(DeleteVolume {
                name,
                expect,
                absent: false,
                force: None,
            }),
        }
    };
    volumes
        .iter()
        .filter(|volume| !volume.maybe_stale)
        .map(action_for)
        .collect()
}
