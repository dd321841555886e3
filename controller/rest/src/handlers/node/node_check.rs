//! Handlers for checking a node's prerequisites, and whether it can be stopped.

use axum::response::IntoResponse as _;
use axum::{Extension, Json};
use stor_api::objects::{NodeCheck, StopCheck};
use stor_api::problem::Problem;
use stor_cluster::cluster::Context;
use stor_cluster::operations::{nodes::node_check, nodes::node_stop};

use crate::extract::{MutationOptions, NoParams, Params, PathParams};
use crate::response::{HandlerResult, plan};

/// Check a node's transports, LVM, clock and data paths.
///
/// The node exchanges full-size packets with up to 16 storage nodes, which takes up to 8 s. The status is 200
/// even if the node fails the check or is offline: read `result`.
#[utoipa::path(post, path = "/api/v1/nodes/{node}/check", operation_id = "nodes_check", tag = "nodes",
    params(("node" = String, Path), MutationOptions),
    responses((status = 200, body = NodeCheck), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn check(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    if options.dry_run {
        node_check::require_node(&mut ctx.read_view().await?, &name).await?;
        return Ok(plan(vec![format!("check node {name}")]));
    }
    Ok(Json(node_check::check(&ctx, &name).await?).into_response())
}

/// Check whether the machine of a node or controller can be stopped without stopping I/O or losing the quorum.
///
/// The status is 200 even if it cannot: read `ok`.
#[utoipa::path(get, path = "/api/v1/nodes/{node}/ok-to-stop", operation_id = "nodes_ok_to_stop", tag = "nodes",
    params(("node" = String, Path)),
    responses((status = 200, body = StopCheck), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn ok_to_stop(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    _: Params<NoParams>,
) -> HandlerResult {
    let controllers = stor_cluster::reconcile::status::controllers(ctx.cluster());
    Ok(Json(node_stop::check(&ctx, &name, controllers).await?).into_response())
}
