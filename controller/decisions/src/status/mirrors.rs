//! The API objects and the health checks of mirrors and their groups, and the check for an incomplete restore.

use jiff::{SignedDuration, Timestamp};
use stor_api::objects::{Check, Mirror, MirrorGroup, MirrorGroupMember, MirrorState, Severity};
use stor_backup::lineage::Marker;
use stor_catalogue::mirror as row;
use stor_catalogue::protection::Succession;
use stor_catalogue::remote::Remote;
use stor_catalogue::schedule::Schedule;
use stor_catalogue::volume::{Volume, VolumePhase};
use stor_input::duration::age;

use super::check::check;
use crate::mirror::groups::{Difference, Member};
use crate::observed::Observations;
use crate::schedule::Cron;

/// Time for a backup and an update after the second run that a standby lacks.
const TRANSFER_ALLOWANCE: SignedDuration = SignedDuration::from_mins(5);
/// The age limit of a standby whose source has no known schedule.
const DEFAULT_MAX_AGE: SignedDuration = SignedDuration::from_hours(24);
/// The warning of a primary whose standbys get nothing.
const UNSCHEDULED: &str = "no active schedule backs the volume up to the mirror's remote";

/// Builds the API object.
pub fn mirror(
    (row, volume): &(row::Mirror, Volume),
    schedules: &[Schedule],
    remotes: &[Remote],
    observed: &Observations,
    now: Timestamp,
) -> Mirror {
    let mut mirror = Mirror {
        name: volume.name.clone(),
        remote: row.remote.clone(),
        source: row.source.clone(),
        volume_id: row.volume.to_string(),
        tenant: volume.spec.tenant.clone(),
        size_bytes: volume.row.size,
        encrypted: volume.format.wrapped_key.is_some(),
        properties: volume.properties.clone(),
        created: row.created.to_string(),
        state: match row.lineage.marker {
            Some(Marker::Demoted { .. }) => MirrorState::Demoting,
            Some(Marker::Abandoned) => MirrorState::Rejoining,
            Some(Marker::Promoted) if volume.phase == VolumePhase::Creating => MirrorState::Promoting,
            _ if row.is_primary => MirrorState::Primary,
            _ if row.wants_promotion => MirrorState::Promoting,
            _ if row.followed().is_some() => MirrorState::Standby,
            _ => MirrorState::Syncing,
        },
        generation: row.lineage.generation(),
        ..Mirror::default()
    };
    if let Some(point) = row.applied.as_ref().filter(|_| !row.lineage.is_final()) {
        let backup = &point.record.description;
        (mirror.backup, mirror.data_time) = (Some(backup.backup.to_string()), Some(backup.created.clone()));
        if !row.is_primary {
            (mirror.generation, mirror.snapshot) = (backup.lineage.generation(), Some(point.name.clone()));
        }
    }
    (mirror.diverged_snapshot, mirror.max_age_seconds) = (row.diverged.clone(), row.max_age);
    mirror.group = row.findings.schedule.as_ref().map(|(name, _)| name.clone());
    mirror.behind =
        row.follows() && (is_in_future(&mirror, now) || deadline(row).is_some_and(|time| time < now));
    mirror.job = row.job.map(|id| id.to_string());
    let is_stopped = row.lineage.is_aside && row.lineage.marker.is_none();
    mirror.conflict = row.findings.conflict.clone().or(is_stopped.then(|| {
        "the catalogue was restored, and the volume may have been promoted since it was saved".to_owned()
    }));
    mirror.reason = row.findings.outage.clone().or(row.error.clone());
    let mut active = schedules
        .iter()
        .filter(|one| !one.spec.paused && one.spec.remote.as_ref() == Some(&row.remote));
    if !active.any(|one| one.covers_volume(volume)) {
        let tenant = volume.spec.tenant.as_deref();
        if row.is_primary {
            mirror.warnings.push(UNSCHEDULED.to_owned());
        } else if !remotes
            .iter()
            .any(|one| one.spec.name == row.remote && one.is_granted_to(tenant))
        {
            mirror.warnings.push(format!(
                "backups after a promotion need `storctl remote grant {} {}`",
                row.remote,
                tenant.unwrap_or_default()
            ));
        }
    }
    mirror.warnings.extend(row.findings.promotion_risk.clone());
    if let Some(pool) = copying_pool(volume, observed).filter(|_| !row.is_primary) {
        mirror.warnings.push(format!(
            "{pool} cannot share blocks, so each update copies the whole volume; use XFS, btrfs or LVM thin"
        ));
    }
    mirror
}

/// Builds the API object of a group.
pub fn mirror_group(
    row: &row::MirrorGroup,
    members: &[Member<'_>],
    differences: &[Difference],
) -> MirrorGroup {
    let member = |one: &Member<'_>| MirrorGroupMember {
        name: one.name.to_owned(),
        volume_id: one.id.to_string(),
        exists: one.volume.is_some(),
        reason: row.errors.get(&one.id).filter(|_| one.volume.is_none()).cloned(),
    };
    MirrorGroup {
        name: row.membership.name.clone(),
        id: row.membership.id.to_string(),
        remote: row.remote.clone(),
        primary_cluster: row.primary.to_string(),
        creates_standbys: row.template.is_some(),
        created: row.created.to_string(),
        members: members.iter().map(member).collect(),
        differences: differences.iter().map(ToString::to_string).collect(),
        ..MirrorGroup::default()
    }
}

