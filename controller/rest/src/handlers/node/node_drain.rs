//! Handlers for node evacuation: draining an online node, and rebuilding the replicas of a lost one.

use axum::http::StatusCode;
use stor_catalogue::Action;
use stor_catalogue::node::{EvacuateNode, EvacuationMode};
use stor_cluster::cluster::Context;
use stor_cluster::operations::Options;
use stor_cluster::operations::nodes::evacuation;

use crate::extract::Change;
use crate::handlers::node::nodes::show_node;
use crate::response::{HandlerResult, applied};

pub(super) async fn drain(Change(ctx, name, options, _): Change) -> HandlerResult {
    evacuate(&ctx, name, options, EvacuationMode::Drain).await
}

pub(super) async fn lost(Change(ctx, name, options, _): Change) -> HandlerResult {
    evacuate(&ctx, name, options, EvacuationMode::Lost).await
}

async fn evacuate(ctx: &Context, name: String, options: Options, cause: EvacuationMode) -> HandlerResult {
    applied(evacuation::evacuate(ctx, &name, cause, options).await?)?;
    show_node(ctx, &name, StatusCode::ACCEPTED).await
}

pub(super) async fn undrain(Change(ctx, name, options, _): Change) -> HandlerResult {
    let action = Action::EvacuateNode(EvacuateNode {
        name: name.clone(),
        mode: None,
    });
    let step = format!("allow replicas on node {name} again");
    crate::response::change(&ctx, options, action, step).await?;
    show_node(&ctx, &name, StatusCode::OK).await
}
