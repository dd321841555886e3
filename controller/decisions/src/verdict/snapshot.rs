//! The verdicts about the replicas of a snapshot, and what follows from them for readers and removals.

use stor_catalogue::checksums::{CheckState, Loss};
use stor_catalogue::snapshot::{Snapshot, SnapshotReplica, SnapshotReplicaPhase};
use stor_catalogue::volume::Volume;
use stor_proto::satellite::{SnapshotReplicaState, SnapshotReplicaStatus};
use stor_replication::ids::ReplicaId;

use super::{Defect, Doubt, Verdict, is_rolled_back, of_disk};
use crate::observed::Observations;
use crate::observed::failures::failure;

/// A ready replica of a snapshot, with what is known about it.
#[derive(Clone, Copy, Debug)]
pub struct Judged<'a> {
    /// Its number.
    pub id: ReplicaId,
    /// Its location.
    pub copy: &'a SnapshotReplica,
    /// The verdict.
    pub verdict: Verdict,
    /// Its node is connected, and its pool works.
    pub is_online: bool,
    /// Its checksums may belong to other content than that of the snapshot.
    may_be_outdated: bool,
    report: Option<&'a SnapshotReplicaStatus>,
}

impl<'a> Judged<'a> {
    fn new(
        snapshot: &'a Snapshot,
        (id, copy): (ReplicaId, &'a SnapshotReplica),
        volume: Option<&Volume>,
        observed: &'a Observations,
    ) -> Self {
        let report = observed.snapshot_replica(&copy.node, snapshot.id, id);
        let report = report.filter(|report| report.state() == SnapshotReplicaState::Present);
        let reports = |fact: fn(&SnapshotReplicaStatus) -> bool| report.is_some_and(fact);
        // The replica of the volume that is on the same disk.
        let neighbour = volume.and_then(|volume| {
            let mut members = volume.row.replicas.iter();
            let (id, _) = members.find(|(id, member)| {
                volume
                    .locations
                    .get(id)
                    .is_some_and(|at| copy.is_at(&member.node, &at.pool))
            })?;
            Some((volume, *id))
        });
        let condition = &copy.condition;
        let verdict = if snapshot.is_repeated
            && neighbour.is_some_and(|(volume, id)| is_rolled_back(volume, id, observed))
        {
            Verdict::Damaged(Defect::RolledBack)
        } else if condition.check.damaged > 0 || reports(|report| report.damaged_sectors > 0) {
            Verdict::Damaged(Defect::Sectors)
        } else if condition.check.pending && reports(|report| report.repaired_sectors > 0) {
            Verdict::Suspect(Doubt::Unchecked)
        } else if condition.is_outdated {
            Verdict::Suspect(Doubt::Outdated)
        } else if volume.is_some_and(Volume::has_checksums)
            && reports(|report| !report.has_checksums || report.unconfirmed)
        {
            Verdict::Suspect(Doubt::Unverified)
        } else {
            neighbour.map_or(Verdict::Good, |(volume, id)| of_disk(volume, id))
        };
        Self {
            id,
            copy,
            verdict,
            is_online: observed.online(&copy.node) && failure(observed, &copy.node, &copy.pool).is_none(),
            may_be_outdated: condition.is_outdated || verdict == Verdict::Damaged(Defect::RolledBack),
            report,
        }
    }

    /// It was rebuilt from another snapshot replica, so its agreement with that one proves nothing.
    pub fn is_copy(&self) -> bool {
        self.copy.condition.is_copy
    }

    /// Its recorded damage, unless its node has reported other damage since.
    fn damage(&self) -> Option<&CheckState> {
        let check = &self.copy.condition.check;
        let is_current = self
            .report
            .is_none_or(|report| report.damaged_sectors <= check.damaged);
        Some(check).filter(|check| is_current && check.damaged > 0)
    }

    /// Whether nothing is lost if this replica stays and `other` is deleted.
    pub fn can_replace(&self, other: &Self) -> bool {
        if self.may_be_outdated && !other.may_be_outdated {
            return false;
        }
        match self.verdict {
            Verdict::Good | Verdict::Suspect(Doubt::FailingDisk | Doubt::Outdated) => true,
            Verdict::Suspect(Doubt::Unchecked) => !other.is_online,
            Verdict::Suspect(_) => !other.is_online || self.verdict <= other.verdict,
            // Only the first offsets are listed. Repairs soon make the damage of two replicas the same.
            Verdict::Damaged(Defect::Sectors) => {
                self.damage().zip(other.damage()).is_some_and(|(own, other)| {
                    own == other
                        || own
                            .loss()
                            .zip(other.loss())
                            .is_some_and(|(own, other)| own.is_within(&other))
                })
            }
            Verdict::Damaged(Defect::RolledBack) => false,
        }
    }

    /// Whether it has all that its snapshot is taken to have. `loss` is what the snapshot is known to lack.
    pub fn is_whole(&self, loss: Option<&Loss>) -> bool {
        match self.verdict {
            Verdict::Good
            | Verdict::Suspect(Doubt::FailingDisk | Doubt::Unverified | Doubt::Differs | Doubt::Outdated) => {
                true
            }
            Verdict::Damaged(Defect::Sectors) => {
                let own = self.damage().and_then(CheckState::loss);
                own.zip(loss).is_some_and(|(own, loss)| own.is_within(loss))
            }
            Verdict::Suspect(Doubt::Unchecked | Doubt::Filling) | Verdict::Damaged(Defect::RolledBack) => {
                false
            }
        }
    }
}

/// Judges the ready replicas of a snapshot. The best one is first. `volume` is the snapshot's volume.
pub fn judge<'a>(
    snapshot: &'a Snapshot,
    volume: Option<&Volume>,
    observed: &'a Observations,
) -> Vec<Judged<'a>> {
    let ready = snapshot
        .replicas
        .iter()
        .filter(|(_, copy)| copy.phase == SnapshotReplicaPhase::Ready);
    let mut all: Vec<_> = ready
        .map(|(id, copy)| Judged::new(snapshot, (*id, copy), volume, observed))
        .collect();
    all.sort_by_key(|one| one.verdict);
    all
}

/// The replicas that anything may be read from, the best one first. A damaged one still supplies its other sectors.
//= docs/dev/replication.md#S6
pub fn readers<'a>(
    snapshot: &'a Snapshot,
    volume: Option<&Volume>,
    observed: &'a Observations,
) -> Vec<Judged<'a>> {
    let mut all = judge(snapshot, volume, observed);
    if all.iter().any(|one| !one.may_be_outdated) {
        all.retain(|one| !one.may_be_outdated);
    }
    all
}

/// The sources that must be checked and repaired before new replicas share their blocks. A single source always is,
/// because a volume that comes from it has no second copy to repair itself from.
pub fn sources_to_check(
    snapshot: &Snapshot,
    volume: Option<&Volume>,
    sources: &[ReplicaId],
    observed: &Observations,
) -> Vec<ReplicaId> {
    let mut online = readers(snapshot, volume, observed);
    // An offline replica counts, because a rollback waits for it if the source is damaged.
    let can_repair = online.len() > 1 && volume.is_some_and(Volume::has_checksums);
    online.retain(|one| one.is_online);
    online.retain(|one| {
        can_repair && sources.contains(&one.id) && (sources.len() == 1 || !one.verdict.is_intact())
    });
    online.iter().map(|one| one.id).collect()
}
