//! The removals that the leader decides on: after moves, drains and rebuilds, and for retention. Each passes the
//! [removal guard](crate::removal_guard). They run beside the reconciliation passes, which must not wait for a
//! disk that hangs. A removal without evidence is dropped, and a later pass submits it again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use stor_catalogue::checksums::CheckState;
use stor_catalogue::replica::RemoveReplica;
use stor_catalogue::schedule::{self, Content, PruneSnapshots};
use stor_catalogue::snapshot::{
    self, DropSnapshotReplica, Snapshot, SnapshotChecked, SnapshotFilter, SnapshotReplicaPhase,
};
use stor_catalogue::volume::{self, Volume};
use stor_catalogue::{Action, Outcome};
use stor_decisions::verdict::snapshot::{Judged, judge};
use stor_decisions::verdict::{Doubt, Verdict};
use stor_replication::ids::{ReplicaId, SnapshotId};

use super::{Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError, ReadView};
use crate::removal_guard::{self, Evidence, Question, about_replicas, about_snapshot};

/// Removals that share one round of probes. The last one is committed well within a second of its evidence.
const MAX_BATCH: usize = 32;
/// A pass ends after this long without a submission, which clears the record of earlier failures.
const SUBMISSION_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of checked snapshots to remember. Beyond that, each may be checked once more.
const MAX_REMEMBERED: usize = 4096;

/// Whether the command destroys a copy of data that is meant to live on.
pub(super) fn needs_evidence(action: &Action) -> bool {
    match action {
        Action::RemoveReplica(_) | Action::DropSnapshotReplica(_) => true,
        Action::PruneSnapshots(PruneSnapshots { expired, .. }) => !expired.is_empty(),
        _ => false,
    }
}

/// What must be usable after a removal.
enum Survivor {
    /// Nothing, because the removed copy holds no data.
    Unneeded,
    /// The volume, without this replica.
    Volume(Volume, ReplicaId),
    /// The snapshot, beside one of the volume's replicas.
    MovedSnapshot(Box<Snapshot>, Volume),
    /// Snapshots of a volume, each with the expired ones whose place it takes.
    Successors(Vec<(Snapshot, Vec<SnapshotId>)>, Volume),
}

impl Survivor {
    /// Returns `None` if the command, which was decided at the log index `decided`, is out of date.
    async fn of(view: &mut ReadView, action: &Action, decided: u64) -> sqlx::Result<Option<Self>> {
        if matches!(view.check(action).await?, Err(_) | Ok(Outcome::Unchanged)) {
            return Ok(None);
        }
        let rows = view.rows();
        Ok(match action {
            Action::RemoveReplica(RemoveReplica { volume, replica }) => {
                // A user may have cancelled the move in the meantime.
                let volume = volume::volume(rows, *volume)
                    .await?
                    .filter(|volume| volume.row.revision <= decided);
                volume.map(|volume| Self::Volume(volume, *replica))
            }
            Action::DropSnapshotReplica(DropSnapshotReplica { snapshot, replica }) => {
                let Some(snapshot) = snapshot::snapshot(rows, *snapshot).await? else {
                    return Ok(None);
                };
                if snapshot
                    .replicas
                    .get(replica)
                    .is_some_and(|copy| copy.phase == SnapshotReplicaPhase::Creating)
                {
                    return Ok(Some(Self::Unneeded));
                }
                let volume = volume::volume(rows, snapshot.volume).await?;
                volume.map(|volume| Self::MovedSnapshot(Box::new(snapshot), volume))
            }
            Action::PruneSnapshots(PruneSnapshots { after, expired, .. }) => {
                let series = schedule::series_of(rows, *after).await?;
                let mut replaced = BTreeMap::<_, Vec<_>>::new();
                for one in series
                    .iter()
                    .filter(|one| expired.contains(&one.id) && one.content != Content::Empty)
                {
                    if let Some(successor) = one.successor(&series) {
                        replaced.entry(successor.id).or_default().push(one.id);
                    }
                }
                let ids = replaced.keys().copied().collect();
                let successors = snapshot::snapshots(rows, SnapshotFilter::Listed(&ids)).await?;
                let Some(first) = successors.first() else {
                    return Ok(Some(Self::Unneeded));
                };
                let volume = volume::volume(rows, first.volume).await?;
                let all = successors
                    .into_iter()
                    .filter_map(|one| replaced.remove(&one.id).map(|expired| (one, expired)));
                volume.map(|volume| Self::Successors(all.collect(), volume))
            }
            _ => None,
        })
    }

    fn questions(&self) -> Vec<Question> {
        match self {
            Self::Unneeded => Vec::new(),
            Self::Volume(volume, removed) => about_replicas(volume, &[*removed]),
            Self::MovedSnapshot(snapshot, _) => about_snapshot(snapshot),
            Self::Successors(all, _) => all.iter().flat_map(|(one, _)| about_snapshot(one)).collect(),
        }
    }

