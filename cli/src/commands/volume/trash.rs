//! `storctl volume undelete`, `purge` and `list --deleted`.

use clap::Args;
use stor_api::client::Filter;
use stor_api::kubernetes::label;
use stor_api::objects::Volume;
use stor_api::{calls, size};

use super::delete;
use crate::context::Context;
use crate::duration::short_time;
use crate::error::{Exit, Failure};
use crate::output::Done;
use crate::output::table::Table;
use crate::{parse, wait};

/// Arguments of `volume undelete`.
#[derive(Debug, Args)]
pub(crate) struct UndeleteArgs {
    /// The names that the volumes had, or their names in the trash, or their ids
    #[arg(required = true, value_name = "NAME", value_parser = parse::existing)]
    names: Vec<String>,
    /// Give the volume this name instead of its former one
    #[arg(long = "as", value_name = "NEW", value_parser = parse::volume_name)]
    new_name: Option<String>,
}

/// Arguments of `volume purge`.
#[derive(Debug, Args)]
pub(crate) struct PurgeArgs {
    /// The names that the volumes had, or their names in the trash, or their ids
    #[arg(required = true, value_name = "NAME", value_parser = parse::existing)]
    names: Vec<String>,
    /// Do not wait for nodes that are offline or cannot remove their replicas
    #[arg(long)]
    force: bool,
}

pub(super) async fn undelete(context: &Context, args: UndeleteArgs) -> Result<(), Failure> {
    if args.new_name.is_some() && args.names.len() > 1 {
        return Err(Failure::new(Exit::Usage, "--as takes only one volume").help("undelete them one by one"));
    }
    let one = async |context: &Context, name: &String| {
        // With its id, a request whose response was lost can be repeated.
        let id = context.client.deleted_volume(name).await?.id;
        let volume = context
            .send(calls::undelete_volume(&id, args.new_name.as_deref()))
            .await?;
        let line = format!("volume {} undeleted", volume.label());
        // Standard output has only YAML then, for `kubectl apply -f -`.
        let manifests = volume.manifests().inspect(|_| {
            context.out.remark(&format!(
                "{line}; to bring its claim back, create the namespace and apply this"
            ));
        });
        context.out.object(&volume, |_| manifests.unwrap_or(line + "\n"))
    };
    context.for_each(&args.names, one).await
}

pub(super) async fn purge(context: &Context, args: PurgeArgs) -> Result<(), Failure> {
    let one = async |context: &Context, name: &String| {
        // The question and the request must mean the same volume.
        let volume = context.client.deleted_volume(name).await?;
        let request = context
            .prepare(calls::purge_volume(&volume.id, args.force))
            .await?;
        let flag = if args.force { " --force" } else { "" };
        request
            .confirm(&format!("storctl volume purge {name}{flag}"))
            .await?;
        request.send().await?;
        if args.force {
            return delete::finish_forced_delete(context, &volume).await;
        }
        let (result, text) = if context.no_wait {
            ("deleting", "is being purged")
        } else {
            wait::volume::wait_until_deleted(context, &volume.name).await?;
            ("deleted", "purged")
        };
        context.out.done(
            &Done::new("volume", name, result),
            &format!("volume {} {text}", label(name, volume.claim().as_deref())),
        )
    };
    context.for_each(&args.names, one).await
}

pub(super) async fn list(context: &Context, filter: &Filter) -> Result<(), Failure> {
    let volumes = context.client.deleted_volumes(filter).await?;
    context.out.list(volumes, "the trash is empty", table)
}

fn table(volumes: &[Volume]) -> Table {
    table! { volume in volumes;
        let deleted = volume.deleted.clone().unwrap_or_default();
        let end = match &deleted.expires {
            Some(time) => short_time(time),
            None if !volume.is_in_trash() => "its snapshots".to_owned(),
            None => "never".to_owned(),
        };
        "NAME" left => deleted.name,
        "SIZE" right => size::format(volume.size_bytes),
        "ALLOCATED" right => size::format(volume.allocated_bytes()),
        "DELETED" left => short_time(&deleted.time),
        "PURGED AFTER" left => end,
        "TENANT" optional => volume.tenant.clone().unwrap_or_default(),
        "CLAIM" optional => volume.claim().unwrap_or_default(),
        "KEPT AS" left => volume.name.clone(),
    }
}
