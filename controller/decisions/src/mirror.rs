//! The rules of mirrors: which backup a standby applies next, when it may be promoted, and when it must stop.
//! All functions are pure.

use std::collections::BTreeMap;

use stor_api::name;
use stor_backup::lineage::{self, Marker};
use stor_backup::{Description, Record};
use stor_catalogue::backup::InPlace;
use stor_catalogue::mirror::{AdvanceMirrors, Mirror, MirrorStep, RemoteFindings};
use stor_catalogue::schedule::{Retention, StoredScheduleSpec};
use stor_catalogue::snapshot::{Snapshot, SnapshotPhase};
use stor_catalogue::volume::{Volume, VolumePhase};
use uuid::Uuid;

use crate::schedule::{Cron, MAX_NAME};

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

/// The newest backup of the branch that a standby follows, or the conflict at which it stops.
fn head<'a>(mirror: &Mirror, records: &'a [Record]) -> Result<Option<&'a Description>, String> {
    let tips = lineage::tips(records);
    let Some(head) = tips.first().copied() else {
        return Ok(None);
    };
    let generation = head.lineage.generation();
    if let Some(rival) = tips.get(1).filter(|tip| tip.lineage.generation() == generation) {
        return Err(format!(
            "clusters {} and {} were both promoted to generation {generation}",
            head.cluster_id, rival.cluster_id
        ));
    }
    match mirror.followed() {
        Some(own) if own.branch() != head.branch() && !head.descends_from(own) => Err(format!(
            "the primary in cluster {} lacks the data of backup {}, which this standby has",
            head.cluster_id, own.backup
        )),
        _ => Ok(Some(head)),
    }
}

/// The backup from which a promotion loses nothing, or why there is none.
pub fn final_backup<'a>(
    mirror: &Mirror,
    records: &'a [Record],
    cluster: Uuid,
) -> Result<&'a Description, String> {
    let head = head(mirror, records)?.ok_or("the remote has no backup of its primary")?;
    match head.lineage.marker {
        Some(Marker::Demoted {
            successor: Some(other),
        }) if other != cluster => Err(format!("its primary was demoted in favour of cluster {other}")),
        Some(Marker::Demoted { .. }) => Ok(head),
        _ => Err(format!(
            "its primary in cluster {} has not made a final backup",
            head.cluster_id
        )),
    }
}

/// Whether another cluster has a branch for which this one can give up its own.
pub fn can_rejoin(own: &Description, records: &[Record]) -> bool {
    let is_other = |tip: &&Description| {
        tip.branch() != own.branch() && !(tip.lineage.is_final() && own.descends_from(tip))
    };
    lineage::tips(records)
        .iter()
        .any(|tip| own.lineage.is_aside || is_other(tip))
}

/// The schedule that has made most of the newest branch's backups, if this cluster could run it.
fn source_schedule(records: &[Record]) -> Option<(String, StoredScheduleSpec)> {
    let scheduled = || {
        records
            .iter()
            .map(|one| &one.description)
            .filter(|one| one.schedule.is_some())
    };
    let id = |one: &Description| one.run.as_ref().map(|run| run.schedule_id);
    let count = |one: &Description| scheduled().filter(|other| id(other) == id(one)).count();
    let newest = scheduled().max_by_key(|one| (one.branch(), count(one), one.position()))?;
    let name = &newest.run.as_ref()?.schedule;
    let spec: StoredScheduleSpec = serde_json::from_value(newest.schedule.clone()?).ok()?;
    let is_named = name.len() <= MAX_NAME && name::check(name::Kind::Snapshot, name).is_ok();
    (is_named && Cron::of(&spec).is_ok() && spec.retention != Retention::default())
        .then(|| (name.clone(), spec))
}

fn group_id(backup: &Description) -> Option<Uuid> {
    backup.group.as_ref().map(|group| group.id)
}

type All<'a> = BTreeMap<Uuid, Facts<'a>>;

