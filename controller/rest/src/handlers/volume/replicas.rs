//! Handlers for adding, moving and removing replicas.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::{ReplicaSpec, Volume};
use stor_api::problem::Problem;
use stor_cluster::cluster::Context;
use stor_cluster::operations::replicas;
use stor_replication::ids::ReplicaId;

use crate::extract::{Body, MutationOptions, Params, PathParams};
use crate::handlers::volume::volumes::respond;
use crate::response::{HandlerResult, created};

/// Add a replica to a volume, which may be in use.
///
/// With `replaces`, the given replica is removed once the new one is in sync, so the number of in-sync
/// replicas never decreases.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/replicas", operation_id = "replicas_create", tag = "volumes",
    params(("volume" = String, Path), MutationOptions), request_body = ReplicaSpec,
    responses((status = 201, body = Volume, description = "Poll the volume until the new replica is in sync"),
        (status = 200, body = Volume, description = "The replica is already being replaced"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn create(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    Body(spec): Body<ReplicaSpec>,
) -> HandlerResult {
    let result = replicas::add(&ctx, &name, &spec, options.into()).await?;
    respond(&ctx, &name, result, created).await
}

/// Remove a replica from a volume, which may be in use. The engine removes the replica once no data can be
/// lost.
#[utoipa::path(delete, path = "/api/v1/volumes/{volume}/replicas/{replica}", operation_id = "replicas_delete", tag = "volumes",
    params(("volume" = String, Path), ("replica" = u32, Path), MutationOptions),
    responses((status = 202, body = Volume, description = "The removal has finished when the volume no longer lists the replica"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn delete(
    Extension(ctx): Extension<Context>,
    PathParams((name, replica)): PathParams<(String, u32)>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    let result = replicas::remove(&ctx, &name, ReplicaId(replica), options.into()).await?;
    respond(&ctx, &name, result, |_| StatusCode::ACCEPTED).await
}
