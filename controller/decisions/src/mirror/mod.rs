//! The rules of mirrors: which backup a standby applies next, when it may be promoted, and when it must stop.
//! All functions are pure.

mod findings;
pub mod groups;
pub mod successor;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use stor_backup::{Description, Record};
use stor_catalogue::backup::InPlace;
use stor_catalogue::cluster_name::Clusters;
use stor_catalogue::mirror::{AdvanceMirrors, Mirror, MirrorGroup, MirrorStep, RemoteFindings};
use stor_catalogue::snapshot::{Snapshot, SnapshotPhase};
use stor_catalogue::volume::Volume;
use uuid::Uuid;

use findings::head;
pub use findings::{can_rejoin, final_backup, findings, newer_data, newer_rival};

/// What the leader knows about its cluster.
#[derive(Clone, Copy, Debug)]
pub struct Setting<'a> {
    /// Its ID, and the names of all clusters.
    pub clusters: &'a Clusters,
    /// Its mirror groups.
    pub groups: &'a [MirrorGroup],
}

/// What the leader knows about a mirror.
#[derive(Debug)]
pub struct Facts<'a> {
    /// The mirror.
    pub mirror: &'a Mirror,
    /// Its volume.
    pub volume: &'a Volume,
    /// The snapshot of its staged content.
    pub staged: Option<Snapshot>,
    /// The newest backups, or why they cannot be read. `None` until they are read after the last change of role.
    pub history: Option<Result<&'a [Record], &'a str>>,
    /// False shortly after a failed attempt.
    pub may_retry: bool,
    /// An unused ID.
    pub new_id: Uuid,
}

fn group_id(backup: &Description) -> Option<Uuid> {
    backup.group.as_ref().map(|group| group.id)
}

type All<'a> = BTreeMap<Uuid, Facts<'a>>;

/// Returns the next steps of all mirrors, which are keyed by their volume IDs. The caller must claim a promotion in the
/// remote before it takes that step.
pub fn decide(all: &All<'_>, setting: Setting<'_>) -> Vec<AdvanceMirrors> {
    let together = |members: &[&Facts<'_>], step| AdvanceMirrors {
        mirrors: members.iter().map(|member| member.expected()).collect(),
        step,
    };
    // The volumes of one command are promoted together, or not at all.
    let mut commands = BTreeMap::<_, Vec<_>>::new();
    for one in all.values().filter(|one| one.mirror.wants_promotion) {
        commands
            .entry((one.mirror.since, &one.mirror.remote))
            .or_default()
            .push(one);
    }
    let (mut steps, mut decided) = (Vec::new(), BTreeSet::new());
    for members in commands.into_values() {
        let verdicts: Vec<_> = members.iter().map(|one| one.promotion(setting)).collect();
        let step = match verdicts
            .iter()
            .find_map(|verdict| verdict.as_ref()?.as_ref().err())
        {
            Some(reason) => MirrorStep::Withdraw(format!("the promotion was given up: {reason}")),
            None if verdicts.iter().all(Option::is_some) => MirrorStep::Promote,
            None => continue,
        };
        decided.extend(members.iter().map(|one| one.mirror.volume));
        steps.push(together(&members, step));
    }
    let advance = |one: &Facts<'_>| match one.complete_group(all) {
        Some(members) => {
            let is_first = members.first()?.mirror.volume == one.mirror.volume;
            is_first.then(|| together(&members, MirrorStep::Commit))
        }
        None => Some(together(&[one], one.step(all, setting)?)),
    };
    let others = all.values().filter(|one| one.is_usable()).filter_map(advance);
    steps.extend(others.filter(|step| step.mirrors.iter().all(|(id, _)| !decided.contains(&id.0))));
    steps
}

