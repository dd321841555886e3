//! `storctl controller restore`: verifies a backup and creates a new cluster from it on this machine by
//! running `stor-controller init --restore`.
//!
//! The restore is rejected while a cluster responds. A running cluster needs no restore, and two clusters
//! must never manage the same volumes.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use serde::Serialize;
use stor_api::backup::{self, Description};
use stor_api::client::Error;

use super::subprocess::{self, LocalController};
use crate::context::Context;
use crate::error::{Exit, Failure};

/// Arguments of `controller restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// Backup file written by `storctl controller backup`
    #[arg(value_hint = clap::ValueHint::FilePath)]
    file: PathBuf,
    /// Name of the controller to create on this machine
    #[arg(long)]
    name: String,
    #[command(flatten)]
    local: LocalController,
    /// The authority.pem file from the directory of a lost controller. With it, the nodes trust the restored
    /// cluster; without it, every node must rejoin
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    authority: Option<PathBuf>,
    /// Restore even if a cluster responds; you must then stop using that cluster
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Serialize)]
struct Restored<'a> {
    kind: &'static str,
    name: &'a str,
    dir: &'a Path,
    result: &'static str,
    backup: &'a Description,
}

pub(super) async fn restore(context: &Context, args: RestoreArgs) -> Result<(), Failure> {
    let description = backup::check(&args.file)
        .map_err(|error| Failure::failed("cannot restore this backup").detail(error.to_string()))?;
    context.preview_steps(steps(&args, &description))?;
    if !args.force {
        check_no_cluster_responds(context, &description).await?;
    }
    context.confirm(
        &confirmation_prompt(&args, &description),
        "storctl controller restore FILE --name NAME",
    )?;
    run(&args).await?;
    let restored = Restored {
        kind: "controller",
        name: &args.name,
        dir: &args.local.dir,
        result: "restored",
        backup: &description,
    };
    context.out.object(&restored, |_| {
        format!(
            "controller {name} restored from the backup taken at {at}\nstart it:         stor-controller \
             run --dir {dir}\nadd controllers:  storctl controller add NAME   (on each machine, with an \
             empty directory)\ncheck progress:   storctl status   (volumes stay locked until every storage \
             node has reported)\n",
            name = args.name,
            at = description.at,
            dir = args.local.dir.display()
        )
    })
}

fn steps(args: &RestoreArgs, description: &Description) -> Vec<String> {
    let caveat = if description.complete {
        ""
    } else {
        "; it is the local copy of one controller and may lack the latest entries"
    };
    vec![
        format!(
            "restore the catalogue of cluster {} as of {} (entry {}, controllers {}){caveat}",
            description.cluster_id,
            description.at,
            description.applied,
            description.controllers.join(", ")
        ),
        format!(
            "create a cluster with the single controller {} in {}",
            args.name,
            args.local.dir.display()
        ),
        "lock all volumes until every storage node has reported".to_owned(),
    ]
}

fn confirmation_prompt(args: &RestoreArgs, description: &Description) -> String {
    format!(
        "A new cluster with the single controller {} will be created from the backup taken at {}. Never \
         start the controllers {} with their old directories again.",
        args.name,
        description.at,
        description.controllers.join(", ")
    )
}

async fn check_no_cluster_responds(context: &Context, description: &Description) -> Result<(), Failure> {
    let conflict = |title: String| Failure::new(Exit::Conflict, title);
    match context.client.catalogue().await {
        Ok(info) if info.cluster_id == description.cluster_id => Err(conflict(
            "cannot restore: the cluster of this backup is still running".to_owned(),
        )
        .detail(
            "While a majority of its controllers is running, replace lost controllers instead: storctl \
             controller remove, then storctl controller add.",
        )
        .help(
            "to discard all changes since the backup, first stop all of its controllers permanently, or \
             use --force",
        )),
        Ok(info) => Err(conflict(format!(
            "cannot restore: a different cluster ({}) responds at this URL",
            info.cluster_id
        ))
        .detail(format!(
            "The backup belongs to cluster {}. A catalogue cannot be restored into a different cluster.",
            description.cluster_id
        ))
        .help(
            "pass the controllers of the lost cluster with --url, or use --force to restore on this \
                 machine anyway",
        )),
        // No controller responds, or there is no quorum. This is the situation that a restore is for.
        Err(Error::Unreachable { .. } | Error::TimedOut { .. } | Error::Failed(_)) => Ok(()),
        Err(other) => Err(other.into()),
    }
}

async fn run(args: &RestoreArgs) -> Result<(), Failure> {
    let mut arguments = vec![OsStr::new("init"), OsStr::new("--restore"), args.file.as_os_str()];
    if let Some(authority) = &args.authority {
        arguments.extend([OsStr::new("--authority"), authority.as_os_str()]);
    }
    if args.force {
        arguments.push(OsStr::new("--force"));
    }
    subprocess::run(
        &args.local,
        &args.name,
        &arguments,
        None,
        "cannot restore the backup",
    )
    .await
}
