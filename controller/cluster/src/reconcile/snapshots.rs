//! Reconciliation of snapshots. It commits a snapshot group when all its engines have quiesced writes, fails
//! snapshots that take too long, and records deleted snapshot replicas. For ready snapshots, it rebuilds
//! missing snapshot replicas and deletes those whose volume replica is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use stor_catalogue::Action;
use stor_catalogue::replica::ReplicaPhase;
use stor_catalogue::snapshot::{
    AdvanceFreeze, DropSnapshotReplica, FailSnapshots, RebuildSnapshotReplica, Snapshot, SnapshotPhase,
    SnapshotReplica, SnapshotReplicaPhase, SnapshotReplicasObserved,
};
use stor_catalogue::volume::Volume;
use stor_decisions::freeze;
use stor_decisions::observed::Observations;
use stor_decisions::observed::failures::failure;
use stor_proto::satellite::SnapshotReplicaState;
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use uuid::Uuid;

/// Time limit for taking a snapshot. The in-sync replicas must be online and consistent, and a repair after
/// an unclean shutdown must finish first.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_mins(1);

/// State kept between passes: when this leader first saw each snapshot group. A new leader restarts the
/// timeout.
#[derive(Debug, Default)]
pub(super) struct SnapshotGroups {
    since: BTreeMap<Uuid, Instant>,
}

/// The snapshot replicas that were being rebuilt in the previous pass.
#[derive(Debug, Default)]
pub(super) struct Rebuilds(BTreeSet<(VolumeId, SnapshotId, ReplicaId)>);

impl Rebuilds {
    /// Returns the volumes for which a rebuild has ended since the previous call.
    pub(super) fn ended(&mut self, pending: &[Snapshot]) -> BTreeSet<VolumeId> {
        let before = std::mem::take(&mut self.0);
        for snapshot in pending.iter().filter(|one| one.phase == SnapshotPhase::Ready) {
            for (replica, copy) in &snapshot.replicas {
                if copy.phase == SnapshotReplicaPhase::Creating {
                    self.0.insert((snapshot.volume, snapshot.id, *replica));
                }
            }
        }
        before.difference(&self.0).map(|key| key.0).collect()
    }
}

/// The volumes with a snapshot that has not been taken yet.
pub(super) fn pending_volumes(pending: &[Snapshot]) -> BTreeSet<VolumeId> {
    let creating = |snapshot: &&Snapshot| snapshot.phase == SnapshotPhase::Creating;
    pending
        .iter()
        .filter(creating)
        .map(|snapshot| snapshot.volume)
        .collect()
}

impl SnapshotGroups {
    pub(super) fn decide(
        &mut self,
        pending: &[Snapshot],
        attached: &[Volume],
        observed: &Observations,
        now: Instant,
    ) -> Vec<Action> {
        let mut groups: BTreeMap<Uuid, Vec<&Snapshot>> = BTreeMap::new();
        let in_progress = |snapshot: &&Snapshot| snapshot.is_live() && snapshot.phase != SnapshotPhase::Ready;
        for snapshot in pending.iter().filter(in_progress) {
            groups.entry(snapshot.group).or_default().push(snapshot);
        }
        self.since.retain(|group, _| groups.contains_key(group));
        let mut actions = finished_copies(pending, observed);
        for (group, all) in groups {
            // The snapshots are taken. The background copy may take as long as a full volume copy, and it
            // blocks no I/O.
            if !all.iter().any(|snapshot| snapshot.is_being_taken()) {
                continue;
            }
            let since = *self.since.entry(group).or_insert(now);
            let phases = match freeze::advance(&all, attached, observed) {
                Ok(phases) => phases,
                Err(reason) => {
                    actions.push(Action::FailSnapshots(FailSnapshots { group, reason }));
                    continue;
                }
            };
            if now.saturating_duration_since(since) >= SNAPSHOT_TIMEOUT {
                let reason = freeze::timeout_reason(&all, attached, observed)
                    .unwrap_or_else(|| timeout_reason(&all, attached, observed));
                actions.push(Action::FailSnapshots(FailSnapshots { group, reason }));
            } else if !phases.is_empty() {
                actions.push(Action::AdvanceFreeze(AdvanceFreeze { group, phases }));
            } else if all
                .iter()
                .all(|snapshot| snapshot.awaits_commit() && is_quiesced(snapshot, attached, observed))
            {
                actions.push(Action::CommitSnapshots { group });
            }
        }
        actions
    }
}

