//! `storctl volume list`.

use std::time::Duration;

use stor_api::client::Filter;

use super::render;
use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::parse;

/// Arguments of `volume list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Show only volumes with a replica or an attachment on this node
    #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
    node: Option<String>,
    /// Show only the volumes of this tenant
    #[arg(long, add = completion::tenants(), value_parser = parse::existing)]
    tenant: Option<String>,
    /// Show only volumes that have no backup, or whose last one has older data than this, such as 24h
    #[arg(long, value_name = "AGE", value_parser = parse::age)]
    no_backup_within: Option<Duration>,
    /// Show the volumes in the trash instead
    #[arg(long, conflicts_with_all = ["node", "no_backup_within"])]
    deleted: bool,
}

pub(super) async fn list(context: &Context, args: ListArgs) -> Result<(), Failure> {
    let client = &context.client;
    let empty_message = match (&args.node, &args.tenant) {
        // Look up the node or tenant, so that a mistyped name is an error rather than an empty list.
        (Some(node), _) => format!("no volumes on node {}", client.node(node).await?.name),
        (None, Some(tenant)) => format!("tenant {} has no volumes", client.tenant(tenant).await?.name),
        (None, None) => "no volumes found; create one with `storctl volume create NAME SIZE`".to_owned(),
    };
    let filter = Filter {
        node: args.node,
        tenant: args.tenant,
        volume: None,
    };
    if args.deleted {
        return super::trash::list(context, &filter).await;
    }
    let (volumes, empty_message) = match args.no_backup_within {
        Some(age) => (
            client.volumes_without_backup(&filter, age).await?,
            "no volumes without a recent backup found",
        ),
        None => (client.volumes(&filter).await?, empty_message.as_str()),
    };
    context.out.list(volumes, empty_message, render::table)
}
