//! The request to restore a backup into an existing volume.

use futures_util::future::BoxFuture;
use stor_api::size;
use stor_catalogue::backup::{self, InPlace};
use stor_catalogue::outcome::Kind;
use stor_catalogue::{Action, Outcome, volume};
use uuid::Uuid;

use crate::cluster::{Context, ReadView};
use crate::operations::backups::backup::{Address, Queued, find_volume_record};
use crate::operations::lookup::require_volume;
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

/// Queues the job that replaces the content of the volume `name`.
pub fn restore<'a>(
    ctx: &'a Context,
    address: Address<'a>,
    name: &'a str,
    options: Options,
) -> BoxFuture<'a, Result<Queued>> {
    Box::pin(async move {
        let record = find_volume_record(ctx, address).await?;
        let mut view = ctx.read_view().await?;
        let volume = require_volume(&mut view, name).await?;
        let source = &record.description;
        let damaged = backup::damaged(view.rows(), Some(address.remote)).await?;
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
        crate::operations::volumes::ceiling::check_class(
            &mut view,
            source.class.as_deref(),
            volume.spec.class.as_deref(),
        )
        .await?;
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
        let mut id = Uuid::now_v7();
        let mut request = InPlace {
            id,
            remote: address.remote.to_owned(),
            volume: volume.row.volume,
            record,
            base: None,
            pools: Vec::new(),
        };
        plan_growth(&mut view, &mut request).await?;
        let action = Action::RestoreInPlace(Box::new(request));
        drop(view);
        let outcome = match submit(
            ctx,
            options,
            Draft::new(action, steps.into_iter().flatten().collect()),
        )
        .await?
        {
            Done::Planned(plan) => return Ok(Queued::Planned(plan)),
            Done::Applied(outcome) => outcome,
        };
        let mut view = ctx.read_view().await?;
        if outcome == Outcome::Unchanged {
            id = require_volume(&mut view, name)
                .await?
                .restore_job()
                .or(volume.restore_job())
                .unwrap_or(id);
        }
        let job = backup::job(view.rows(), id)
            .await?
            .ok_or_else(|| OperationError::not_found(Kind::BackupJob, &id.to_string()))?;
        Ok(Queued::Job(Box::new(job), outcome))
    })
}
