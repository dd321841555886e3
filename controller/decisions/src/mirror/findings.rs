//! What the backups in a remote say about a mirror.

use std::cmp::Reverse;

use stor_api::name;
use stor_backup::lineage::{self, Marker};
use stor_backup::{Description, Record};
use stor_catalogue::cluster_name::Clusters;
use stor_catalogue::mirror::{Configuration, Mirror, PublishedSchedule, RemoteFindings};
use stor_catalogue::schedule::{Retention, StoredScheduleSpec, Target};

use crate::schedule::{Cron, MAX_NAME};

/// Of a primary that publishes no configuration, the schedules of this many backups count as current.
const RECENT_BACKUPS: usize = 8;

/// The newest backup of the branch that a standby follows, or the conflict at which it stops.
pub(super) fn head<'a>(
    mirror: &Mirror,
    records: &'a [Record],
    clusters: &Clusters,
) -> Result<Option<&'a Description>, String> {
    let tips = lineage::tips(records);
    let Some(head) = tips.first().copied() else {
        return Ok(None);
    };
    let generation = head.lineage.generation();
    if let Some(rival) = tips.get(1).filter(|tip| tip.lineage.generation() == generation) {
        return Err(format!(
            "clusters {} and {} were both promoted to generation {generation}",
            clusters.label(head.cluster_id),
            clusters.label(rival.cluster_id)
        ));
    }
    match mirror.followed() {
        Some(own) if own.branch() != head.branch() && !head.descends_from(own) => Err(format!(
            "the primary in cluster {} lacks the data of backup {}, which this standby has",
            clusters.label(head.cluster_id),
            own.backup
        )),
        _ => Ok(Some(head)),
    }
}

