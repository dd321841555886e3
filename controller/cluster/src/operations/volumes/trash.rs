//! Which deletions go to the trash, and the commands that give a volume a name: undelete and rename.

use std::collections::BTreeMap;

use stor_api::name::linstor::DRBD_NAME_PROPERTY;
use stor_api::{kubernetes, name};
use stor_catalogue::annotation::{self, AnnotationKind};
use stor_catalogue::feature_version::DEFAULT_TRASH;
use stor_catalogue::outcome::Kind;
use stor_catalogue::volume::{
    self, NameVolume, TrashVolume, Volume, VolumeFilter, VolumePhase, WithSnapshots,
};
use stor_catalogue::{Action, Rejected, class, cluster, mirror};
use stor_decisions::protection;

use crate::cluster::{Context, ReadView};
use crate::operations::lookup::require_volume;
use crate::operations::{Draft, OperationError, Options, Result, Running, run};

/// How long the trash keeps something.
#[derive(Clone, Copy, Debug)]
pub(in crate::operations) struct Keep {
    pub(in crate::operations) seconds: u64,
    /// Nobody has set that time.
    pub(in crate::operations) is_default: bool,
}

/// How long the trash keeps the data of a volume with this class and these properties.
pub(in crate::operations) async fn keep(
    ctx: &Context,
    view: &mut ReadView,
    class: Option<&str>,
    properties: &BTreeMap<String, String>,
) -> Result<Keep> {
    let of_class = match class {
        Some(name) => class::class(view.rows(), name)
            .await?
            .and_then(|class| class.spec.keep_deleted),
        None => None,
    };
    let chosen = protection::keep_seconds(properties, of_class);
    let is_default = chosen.is_none() && has_default_trash(view).await?;
    let default = is_default.then(|| ctx.cluster().policy.timeouts.default_trash.as_secs());
    Ok(Keep {
        seconds: chosen.or(default).unwrap_or(0),
        is_default,
    })
}

/// Whether every controller has the commands of the default trash.
pub(in crate::operations) async fn has_default_trash(view: &mut ReadView) -> Result<bool> {
    Ok(cluster::feature_version(view.rows()).await? >= DEFAULT_TRASH)
}

/// The command that moves a volume to the trash, or `None` if a deletion removes it at once. Every request that
/// deletes a volume asks here.
pub async fn draft_deletion(
    ctx: &Context,
    view: &mut ReadView,
    volume: &Volume,
    expect: Option<u64>,
    snapshots: WithSnapshots,
) -> Result<Option<Action>> {
    if volume.phase == VolumePhase::Deleting || volume.is_unused() || volume.only_shows_its_source() {
        return Ok(None);
    }
    let keep = keep(ctx, view, volume.spec.class.as_deref(), &volume.properties).await?;
    let args = TrashVolume {
        name: volume.name.clone(),
        expect,
        keep_seconds: keep.seconds,
        snapshots,
        is_expendable: keep.is_default,
    };
    Ok((keep.seconds > 0 || volume.trash.is_some()).then_some(Action::TrashVolume(args)))
}

/// Finds a volume in the trash by its former name, its present name or its ID. It never chooses among several.
pub async fn find(view: &mut ReadView, key: &str) -> Result<Volume> {
    let mut found = volume::volumes_matching(view.rows(), VolumeFilter::InTrash(key)).await?;
    found.retain(|one| view.may_see(one.spec.tenant.as_ref()));
    if found.iter().any(|one| one.phase != VolumePhase::Deleting) {
        found.retain(|one| one.phase != VolumePhase::Deleting);
    }
    if found.len() > 1 {
        let line = |one: &Volume| {
            Some(format!(
                "{} was deleted at {}.",
                one.row.volume,
                one.trash.as_ref()?.deleted
            ))
        };
        return Err(OperationError::state(
            format!("the trash has {} volumes that were named {key}", found.len()),
            found
                .iter()
                .filter_map(line)
                .take(20)
                .collect::<Vec<_>>()
                .join("\n"),
            "give one of the IDs, or a name that `storctl volume list --deleted` shows under KEPT AS",
        ));
    }
    found
        .pop()
        .ok_or_else(|| OperationError::not_found(Kind::DeletedVolume, key))
}

