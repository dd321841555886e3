//! The commands whose volumes serve while they fill: the end of a restore or an import, and `storctl backup open`.

use std::time::{Duration, Instant};

use clap::Args;
use stor_api::calls;
use stor_api::objects::{BackupJob, BackupJobState, ViewSpec, Volume};

use super::{OneBackup, job, render, select_remote};
use crate::commands::members::Members;
use crate::commands::volume;
use crate::context::Context;
use crate::duration::short_time;
use crate::error::Failure;
use crate::existing::{Existing, IfExists};
use crate::parse;
use crate::wait::volume::wait_until_created;

/// Arguments of `storctl backup open`.
#[derive(Debug, Args)]
pub(crate) struct OpenArgs {
    #[command(flatten)]
    source: OneBackup,
    /// Name of the view
    #[arg(long = "as", value_name = "NEW", value_parser = parse::volume_name)]
    name: String,
    /// Delete the view once this time has passed and it is detached [default: 1d]
    #[arg(long, value_name = "TIME", value_parser = parse::age)]
    keep: Option<Duration>,
    #[command(flatten)]
    if_exists: IfExists,
}

pub(super) async fn open(context: &Context, args: OpenArgs) -> Result<(), Failure> {
    let OneBackup { backup, location } = &args.source;
    let remote = select_remote(context, location.remote.as_deref()).await?;
    let existing = volume::check_existing(context, &args.name, args.if_exists.of_copy()).await?;
    let spec = ViewSpec {
        name: args.name,
        keep_seconds: args.keep.map(|keep| keep.as_secs()),
    };
    let job: BackupJob = context
        .send(calls::open_backup(location.of(&remote, backup), &spec))
        .await?;
    if context.no_wait {
        return context.out.created(existing, &job, render::started);
    }
    context.out.created(existing, &wait_until_serving(context, &job).await?, |view| {
        format!(
            "volume {0} shows backup {backup} until {1}\nattach it with `storctl volume attach {0} --node NODE --read-only`\n",
            view.name,
            short_time(view.view_ends.as_deref().unwrap_or_default())
        )
    })
}

/// Waits until the volumes of `jobs` are full, or with `in_background` until they serve, and prints them.
pub(crate) async fn follow(
    context: &Context,
    mut jobs: Members<BackupJob>,
    (existing, source): (Option<Existing>, &str),
    in_background: bool,
) -> Result<(), Failure> {
    // A job that is still running does copy the data.
    let existing = existing.filter(|_| jobs.all().iter().all(|job| job.state.is_finished()));
    if context.no_wait {
        return context
            .out
            .created(existing, &jobs, |jobs| jobs.lines(render::started));
    }
    let volumes = job::interruptible(async |follower| {
        if !in_background {
            follower.wait_for_all(context, jobs.all()).await?;
        }
        // The jobs may have taken longer than --timeout.
        let (mut context, mut volumes) = (context.clone(), Vec::new());
        context.deadline = Instant::now() + context.timeout;
        for job in jobs.all() {
            volumes.push(wait_until_serving(&context, job).await?);
        }
        Ok(volumes)
    })
    .await?;
    let describe = |volume: &Volume| {
        let rest = volume.fill.as_ref().map_or_default(|fill| {
            format!("it can be attached, and depends on its source until it is full: storctl backup jobs {} --watch\n", fill.job)
        });
        volume::created_from_message(volume, source, true) + &rest
    };
    context
        .out
        .created(existing, &jobs.with(volumes), |volumes| volumes.lines(describe))
}

/// The job knows best why its volume has not been created.
async fn wait_until_serving(context: &Context, job: &BackupJob) -> Result<Volume, Failure> {
    let created = wait_until_created(context, job.target.as_deref().unwrap_or_default()).await;
    match (created, context.client.backup_job(&job.id).await) {
        (_, Ok(job)) if job.state == BackupJobState::Failed => Err(job::failure(job)),
        (
            Err(failure),
            Ok(BackupJob {
                reason: Some(reason), ..
            }),
        ) => Err(failure.detail(reason)),
        (created, _) => created,
    }
}
