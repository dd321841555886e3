//! Handlers that list, upgrade and roll back engines.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use stor_api::objects::{Engine, EngineRollbackSpec, EngineRollout, EngineUpgradeSpec, Page};
use stor_api::problem::Problem;
use stor_cluster::cluster::Context;
use stor_cluster::operations::nodes::engine_rollout::{self, Started};
use stor_decisions::status;

use crate::extract::{Body, ListParams, MutationOptions, NoParams, Params};
use crate::handlers::volume::volume_items::Items;
use crate::response::HandlerResult;

/// List the engines of attached volumes, with their versions.
#[utoipa::path(get, path = "/api/v1/engines", operation_id = "engines_list", tag = "attachments", params(ListParams),
    responses((status = 200, body = Page<Engine>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn list(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let engines = Items {
        of: status::engine::engines,
        key: |engine| format!("{} {}", engine.volume, engine.node),
        node: |engine| &engine.node,
        needs_attachment: true,
    };
    engines.list(&ctx, &list).await
}

/// Get the current or last engine upgrade or rollback.
#[utoipa::path(get, path = "/api/v1/engines/rollout", operation_id = "engines_rollout", tag = "attachments",
    responses((status = 200, body = EngineRollout), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn rollout(
    Extension(ctx): Extension<Context>,
    _: Params<NoParams>,
) -> HandlerResult {
    Ok(Json(engine_rollout::current(&mut ctx.read_view().await?).await?).into_response())
}

/// Hand attached volumes over to engines of their satellites' builds, canaries first. If a new engine fails, the
/// upgrade stops and is rolled back.
#[utoipa::path(post, path = "/api/v1/engines/upgrade", operation_id = "engines_upgrade", tag = "attachments",
    params(MutationOptions), request_body = EngineUpgradeSpec,
    responses((status = 202, body = EngineRollout, description = "The upgrade is running"),
        (status = 200, body = EngineRollout, description = "No engine can be upgraded"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn upgrade(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
    Body(spec): Body<EngineUpgradeSpec>,
) -> HandlerResult {
    Ok(respond(
        engine_rollout::upgrade(&ctx, &spec, options.dry_run).await?,
    ))
}

/// Hand attached volumes back to engines of their previous builds. While an upgrade runs, a request without a node
/// and volumes stops it and rolls back the engines that it has changed.
#[utoipa::path(post, path = "/api/v1/engines/rollback", operation_id = "engines_rollback", tag = "attachments",
    params(MutationOptions), request_body = EngineRollbackSpec,
    responses((status = 202, body = EngineRollout, description = "The rollback is running"),
        (status = 200, body = EngineRollout, description = "No engine can be rolled back"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn rollback(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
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
