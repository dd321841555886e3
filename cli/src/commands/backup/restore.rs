//! `storctl backup restore`: as a new volume, or into an existing one.

use clap::{ArgGroup, Args};
use stor_api::objects::BackupJob;
use stor_api::{calls, size};

use super::{OneBackup, fill, job, render, select_remote};
use crate::commands::members::Members;
use crate::commands::{completion, volume};
use crate::context::Context;
use crate::error::Failure;
use crate::parse;
use crate::wait::snapshot::warn_of_copying;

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
    /// Restore all backups of that instant; their volumes get the suffix that --as or --into adds, if any
    #[arg(long, conflicts_with = "size")]
    group: bool,
    /// Return as soon as the new volume can be attached; it goes on filling
    #[arg(long, conflicts_with = "into")]
    background: bool,
    #[command(flatten)]
    copy: volume::CopyArgs,
}

pub(super) async fn run(context: &Context, args: RestoreArgs) -> Result<(), Failure> {
    let Some(name) = args.name else {
        return in_place(context, &args.source, &args.into.unwrap_or_default(), args.group).await;
    };
    let OneBackup { backup, location } = &args.source;
    let remote = select_remote(context, location.remote.as_deref()).await?;
    let existing = volume::check_existing(context, &name, args.copy.if_exists.of_copy()).await?;
    let (spec, reference) = (args.copy.request(name)?, location.of(&remote, backup));
    let (call, source) = if args.group {
        let call = calls::restore_backup_group(reference, &spec);
        (call.returning(), format!("the group of backup {backup}"))
    } else {
        (
            calls::restore_backup(reference, &spec).returning(),
            format!("backup {backup}"),
        )
    };
    fill::follow(
        context,
        context.send(call).await?,
        (existing, &source),
        args.background,
    )
    .await
}

async fn in_place(
    context: &Context,
    source: &OneBackup,
    volume: &str,
    is_group: bool,
) -> Result<(), Failure> {
    let OneBackup { backup, location } = source;
    let remote = select_remote(context, location.remote.as_deref()).await?;
    let (reference, options) = (location.of(&remote, backup), location.options(&remote));
    let (call, flag) = if is_group {
        (
            calls::restore_backup_group_into(reference, volume).returning(),
            " --group",
        )
    } else {
        (calls::restore_backup_into(reference, volume).returning(), "")
    };
    let request = context.prepare(call).await?;
    let command = format!("storctl backup restore {backup} --into {volume}{flag} {options}");
    request.confirm_plan("", &command).await?;
    warn_of_copying(context, &[volume]).await?;
    let mut jobs: Members<BackupJob> = request.send().await?;
    if context.no_wait {
        return context.out.object(&jobs, |jobs| jobs.lines(render::started));
    }
    job::interruptible(async |follower| follower.wait_for_all(context, jobs.all()).await).await?;
    context.out.object(&jobs, |jobs| jobs.lines(restored_into))
}

fn restored_into(job: &BackupJob) -> String {
    let (volume, downloaded) = (
        job.target.as_deref().unwrap_or_default(),
        size::format(job.downloaded_bytes),
    );
    let kept = render::previous_content(job).map_or_default(|snapshot| {
        format!("snapshot {snapshot} keeps the previous content until you delete it\n")
    });
    format!(
        "backup {}@{} restored into volume {volume}: {downloaded} downloaded\n{kept}",
        job.volume, job.name
    )
}