/// Returns the next steps of all mirrors, which are keyed by their volume IDs.
pub fn decide(all: &All<'_>, cluster: Uuid) -> Vec<AdvanceMirrors> {
    let usable = all.values().filter(|one| {
        !one.volume.unverified && one.volume.phase == VolumePhase::Available && !one.volume.deletion_deferred
    });
    let advance = |one: &Facts<'_>| {
        let (members, step) = match one.complete_group(all) {
            Some(members) if members.first()?.mirror.volume != one.mirror.volume => return None,
            Some(members) => (
                members.iter().map(|member| member.expected()).collect(),
                MirrorStep::Commit,
            ),
            None => (vec![one.expected()], one.step(all, cluster)?),
        };
        Some(AdvanceMirrors {
            mirrors: members,
            step,
        })
    };
    usable.filter_map(advance).collect()
}

impl Facts<'_> {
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
                || own.cluster_id == backup.cluster_id && own.snapshot_id > backup.snapshot_id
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
    fn news(&self, cluster: Uuid) -> Option<RemoteFindings> {
        let (mirror, known) = (self.mirror, &self.mirror.findings);
        let found = match self.history? {
            // The text of an error varies, and would fill the log.
            Err(reason) => RemoteFindings {
                outage: known.outage.clone().or(Some(reason.to_owned())),
                ..known.clone()
            },
            Ok(records) => RemoteFindings {
                generation: records
                    .iter()
                    .map(|one| one.description.lineage.generation())
                    .fold(known.generation, u32::max),
                schedule: source_schedule(records).or(known.schedule.clone()),
                conflict: if mirror.follows() {
                    head(mirror, records).err()
                } else {
                    lineage::rival(&mirror.own_tip(cluster), records)
                },
                has_final: final_backup(mirror, records, cluster).is_ok(),
                outage: None,
            },
        };
        (found != *known).then_some(found)
    }

    fn step(&self, all: &All<'_>, cluster: Uuid) -> Option<MirrorStep> {
        let mirror = self.mirror;
        if let Some(findings) = self.news(cluster) {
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
        let records = self.history?.ok()?;
        // Without the final backup, only a forced promotion would work, and it would lack the last writes.
        if mirror.handover().is_some_and(|own| {
            records
                .iter()
                .all(|one| one.description.snapshot_id != own.snapshot_id)
        }) {
            return Some(MirrorStep::Announce(self.new_id));
        }
        if mirror.wants_promotion {
            match final_backup(mirror, records, cluster) {
                Err(reason) => {
                    return Some(MirrorStep::Withdraw(format!(
                        "the promotion was given up: {reason}"
                    )));
                }
                Ok(last) if mirror.staged.is_none() && self.holds(last) => return Some(MirrorStep::Promote),
                Ok(_) => {}
            }
        }
        let record = self
            .next_backup(all)
            .filter(|next| !self.holds(&next.description))?;
        // Members start in the same pass, or each would chase a newer instant than the others.
        let can_start = |one: &&Facts<'_>| one.may_retry && !one.is_busy() && one.news(cluster).is_none();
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

    /// The newest backup that does not take the standby back in time, nor away from its group.
    fn next_backup(&self, all: &All<'_>) -> Option<&Record> {
        let branch = head(self.mirror, self.records()).ok()??.branch();
        let schedule = |one: &Description| one.run.as_ref().map(|run| run.schedule.clone());
        let follows_own = |next: &Description, own: &Description| {
            let leaves_group =
                next.group.is_none() && !next.lineage.is_final() && self.members(own, all).len() > 1;
            // The group has ended if its schedule no longer makes one, or no longer makes any of the listed backups.
            let has_ended = || {
                next.run.is_some()
                    && (schedule(next) == schedule(own)
                        || !self
                            .records()
                            .iter()
                            .any(|one| one.description.branch() == branch && one.description.group.is_some()))
            };
            next.descends_from(own) && (!leaves_group || has_ended())
        };
        let is_complete = |next: &Description| {
            self.members(next, all).iter().all(|member| {
                member.has_reached(next)
                    || member
                        .records()
                        .iter()
                        .any(|one| group_id(&one.description) == group_id(next))
            })
        };
        let candidates = self.records().iter().filter(|record| {
            let next = &record.description;
            next.branch() == branch
                && self.mirror.followed().is_none_or(|own| follows_own(next, own))
                && is_complete(next)
        });
        candidates.max_by_key(|one| one.description.position())
    }
}
