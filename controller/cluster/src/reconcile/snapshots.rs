//! Snapshots on their way: several at once go on when all their engines hold writes, one that takes too long is given
//! up, copies that are gone are struck off. Those that are ready: copies are made anew where replicas have none, and go
//! where there is no replica any more.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use stor_catalogue::Action;
use stor_catalogue::row::{ReplicaPhase, Volume};
use stor_catalogue::snapshot::{Copy, CopyPhase, Snapshot, SnapshotPhase};
use stor_proto::satellite::SnapshotCopyState;
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use uuid::Uuid;

use crate::observed::Observations;

/// How long one may take: members have to be there and equal, and a repair after an unclean end comes first.
const PATIENCE: Duration = Duration::from_mins(1);

/// What the leader remembers between passes: since when it knows of each batch. A new leader waits anew.
#[derive(Debug, Default)]
pub(super) struct Batches {
    since: BTreeMap<Uuid, Instant>,
}

/// Volumes of which a snapshot is to be made.
pub(super) fn wanted(moved: &[Snapshot]) -> BTreeSet<VolumeId> {
    let making = |one: &&Snapshot| one.phase == SnapshotPhase::Creating;
    moved.iter().filter(making).map(|one| one.volume).collect()
}

impl Batches {
    pub(super) fn decide(
        &mut self,
        moved: &[Snapshot],
        attached: &[Volume],
        seen: &Observations,
        now: Instant,
    ) -> Vec<Action> {
        let mut batches: BTreeMap<Uuid, Vec<&Snapshot>> = BTreeMap::new();
        let under_way = |one: &&Snapshot| one.is_live() && one.phase != SnapshotPhase::Ready;
        for one in moved.iter().filter(under_way) {
            batches.entry(one.batch).or_default().push(one);
        }
        self.since.retain(|batch, _| batches.contains_key(batch));
        let mut actions = observed(moved, seen);
        for (batch, all) in batches {
            // What is left to do takes as long as it takes to copy a volume, and holds nobody up.
            if all.iter().all(|one| one.phase == SnapshotPhase::Taken) {
                continue;
            }
            let since = *self.since.entry(batch).or_insert(now);
            if now.saturating_duration_since(since) >= PATIENCE {
                let why = why(&all, attached, seen);
                actions.push(Action::FailSnapshots { batch, why });
            } else if all.iter().all(|one| one.holds() && held(one, attached, seen)) {
                actions.push(Action::GoSnapshots { batch });
            }
        }
        actions
    }
}

/// How far the engine of a snapshot's volume says it is with it.
fn stage<'a>(one: &Snapshot, attached: &[Volume], seen: &'a Observations) -> Option<&'a str> {
    let volume = attached.iter().find(|volume| volume.row.volume == one.volume)?;
    let owner = volume.row.owner.as_ref()?;
    let engine = seen.engine(owner, one.volume, volume.row.view.epoch.0)?;
    (engine.snapshot_id == one.id.to_string()).then_some(engine.snapshot_stage.as_str())
}

fn held(one: &Snapshot, attached: &[Volume], seen: &Observations) -> bool {
    stage(one, attached, seen) == Some("held")
}

/// What it waits for, in words.
fn why(all: &[&Snapshot], attached: &[Volume], seen: &Observations) -> String {
    let waits = all.iter().find(|one| one.phase == SnapshotPhase::Creating);
    let Some(one) = waits else {
        return "it took too long".to_owned();
    };
    let volume = &one.volume_name;
    match stage(one, attached, seen) {
        None => format!("no engine of volume {volume} took it up; are all its replicas in sync there?"),
        Some("waiting") => format!("the replicas of volume {volume} in sync are not all there and equal"),
        Some(_) => format!("the engine of volume {volume} did not finish it"),
    }
}

/// Copies that were to be removed and are gone, or were to be made anew and are there; one command per node.
fn observed(moved: &[Snapshot], seen: &Observations) -> Vec<Action> {
    type Copies = Vec<(SnapshotId, ReplicaId)>;
    let mut by_node: BTreeMap<&str, (Copies, Copies)> = BTreeMap::new();
    for one in moved {
        for (replica, copy) in &one.copies {
            let (gone, made) = by_node.entry(&copy.node).or_default();
            match (copy.phase, told(one, *replica, copy, seen)) {
                (CopyPhase::Deleting, Some(SnapshotCopyState::Deleted)) => gone.push((one.id, *replica)),
                // Until it was taken, that is for its engine to say.
                (CopyPhase::Creating, Some(SnapshotCopyState::There))
                    if matches!(one.phase, SnapshotPhase::Taken | SnapshotPhase::Ready) =>
                {
                    made.push((one.id, *replica));
                }
                _ => {}
            }
        }
    }
    by_node.retain(|_, (gone, made)| !gone.is_empty() || !made.is_empty());
    let observed = |(node, (gone, made)): (&str, (Copies, Copies))| Action::CopiesObserved {
        node: node.to_owned(),
        gone,
        made,
        lost: Vec::new(),
    };
    by_node.into_iter().map(observed).collect()
}

