//! The one answer to which copy is good. Guards and rankings get their knowledge of damage from here alone:
//! `controller/clippy.toml` keeps them from the fields that a verdict is made from.
//!
//! A verdict is about the data. Whether a copy is in sync and can be read now is for the caller to establish.

#![expect(clippy::disallowed_fields, reason = "the verdicts are made here")]

pub mod snapshot;
#[cfg(test)]
mod tests;

use stor_catalogue::pool::Pool;
use stor_catalogue::scrub::ScrubPhase;
use stor_catalogue::volume::Volume;
use stor_replication::ids::{Milestone, ReplicaId};
use stor_replication::volume_row::SyncState;

use crate::checksums;
use crate::observed::Observations;
use crate::observed::failures::is_unusable;

/// From this many damaged sectors, a disk is suspect. Healthy disks also lose a sector now and then.
const REPEATED_ERRORS: u64 = 3;

/// What is known about a replica or a snapshot replica. The smaller of two verdicts is the better one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Verdict {
    /// Nothing speaks against it.
    Good,
    /// It may have wrong data.
    Suspect(Doubt),
    /// It has wrong data.
    Damaged(Defect),
}

/// Why a copy is suspect, the least serious reason first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Doubt {
    /// It still depends on the volume's source, unlike another in-sync replica.
    Filling,
    /// Its pool has returned wrong data repeatedly.
    FailingDisk,
    /// Its volume has checksums, but they do not cover all of its data.
    Unverified,
    /// The replicas differ, and nothing shows which one is right.
    Differs,
    /// It may hold an earlier attempt of its snapshot (S6).
    Outdated,
    /// A check has found damage on it, and has not reached the end.
    Unchecked,
}

/// What is wrong with a damaged copy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Defect {
    /// It has sectors that are not repaired yet.
    Sectors,
    /// Its disk has returned to an earlier state (R11).
    RolledBack,
}

impl Verdict {
    /// Whether nothing speaks against the data itself, as opposed to the disk.
    pub fn is_intact(self) -> bool {
        self <= Self::Suspect(Doubt::FailingDisk)
    }

    /// The reason, as the predicate of a sentence about the copy.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Good => "is good",
            Self::Suspect(Doubt::Filling) => "still depends on the source of the volume",
            Self::Suspect(Doubt::FailingDisk) => "is on a disk that may be failing",
            Self::Suspect(Doubt::Unverified) => "is not fully verified",
            Self::Suspect(Doubt::Differs) => "differs from another one",
            Self::Suspect(Doubt::Outdated) => "may be out of date",
            Self::Suspect(Doubt::Unchecked) => "may be damaged where no scrub has looked yet",
            Self::Damaged(Defect::Sectors) => "is damaged",
            Self::Damaged(Defect::RolledBack) => "was rolled back",
        }
    }
}

/// Whether a pool has returned wrong data so often that its disk may be failing.
pub fn is_failing(pool: &Pool) -> bool {
    pool.errors.errors >= REPEATED_ERRORS
}

/// Whether the node of an in-sync replica reports an older milestone than the last detach stored (R11).
pub fn is_rolled_back(volume: &Volume, id: ReplicaId, observed: &Observations) -> bool {
    let member = volume
        .row
        .replicas
        .get(&id)
        .filter(|member| member.state == SyncState::InSync);
    let report = member.and_then(|member| observed.replica(&member.node, volume.row.volume, id));
    report.is_some_and(|report| Milestone(report.milestone).is_older_than(volume.row.milestone()))
}

/// The number of sectors that a replica has found damaged in itself, since its node started.
fn unrepaired(volume: &Volume, id: ReplicaId, observed: &Observations) -> u64 {
    let state = checksums::of_replica(volume, id, observed).unwrap_or_default();
    state.errors.saturating_sub(state.repaired)
}

/// The number of sectors that none of the replicas had that could be read at the time.
fn lost(volume: &Volume, observed: &Observations) -> u64 {
    checksums::damage(volume, observed).lost.len() as u64
}

/// Judges a replica. Sectors that all replicas have lost do not count against it.
pub fn of_replica(volume: &Volume, id: ReplicaId, observed: &Observations) -> Verdict {
    let damage = &volume.damage;
    let has_own_damage =
        || damage.replicas.contains_key(&id) || unrepaired(volume, id, observed) > lost(volume, observed);
    // An older release gave up such a scrub, and did not record where it had found damage.
    let was_given_up = damage.unchecked.is_empty()
        && volume
            .scrub
            .as_ref()
            .is_some_and(|scrub| scrub.phase == ScrubPhase::TooManyMismatches);
    if is_rolled_back(volume, id, observed) {
        Verdict::Damaged(Defect::RolledBack)
    } else if volume.has_checksums() && has_own_damage() {
        Verdict::Damaged(Defect::Sectors)
    } else if volume.describe_mismatches().is_some() && volume.row.in_sync().any(|member| member == id) {
        Verdict::Suspect(Doubt::Differs)
    } else if damage.unchecked.contains(&id) || was_given_up {
        Verdict::Suspect(Doubt::Unchecked)
    } else if volume.is_filling(id) && volume.row.in_sync().any(|member| !volume.is_filling(member)) {
        Verdict::Suspect(Doubt::Filling).max(of_disk(volume, id))
    } else {
        of_disk(volume, id)
    }
}

