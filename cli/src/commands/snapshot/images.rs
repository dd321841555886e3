//! `storctl snapshot grant`, `revoke` and `list --granted`.

use clap::Args;
use stor_api::objects::{Image, ImageChange};
use stor_api::{calls, size};

use crate::commands::completion;
use crate::context::Context;
use crate::duration::short_time;
use crate::error::Failure;
use crate::parse;
use crate::snapshot_name::{self, Name};

/// Arguments of `storctl snapshot grant` and `revoke`.
#[derive(Debug, Args)]
pub(crate) struct TenantArgs {
    /// Snapshot
    #[arg(value_name = "VOLUME@NAME", add = completion::snapshots(), value_parser = snapshot_name::existing)]
    snapshot: Name,
    /// Tenant names
    #[arg(required = true, value_name = "TENANT", value_delimiter = ',', add = completion::tenants(), value_parser = parse::existing)]
    tenants: Vec<String>,
}

pub(super) async fn change(
    context: &Context,
    TenantArgs { snapshot, tenants }: TenantArgs,
    is_grant: bool,
) -> Result<(), Failure> {
    let (grant, revoke) = if is_grant {
        (tenants, Vec::new())
    } else {
        (Vec::new(), tenants)
    };
    let call = calls::change_image(&snapshot.volume, &snapshot.name, &ImageChange { grant, revoke });
    context.out.object(&context.send(call).await?, |image| {
        match image.tenants.as_slice() {
            [] => format!("snapshot {snapshot} is granted to no tenant\n"),
            tenants => format!("snapshot {snapshot} is granted to {}\n", tenants.join(", ")),
        }
    })
}

pub(super) async fn list(context: &Context) -> Result<(), Failure> {
    let images = context.client.images().await?;
    context
        .out
        .list(images, "no granted snapshots found", |images: &[Image]| {
            table! { image in images;
                "VOLUME" left => image.volume.clone(),
                "NAME" left => image.name.clone(),
                "SIZE" right => size::format(image.size_bytes),
                "CREATED" left => short_time(&image.created),
                "TENANTS" left => image.tenants.join(", "),
            }
        })
}
