//! The volumes that a change of role applies to.

use std::collections::{BTreeMap, BTreeSet};

use stor_api::objects::MirrorSwitch;
use stor_backup::site::Site;
use stor_catalogue::mirror::{self, MAX_MIRRORS, Mirror, MirrorGroup, Switch};
use stor_catalogue::outcome::Kind;
use stor_catalogue::remote::Remote;
use stor_catalogue::schedule::{self, Schedule};
use stor_catalogue::volume::{self, Volume, VolumeFilter};
use stor_decisions::mirror::groups::{is_about, is_called};
use uuid::Uuid;

use super::conflict;
use super::survey::{Local, member_volumes};
use crate::cluster::ReadView;
use crate::operations::lookup::require_volume;
use crate::operations::{OperationError, Result};

/// The site files of the other clusters, by remote.
pub(super) type Sites = BTreeMap<String, Vec<Site>>;

/// The groups that a request names. A demotion and a rejoin mean this cluster's schedule of that name, if it has volumes.
pub(super) fn named_groups(
    local: &Local,
    sites: &Sites,
    request: &MirrorSwitch,
    switch: Switch,
) -> Vec<MirrorGroup> {
    let Some(key) = &request.group else {
        return Vec::new();
    };
    let (mut recorded, mut scheduled) = (Vec::new(), Vec::new());
    for (remote, own) in &local.remotes {
        let remote = &remote.spec.name;
        if request.remote.as_ref().is_some_and(|wanted| wanted != remote) {
            continue;
        }
        let knowledge = local.knowledge(remote, sites.get(remote).map_or(&[], Vec::as_slice));
        for own in own
            .iter()
            .filter(|own| own.name == *key && !own.members.is_empty())
        {
            let mut group = MirrorGroup {
                remote: remote.clone(),
                primary: local.clusters.own,
                membership: own.clone(),
                ..MirrorGroup::default()
            };
            // Another cluster may have taken the group over with further members.
            let mut same = knowledge.offered(key);
            same.retain(|one| is_about(local.clusters.own, own, one));
            group
                .membership
                .members
                .extend(same.into_iter().flat_map(|one| one.membership.members));
            scheduled.push(group);
        }
        recorded.extend(knowledge.groups().into_iter().filter(|one| is_called(one, key)));
    }
    // The former members of a group that has ended are selected by the name of their schedule.
    recorded.retain(|one| !one.membership.members.is_empty());
    if switch.is_promotion() || scheduled.is_empty() {
        recorded
    } else {
        scheduled
    }
}

/// Whether the request means the whole of its groups.
pub(super) fn is_whole(request: &MirrorSwitch, groups: &[MirrorGroup]) -> bool {
    !groups.is_empty() && request.tenant.is_none() && request.selector.is_empty()
}

/// Returns the selected volumes by name, each with its mirror as it is or as it would be created. `groups` are those
/// that the request names.
pub(super) async fn select(
    view: &mut ReadView,
    (local, groups): (&Local, &[MirrorGroup]),
    request: &MirrorSwitch,
    switch: Switch,
) -> Result<Vec<(Mirror, Volume)>> {
    let has_filter = request.tenant.is_some() || request.group.is_some() || !request.selector.is_empty();
    if request.names.is_empty() != (has_filter || request.all) {
        return Err(OperationError::invalid(
            "give either the names of volumes, or a selection by `tenant`, `group`, `selector` or `all`",
        ));
    }
    let too_many = || OperationError::invalid(format!("a request can switch at most {MAX_MIRRORS} volumes"));
    if request.names.len() > MAX_MIRRORS {
        return Err(too_many());
    }
    let mut schedules = schedule::schedules(view.rows()).await?;
    schedules.retain(|one| {
        one.spec.remote.is_some() && (request.remote.is_none() || one.spec.remote == request.remote)
    });
    let (mirrors, is_promotion) = (&local.mirrors, switch.is_promotion());
    let mut volumes = Vec::new();
    for name in BTreeSet::from_iter(&request.names) {
        volumes.push(require_volume(view, name).await?);
    }
    if request.names.is_empty() {
        let by_id: BTreeMap<_, _> = mirrors.iter().map(|(one, _)| (one.volume, one)).collect();
        volumes = if groups.is_empty() {
            volume::volumes_matching(view.rows(), VolumeFilter::All).await?
        } else {
            member_volumes(view, groups).await?
        };
        volumes.sort_by(|left, right| left.name.cmp(&right.name));
        volumes.dedup_by_key(|volume| volume.row.volume);
        volumes.retain(|volume| {
            let mirror = by_id.get(&volume.row.volume.0).copied();
            (mirror.is_some() || !is_promotion)
                && matches(request, volume)
                && (!groups.is_empty() || is_scheduled(request, volume, mirror, &schedules))
        });
    }
    match volumes.len() {
        0 if !is_whole(request, groups) => {
            return Err(OperationError::not_found(
                Kind::Mirror,
                "that matches the selection",
            ));
        }
        0..=MAX_MIRRORS => {}
        _ => return Err(too_many()),
    }
    let mut selected = Vec::new();
    for volume in volumes {
        let mut mirror = match mirror::of(view.rows(), volume.row.volume).await? {
            Some(mirror) => mirror,
            None if is_promotion => return Err(OperationError::not_found(Kind::Mirror, &volume.name)),
            None => Mirror {
                volume: volume.row.volume.0,
                source: volume.name.clone(),
                is_primary: true,
                is_deleted: true,
                ..Mirror::default()
            },
        };
        if mirror.is_deleted {
            let of_group = groups
                .iter()
                .find(|one| one.has(mirror.volume))
                .map(|one| &one.remote);
            let remotes = local.remotes.iter().map(|(one, _)| one);
            mirror.remote = (request.remote.as_ref().or(of_group).cloned())
                .map_or_else(|| only_remote(&volume, &schedules, remotes), Ok)?;
        } else if request
            .remote
            .as_ref()
            .is_some_and(|other| *other != mirror.remote)
        {
            return Err(conflict(
                format!("mirror {} uses remote {}", volume.name, mirror.remote),
                "",
                "omit --remote",
            ));
        }
        selected.push((mirror, volume));
    }
    if switch == Switch::Force && !is_whole(request, groups) {
        require_whole_instants(&selected, local)?;
    }
    Ok(selected)
}

