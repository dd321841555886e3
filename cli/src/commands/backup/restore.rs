//! `storctl backup restore`: as a new volume, or into an existing one.

use clap::{ArgGroup, Args};
use stor_api::{calls, size};

use super::{OneBackup, job, print_started, render, select_remote};
use crate::commands::{completion, volume};
use crate::context::Context;
use crate::error::Failure;
use crate::parse;
use crate::wait::snapshot::warn_of_copying;
use crate::wait::volume::wait_until_created;

/// Arguments of `storctl backup restore`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("destination").required(true))]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    source: OneBackup,
    /// Name of the new volume
    #[arg(long = "as", group = "destination", value_name = "NEW", value_parser = parse::volume_name)]
    name: Option<String>,
    /// Detached volume to overwrite; only the differences are downloaded, and a snapshot keeps its content
    #[arg(long, group = "destination", value_name = "EXISTING", add = completion::volumes(), value_parser = parse::existing,
        conflicts_with_all = ["size", "class", "replicas", "pool", "tags", "spread", "together", "min_in_sync", "if_exists"])]
    into: Option<String>,
    #[command(flatten)]
    copy: volume::CopyArgs,
}

pub(super) async fn run(context: &Context, args: RestoreArgs) -> Result<(), Failure> {
    let Some(name) = args.name else {
        return in_place(context, &args.source, &args.into.unwrap_or_default()).await;
    };
    let OneBackup { backup, location } = &args.source;
    let remote = select_remote(context, location.remote.as_deref()).await?;
    let existing = volume::check_existing(context, &name, args.copy.if_exists.of_copy()).await?;
    let spec = args.copy.request(name)?;
    let reference = location.of(&remote, backup);
    let job = context.send(calls::restore_backup(reference, &spec)).await?;
    // A restore that is still running does copy the data.
    let existing = existing.filter(|_| job.state.is_finished());
    if context.no_wait {
        return print_started(context, &job, existing);
    }
    let volume = job::interruptible(async |follower| {
        follower.wait(context, job).await?;
        // The job may have taken longer than --timeout.
        let mut context = context.clone();
        context.deadline = std::time::Instant::now() + context.timeout;
        wait_until_created(&context, &spec.name).await
    })
    .await?;
    context.out.created(existing, &volume, |volume| {
        volume::created_from_message(volume, &format!("backup {backup}"), true)
    })
}

async fn in_place(context: &Context, source: &OneBackup, volume: &str) -> Result<(), Failure> {
    let OneBackup { backup, location } = source;
    let remote = select_remote(context, location.remote.as_deref()).await?;
    let request = context
        .prepare(calls::restore_backup_into(location.of(&remote, backup), volume))
        .await?;
    let warning = format!("The content of volume {volume} will be replaced with backup {backup}.");
    let options = location.options(&remote);
    let command = format!("storctl backup restore {backup} --into {volume} {options}");
    request.confirm_plan(&warning, &command).await?;
    warn_of_copying(context, &[volume]).await?;
    let job = request.send().await?;
    if context.no_wait {
        return print_started(context, &job, None);
    }
    let job = job::interruptible(async |follower| follower.wait(context, job).await).await?;
    context.out.object(&job, |job| {
        let downloaded = size::format(job.downloaded_bytes);
        let kept = render::previous_content(job).map_or_default(|snapshot| {
            format!("snapshot {snapshot} keeps the previous content until you delete it\n")
        });
        format!("backup {backup} restored into volume {volume}: {downloaded} downloaded\n{kept}")
    })
}