/// Whether a replica has damaged sectors other than those that all replicas have lost.
pub fn needs_repair(volume: &Volume, id: ReplicaId, observed: &Observations) -> bool {
    of_replica(volume, id, observed) == Verdict::Damaged(Defect::Sectors)
}

/// Whether a volume has lost sectors, or may have because all of its replicas are damaged.
pub fn lacks_sectors(volume: &Volume, observed: &Observations) -> bool {
    lost(volume, observed) > 0 || volume.row.in_sync().all(|id| needs_repair(volume, id, observed))
}

fn of_disk(volume: &Volume, id: ReplicaId) -> Verdict {
    if volume
        .pool_errors
        .get(&id)
        .is_some_and(|errors| *errors >= REPEATED_ERRORS)
    {
        Verdict::Suspect(Doubt::FailingDisk)
    } else {
        Verdict::Good
    }
}

/// A replica that cannot be relied on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Objection {
    /// Why not.
    pub verdict: Verdict,
    /// The reason, as a clause that starts with "replica".
    pub reason: String,
    /// What makes the replica good.
    pub remedy: String,
}

impl Objection {
    fn of_lost_sectors(volume: &Volume, stays: ReplicaId, goes: ReplicaId) -> Self {
        let [stays, goes] =
            [stays, goes].map(|id| volume.row.replicas.get(&id).map_or("", |member| &member.node));
        let name = &volume.name;
        Self {
            verdict: Verdict::Damaged(Defect::Sectors),
            reason: format!("replica on node {stays} has lost sectors"),
            remedy: format!(
                "with node {goes} online, run storctl volume scrub {name} --wait; if that node is gone, overwrite or \
                 accept the lost sectors: storctl volume describe {name}"
            ),
        }
    }

    /// Explains the verdict about a replica.
    pub fn new(volume: &Volume, id: ReplicaId, verdict: Verdict) -> Self {
        let node = volume.row.replicas.get(&id).map_or("", |member| &member.node);
        let pool = volume.locations.get(&id).map_or("", |location| &location.pool);
        let name = &volume.name;
        let remedy = match verdict {
            Verdict::Suspect(Doubt::FailingDisk) => format!(
                "move that replica: storctl replica move {name} --from {node}; or keep its disk: storctl pool \
                 clear-errors {pool} --node {node}"
            ),
            Verdict::Suspect(Doubt::Filling) => {
                format!("wait until it is full: storctl volume describe {name}")
            }
            Verdict::Suspect(Doubt::Differs) => {
                format!(
                    "repair the mismatches: storctl volume scrub {name} --wait, if necessary with --prefer NODE"
                )
            }
            Verdict::Damaged(Defect::RolledBack) => {
                format!("wait until it is rebuilt: storctl replica list {name}")
            }
            _ => format!("repair it: storctl volume scrub {name} --wait"),
        };
        let reason = format!("replica on node {node} {}", verdict.describe());
        Self {
            verdict,
            reason,
            remedy,
        }
    }
}

/// What speaks against relying on the replicas that stay, when others are removed or stopped. It names the best one.
pub fn objection(
    volume: &Volume,
    stays: &[ReplicaId],
    goes: &[ReplicaId],
    observed: &Observations,
) -> Option<Objection> {
    let judge = |id: &ReplicaId| (of_replica(volume, *id, observed), *id);
    let holds_data = |id: &&ReplicaId| {
        volume.row.replicas.get(id).is_some_and(|member| !member.is_new())
            && !is_unusable(volume, **id, observed)
    };
    let (goes, lost): (Vec<_>, _) = (goes.iter().filter(holds_data).collect(), lost(volume, observed));
    let (verdict, id) = stays.iter().map(judge).min().filter(|_| !goes.is_empty())?;
    // It may have been away when the sectors were found to be lost.
    if let Some(other) = goes.iter().find(|id| unrepaired(volume, ***id, observed) < lost) {
        return Some(Objection::of_lost_sectors(volume, id, **other));
    }
    let in_sync = goes
        .into_iter()
        .filter(|id| volume.row.in_sync().any(|member| member == **id));
    let Some((given_up, _)) = in_sync.map(judge).min() else {
        // A replica that is out of sync still has most sectors.
        return (verdict == Verdict::Damaged(Defect::Sectors)).then(|| Objection::new(volume, id, verdict));
    };
    let is_enough = match verdict {
        Verdict::Good => true,
        Verdict::Suspect(Doubt::Filling) => given_up == verdict,
        Verdict::Suspect(Doubt::FailingDisk) => given_up != Verdict::Good,
        // A scrub can still show the difference, and a user can choose.
        Verdict::Suspect(Doubt::Differs) => stays.len() > 1,
        Verdict::Suspect(_) | Verdict::Damaged(_) => false,
    };
    (!is_enough).then(|| Objection::new(volume, id, verdict))
}