/// Finishes the deletions that wait only for nodes that were declared lost. If such a node returns after all, it has the
/// snapshot as an orphan.
pub(super) fn abandoned_deletions(pending: &[Snapshot], lost_nodes: &BTreeSet<&str>) -> Vec<Action> {
    let is_abandoned = |snapshot: &&Snapshot| {
        let mut copies = snapshot.replicas.values();
        snapshot.phase == SnapshotPhase::Deleting && copies.all(|copy| lost_nodes.contains(&*copy.node))
    };
    let mut actions = Vec::new();
    for snapshot in pending.iter().filter(is_abandoned) {
        actions.extend(snapshot.replicas.iter().map(|(replica, copy)| {
            Action::SnapshotReplicasObserved(SnapshotReplicasObserved {
                node: copy.node.clone(),
                deleted: vec![(snapshot.id, *replica)],
                created: Vec::new(),
                lost: Vec::new(),
            })
        }));
    }
    actions
}

/// The stage of a snapshot, as reported by its volume's engine.
fn stage<'a>(snapshot: &Snapshot, attached: &[Volume], observed: &'a Observations) -> Option<&'a str> {
    let volume = attached
        .iter()
        .find(|volume| volume.row.volume == snapshot.volume)?;
    let owner = volume.row.owner.as_ref()?;
    let engine = observed.engine(owner, snapshot.volume, volume.row.view.epoch.0)?;
    (engine.snapshot_id == snapshot.id.to_string()).then_some(engine.snapshot_stage.as_str())
}

fn is_quiesced(snapshot: &Snapshot, attached: &[Volume], observed: &Observations) -> bool {
    stage(snapshot, attached, observed) == Some("held")
}

/// A human-readable reason why the group timed out.
fn timeout_reason(all: &[&Snapshot], attached: &[Volume], observed: &Observations) -> String {
    let waits = all
        .iter()
        .find(|snapshot| snapshot.phase == SnapshotPhase::Creating);
    let Some(snapshot) = waits else {
        return "timed out".to_owned();
    };
    let volume = &snapshot.volume_name;
    match stage(snapshot, attached, observed) {
        None => format!(
            "no engine of volume {volume} started the snapshot; check that all its in-sync replicas are \
             online"
        ),
        Some("waiting") => format!("not all in-sync replicas of volume {volume} are online and consistent"),
        Some(_) => format!("the engine of volume {volume} did not finish the snapshot"),
    }
}

/// Records snapshot replicas whose deletion or creation has finished, with one command per node.
fn finished_copies(pending: &[Snapshot], observed: &Observations) -> Vec<Action> {
    type Copies = Vec<(SnapshotId, ReplicaId)>;
    let mut by_node: BTreeMap<&str, (Copies, Copies)> = BTreeMap::new();
    for snapshot in pending {
        for (replica, copy) in &snapshot.replicas {
            let (deleted, created) = by_node.entry(&copy.node).or_default();
            match (copy.phase, reported_state(snapshot, *replica, copy, observed)) {
                (SnapshotReplicaPhase::Deleting, Some(SnapshotReplicaState::Deleted)) => {
                    deleted.push((snapshot.id, *replica));
                }
                // Until the snapshot is taken, only its engine reports completion.
                (SnapshotReplicaPhase::Creating, Some(SnapshotReplicaState::Present))
                    if matches!(snapshot.phase, SnapshotPhase::Taken | SnapshotPhase::Ready) =>
                {
                    created.push((snapshot.id, *replica));
                }
                _ => {}
            }
        }
    }
    by_node.retain(|_, (deleted, created)| !deleted.is_empty() || !created.is_empty());
    let command = |(node, (deleted, created)): (&str, (Copies, Copies))| {
        Action::SnapshotReplicasObserved(SnapshotReplicasObserved {
            node: node.to_owned(),
            deleted,
            created,
            lost: Vec::new(),
        })
    };
    by_node.into_iter().map(command).collect()
}

