//! The request to restore a backup, or the backups of one instant, into existing volumes.

use futures_util::future::BoxFuture;
use stor_api::objects::ConsequenceKind;
use stor_api::size;
use stor_backup::Record;
use stor_catalogue::Action;
use stor_catalogue::backup::{self, InPlace};
use stor_catalogue::outcome::Kind;
use stor_catalogue::volume::{self, Volume};
use stor_replication::ids::VolumeId;
use uuid::Uuid;

use super::backup::{Address, Queued};
use super::restore::{find_volume_records, left_out};
use crate::cluster::{Context, ReadView};
use crate::operations::group::{self, Scope};
use crate::operations::lookup::require_volume;
use crate::operations::volumes::ceiling::check_class;
use crate::operations::volumes::volume_update::check_capacity;
use crate::operations::{Done, Draft, OperationError, Options, Result, submit};

/// Checks that the volume's pools have room for a backup that is larger, and records them.
pub(crate) async fn plan_growth(view: &mut ReadView, request: &mut InPlace) -> Result<()> {
    let bytes = request.record.description.size_bytes;
    if size::check_volume(bytes).ok() != Some(bytes) {
        return Err(OperationError::invalid(format!(
            "no volume can have the backup's size of {bytes} bytes"
        )));
    }
    if let Some(volume) = volume::volume(view.rows(), request.volume)
        .await?
        .filter(|one| one.row.size < bytes)
    {
        request.pools = check_capacity(view, &volume, bytes).await?;
    }
    Ok(())
}

/// Queues the jobs that replace the content of the volume `name`, and of those of the other members.
pub fn restore<'a>(
    ctx: &'a Context,
    (address, scope): (Address<'a>, Scope),
    name: &'a str,
    options: Options,
) -> BoxFuture<'a, Result<Queued>> {
    Box::pin(async move {
        let records = find_volume_records(ctx, address, scope).await?;
        let mut view = ctx.read_view().await?;
        let targets = targets(&mut view, &records, name).await?;
        let mut draft = Draft::unchanged().with_consequences(left_out(&records).map(|backup| {
            ConsequenceKind::DeletesData.because(format!(
                "Other volumes were backed up at the instant of {backup}, and keep their present content. \
                 --group restores them together."
            ))
        }));
        let mut ids = Vec::new();
        for (record, volume) in records.into_iter().zip(&targets) {
            let (request, steps) = overwrite(&mut view, address.remote, record, volume).await?;
            ids.push(request.id);
            draft.push((Action::RestoreInPlace(Box::new(request)), steps));
        }
        drop(view);
        let outcome = match submit(ctx, options, draft).await? {
            Done::Planned(plan) => return Ok(Queued::Planned(plan)),
            Done::Applied(outcome) => outcome,
        };
        let (mut view, mut jobs) = (ctx.read_view().await?, Vec::new());
        for (id, before) in ids.into_iter().zip(&targets) {
            let mut job = backup::job(view.rows(), id).await?;
            // A repeated request has the job of the first.
            if job.is_none() {
                let now = require_volume(&mut view, &before.name).await?;
                job = backup::job(
                    view.rows(),
                    now.restore_job().or(before.restore_job()).unwrap_or(id),
                )
                .await?;
            }
            jobs.push(job.ok_or_else(|| OperationError::not_found(Kind::BackupJob, &id.to_string()))?);
        }
        Ok(Queued::of(jobs, scope, outcome))
    })
}

/// The volume for each record. If the first is the one that was backed up, so are the others, whatever their names are now.
async fn targets(view: &mut ReadView, records: &[Record], name: &str) -> Result<Vec<Volume>> {
    let first = require_volume(view, name).await?;
    let sources = || records.iter().map(|record| &record.description);
    let is_own = sources()
        .next()
        .is_some_and(|source| source.volume_id == first.row.volume.0);
    let mut volumes = vec![first];
    if !is_own {
        for name in group::names(sources().map(|source| &source.backup.volume), name)?
            .iter()
            .skip(1)
        {
            volumes.push(require_volume(view, name).await?);
        }
        return Ok(volumes);
    }
    for source in sources().skip(1) {
        let found = volume::volume(view.rows(), VolumeId(source.volume_id)).await?;
        let found = found.filter(|one| one.trash.is_none() && view.may_see(one.spec.tenant.as_ref()));
        volumes.push(found.ok_or_else(|| {
            OperationError::state(
                format!("the volume of backup {} was deleted", source.backup),
                "",
                "undelete it, or restore the group as new volumes with --as",
            )
        })?);
    }
    Ok(volumes)
}

/// The command for one volume, with its steps.
async fn overwrite(
    view: &mut ReadView,
    remote: &str,
    record: Record,
    volume: &Volume,
) -> Result<(InPlace, Vec<String>)> {
    let (source, name) = (&record.description, &volume.name);
    let damaged = backup::damaged(view.rows(), Some(remote)).await?;
    if let Some(damage) = damaged.iter().find(|one| one.snapshot_id == source.snapshot_id) {
        return Err(OperationError::state(
            format!(
                "cannot overwrite volume {name} with backup {}, which is damaged",
                source.backup
            ),
            format!("The restore would stop halfway: {}.", damage.reason),
            "use another backup; if this one was repaired, check it with `storctl backup verify` first",
        ));
    }
    check_class(view, source.class.as_deref(), volume.spec.class.as_deref()).await?;
    let origin = if source.volume_id == volume.row.volume.0 {
        ""
    } else {
        ", which is a backup of another volume"
    };
    let steps = [
        volume
            .restore
            .is_none()
            .then(|| format!("keep the content of volume {name} in a snapshot")),
        (source.size_bytes > volume.row.size)
            .then(|| format!("grow it to {}", size::format(source.size_bytes))),
        Some(format!(
            "overwrite volume {name} with {} of {}{origin}",
            source.backup, source.created
        )),
    ];
    let mut request = InPlace {
        id: Uuid::now_v7(),
        remote: remote.to_owned(),
        volume: volume.row.volume,
        record,
        base: None,
        pools: Vec::new(),
    };
    plan_growth(view, &mut request).await?;
    Ok((request, steps.into_iter().flatten().collect()))
}
