//! `storctl controller restore`: checks a backup and makes a new cluster of it on this machine, with
//! `stor-controller init --restore`.
//!
//! Refused while a cluster answers: one that lives needs no backup, and a second one of the same volumes is what
//! this must never make.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use serde::Serialize;
use stor_api::backup::{self, Description};
use stor_api::client::Error;
use stor_api::objects::Plan;

use super::subprocess::{self, Here};
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::confirm;

/// Of `controller restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// The backup, as `storctl controller backup` wrote it
    #[arg(value_hint = clap::ValueHint::FilePath)]
    file: PathBuf,
    /// Name of the controller that is made here
    #[arg(long)]
    name: String,
    #[command(flatten)]
    here: Here,
    /// authority.pem out of the directory of a controller that was lost: with it the nodes know the new cluster; without it
    /// each of them has to join again
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    authority: Option<PathBuf>,
    /// Also while a cluster answers, which is then to be given up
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
    let of = backup::check(&args.file)
        .map_err(|error| Failure::failed("this backup can't be restored").why(error.to_string()))?;
    if context.dry_run {
        return context.out.plan(&plan(&args, &of));
    }
    if !args.force {
        refuse_alive(context, &of).await?;
    }
    if !context.yes {
        confirm(
            &question(&args, &of),
            "storctl controller restore FILE --name NAME",
        )?;
    }
    run(&args).await?;
    let restored = Restored {
        kind: "controller",
        name: &args.name,
        dir: &args.here.dir,
        result: "restored",
        backup: &of,
    };
    context.out.object(&restored, |_| {
        format!(
            "controller {name} holds the catalogue of {at}\n\
             start it:      stor-controller run --dir {dir}\n\
             join others:   storctl controller add NAME   (on their machines, with empty directories)\n\
             then look at:  storctl status   (volumes are locked until every storage node was heard)\n",
            name = args.name,
            at = of.at,
            dir = args.here.dir.display()
        )
    })
}

fn plan(args: &RestoreArgs, of: &Description) -> Plan {
    let all = if of.complete {
        ""
    } else {
        "; it was made of one controller alone and may lack entries"
    };
    Plan {
        steps: vec![
            format!(
                "use the catalogue of cluster {} of {} (entry {}, controllers {}){all}",
                of.cluster_id,
                of.at,
                of.applied,
                of.controllers.join(", ")
            ),
            format!(
                "make a cluster of the one controller {} in {}",
                args.name,
                args.here.dir.display()
            ),
            "lock every volume until every storage node was heard".to_owned(),
        ],
        placement: Vec::new(),
    }
}

fn question(args: &RestoreArgs, of: &Description) -> String {
    format!(
        "A new cluster of the one controller {} is made from the catalogue of {}. The controllers {} must never run \
         again on the directories they had.",
        args.name,
        of.at,
        of.controllers.join(", ")
    )
}

async fn refuse_alive(context: &Context, of: &Description) -> Result<(), Failure> {
    let conflict = |what: String| Failure::new(Exit::Conflict, what);
    match context.client.catalogue().await {
        Ok(info) if info.cluster_id == of.cluster_id => Err(conflict(
            "the cluster of this backup answers; nothing has to be restored".to_owned(),
        )
        .why("As long as a majority of its controllers lives, lost ones are replaced: storctl controller remove, then join.")
        .help("to give up what happened since the backup, stop all of its controllers for good first; or say --force")),
        Ok(info) => Err(conflict(format!("another cluster ({}) answers there", info.cluster_id))
            .why(format!("The backup is of cluster {}. A catalogue is never restored into another cluster.", of.cluster_id))
            .help("name the controllers of the lost cluster with --url, or say --force to restore on this machine anyway")),
        // Nobody, or too few: what a restore is for.
        Err(Error::Unreachable { .. } | Error::TimedOut { .. } | Error::Failed(_)) => Ok(()),
        Err(other) => Err(other.into()),
    }
}

async fn run(args: &RestoreArgs) -> Result<(), Failure> {
    let mut words = vec![OsStr::new("init"), OsStr::new("--restore"), args.file.as_os_str()];
    if let Some(authority) = &args.authority {
        words.extend([OsStr::new("--authority"), authority.as_os_str()]);
    }
    if args.force {
        words.push(OsStr::new("--force"));
    }
    subprocess::run(&args.here, &args.name, &words, None, "nothing was restored").await
}
