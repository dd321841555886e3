//! Handler for restoring a snapshot to a new volume.

use axum::Extension;
use stor_api::objects::{RestoreSpec, Volume};
use stor_api::problem::Problem;
use stor_cluster::cluster::Context;
use stor_cluster::operations::snapshots::restore;

use crate::extract::{Body, MutationOptions, Params, PathParams};
use crate::handlers::volume::volumes::respond;
use crate::response::{HandlerResult, created};

/// Create a volume from a snapshot. The new volume shares blocks with the snapshot, but depends on neither
/// the snapshot nor its source volume.
#[utoipa::path(post, path = "/api/v1/snapshots/{volume}/{name}/restore", operation_id = "snapshots_restore",
    tag = "snapshots", params(("volume" = String, Path), ("name" = String, Path), MutationOptions), request_body = RestoreSpec,
    responses((status = 201, body = Volume), (status = 200, body = Volume, description = "The volume already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn restore(
    Extension(ctx): Extension<Context>,
    PathParams((volume, name)): PathParams<(String, String)>,
    Params(options): Params<MutationOptions>,
    Body(request): Body<RestoreSpec>,
) -> HandlerResult {
    let new = request.name.clone();
    let result = restore::restore(&ctx, &volume, &name, request, options.into()).await?;
    respond(&ctx, &new, result, created).await
}
