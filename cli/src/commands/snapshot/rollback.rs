//! `storctl snapshot rollback`.

use stor_api::calls;
use stor_api::objects::{Volume, VolumeState};

use crate::commands::members::Members;
use crate::context::Context;
use crate::duration::short_time;
use crate::error::{Exit, Failure};
use crate::snapshot_name::Name;
use crate::wait::snapshot::warn_of_copying;
use crate::wait::volume::{wait_until_created, wait_until_resized};

pub(super) async fn begin(context: &Context, name: &Name, is_group: bool) -> Result<(), Failure> {
    let (call, flag, target) = if is_group {
        let call = calls::roll_back_group(&name.volume, &name.name);
        (call.returning(), " --group", "the instant of snapshot")
    } else {
        (
            calls::roll_back(&name.volume, &name.name).returning(),
            "",
            "snapshot",
        )
    };
    let request = context.prepare(call).await?;
    request
        .confirm(&format!("storctl snapshot rollback {name}{flag}"))
        .await?;
    warn_of_copying(context, &[name.volume.as_str()]).await?;
    let mut volumes: Members<Volume> = request.send().await?;
    for volume in volumes.all() {
        if !context.no_wait {
            let own = if volume.name == name.volume {
                &name.name
            } else {
                "NAME"
            };
            *volume = finish(context, &volume.name, own).await?;
        }
        if let Some(content) = volume
            .overwritten
            .last()
            .filter(|_| volume.state != VolumeState::Creating)
        {
            let (name, end) = (&content.name, short_time(&content.expires));
            context.out.remark(&format!(
                "to undo it, until {end}: storctl snapshot rollback {}@{name}",
                volume.name
            ));
        }
    }
    let outcome = if context.no_wait {
        "is being rolled back"
    } else {
        "rolled back"
    };
    context.out.object(&volumes, |volumes| {
        volumes.lines(|volume| format!("volume {} {outcome} to {target} {name}\n", volume.label()))
    })
}

/// Waits for the rollback of the volume `name`.
async fn finish(context: &Context, name: &str, snapshot: &str) -> Result<Volume, Failure> {
    // Replace the usual hint to delete the volume: its previous data still exists, and deleting the
    // volume would destroy it.
    let help = format!(
        "fix the cause and the rollback resumes automatically; or repeat the rollback to skip the \
         failed snapshot replica; or roll back to another snapshot; or keep the previous data: storctl \
         snapshot rollback {name}@{snapshot} --undo"
    );
    let volume = match wait_until_created(context, name).await {
        Err(failure) if failure.exit == Exit::Failed => return Err(failure.help(help)),
        result => result?,
    };
    // An overwritten content has the size of its time at first.
    match volume.growing_to_bytes {
        Some(bytes) => wait_until_resized(context, name, bytes).await,
        None => Ok(volume),
    }
}

pub(super) async fn undo(context: &Context, name: &Name) -> Result<(), Failure> {
    let volume = context
        .send(calls::undo_roll_back(&name.volume, &name.name))
        .await?;
    context.out.object(&volume, |volume: &Volume| {
        format!(
            "rollback cancelled; volume {} has its previous data again\n",
            volume.name
        )
    })
}