fn matches(request: &MirrorSwitch, volume: &Volume) -> bool {
    !volume.is_deleted()
        && (request.tenant.is_none() || request.tenant == volume.spec.tenant)
        && request
            .selector
            .iter()
            .all(|(key, value)| volume.properties.get(key) == Some(value))
}

/// Whether a volume is mirrored or backed up, by the schedule that the request names if it names one.
fn is_scheduled(
    request: &MirrorSwitch,
    volume: &Volume,
    mirror: Option<&Mirror>,
    schedules: &[Schedule],
) -> bool {
    let mut names: Vec<_> = schedules
        .iter()
        .filter(|one| one.covers_volume(volume))
        .map(|one| &one.name)
        .collect();
    names.extend(mirror.and_then(|one| Some(&one.findings.schedule.as_ref()?.0)));
    names.extend(mirror.and_then(|one| Some(&one.followed()?.run.as_ref()?.schedule)));
    mirror.map_or(!names.is_empty(), |one| {
        request.remote.as_ref().is_none_or(|remote| *remote == one.remote)
    }) && request.group.as_ref().is_none_or(|group| names.contains(&group))
}

/// The remote of a volume's schedules, or else that of the cluster.
fn only_remote<'a>(
    volume: &Volume,
    schedules: &'a [Schedule],
    remotes: impl Iterator<Item = &'a Remote>,
) -> Result<String> {
    let mut names: BTreeSet<_> = schedules
        .iter()
        .filter(|one| one.covers_volume(volume))
        .filter_map(|one| one.spec.remote.as_ref())
        .collect();
    if names.is_empty() {
        names.extend(remotes.map(|one| &one.spec.name));
    }
    names
        .first()
        .copied()
        .filter(|_| names.len() == 1)
        .cloned()
        .ok_or_else(|| {
            conflict(
                format!(
                    "cannot tell through which remote volume {} is mirrored",
                    volume.name
                ),
                "",
                "name it with --remote",
            )
        })
}

/// Refuses to split standbys that were captured at one instant: the rest would go on to a later one.
fn require_whole_instants(selected: &[(Mirror, Volume)], local: &Local) -> Result<()> {
    let ids: BTreeSet<_> = selected.iter().map(|(one, _)| one.volume).collect();
    let instant = |mirror: &Mirror| -> Option<Uuid> {
        let has_left = local.recorded.iter().any(|group| group.was_left_by(mirror));
        Some(
            mirror
                .followed()
                .filter(|_| mirror.follows() && !has_left)?
                .group
                .as_ref()?
                .id,
        )
    };
    for (mirror, volume) in selected {
        let Some((own, run)) = instant(mirror).zip(mirror.followed().and_then(|own| own.run.as_ref())) else {
            continue;
        };
        let is_omitted = |one: &Mirror| !ids.contains(&one.volume) && instant(one) == Some(own);
        if let Some((_, omitted)) = local.mirrors.iter().find(|(one, _)| is_omitted(one)) {
            return Err(conflict(
                format!("cannot promote {} without {}", volume.name, omitted.name),
                "Their backups are from one instant, and a workload may depend on that.",
                format!("promote them together with --group {}", run.schedule),
            ));
        }
    }
    Ok(())
}
