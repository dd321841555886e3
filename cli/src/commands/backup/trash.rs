//! `storctl backup delete`, `undelete` and `purge`.

use clap::Args;
use stor_api::calls::{self, Call};
use stor_api::client::BackupRef;
use stor_api::objects::{BackupJob, Plan};

use super::{Location, backup_name, job, render, select_remote};
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::Done;
use crate::snapshot_name::Name;

/// The arguments that select several backups.
#[derive(Debug, Args)]
pub(crate) struct Backups {
    /// Backup names
    #[arg(required = true, value_name = "VOLUME@NAME", value_parser = backup_name)]
    backups: Vec<Name>,
    #[command(flatten)]
    location: Location,
}

/// Runs the command `verb`, which sends `call` for each backup.
pub(super) async fn delete(
    context: &Context,
    Backups { backups, location }: &Backups,
    verb: &str,
    call: fn(BackupRef<'_>) -> Call<BackupJob>,
) -> Result<(), Failure> {
    let remote = select_remote(context, location.remote.as_deref()).await?;
    let mut confirmed = None;
    // One question for all names: Ctrl-C no longer ends a prompt once `interruptible` has caught the signal.
    if context.asks() {
        let mut plan = Plan::default();
        for backup in backups {
            match context
                .plan_of(vec![call(location.of(&remote, backup)).dry_run()])
                .await
            {
                Ok(own) => plan.append(own),
                Err(failure) if context.out.ignored(&failure).is_some() => {}
                Err(failure) => return Err(failure),
            }
        }
        let names: Vec<String> = backups.iter().map(Name::to_string).collect();
        let (names, options) = (names.join(" "), location.options(&remote));
        context.confirm_risks(&plan, &format!("storctl backup {verb} {names} {options}"))?;
        confirmed = context.confirmation(&plan);
    }
    job::interruptible(async |follower| {
        let one = async |context: &Context, backup: &Name| {
            let call = call(location.of(&remote, backup)).confirmed(confirmed.clone());
            // If the response was lost, the job may have ended before the request is repeated.
            let job: Option<BackupJob> = context.send(call.returning()).await?;
            if let Some(job) = job {
                if context.no_wait {
                    return context.out.object(&job, render::started);
                }
                follower.wait(context, job).await?;
            }
            let name = backup.to_string();
            context.out.done(
                &Done::new("backup", &name, "deleted"),
                &format!("backup {name} {verb}d"),
            )
        };
        context.for_each(backups, one).await
    })
    .await
}

pub(super) async fn undelete(
    context: &Context,
    Backups { backups, location }: &Backups,
) -> Result<(), Failure> {
    let remote = select_remote(context, location.remote.as_deref()).await?;
    let one = async |context: &Context, name: &Name| {
        let call = || calls::undelete_backup(location.of(&remote, name));
        // The API accepts a backup that is back already, so that a request can be repeated.
        if context.client.send(call().dry_run()).await?.steps.is_empty() {
            return Err(
                Failure::new(Exit::NotFound, format!("backup {name} is not in the trash")).detail(
                    "A backup of that name is listed. It was undeleted, or has replaced the deleted one.",
                ),
            );
        }
        let backup = context.send(call()).await?;
        context
            .out
            .object(&backup, |_| format!("backup {name} undeleted\n"))
    };
    context.for_each(backups, one).await
}