/// Copies that count and that their nodes do not find any more, and those that were being filled and came to nothing; one command per node. `led`: for how long this leader has listened.
pub(super) fn lost(all: &[Snapshot], seen: &Observations, led: Duration) -> Vec<Action> {
    let mut by_node: BTreeMap<&str, Vec<(SnapshotId, ReplicaId)>> = BTreeMap::new();
    for one in all {
        for (replica, copy) in &one.copies {
            let missing = || told(one, *replica, copy, seen) == Some(SnapshotCopyState::Missing);
            let is_lost = match (one.phase, copy.phase) {
                (SnapshotPhase::Ready, CopyPhase::Ready) => missing(),
                // What a process had of it is void when that has ended. A node that is silent may fill it all the same: without
                // another one that is whole, the snapshot would be lost by it.
                (SnapshotPhase::Taken, CopyPhase::Creating) => {
                    let failed = || told(one, *replica, copy, seen) == Some(SnapshotCopyState::Failed);
                    let another = || one.copies.values().any(|copy| copy.phase == CopyPhase::Ready);
                    missing() || failed() || seen.lost(&copy.node, led) && another()
                }
                _ => false,
            };
            if is_lost {
                by_node.entry(&copy.node).or_default().push((one.id, *replica));
            }
        }
    }
    let lost = |(node, lost): (&str, Vec<_>)| Action::CopiesObserved {
        node: node.to_owned(),
        gone: Vec::new(),
        made: Vec::new(),
        lost,
    };
    by_node.into_iter().map(lost).collect()
}

/// What the node of a copy says of it now.
fn told(one: &Snapshot, replica: ReplicaId, copy: &Copy, seen: &Observations) -> Option<SnapshotCopyState> {
    let report = seen.copy(&copy.node, one.id, replica)?;
    Some(report.state())
}

/// Every replica that stays has a copy, and its node finds it there now: only then may another one go.
//= docs/replication.md#S7
fn others_are_there(one: &Snapshot, volume: &Volume, seen: &Observations) -> bool {
    let staying = volume.row.replicas.iter().filter(|(_, member)| !member.leaving);
    let places = staying.filter_map(|(replica, member)| Some((member, volume.places.get(replica)?)));
    let mut alive = places.filter(|(_, place)| place.phase != ReplicaPhase::Deleting);
    alive.all(|(member, place)| {
        one.copies.iter().any(|(replica, copy)| {
            copy.is_at(&member.node, &place.pool)
                && told(one, *replica, copy, seen) == Some(SnapshotCopyState::There)
        })
    })
}

/// What is to be done so that every replica of a volume has its copy of each snapshot, and nobody else: of each
/// volume one in a pool at a time, the oldest first. `uneven`: ready, in the order in which they were asked for.
//= docs/replication.md#S6
pub(super) fn even_out(uneven: &[Snapshot], volumes: &[Volume], seen: &Observations) -> Vec<Action> {
    let mut actions = Vec::new();
    let mut busy: BTreeSet<(VolumeId, &str, &str)> = uneven
        .iter()
        .flat_map(|one| one.copies.iter().map(move |(replica, copy)| (one, *replica, copy)))
        .filter(|(_, _, copy)| copy.phase == CopyPhase::Creating)
        // One that can't be made, as when the only other copy can't be read, is tried again and keeps nobody waiting.
        .filter(|(one, replica, copy)| told(one, *replica, copy, seen) != Some(SnapshotCopyState::Failed))
        .map(|(one, _, copy)| (one.volume, copy.node.as_str(), copy.pool.as_str()))
        .collect();
    for one in uneven {
        let Some(volume) = volumes.iter().find(|volume| volume.row.volume == one.volume) else {
            continue;
        };
        for (replica, member) in &volume.row.replicas {
            let pool = volume.places.get(replica).map_or("", |place| place.pool.as_str());
            if seen.online(&member.node)
                && one.lacks(volume, *replica)
                && busy.insert((one.volume, member.node.as_str(), pool))
            {
                actions.push(Action::RecopySnapshot {
                    snapshot: one.id,
                    replica: *replica,
                });
            }
        }
        let safe = others_are_there(one, volume, seen);
        let left_over = one.copies.iter().filter(|(_, copy)| match copy.phase {
            CopyPhase::Deleting => false,
            CopyPhase::Creating => one.is_left_over(volume, copy),
            CopyPhase::Ready => safe && one.is_left_over(volume, copy),
        });
        actions.extend(left_over.map(|(replica, _)| Action::DropCopy {
            snapshot: one.id,
            replica: *replica,
        }));
    }
    actions
}

#[cfg(test)]
#[path = "snapshots_tests.rs"]
#[allow(clippy::indexing_slicing, reason = "tests")]
mod tests;
