//! Handlers for node evacuation: draining an online node, and rebuilding the replicas of a lost one.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::Node;
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::node::{EvacuateNode, EvacuationMode};
use stor_cluster::cluster::Context;
use stor_cluster::operations::nodes::evacuation;

use crate::extract::{MutationOptions, Params, PathParams};
use crate::handlers::node::nodes::show_node;
use crate::response::{HandlerResult, finish};

/// Drain a node.
///
/// No new replicas are placed on the node. Each of its replicas is removed once a replacement on another node
/// is in sync. With `dry_run`, returns the remaining steps, also for a drain that is already in progress.
#[utoipa::path(post, path = "/api/v1/nodes/{node}/drain", operation_id = "nodes_drain", tag = "nodes",
    params(("node" = String, Path), MutationOptions),
    responses((status = 202, body = Node, description = "The drain has finished when no replica and no target is listed for the node"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn drain(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    evacuate(&ctx, name, options, EvacuationMode::Drain).await
}

/// Declare an offline node permanently lost.
///
/// Its replicas are rebuilt on other nodes immediately. If the node reconnects, it deletes the replicas that
/// are no longer needed.
#[utoipa::path(post, path = "/api/v1/nodes/{node}/lost", operation_id = "nodes_lost", tag = "nodes",
    params(("node" = String, Path), MutationOptions),
    responses((status = 202, body = Node), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn lost(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    evacuate(&ctx, name, options, EvacuationMode::Lost).await
}

async fn evacuate(
    ctx: &Context,
    name: String,
    options: MutationOptions,
    cause: EvacuationMode,
) -> HandlerResult {
    let done = evacuation::evacuate(ctx, &name, cause, options.into()).await?;
    finish(done, |_| show_node(ctx, &name, StatusCode::ACCEPTED)).await
}

/// Allow replicas on a drained node again. Replicas that have moved stay where they are, and moves in
/// progress are completed.
#[utoipa::path(post, path = "/api/v1/nodes/{node}/undrain", operation_id = "nodes_undrain", tag = "nodes",
    params(("node" = String, Path), MutationOptions),
    responses((status = 200, body = Node), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn undrain(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    let action = Action::EvacuateNode(EvacuateNode {
        name: name.clone(),
        mode: None,
    });
    let step = format!("allow replicas on node {name} again");
    crate::response::change(&ctx, options, action, step, |_| {
        show_node(&ctx, &name, StatusCode::OK)
    })
    .await
}
