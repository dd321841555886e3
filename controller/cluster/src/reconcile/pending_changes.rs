//! Changes that wait for something: detached volumes let replicas go, volumes grow when their replicas have, those that were
//! deleted before their snapshots go after the last one.

use std::collections::BTreeSet;

use stor_catalogue::Action;
use stor_catalogue::row::{ReplicaPhase, Volume, VolumePhase};
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::{Change, EjectReason, MemberState, decide};

use crate::observed::Observations;
use crate::status::is_rolled_back;

/// Replicas that were to go when their engine ended before it could let them. Of a volume that ended in order they go
/// when those that stay are there; of any other, healing starts an engine.
pub(super) fn leaving(volumes: &[Volume], seen: &Observations) -> Vec<Action> {
    let ready = |volume: &Volume| volume.row.owner.is_none() && volume.row.clean && !volume.doubt;
    let one = |volume: &Volume| {
        let replicas = volume.row.replicas.iter();
        let mut leaving = replicas.filter(|(id, member)| member.leaving && may_leave(volume, **id));
        Some(Action::LeaveReplica {
            volume: volume.row.volume,
            replica: *leaving.next()?.0,
        })
    };
    let none = BTreeSet::new();
    let due = volumes
        .iter()
        .filter(|volume| ready(volume) && are_there(volume, &none, seen));
    due.filter_map(one).collect()
}

/// Whether the catalogue would let it go: the minimum may want one more than there are without it.
fn may_leave(volume: &Volume, replica: ReplicaId) -> bool {
    volume.phase == VolumePhase::Available && decide(&volume.row, &Change::Leave { replica }).is_ok()
}

/// Whether members stay when these are gone, too, and all of them are there and current.
pub(super) fn are_there(volume: &Volume, gone: &BTreeSet<ReplicaId>, seen: &Observations) -> bool {
    let replicas = volume.row.replicas.iter();
    let mut stay = replicas
        .filter(|(id, member)| member.state == MemberState::InSync && !member.leaving && !gone.contains(id))
        .peekable();
    stay.peek().is_some()
        && stay.all(|(id, member)| {
            let report = seen.replica(&member.node, volume.row.volume, *id);
            report.is_some_and(|report| report.state() == ReplicaState::Ready)
                && !is_rolled_back(volume, *id, seen)
        })
}

/// Replicas whose place was taken while another one was behind, which is not any more. Before an engine lets a member go it asks those that
/// stay; one that is behind goes at once.
pub(super) fn replaced(volumes: &[Volume], seen: &Observations) -> Vec<Action> {
    let due = |volume: &Volume| {
        let id = volume.row.volume;
        let mut old = volume.replaced(&volume.row);
        old.extend(replaced_and_full(volume));
        let there = are_there(volume, &old, seen);
        let asks = |replica: &ReplicaId| {
            volume.row.owner.is_some() && volume.row.in_sync().any(|member| member == *replica)
        };
        let may = old
            .iter()
            .filter(|replica| (there || asks(replica)) && may_leave(volume, **replica));
        let leave = |replica: &ReplicaId| Action::LeaveReplica {
            volume: id,
            replica: *replica,
        };
        may.map(leave).collect::<Vec<_>>()
    };
    let sure = volumes.iter().filter(|volume| !volume.doubt);
    sure.flat_map(due).collect()
}

/// Replaced replicas that left the in-sync set for lack of space. They do not wait for the others to catch up: they get no
/// more writes, and the move was meant to free their pool.
fn replaced_and_full(volume: &Volume) -> impl Iterator<Item = ReplicaId> + '_ {
    let member = |id: &ReplicaId| volume.row.replicas.get(id);
    let ready =
        move |id: &ReplicaId| member(id).is_some_and(|new| new.state == MemberState::InSync && !new.leaving);
    let full = move |id: &ReplicaId| {
        member(id).is_some_and(|old| {
            matches!(
                old.state,
                MemberState::Stale {
                    reason: EjectReason::NoSpace,
                    ..
                }
            )
        })
    };
    let moved = volume.places.iter().filter(move |(new, _)| ready(new));
    moved.filter_map(|(_, place)| place.replaces).filter(full)
}

/// Volumes whose replicas are all as large as they are to be. One that is behind and away need not be: it grows when
/// it is back, before it is brought up to date.
//= docs/replication.md#G3
pub(super) fn growing(volumes: &[Volume], seen: &Observations) -> Vec<Action> {
    let grown = |volume: &Volume, size: u64| {
        volume.row.replicas.iter().all(|(id, member)| {
            let report = seen.replica(&member.node, volume.row.volume, *id);
            let place = volume.places.get(id);
            let made = place.is_some_and(|place| place.phase == ReplicaPhase::Ready);
            match report.filter(|report| report.state() == ReplicaState::Ready && made) {
                Some(report) => report.size_bytes >= size,
                None => member.state != MemberState::InSync,
            }
        })
    };
    let one = |volume: &Volume| {
        let size = volume
            .grow_to
            .filter(|size| !volume.doubt && grown(volume, *size))?;
        Some(Action::GrowVolume {
            volume: volume.row.volume,
            size,
            expect: Some(volume.row.view),
        })
    };
    volumes.iter().filter_map(one).collect()
}

/// Volumes that were deleted before their snapshots, of which none is left.
pub(super) fn bereft(volumes: &[Volume]) -> Vec<Action> {
    let one = |volume: &Volume| Action::DeleteVolume {
        name: volume.name.clone(),
        expect: Some(volume.row.revision),
        gone: false,
        force: None,
    };
    volumes.iter().filter(|volume| !volume.doubt).map(one).collect()
}
