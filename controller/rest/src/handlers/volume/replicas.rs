//! Handlers for adding, moving and removing replicas.

use axum::http::StatusCode;
use stor_api::objects::ReplicaSpec;
use stor_cluster::operations::replicas;
use stor_replication::ids::ReplicaId;

use crate::extract::{Body, Change};
use crate::handlers::volume::volumes::show_volume;
use crate::response::{HandlerResult, applied, created};

pub(super) async fn create(
    Change(ctx, name, options, _): Change,
    Body(spec): Body<ReplicaSpec>,
) -> HandlerResult {
    let result = replicas::add(&ctx, &name, &spec, options).await?;
    show_volume(&ctx, &name, created(&applied(result)?)).await
}

pub(super) async fn delete(Change(ctx, (name, replica), options, _): Change<(String, u32)>) -> HandlerResult {
    applied(replicas::remove(&ctx, &name, ReplicaId(replica), options).await?)?;
    show_volume(&ctx, &name, StatusCode::ACCEPTED).await
}
