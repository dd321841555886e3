//! Handlers that list, upgrade and roll back engines.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use stor_api::objects::{EngineRollbackSpec, EngineUpgradeSpec};
use stor_cluster::operations::nodes::engine_rollout::{self, Started};
use stor_decisions::status;

use crate::extract::{Body, List, Mutation, Plain};
use crate::handlers::volume::volume_items::Items;
use crate::response::HandlerResult;

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let engines = Items {
        of: status::engine::engines,
        key: |engine| format!("{} {}", engine.volume, engine.node),
        node: |engine| &engine.node,
        needs_attachment: true,
    };
    engines.list(&ctx, &list).await
}

pub(super) async fn rollout(Plain(ctx): Plain) -> HandlerResult {
    Ok(Json(engine_rollout::current(&mut ctx.read_view().await?).await?).into_response())
}

pub(super) async fn upgrade(
    Mutation(ctx, options): Mutation,
    Body(spec): Body<EngineUpgradeSpec>,
) -> HandlerResult {
    Ok(respond(
        engine_rollout::upgrade(&ctx, &spec, options.dry_run).await?,
    ))
}

pub(super) async fn rollback(
    Mutation(ctx, options): Mutation,
    Body(spec): Body<EngineRollbackSpec>,
) -> HandlerResult {
    Ok(respond(
        engine_rollout::roll_back(&ctx, &spec, options.dry_run).await?,
    ))
}

fn respond(started: Started) -> Response {
    match started {
        Started::Planned(plan) => Json(plan).into_response(),
        Started::Rollout(state) if state.progress().is_some() => {
            (StatusCode::ACCEPTED, Json(state)).into_response()
        }
        Started::Rollout(state) => Json(state).into_response(),
    }
}
