//! Handlers for checking a node's prerequisites, and whether it can be stopped.

use axum::Json;
use axum::response::IntoResponse as _;
use stor_cluster::operations::{nodes::node_check, nodes::node_stop};

use crate::extract::{Change, Named};
use crate::response::{HandlerResult, plan};

pub(super) async fn check(Change(ctx, name, options, _): Change) -> HandlerResult {
    if options.dry_run {
        node_check::require_node(&mut ctx.read_view().await?, &name).await?;
        return Ok(plan(vec![format!("check node {name}")]));
    }
    Ok(Json(node_check::check(&ctx, &name).await?).into_response())
}

pub(super) async fn ok_to_stop(Named(ctx, name): Named) -> HandlerResult {
    let controllers = stor_cluster::reconcile::status::controllers(ctx.cluster());
    Ok(Json(node_stop::check(&ctx, &name, controllers).await?).into_response())
}