/// Records lost snapshot replicas, with one command per node: ready ones that their node can no longer find,
/// and those whose background copy has failed. `leader_uptime` is how long this controller has been the
/// leader.
pub(super) fn lost(all: &[Snapshot], observed: &Observations, leader_uptime: Duration) -> Vec<Action> {
    let mut by_node: BTreeMap<&str, Vec<(SnapshotId, ReplicaId)>> = BTreeMap::new();
    for snapshot in all {
        for (replica, copy) in &snapshot.replicas {
            let missing =
                || reported_state(snapshot, *replica, copy, observed) == Some(SnapshotReplicaState::Missing);
            let is_lost = match (snapshot.phase, copy.phase) {
                (SnapshotPhase::Ready, SnapshotReplicaPhase::Ready) => {
                    // The files of a failed pool may return with its disk.
                    missing() && failure(observed, &copy.node, &copy.pool).is_none()
                }
                // An unfinished snapshot replica does not survive the exit of its satellite. But a silent
                // node may still be copying, so its snapshot replica is abandoned only if another one is
                // complete. Otherwise that would lose the snapshot.
                (SnapshotPhase::Taken, SnapshotReplicaPhase::Creating) => {
                    let failed = || {
                        reported_state(snapshot, *replica, copy, observed)
                            == Some(SnapshotReplicaState::Failed)
                    };
                    let another = || {
                        snapshot
                            .replicas
                            .values()
                            .any(|copy| copy.phase == SnapshotReplicaPhase::Ready)
                    };
                    missing() || failed() || observed.is_lost(&copy.node, leader_uptime) && another()
                }
                _ => false,
            };
            if is_lost {
                by_node
                    .entry(&copy.node)
                    .or_default()
                    .push((snapshot.id, *replica));
            }
        }
    }
    let lost = |(node, lost): (&str, Vec<_>)| {
        Action::SnapshotReplicasObserved(SnapshotReplicasObserved {
            node: node.to_owned(),
            deleted: Vec::new(),
            created: Vec::new(),
            lost,
        })
    };
    by_node.into_iter().map(lost).collect()
}

/// The state of a snapshot replica, as currently reported by its node.
fn reported_state(
    snapshot: &Snapshot,
    replica: ReplicaId,
    copy: &SnapshotReplica,
    observed: &Observations,
) -> Option<SnapshotReplicaState> {
    let report = observed.snapshot_replica(&copy.node, snapshot.id, replica)?;
    Some(report.state())
}

/// Whether every remaining replica has a snapshot replica that its node currently reports as present. Only
/// then may a surplus snapshot replica be deleted.
//= docs/dev/replication.md#S7
fn remaining_are_present(snapshot: &Snapshot, volume: &Volume, observed: &Observations) -> bool {
    let staying = volume
        .row
        .replicas
        .iter()
        .filter(|(_, member)| !member.pending_removal);
    let locations = staying.filter_map(|(replica, member)| Some((member, volume.locations.get(replica)?)));
    let mut alive = locations.filter(|(_, location)| location.phase != ReplicaPhase::Deleting);
    alive.all(|(member, location)| {
        snapshot.replicas.iter().any(|(replica, copy)| {
            copy.is_at(&member.node, &location.pool)
                && reported_state(snapshot, *replica, copy, observed) == Some(SnapshotReplicaState::Present)
        })
    })
}

