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

const ACCESS: &str = "Tokens, logins and initiators work again when most storage nodes have reported what was revoked \
    since the backup.\nIf they cannot, run `storctl controller resume-access` on this machine.";

const NEW_CA: &str = "The cluster has a new CA, so every node must rejoin, and every token must be renewed with `storctl \
    --ca-file FILE token renew`.\nThe nodes then know of no revocation: check `storctl token list`, and run `storctl \
    controller resume-access` on this machine.";
const OTHER_CA: &str = "this authority.pem is not the one from the time of the backup; unless the CA was rotated since, \
    it is another cluster's, and no node will connect";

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
    /// cluster; without it, every node must rejoin, and the secrets of remotes, targets and webhooks are lost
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
    let mut description = backup::check(&args.file)
        .map_err(|error| Failure::failed("cannot restore this backup").detail(error.to_string()))?;
    let given = fingerprint(args.authority.as_deref());
    if given == description.sealed_by {
        description.sealed.clear();
    } else if given.is_some() && description.sealed_by.is_some() {
        context.out.remark(OTHER_CA);
    }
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
             node has reported)\n\n{access}\n{losses}",
            access = if args.authority.is_some() { ACCESS } else { NEW_CA },
            losses = losses(&description),
            name = args.name,
            at = description.at,
            dir = args.local.dir.display()
        )
    })
}

/// The fingerprint of the CA in a file. `stor-controller` reports an unusable file.
fn fingerprint(authority: Option<&Path>) -> Option<String> {
    let pem = std::fs::read_to_string(authority?).ok()?;
    Some(
        stor_pki::CertificateAuthority::from_pem(&pem)
            .ok()?
            .pin()
            .to_string(),
    )
}

/// The lines about the secrets that are not restored.
fn losses(description: &Description) -> String {
    if description.sealed.is_empty() {
        return String::new();
    }
    let lines = description.sealed.join("\n  ");
    format!("\nOnly the authority.pem from the time of the backup restores these:\n  {lines}\n")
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
    .into_iter()
    .chain(description.sealed.iter().map(|loss| format!("leave out {loss}")))
    .collect()
}

fn confirmation_prompt(args: &RestoreArgs, description: &Description) -> String {
    format!(
        "A new cluster with the single controller {} will be created from the backup taken at {}. Never \
         start the controllers {} with their old directories again.{}",
        args.name,
        description.at,
        description.controllers.join(", "),
        losses(description)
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
