//! Replicas that are added to a volume, taken away, or moved.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::{ReplicaSpec, Volume};
use stor_api::problem::Problem;
use stor_cluster::cluster::Context;
use stor_cluster::operations::replicas;
use stor_replication::ids::ReplicaId;

use super::volumes::respond;
use crate::extract::{At, Body, Manner, Params};
use crate::response::{Answer, created};

/// Give a volume one more replica; with `replaces` it takes the place of that one, which leaves when the new one is in
/// sync: the number of copies in sync never falls. The volume may be in use.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/replicas", operation_id = "replicas_create", tag = "volumes",
    params(("volume" = String, Path), Manner), request_body = ReplicaSpec,
    responses((status = 201, body = Volume, description = "Look at its replicas until it is in sync"),
        (status = 200, body = Volume, description = "It is being replaced already"),
        (status = "default", body = Problem)))]
pub(super) async fn create(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
    Body(spec): Body<ReplicaSpec>,
) -> Answer {
    let done = replicas::add(&ctx, &name, &spec, manner.into()).await?;
    respond(&ctx, &name, done, created).await
}

/// Take a replica away from a volume, which may be in use: its engine lets it go when nothing is lost by it.
#[utoipa::path(delete, path = "/api/v1/volumes/{volume}/replicas/{replica}", operation_id = "replicas_delete", tag = "volumes",
    params(("volume" = String, Path), ("replica" = u32, Path), Manner),
    responses((status = 202, body = Volume, description = "Gone once the volume does not list it any more"),
        (status = "default", body = Problem)))]
pub(super) async fn delete(
    Extension(ctx): Extension<Context>,
    At((name, replica)): At<(String, u32)>,
    Params(manner): Params<Manner>,
) -> Answer {
    let done = replicas::remove(&ctx, &name, ReplicaId(replica), manner.into()).await?;
    respond(&ctx, &name, done, |_| StatusCode::ACCEPTED).await
}