/// Whether the move of a volume's only replica keeps its source until `newest` is rebuilt. The source then tells what has
/// changed since that snapshot, and need not read it. A rebuild that fails keeps nothing.
pub(super) fn move_awaits_rebuild(volume: &Volume, newest: &Snapshot, observed: &Observations) -> bool {
    let replaced = volume.replaced(&volume.row);
    let (old, new): (Vec<_>, Vec<_>) = volume.row.in_sync().partition(|id| replaced.contains(id));
    let online_place = |id: &ReplicaId| {
        let node = &volume.row.replicas.get(id)?.node;
        observed
            .online(node)
            .then_some((node, &volume.locations.get(id)?.pool))
    };
    let ([old], [new]) = (old.as_slice(), new.as_slice()) else {
        return false;
    };
    let Some((_, (node, pool))) = online_place(old).zip(online_place(new)) else {
        return false;
    };
    let is_running = |(id, copy): (&ReplicaId, &SnapshotReplica)| {
        copy.is_at(node, pool)
            && copy.phase == SnapshotReplicaPhase::Creating
            && reported_state(newest, *id, copy, observed) != Some(SnapshotReplicaState::Failed)
    };
    newest.needs_rebuild(volume, *new) || newest.replicas.iter().any(is_running)
}

/// Returns the commands that give every replica of a volume its snapshot replicas, and that delete surplus
/// ones. For each volume and pool, one snapshot is rebuilt at a time, newest first. `uneven` holds ready
/// snapshots in creation order.
///
/// Surplus snapshot replicas stay until the volume's last rebuild has ended. Each is the base from which the source finds the
/// changes of the next, and checks that are requested together read shared blocks once.
//= docs/dev/replication.md#S6
pub(super) fn reconcile_replicas(
    uneven: &[Snapshot],
    volumes: &[Volume],
    observed: &Observations,
) -> Vec<Action> {
    let mut actions = Vec::new();
    let mut busy: BTreeSet<(VolumeId, &str, &str)> = uneven
        .iter()
        .flat_map(|snapshot| snapshot.replicas.iter().map(move |(replica, copy)| (snapshot, *replica, copy)))
        .filter(|(_, _, copy)| copy.phase == SnapshotReplicaPhase::Creating)
        // A failing rebuild, for example from an unreadable source, is retried and does not block the others.
        .filter(|(snapshot, replica, copy)| reported_state(snapshot, *replica, copy, observed) != Some(SnapshotReplicaState::Failed))
        .map(|(snapshot, _, copy)| (snapshot.volume, copy.node.as_str(), copy.pool.as_str()))
        .collect();
    let volume_of = |snapshot: &Snapshot| volumes.iter().find(|volume| volume.row.volume == snapshot.volume);
    let newest_first = || {
        uneven
            .iter()
            .rev()
            .filter_map(|snapshot| Some((snapshot, volume_of(snapshot)?)))
    };
    for (snapshot, volume) in newest_first() {
        for (replica, member) in &volume.row.replicas {
            let pool = volume
                .locations
                .get(replica)
                .map_or("", |location| location.pool.as_str());
            if observed.online(&member.node)
                && snapshot.needs_rebuild(volume, *replica)
                && busy.insert((snapshot.volume, member.node.as_str(), pool))
            {
                actions.push(Action::RebuildSnapshotReplica(RebuildSnapshotReplica {
                    snapshot: snapshot.id,
                    replica: *replica,
                }));
            }
        }
    }
    let rebuilding: BTreeSet<_> = busy
        .iter()
        .filter(|(_, node, _)| observed.online(node))
        .map(|(volume, ..)| *volume)
        .collect();
    for (snapshot, volume) in newest_first() {
        let safe =
            !rebuilding.contains(&snapshot.volume) && remaining_are_present(snapshot, volume, observed);
        let surplus = snapshot.replicas.iter().filter(|(_, copy)| match copy.phase {
            SnapshotReplicaPhase::Deleting => false,
            SnapshotReplicaPhase::Creating => snapshot.is_surplus(volume, copy),
            SnapshotReplicaPhase::Ready => safe && snapshot.is_surplus(volume, copy),
        });
        actions.extend(surplus.map(|(replica, _)| {
            Action::DropSnapshotReplica(DropSnapshotReplica {
                snapshot: snapshot.id,
                replica: *replica,
            })
        }));
    }
    actions
}

#[cfg(test)]
#[path = "snapshots_tests.rs"]
#[allow(clippy::indexing_slicing, reason = "tests")]
mod tests;