    /// Returns the part of the removal that the evidence allows.
    fn permit(&self, evidence: &Evidence, mut action: Action) -> Option<Action> {
        let is_usable = match self {
            Self::Unneeded => true,
            Self::Volume(volume, removed) => evidence.check_removal(volume, &[*removed]).is_ok(),
            Self::MovedSnapshot(snapshot, volume) => {
                evidence.snapshot_survives(snapshot, Some(volume), |copy| !snapshot.is_surplus(volume, copy))
            }
            // The prune ends in any case, so that it does not hold up those of other volumes. The next run prunes again.
            Self::Successors(all, volume) => {
                if let Action::PruneSnapshots(PruneSnapshots { expired, .. }) = &mut action {
                    for (_, kept) in all
                        .iter()
                        .filter(|(one, _)| !evidence.snapshot_is_whole(one, volume))
                    {
                        expired.retain(|id| !kept.contains(id));
                    }
                }
                true
            }
        };
        is_usable.then_some(action)
    }
}

/// The task that waits for submitted removals. It proposes them itself, while it holds the guard's lock.
#[derive(Debug, Default)]
pub(super) struct GuardedRemovals {
    /// The snapshots that have had a check because a removal waits for it.
    checked: BTreeSet<SnapshotId>,
    /// The checks that the pass requests at its end. A node reads shared blocks once for those that reach it together.
    due: BTreeMap<SnapshotId, Vec<Action>>,
}

impl Task for GuardedRemovals {
    fn name(&self) -> &'static str {
        "removals"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(Duration::ZERO)
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(async {
            let submitted = tokio::time::timeout(SUBMISSION_TIMEOUT, cluster.removals.take()).await;
            let mut result = Ok(());
            for batch in submitted.unwrap_or_default().chunks(MAX_BATCH) {
                result = result.and(self.remove(cluster, batch).await);
            }
            let checks = std::mem::take(&mut self.due).into_values().flatten();
            try_join_all(checks.map(|check| cluster.propose(check))).await?;
            result.map(|()| Vec::new())
        })
    }
}

impl GuardedRemovals {
    /// Whether the removal of a snapshot replica must wait for checks, which are then due or running. Replicas are read once
    /// if they are unverified, or if only one of them stays.
    fn awaits_checks(&mut self, cluster: &Cluster, survivor: &Survivor) -> bool {
        let Survivor::MovedSnapshot(snapshot, volume) = survivor else {
            return false;
        };
        if self.due.contains_key(&snapshot.id) {
            return true;
        }
        let observed = cluster.observed.snapshot();
        let mut copies = judge(snapshot, Some(volume), &observed);
        copies.retain(|one| one.is_online && volume.has_checksums());
        let stays = |one: &Judged<'_>| !snapshot.is_surplus(volume, one.copy);
        if copies.iter().all(stays) {
            return false;
        }
        if copies
            .iter()
            .all(|one| one.verdict != Verdict::Suspect(Doubt::Unverified))
        {
            copies.retain(stays);
            if copies.len() != 1 {
                return false;
            }
        }
        if self.checked.len() >= MAX_REMEMBERED {
            self.checked.clear();
        }
        if !self.checked.insert(snapshot.id) {
            let is_running = |one: &Judged<'_>| {
                volume
                    .snapshot_check(snapshot.id, one.id)
                    .is_some_and(|check| check.state.pending)
            };
            return copies.iter().any(is_running);
        }
        let check = |one: &Judged<'_>| {
            Action::SnapshotChecked(SnapshotChecked {
                snapshot: snapshot.id,
                replica: one.id,
                expect: None,
                // A drain may be waiting for it.
                rate: 0,
                state: CheckState {
                    pending: true,
                    ..CheckState::default()
                },
                unverified: false,
            })
        };
        self.due.insert(snapshot.id, copies.iter().map(check).collect());
        true
    }

    async fn remove(&mut self, cluster: &Cluster, batch: &[(Action, u64)]) -> Result<(), ClusterError> {
        let (mut view, mut questions) = (cluster.local_read_view().await?, Vec::new());
        for (action, decided) in batch {
            questions.extend(
                Survivor::of(&mut view, action, *decided)
                    .await?
                    .iter()
                    .flat_map(Survivor::questions),
            );
        }
        drop(view);
        let (evidence, _turn) = removal_guard::acquire(cluster, questions).await;
        for (action, decided) in batch {
            // Read again, because an earlier removal may have taken the survivor of this one.
            let survivor = Survivor::of(&mut cluster.session_read_view().await?, action, *decided).await?;
            let Some(survivor) = survivor else { continue };
            if self.awaits_checks(cluster, &survivor) {
                continue;
            }
            let allowed = survivor.permit(&evidence, action.clone());
            if allowed.as_ref() != Some(action) {
                tracing::debug!(?action, "keeping data, because no other copy was confirmed");
            }
            let Some(action) = allowed else { continue };
            if let Action::DropSnapshotReplica(dropped) = &action {
                self.checked.remove(&dropped.snapshot);
            }
            drop(cluster.propose(action).await?);
        }
        Ok(())
    }
}
