//! The volumes that a change of role applies to.

use std::collections::{BTreeMap, BTreeSet};

use stor_api::objects::MirrorSwitch;
use stor_catalogue::mirror::{self, MAX_MIRRORS, Mirror, Switch};
use stor_catalogue::outcome::Kind;
use stor_catalogue::remote::{self, Remote};
use stor_catalogue::schedule::{self, Schedule};
use stor_catalogue::volume::{self, Volume, VolumeFilter, VolumePhase};

use super::conflict;
use crate::cluster::ReadView;
use crate::operations::lookup::require_volume;
use crate::operations::{OperationError, Result};

/// Returns the selected volumes by name, each with its mirror as it is or as it would be created.
pub(super) async fn select(
    view: &mut ReadView,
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
    let mirrors = mirror::with_volumes(view.rows()).await?;
    let is_promotion = matches!(switch, Switch::Promote | Switch::Force);
    let mut volumes = Vec::new();
    for name in BTreeSet::from_iter(&request.names) {
        volumes.push(require_volume(view, name).await?);
    }
    if request.names.is_empty() {
        let by_id: BTreeMap<_, _> = mirrors.iter().map(|(one, _)| (one.volume, one)).collect();
        volumes = volume::volumes_matching(view.rows(), VolumeFilter::All).await?;
        volumes.retain(|volume| {
            let mirror = by_id.get(&volume.row.volume.0).copied();
            (mirror.is_some() || !is_promotion) && matches(request, volume, mirror, &schedules)
        });
    }
    match volumes.len() {
        0 => {
            return Err(OperationError::not_found(
                Kind::Mirror,
                "that matches the selection",
            ));
        }
        1..=MAX_MIRRORS => {}
        _ => return Err(too_many()),
    }
    let remotes = remote::remotes(view.rows()).await?;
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
            mirror.remote = request
                .remote
                .clone()
                .map_or_else(|| only_remote(&volume, &schedules, &remotes), Ok)?;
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
    if switch == Switch::Force {
        require_whole_groups(&selected, &mirrors)?;
    }
    Ok(selected)
}

fn matches(request: &MirrorSwitch, volume: &Volume, mirror: Option<&Mirror>, schedules: &[Schedule]) -> bool {
    let mut names: Vec<_> = schedules
        .iter()
        .filter(|one| one.covers_volume(volume))
        .map(|one| &one.name)
        .collect();
    names.extend(mirror.and_then(|one| Some(&one.findings.schedule.as_ref()?.0)));
    names.extend(mirror.and_then(|one| Some(&one.followed()?.run.as_ref()?.schedule)));
    volume.phase != VolumePhase::Deleting
        && !volume.deletion_deferred
        && mirror.map_or(!names.is_empty(), |one| {
            request.remote.as_ref().is_none_or(|remote| *remote == one.remote)
        })
        && (request.tenant.is_none() || request.tenant == volume.spec.tenant)
        && request.group.as_ref().is_none_or(|group| names.contains(&group))
        && request
            .selector
            .iter()
            .all(|(key, value)| volume.properties.get(key) == Some(value))
}

/// The remote of a volume's schedules, or else that of the cluster.
fn only_remote(volume: &Volume, schedules: &[Schedule], remotes: &[Remote]) -> Result<String> {
    let mut names: BTreeSet<_> = schedules
        .iter()
        .filter(|one| one.covers_volume(volume))
        .filter_map(|one| one.spec.remote.as_ref())
        .collect();
    if names.is_empty() {
        names.extend(remotes.iter().map(|one| &one.spec.name));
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
fn require_whole_groups(selected: &[(Mirror, Volume)], all: &[(Mirror, Volume)]) -> Result<()> {
    let ids: BTreeSet<_> = selected.iter().map(|(one, _)| one.volume).collect();
    for (mirror, volume) in selected.iter().filter(|(one, _)| one.follows()) {
        let Some((group, run)) = mirror
            .followed()
            .and_then(|own| own.group.as_ref().zip(own.run.as_ref()))
        else {
            continue;
        };
        let is_omitted = |one: &Mirror| {
            one.follows()
                && one.followed().is_some()
                && !ids.contains(&one.volume)
                && group.volumes.contains(&one.volume)
        };
        if let Some((_, omitted)) = all.iter().find(|(one, _)| is_omitted(one)) {
            return Err(conflict(
                format!("cannot promote {} without {}", volume.name, omitted.name),
                "Their backups are from one instant, and a workload may depend on that.",
                format!("promote them together with --group {}", run.schedule),
            ));
        }
    }
    Ok(())
}
