//! Handlers for cordoning a node.

use axum::http::StatusCode;
use stor_catalogue::Action;
use stor_catalogue::node::CordonNode;

use crate::extract::Change;
use crate::handlers::node::nodes::show_node;
use crate::response::{HandlerResult, change};

pub(super) async fn cordon(request: Change) -> HandlerResult {
    set_cordoned(request, true).await
}

pub(super) async fn uncordon(request: Change) -> HandlerResult {
    set_cordoned(request, false).await
}

async fn set_cordoned(Change(ctx, name, options, expect): Change, cordoned: bool) -> HandlerResult {
    let (ctx, name) = (&ctx, &name);
    let action = Action::CordonNode(CordonNode {
        name: name.clone(),
        expect,
        cordoned,
    });
    let verb = if cordoned { "cordon" } else { "uncordon" };
    change(ctx, options, action, format!("{verb} node {name}")).await?;
    show_node(ctx, name, StatusCode::OK).await
}
