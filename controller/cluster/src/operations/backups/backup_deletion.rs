//! The deletion of a backup on request, and the way back from the trash.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use stor_api::objects::BackupJobKind;
use stor_backup::job::Deletion;
use stor_backup::{BackupName, Description, Entry};
use stor_catalogue::Action;
use stor_catalogue::backup::{self, TrashBackup, UndeleteBackup};
use stor_catalogue::remote::DeleteRemote;
use tokio::time::{Instant, sleep};

use crate::cluster::Context;
use crate::operations::backups::backup::{
    Address, Queued, Shelf, find, find_record, is_gone, new_job, queue,
};
use crate::operations::expendable::{MAX_WAIT, POLL};
use crate::operations::{Draft, OperationError, Options, Result, Running, submit, volumes::trash};

/// Finds a backup, with its description if it is worth keeping. A damaged backup that has left the remote is found too,
/// so that its deletion can end the health warning.
async fn find_for_deletion(ctx: &Context, address: Address<'_>) -> Result<(Deletion, Option<Description>)> {
    let damaged = backup::damaged(ctx.read_view().await?.rows(), Some(address.remote)).await?;
    let wanted = (address.volume, address.name, address.tenant.or(ctx.tenant()));
    let named = damaged.iter().rfind(|one| {
        (
            &*one.backup.volume,
            &*one.backup.name,
            one.backup.tenant.as_deref(),
        ) == wanted
    });
    if let Some(gone) = named.filter(|_| address.shelf == Shelf::Kept)
        && is_gone(ctx, address).await?
    {
        return Ok((
            Deletion::of(gone.volume_id, gone.backup.clone(), gone.snapshot_id),
            None,
        ));
    }
    let entry = find(ctx, address).await?;
    super::pin::require_unpinned(&entry, address.remote)?;
    let Entry { backup, record, .. } = entry;
    let is_readable = record.is_ok();
    let description = record.unwrap_or_default().description;
    let deletion = Deletion::of(description.volume_id, backup, description.snapshot_id);
    let is_intact = is_readable
        && damaged
            .iter()
            .all(|one| one.snapshot_id != description.snapshot_id);
    Ok((deletion, is_intact.then_some(description)))
}

/// Moves a backup to the trash. One that is damaged or in the trash already is removed from its remote.
pub fn delete<'a>(ctx: &'a Context, address: Address<'a>, options: Options) -> BoxFuture<'a, Result<Queued>> {
    Box::pin(async move {
        let (deletion, intact) = find_for_deletion(ctx, address).await?;
        let mut view = ctx.read_view().await?;
        let keep_seconds = match intact {
            Some(one) if address.shelf == Shelf::Kept && trash::has_default_trash(&mut view).await? => {
                trash::keep(ctx, &mut view, one.class.as_deref(), &one.properties)
                    .await?
                    .seconds
            }
            _ => 0,
        };
        drop(view);
        let backup = deletion.backups.first().map_or_default(|(name, _)| name.clone());
        let (remote, job) = (address.remote, new_job(address.remote, deletion));
        let (action, step) = match keep_seconds {
            0 => (
                Action::DeleteBackup(job),
                format!("delete backup {backup} from remote {remote}"),
            ),
            _ => (
                Action::TrashBackup(TrashBackup { job, keep_seconds }),
                format!("move backup {backup} in remote {remote} to the trash"),
            ),
        };
        queue(
            ctx,
            action,
            (remote, BackupJobKind::Delete, &backup),
            step,
            options,
        )
        .await
    })
}

/// Takes a backup out of the trash. One that is back already is found too, so that the request can be repeated.
pub fn undelete<'a>(ctx: &'a Context, address: Address<'a>, options: Options) -> Running<'a> {
    Box::pin(async move {
        let shelf = Shelf::Kept;
        let record = match find_record(ctx, address).await {
            Err(OperationError::NotFound(_)) => find_record(ctx, Address { shelf, ..address }).await?,
            found => found?,
        };
        let step = format!("take backup {} out of the trash", record.description.backup);
        let action = Action::UndeleteBackup(Box::new(UndeleteBackup {
            remote: address.remote.to_owned(),
            description: record.description,
        }));
        submit(ctx, options, Draft::new(action, vec![step])).await
    })
}

/// Queues the purge of the deleted backup whose name the `creation` of a new one needs. That job waits for it. Returns
/// whether there is one.
pub(in crate::operations) async fn free_name(
    ctx: &Context,
    (remote, name): (&str, &BackupName),
    creation: &Action,
    options: Options,
) -> Result<bool> {
    let mut view = ctx.read_view().await?;
    let mut deleted = backup::deleted(view.rows(), remote).await?;
    deleted.retain(|one| one.backup == *name);
    let is_used = !deleted.is_empty();
    if is_used && !options.dry_run && view.check(creation).await?.is_ok() {
        drop(view);
        for one in deleted {
            let deletion = Deletion::of(one.volume_id, one.backup, one.snapshot_id);
            ctx.propose(Action::DeleteBackup(new_job(remote, deletion)))
                .await??;
        }
    }
    Ok(is_used)
}

/// Removes a remote from the cluster. Its trash is purged first, because nothing would do that afterwards.
pub fn delete_remote(ctx: &Context, request: DeleteRemote, options: Options) -> Running<'_> {
    Box::pin(async move {
        let (remote, action) = (request.name.clone(), Action::DeleteRemote(request));
        let mut view = ctx.read_view().await?;
        let mut deleted = backup::deleted(view.rows(), &remote).await?;
        // The purge of these has failed or was cancelled, if the remote has no job.
        deleted.retain(|one| !one.is_purging);
        let may_go = view.check(&action).await?.is_ok();
        drop(view);
        let purge = |one: &backup::DeletedBackup| format!("purge backup {} from the trash", one.backup);
        let mut steps: Vec<_> = deleted.iter().map(purge).collect();
        steps.push(format!("delete remote {remote} and keep its backups"));
        if may_go && !options.dry_run && !deleted.is_empty() {
            let mut by_volume = BTreeMap::new();
            for one in deleted {
                let entry = by_volume.entry(one.volume_id);
                entry
                    .and_modify(|all: &mut Deletion| all.backups.push((one.backup.clone(), one.snapshot_id)))
                    .or_insert_with(|| Deletion::of(one.volume_id, one.backup, one.snapshot_id));
            }
            for deletion in by_volume.into_values() {
                ctx.propose(Action::DeleteBackup(new_job(&remote, deletion)))
                    .await??;
            }
            wait_for_purge(ctx, &remote, &action).await?;
        }
        submit(ctx, options, Draft::new(action, steps)).await
    })
}

/// Waits until the jobs of a remote have ended, which its `deletion` needs, and have emptied its trash.
async fn wait_for_purge(ctx: &Context, remote: &str, deletion: &Action) -> Result<()> {
    let deadline = Instant::now() + MAX_WAIT;
    while Instant::now() < deadline && ctx.read_view().await?.check(deletion).await?.is_err() {
        sleep(POLL).await;
    }
    if backup::deleted(ctx.read_view().await?.rows(), remote)
        .await?
        .is_empty()
    {
        return Ok(());
    }
    Err(OperationError::state(
        format!("the trash of remote {remote} is not purged yet"),
        "The purge has been started.",
        "see `storctl backup jobs`, and repeat the command when they have ended; cancel them to leave those backups",
    ))
}
