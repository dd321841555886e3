//! The requests for volumes that fill, other than a restore: a view of a backup, an import from an NBD export, and the
//! resumption of a job that the catalogue has lost.

use std::time::Duration;

use futures_util::future::BoxFuture;
use stor_api::objects::{NbdImport, RestoreSpec, ViewSpec};
use stor_api::{name, size, transfer};
use stor_backup::job::{Import, Task};
use stor_catalogue::backup::{self, BackupRestore, ExportImport, Job, Resumption};
use stor_catalogue::outcome::Kind;
use stor_catalogue::volume::{self, NewVolume};
use stor_catalogue::{Action, Time};
use stor_decisions::status::fill::lost_sources;
use stor_input::{address, duration};
use uuid::Uuid;

use super::backup::{Address, Queued, new_job};
use super::{remote_request, restore};
use crate::cluster::Context;
use crate::operations::group::Scope;
use crate::operations::volumes::volume_create;
use crate::operations::{Done, Draft, OperationError, Options, Result, submit};

/// The default and the longest time of a view. It keeps its backup from being pruned.
const VIEW_TIMES: (Duration, Duration) = (Duration::from_hours(24), Duration::from_hours(30 * 24));

/// Creates a view of a backup.
pub fn open<'a>(
    ctx: &'a Context,
    address: Address<'a>,
    spec: ViewSpec,
    options: Options,
) -> BoxFuture<'a, Result<Queued>> {
    Box::pin(async move {
        name::check(name::Kind::Volume, &spec.name).map_err(OperationError::invalid)?;
        let keep = spec.keep_seconds.map_or(VIEW_TIMES.0, Duration::from_secs);
        if keep.is_zero() || keep > VIEW_TIMES.1 {
            let (given, most) = (
                duration::exact(keep.as_secs()),
                duration::exact(VIEW_TIMES.1.as_secs()),
            );
            return Err(OperationError::invalid(format!(
                "a view cannot be kept for {given}; choose a time from 1s to {most}"
            )));
        }
        let mut record = restore::find_volume_records(ctx, address, Scope::One)
            .await?
            .remove(0);
        restore::leave_properties(ctx, &mut record, &spec.name, true).await?;
        let (own, view_ends) = (record.clone(), Some(Time::from(jiff::Timestamp::now() + keep)));
        let action = move |new| {
            let restore = BackupRestore {
                record: own.clone(),
                new,
                view_ends: view_ends.clone(),
            };
            Action::RestoreBackup(Box::new(new_job(address.remote, restore)))
        };
        let volume = RestoreSpec {
            name: spec.name.clone(),
            replicas: Some(1),
            ..RestoreSpec::default()
        };
        let mut wanted = restore::volume_for(ctx, (address.remote, &record), (&volume, None), action).await?;
        // It takes only what is read.
        wanted.needs.data_bytes = 0;
        queued(
            ctx,
            volume_create::place(ctx, &[wanted], options).await?,
            spec.name,
        )
        .await
    })
}

/// Creates a volume whose replicas fill from an NBD export.
pub fn import(ctx: &Context, request: NbdImport, options: Options) -> BoxFuture<'_, Result<Queued>> {
    Box::pin(async move {
        let NbdImport {
            url,
            volume: mut spec,
        } = request;
        address::nbd(&url).map_err(OperationError::invalid)?;
        if spec.wrapped_key.is_some() {
            return Err(OperationError::invalid(
                "a volume from an NBD export cannot be encrypted, because storage nodes have no keys; import an image instead",
            ));
        }
        let (name, url) = (spec.name.clone(), url.trim().to_owned());
        let export = remote_request::examine(ctx, &url).await?;
        let size_bytes = export.size_bytes;
        let Some(size) = transfer::volume_size(size_bytes).filter(|_| size_bytes > 0) else {
            let most = size::format(size::MAX_VOLUME);
            return Err(OperationError::invalid(format!(
                "{url} has {size_bytes} bytes; an export must have data, and at most {most}"
            )));
        };
        let task = |target| {
            Task::Import(Import {
                url: url.clone(),
                size_bytes,
                target,
                target_name: name.clone(),
            })
        };
        if let Some(queued) = resume(ctx, (&name, ""), |_| true, task, options).await? {
            return Ok(queued);
        }
        if (1..size).contains(&spec.size_bytes) {
            return Err(OperationError::invalid(format!(
                "{url} has {size_bytes} bytes; ask for a larger volume, or for no size"
            )));
        }
        (spec.size_bytes, spec.sector_size) =
            (spec.size_bytes.max(size), spec.sector_size.or(export.sector_size));
        let action = |new: NewVolume| {
            Action::ImportExport(Box::new(new_job(
                "",
                ExportImport {
                    url: url.clone(),
                    size_bytes,
                    new,
                },
            )))
        };
        let mut done = volume_create::create_with(ctx, spec, &action, options).await?;
        if let Done::Planned(plan) = &mut done
            && !plan.steps.is_empty()
        {
            plan.steps.push(format!("fill the replicas from {url}"));
        }
        queued(ctx, done, name).await
    })
}

/// Starts a new job for the volume `name`, if it has replicas that fill without one from a source that `is_source` accepts.
pub(super) async fn resume(
    ctx: &Context,
    (name, remote): (&str, &str),
    is_source: impl Fn(Uuid) -> bool,
    task: impl FnOnce(Uuid) -> Task,
    options: Options,
) -> Result<Option<Queued>> {
    let mut view = ctx.read_view().await?;
    let found = volume::volume_named(view.rows(), name).await?;
    let Some(volume) = found.filter(|one| view.may_see(one.spec.tenant.as_ref())) else {
        return Ok(None);
    };
    let Some(source) = lost_sources(&volume, &view.end())
        .flat_map(|id| id.parse())
        .find(|id| is_source(*id))
    else {
        return Ok(None);
    };
    // A node that is offline may have such a replica too. The job ends at once for one that is full.
    let replicas = volume.row.replicas.keys().copied().collect();
    let mut job = new_job(
        remote,
        Resumption {
            task: task(volume.row.volume.0),
            replicas,
        },
    );
    if matches!(job.subject.task, Task::Import(_)) {
        job.id = source;
    }
    let draft = Draft::new(
        Action::ResumeFill(Box::new(job)),
        vec![format!("go on filling volume {name}")],
    );
    queued(ctx, submit(ctx, options, draft).await?, name.to_owned())
        .await
        .map(Some)
}

async fn queued(ctx: &Context, done: Done, name: String) -> Result<Queued> {
    Ok(match done {
        Done::Planned(plan) => Queued::Planned(plan),
        Done::Applied(outcome) => Queued::of(jobs_of(ctx, &[name]).await?, Scope::One, outcome),
    })
}

/// The jobs that fill or filled these volumes.
pub(super) async fn jobs_of(ctx: &Context, names: &[String]) -> Result<Vec<Job>> {
    let (mut view, mut jobs) = (ctx.read_view().await?, Vec::new());
    for name in names {
        let missing = || OperationError::not_found(Kind::Volume, name);
        let volume = volume::volume_named(view.rows(), name)
            .await?
            .ok_or_else(missing)?;
        jobs.push(
            backup::restore_of(view.rows(), volume.row.volume)
                .await?
                .ok_or_else(missing)?,
        );
    }
    Ok(jobs)
}