impl Facts<'_> {
    fn is_usable(&self) -> bool {
        self.volume.is_steady() && !self.volume.deletion_deferred
    }

    fn expected(&self) -> (stor_replication::ids::VolumeId, u64) {
        (self.volume.row.volume, self.mirror.revision)
    }

    fn records(&self) -> &[Record] {
        self.history.and_then(Result::ok).unwrap_or_default()
    }

    /// The staged backup, once its snapshot is ready.
    fn ready(&self) -> Option<&Description> {
        self.staged
            .as_ref()
            .filter(|one| one.phase == SnapshotPhase::Ready)?;
        Some(&self.mirror.staged.as_ref()?.record.description)
    }

    fn is_busy(&self) -> bool {
        self.mirror.job.is_some()
            || self.ready().is_none() && self.staged.as_ref().is_some_and(Snapshot::is_live)
    }

    /// The standbys that apply `backup`'s instant together, including this one. A first copy, which can take hours,
    /// is made alone.
    fn members<'a, 'b>(&self, backup: &Description, all: &'a All<'b>) -> Vec<&'a Facts<'b>> {
        let takes_part = |mirror: &Mirror| {
            mirror.follows() && mirror.followed().is_some() && mirror.remote == self.mirror.remote
        };
        match &backup.group {
            Some(group) if takes_part(self.mirror) && group.volumes.contains(&self.mirror.volume) => group
                .volumes
                .iter()
                .filter_map(|id| all.get(id))
                .filter(|one| takes_part(one.mirror))
                .collect(),
            _ => Vec::from_iter(all.get(&self.mirror.volume)),
        }
    }

    /// Whether the applied backup is from the instant of `backup`, which another volume may have, or from a later one.
    fn has_reached(&self, backup: &Description) -> bool {
        self.mirror.followed().is_some_and(|own| {
            own.group.is_some() && own.group == backup.group
                || own.cluster_id == backup.cluster_id && own.order() > backup.order()
        })
    }

    /// The standbys that have staged the same instant as this one, if no member lacks it.
    fn complete_group<'a, 'b>(&self, all: &'a All<'b>) -> Option<Vec<&'a Facts<'b>>> {
        let staged = self.ready()?;
        let (ready, others): (Vec<_>, Vec<_>) = self
            .members(staged, all)
            .into_iter()
            .partition(|one| one.ready().is_some_and(|own| group_id(own) == group_id(staged)));
        others.iter().all(|one| one.has_reached(staged)).then_some(ready)
    }

    /// The findings to record, if they have changed.
    fn news(&self, setting: Setting<'_>) -> Option<RemoteFindings> {
        let found = findings(self.mirror, self.history?, setting.clusters);
        (found != self.mirror.findings).then_some(found)
    }

    /// Whether the remote lacks the final backup of this cluster's demotion.
    fn has_lost_handover(&self) -> bool {
        let is_absent = |own: &Description| {
            let mut records = self.records().iter();
            records.all(|one| one.description.snapshot_id != own.snapshot_id)
        };
        self.mirror.handover().is_some_and(is_absent)
    }

    /// Whether a planned promotion can be completed or has become impossible. `None` while neither is known.
    fn promotion(&self, setting: Setting<'_>) -> Option<Result<(), String>> {
        let records = self.history?.ok()?;
        if !self.is_usable() || self.news(setting).is_some() || self.is_busy() || self.has_lost_handover() {
            return None;
        }
        match final_backup(self.mirror, records, setting.clusters) {
            Ok(last) => (self.mirror.staged.is_none() && self.holds(last)).then_some(Ok(())),
            Err(reason) => Some(Err(reason)),
        }
    }

    fn step(&self, all: &All<'_>, setting: Setting<'_>) -> Option<MirrorStep> {
        let mirror = self.mirror;
        if let Some(findings) = self.news(setting) {
            return Some(MirrorStep::Observe(Box::new(findings)));
        }
        if self.is_busy() {
            return None;
        }
        if !mirror.follows() {
            let is_possible = self.may_retry && (self.volume.restore.is_none() || mirror.lineage.is_aside);
            return mirror
                .lineage
                .marker
                .filter(|_| is_possible)
                .map(|_| MirrorStep::Announce(self.new_id));
        }
        if let Some(failed) = self
            .staged
            .as_ref()
            .filter(|one| !one.is_live() && mirror.error.is_none())
        {
            return Some(MirrorStep::Fail(format!(
                "its snapshot failed: {}",
                failed.reason
            )));
        }
        self.history?.ok()?;
        // Without the final backup, only a forced promotion would work, and it would lack the last writes.
        if self.has_lost_handover() {
            return Some(MirrorStep::Announce(self.new_id));
        }
        let next = self.next_backup(all, setting);
        let Some(record) = next.filter(|next| !self.holds(&next.description)) else {
            let is_done = self.volume.restore.is_none() && mirror.staged.is_none() && !mirror.wants_promotion;
            return (is_done && self.may_retry && mirror.error.is_some()).then_some(MirrorStep::Recover);
        };
        // Members start in the same pass, or each would chase a newer instant than the others.
        let can_start = |one: &&Facts<'_>| one.may_retry && !one.is_busy() && one.news(setting).is_none();
        self.members(&record.description, all)
            .iter()
            .all(can_start)
            .then(|| {
                MirrorStep::Update(Box::new(InPlace {
                    id: self.new_id,
                    remote: mirror.remote.clone(),
                    volume: self.volume.row.volume,
                    record: record.clone(),
                    base: self.base().cloned(),
                    pools: Vec::new(),
                }))
            })
    }

    /// Whether the volume and its latest snapshot have the content of `backup`.
    fn holds(&self, backup: &Description) -> bool {
        let own = if self.mirror.staged.is_some() {
            self.ready()
        } else {
            self.mirror.followed()
        };
        self.volume.restore.is_none() && own.is_some_and(|own| own.snapshot_id == backup.snapshot_id)
    }

    /// The backup whose content the volume is known to have.
    fn base(&self) -> Option<&Record> {
        let point = self
            .mirror
            .staged
            .as_ref()
            .or(self.mirror.applied.as_ref())
            .filter(|_| self.volume.restore.is_none())?;
        let is_same = |one: &&Record| {
            one.description.snapshot_id == point.record.description.snapshot_id && !one.manifest.is_empty()
        };
        self.records().iter().chain([&point.record]).find(is_same)
    }

    /// Whether `next` would take the standby away from the instants of its group.
    fn leaves_group(&self, next: &Description, all: &All<'_>, groups: &[MirrorGroup]) -> bool {
        if next.group.is_some() || next.lineage.is_final() {
            return false;
        }
        let schedule = |one: &Description| one.run.as_ref().map(|run| run.schedule_id);
        let mut own = groups
            .iter()
            .filter(|one| one.includes(self.mirror) || one.was_left_by(self.mirror))
            .peekable();
        if own.peek().is_some() {
            // The group's own schedule makes a backup without a group if the others have left.
            return own.any(|one| {
                one.includes(self.mirror)
                    && one.membership.members.len() > 1
                    && schedule(next) != Some(one.membership.id)
            });
        }
        // No group is recorded, so the backups must tell whether there is one.
        self.mirror.followed().is_some_and(|own| {
            let is_grouped =
                |one: &Record| one.description.branch() == next.branch() && one.description.group.is_some();
            let has_ended = next.run.is_some()
                && (schedule(next) == schedule(own) || !self.records().iter().any(is_grouped));
            self.members(own, all).len() > 1 && !has_ended
        })
    }

    /// The newest backup that does not take the standby back in time, nor away from its group.
    fn next_backup(&self, all: &All<'_>, setting: Setting<'_>) -> Option<&Record> {
        let branch = head(self.mirror, self.records(), setting.clusters)
            .ok()??
            .branch();
        let is_complete = |next: &Description| {
            self.members(next, all).iter().all(|member| {
                member.has_reached(next)
                    || member
                        .records()
                        .iter()
                        .any(|one| group_id(&one.description) == group_id(next))
            })
        };
        let followed = self.mirror.followed();
        let candidates = self.records().iter().filter_map(|record| {
            let next = &record.description;
            let stays = !self.leaves_group(next, all, setting.groups);
            // Any data is better than none.
            let is_next = followed.is_none_or(|own| stays && next.descends_from(own));
            (next.branch() == branch && is_next && is_complete(next)).then_some((stays, record))
        });
        let best = candidates.max_by_key(|(stays, one)| (*stays, one.description.position()));
        best.map(|(_, record)| record)
    }
}