/// The command that undeletes a volume. With an ID, a volume that is back already is found too, so that the request
/// can be repeated.
pub async fn draft_undelete(
    view: &mut ReadView,
    key: &str,
    name: Option<String>,
    expect: Option<u64>,
) -> Result<NameVolume> {
    let by_id = volume::volumes(view.rows(), &[key.to_owned()]).await?.pop();
    let volume = match by_id.filter(|one| view.may_see(one.spec.tenant.as_ref())) {
        Some(volume) => volume,
        None => find(view, key).await?,
    };
    let former = volume.trash.as_ref().map_or(&volume.name, |trash| &trash.name);
    command(view, &volume, name.unwrap_or_else(|| former.clone()), expect).await
}

/// Renames a volume. A repeated request finds the volume under its new name.
pub fn rename<'a>(
    ctx: &'a Context,
    (old, new): (&'a str, &'a str),
    expect: Option<u64>,
    options: Options,
) -> Running<'a> {
    run(ctx, options, move |attempt| {
        Box::pin(async move {
            let args = draft_rename(attempt.view().await?, old, new.to_owned(), expect).await?;
            let step = format!("rename volume {old} to {new}, with its snapshots and schedules");
            let draft = Draft::new(Action::RenameVolume(args), vec![step]);
            Ok(match expect {
                Some(_) => draft,
                None => draft.again_if(|rejected| matches!(rejected, Rejected::Revision { .. })),
            })
        })
    })
}

async fn draft_rename(
    view: &mut ReadView,
    old: &str,
    new: String,
    expect: Option<u64>,
) -> Result<NameVolume> {
    let volume = match require_volume(view, old).await {
        Err(missing @ OperationError::NotFound(_)) => {
            let renamed = require_volume(view, &new).await.ok();
            let renamed = renamed.filter(|one| one.former_names.last().is_some_and(|last| last == old));
            return command(view, &renamed.ok_or(missing)?, new, None).await;
        }
        found => found?,
    };
    if let Some((reason, remedy)) = holder_of_name(view, &volume).await? {
        let title = format!("cannot rename volume {old}");
        return Err(OperationError::state(title, reason, remedy));
    }
    // Of two renames at once, the second must find that the old name is gone.
    command(view, &volume, new, expect.or(Some(volume.row.revision))).await
}

pub(super) async fn command(
    view: &mut ReadView,
    volume: &Volume,
    to: String,
    expect: Option<u64>,
) -> Result<NameVolume> {
    name::check(name::Kind::Volume, &to).map_err(OperationError::invalid)?;
    crate::operations::lookup::require_unreserved(view, &to).await?;
    Ok(NameVolume {
        volume: volume.row.volume,
        expect,
        from: volume.name.clone(),
        to,
    })
}

/// Why another system depends on the volume's name, and the remedy.
async fn holder_of_name(view: &mut ReadView, volume: &Volume) -> Result<Option<(&'static str, String)>> {
    let name = &volume.name;
    let clone = format!("use a copy: storctl volume clone {name} NEW");
    if kubernetes::has_claim(&volume.properties) {
        return Ok(Some((
            "A Kubernetes PersistentVolume refers to it by its name.",
            clone,
        )));
    }
    let record = annotation::annotation(view.rows(), AnnotationKind::Volume, name, None).await?;
    if volume.properties.contains_key(DRBD_NAME_PROPERTY)
        || record.is_some_and(|one| one.is_linstor_definition())
    {
        return Ok(Some(("The clients of LINSTOR's API know it by its name.", clone)));
    }
    let mirror = mirror::of(view.rows(), volume.row.volume).await?;
    // A standby has no users, and may have to follow a rename of its primary.
    Ok(mirror
        .filter(|one| !one.is_deleted && one.has_newest_data())
        .map(|_| {
            (
                "It is mirrored, and the other cluster's commands use its name.",
                format!("storctl mirror delete {name}"),
            )
        }))
}
