//! Volumes made of snapshots.

use axum::Extension;
use stor_api::objects::{RestoreSpec, Volume};
use stor_api::problem::Problem;
use stor_cluster::cluster::Context;
use stor_cluster::operations::restore;

use super::volumes::respond;
use crate::extract::{At, Body, Manner, Params};
use crate::response::{Answer, created};

/// Make a volume of a snapshot. It shares blocks with the snapshot and needs neither it nor its volume.
#[utoipa::path(post, path = "/api/v1/snapshots/{volume}/{name}/restore", operation_id = "snapshots_restore",
    tag = "snapshots", params(("volume" = String, Path), ("name" = String, Path), Manner), request_body = RestoreSpec,
    responses((status = 201, body = Volume), (status = 200, body = Volume, description = "It was there already"),
        (status = "default", body = Problem)))]
pub(super) async fn restore(
    Extension(ctx): Extension<Context>,
    At((volume, name)): At<(String, String)>,
    Params(manner): Params<Manner>,
    Body(spec): Body<RestoreSpec>,
) -> Answer {
    let done = restore::restore(&ctx, &volume, &name, &spec, manner.into()).await?;
    respond(&ctx, &spec.name, done, created).await
}