/// Whether the data is dated in the future, so that its age is unknown.
fn is_in_future(mirror: &Mirror, now: Timestamp) -> bool {
    let time = mirror.data_time.as_ref().and_then(|time| time.parse().ok());
    time.is_some_and(|time| age(time, now).is_none())
}

/// The time from which a standby is behind.
fn deadline(row: &row::Mirror) -> Option<Timestamp> {
    let since = match &row.applied {
        Some(point) => point.record.description.created.parse().ok()?,
        None => row.created.timestamp()?,
    };
    match (row.max_age, &row.findings.schedule) {
        (Some(seconds), _) => since.checked_add(SignedDuration::from_secs(seconds.try_into().ok()?)),
        (None, Some((_, spec))) => {
            let cron = Cron::of(spec).ok()?;
            cron.next_after(cron.next_after(since)?)?
                .checked_add(TRANSFER_ALLOWANCE)
        }
        (None, None) => since.checked_add(DEFAULT_MAX_AGE),
    }
    .ok()
}

fn copying_pool(volume: &Volume, observed: &Observations) -> Option<String> {
    volume.locations.iter().find_map(|(id, location)| {
        let (node, pool) = (&volume.row.replicas.get(id)?.node, &location.pool);
        (observed.node(node)?.pools.get(pool)?.snapshots == "copy").then(|| format!("pool {pool} on {node}"))
    })
}

pub(super) fn health(mirror: &Mirror) -> Option<Check> {
    let name = &mirror.name;
    let reason = mirror
        .reason
        .as_ref()
        .map_or_default(|reason| format!(": {reason}"));
    let (code, severity, problem, remedy) = if let Some(conflict) = &mirror.conflict {
        let remedy = format!(
            "in the cluster whose data is to be set aside, detach the volume and run storctl mirror rejoin {name}; \
             if the other cluster no longer exists, keep this data: storctl mirror promote {name} --force"
        );
        (
            "MIRROR_CONFLICT",
            Severity::Error,
            format!("has diverged: {conflict}"),
            remedy,
        )
    } else if mirror.behind {
        let age = mirror
            .data_time
            .as_ref()
            .map_or("no complete data".to_owned(), |time| {
                format!("the data of {time}")
            });
        let remedy = format!(
            "check the primary's schedule, its clocks and the remote; see storctl mirror describe {name}"
        );
        (
            "MIRROR_BEHIND",
            Severity::Warning,
            format!("has {age}{reason}"),
            remedy,
        )
    } else if mirror.reason.is_some() {
        let remedy = format!("fix the cause; the step is retried, see storctl mirror describe {name}");
        (
            "MIRROR_FAILING",
            Severity::Warning,
            format!("cannot go on{reason}"),
            remedy,
        )
    } else if mirror.warnings.iter().any(|warning| warning == UNSCHEDULED) {
        let remedy = format!(
            "create or resume a schedule with --remote {}, or run storctl mirror delete {name}",
            mirror.remote
        );
        (
            "MIRROR_UNSCHEDULED",
            Severity::Warning,
            format!("is the primary, but {UNSCHEDULED}"),
            remedy,
        )
    } else {
        return None;
    };
    Some(check(
        code,
        severity,
        format!("mirror {name} {problem}"),
        format!("volume/{name}"),
        &remedy,
    ))
}

pub(super) fn standby_left(
    Succession {
        name, former_name, ..
    }: &Succession,
) -> Check {
    check(
        "STANDBY_LEFT_BEHIND",
        Severity::Warning,
        format!(
            "volume {name} has no standby: the standby of this name follows its former volume, now {former_name}"
        ),
        format!("volume/{name}"),
        &format!(
            "back up {name}; then, in the standby's cluster, rename the old standby and run storctl mirror create {name} \
             --source {name}; if it needs no standby: storctl volume set {name} --property stor/standby=none"
        ),
    )
}

pub(super) fn group_health(group: &MirrorGroup) -> Option<Check> {
    let MirrorGroup {
        name,
        remote,
        differences,
        ..
    } = group;
    let remedy = format!(
        "to get the missing standbys, run storctl mirror create --group {name} --remote {remote}; to get one instant, \
         run the schedule in the primary's cluster; delete the mirrors of former members"
    );
    (!differences.is_empty()).then(|| {
        check(
            "MIRROR_GROUP_DIFFERS",
            Severity::Warning,
            format!(
                "mirror group {name} differs from its primary's: {}",
                differences.join("; ")
            ),
            format!("mirror-group/{name}"),
            &remedy,
        )
    })
}

pub(super) fn incomplete_restore(volume: &Volume) -> Option<Check> {
    let is_left = !volume.standby && volume.phase == VolumePhase::Available && !volume.deletion_deferred;
    let (name, state) = (
        &volume.name,
        volume
            .restore
            .as_ref()
            .filter(|state| is_left && state.job.is_none())?,
    );
    let message = format!("volume {name} is partly restored and cannot be attached");
    Some(check(
        "RESTORE_INCOMPLETE",
        Severity::Warning,
        message,
        format!("volume/{name}"),
        &state.remedy(name),
    ))
}
