//! Handlers for cordoning a node.

use axum::http::StatusCode;
use stor_api::objects::Node;
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::node::CordonNode;

use crate::extract::{MutationOptions, ObjectChange};
use crate::handlers::node::nodes::show_node;
use crate::response::{HandlerResult, change};

/// Cordon a node.
///
/// No new replica is placed on the node. Its replicas stay, and it can still attach volumes.
#[utoipa::path(post, path = "/api/v1/nodes/{node}/cordon", operation_id = "nodes_cordon", tag = "nodes",
    params(("node" = String, Path), MutationOptions),
    responses((status = 200, body = Node), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn cordon(request: ObjectChange) -> HandlerResult {
    set_cordoned(&request, true).await
}

/// Uncordon a node. A drain of the node is not cancelled.
#[utoipa::path(post, path = "/api/v1/nodes/{node}/uncordon", operation_id = "nodes_uncordon", tag = "nodes",
    params(("node" = String, Path), MutationOptions),
    responses((status = 200, body = Node), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn uncordon(request: ObjectChange) -> HandlerResult {
    set_cordoned(&request, false).await
}

async fn set_cordoned(request: &ObjectChange, cordoned: bool) -> HandlerResult {
    let ObjectChange { ctx, name, .. } = request;
    let action = Action::CordonNode(CordonNode {
        name: name.clone(),
        expect: request.expect,
        cordoned,
    });
    let verb = if cordoned { "cordon" } else { "uncordon" };
    change(
        ctx,
        request.options,
        action,
        format!("{verb} node {name}"),
        |_| show_node(ctx, name, StatusCode::OK),
    )
    .await
}