/// The backup from which a promotion loses nothing, or why there is none.
pub fn final_backup<'a>(
    mirror: &Mirror,
    records: &'a [Record],
    clusters: &Clusters,
) -> Result<&'a Description, String> {
    let head = head(mirror, records, clusters)?.ok_or("the remote has no backup of its primary")?;
    match head.lineage.marker {
        Some(Marker::Demoted {
            successor: Some(other),
        }) if other != clusters.own => Err(format!(
            "its primary was demoted in favour of cluster {}",
            clusters.label(other)
        )),
        Some(Marker::Demoted { .. }) => Ok(head),
        _ => Err(format!(
            "its primary in cluster {} has not made a final backup",
            clusters.label(head.cluster_id)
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

/// Describes a rival that is not older than the primary of `own`. Only the newer of two primaries can hand over.
pub fn newer_rival(own: &Description, records: &[Record], clusters: &Clusters) -> Option<String> {
    let is_newer = |tip: &&Description| {
        tip.branch() != own.branch() && tip.lineage.generation() >= own.lineage.generation()
    };
    lineage::labelled_rival(own, records, |id| clusters.label(id))
        .filter(|_| lineage::tips(records).iter().any(is_newer))
}

/// Describes what the remote has that a forced promotion would lack.
pub fn newer_data(mirror: &Mirror, records: &[Record], clusters: &Clusters) -> Option<String> {
    let own = mirror.followed().filter(|_| mirror.follows())?;
    let head = match head(mirror, records, clusters) {
        Ok(head) => head.filter(|head| head.snapshot_id != own.snapshot_id && head.descends_from(own))?,
        Err(conflict) => return Some(conflict),
    };
    Some(if final_backup(mirror, records, clusters).is_ok() {
        format!(
            "the remote has the final backup {}, so a promotion without --force would lose nothing",
            head.backup
        )
    } else {
        format!(
            "the remote has the newer backup {} of {}",
            head.backup, head.created
        )
    })
}

/// Whether this cluster could run a schedule that a remote describes.
fn is_valid(one: &PublishedSchedule) -> bool {
    let has_target = match &one.spec.target {
        Target::Volume(volume) => name::check(name::Kind::Volume, volume).is_ok(),
        Target::Class(class) => name::check(name::Kind::Class, class).is_ok(),
        Target::Selector(terms) => name::check_properties(terms).is_ok(),
        Target::Catalogue => false,
    };
    has_target
        && one.name.len() <= MAX_NAME
        && name::check(name::Kind::Snapshot, &one.name).is_ok()
        && Cron::of(&one.spec).is_ok()
        && one.spec.retention != Retention::default()
}

/// The schedule that has made a backup.
pub(super) fn schedule_of(backup: &Description) -> Option<PublishedSchedule> {
    let run = backup.run.as_ref()?;
    let spec: StoredScheduleSpec = serde_json::from_value(backup.schedule.clone()?).ok()?;
    let schedule = PublishedSchedule {
        id: run.schedule_id,
        name: run.schedule.clone(),
        names_volume: spec.target == Target::Volume(backup.backup.volume.clone()),
        is_in_this_remote: true,
        repository: None,
        spec: StoredScheduleSpec {
            paused: false,
            ..spec
        },
    };
    is_valid(&schedule).then_some(schedule)
}

/// The configuration of a branch whose backups are ordered newest first.
fn configuration(branch: &[&Description]) -> Option<Configuration> {
    if let Some(mut published) = branch.iter().find_map(|one| Configuration::of(one)) {
        let count = published.schedules.len();
        published.schedules.retain(is_valid);
        let invalid = count - published.schedules.len();
        published.omitted_schedules = published.omitted_schedules.saturating_add(invalid);
        return Some(published);
    }
    // A backup of release 0.3.0 describes only its schedule. One without a recent backup may have been deleted, and
    // must not prune again.
    let (mut derived, mut seen) = (Configuration::default(), Vec::new());
    for (age, backup) in branch.iter().enumerate() {
        if let Some(schedule) = schedule_of(backup).filter(|one| !seen.contains(&one.id)) {
            seen.push(schedule.id);
            if age < RECENT_BACKUPS || schedule.spec.group {
                derived.schedules.push(schedule);
            } else {
                derived.omitted_schedules += 1;
            }
        }
    }
    (!seen.is_empty()).then_some(derived)
}

/// The schedule whose backups the standby follows: that of its group, or else the one that has made most of them.
fn followed_schedule(
    published: &Configuration,
    branch: &[&Description],
) -> Option<(String, StoredScheduleSpec)> {
    let runs = |id| {
        branch
            .iter()
            .filter_map(|one| one.run.as_ref())
            .filter(|run| run.schedule_id == id)
            .count()
    };
    let candidates = published
        .schedules
        .iter()
        .rev()
        .filter(|one| one.is_in_this_remote);
    let best = candidates.max_by_key(|one| (one.spec.group, !one.spec.paused, runs(one.id)))?;
    Some((best.name.clone(), best.spec.clone()))
}

/// The findings of a mirror after its newest backups were read, or could not be.
pub fn findings(mirror: &Mirror, history: Result<&[Record], &str>, clusters: &Clusters) -> RemoteFindings {
    let known = mirror.findings.clone();
    let records = match history {
        Ok([]) if !mirror.has_newest_data() => Err("the remote has no backup of its primary"),
        other => other,
    };
    let records = match records {
        Ok(records) => records,
        // The text of an error varies, and would fill the log.
        Err(reason) => {
            let outage = known.outage.or(Some(reason.to_owned()));
            return RemoteFindings { outage, ..known };
        }
    };
    let newest = lineage::tips(records).first().map(|tip| tip.branch());
    let mut branch: Vec<_> = records.iter().map(|one| &one.description).collect();
    branch.retain(|one| Some(one.branch()) == newest);
    branch.sort_by_key(|one| Reverse(one.position()));
    let published = configuration(&branch);
    let generations = records.iter().map(|one| one.description.lineage.generation());
    RemoteFindings {
        generation: generations.fold(known.generation, u32::max),
        schedule: published
            .as_ref()
            .map_or(known.schedule, |one| followed_schedule(one, &branch)),
        conflict: if mirror.follows() {
            head(mirror, records, clusters).err()
        } else {
            lineage::labelled_rival(&mirror.own_tip(clusters.own), records, |id| clusters.label(id))
        },
        has_final: final_backup(mirror, records, clusters).is_ok(),
        outage: None,
        configuration: published.map(Box::new).or(known.configuration),
        promotion_risk: known.promotion_risk,
    }
}
