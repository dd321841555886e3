//! Handlers for block targets.

use axum::Extension;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use stor_api::objects::{Page, Target, TargetChange, TargetMove, TargetSecrets, TargetSpec};
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::command::Note;
use stor_catalogue::target::DeleteTarget;
use stor_cluster::cluster::Context;
use stor_cluster::operations::target;

use crate::extract::{Body, ListParams, MutationOptions, NoParams, ObjectChange, Params, PathParams};
use crate::response::{HandlerResult, change, created, object, paginate};

/// List block targets, sorted by name.
///
/// With `node`, lists the targets of that gateway. An evacuated node keeps its targets until they serve
/// elsewhere.
#[utoipa::path(get, path = "/api/v1/targets", operation_id = "targets_list", tag = "targets", params(ListParams),
    responses((status = 200, body = Page<Target>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn list(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let mut items = target::summaries_of(&mut ctx.read_view().await?, list.node.as_deref()).await?;
    items.retain(|item| list.volume.as_ref().is_none_or(|name| *name == item.volume));
    Ok(paginate(items, &list, |item: &Target| item.name.clone()))
}

/// Get a target, without its secrets.
#[utoipa::path(get, path = "/api/v1/targets/{target}", operation_id = "targets_get", tag = "targets",
    params(("target" = String, Path)), responses((status = 200, body = Target), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn get(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    _: Params<NoParams>,
) -> HandlerResult {
    show(&ctx, &name, StatusCode::OK).await
}

async fn show(ctx: &Context, name: &str, code: StatusCode) -> HandlerResult {
    let target = target::summary(&mut ctx.read_view().await?, name).await?;
    Ok(object(code, target.revision, &target))
}

/// Get the secrets of a target's initiators. The audit log records the request.
#[utoipa::path(get, path = "/api/v1/targets/{target}/secrets", operation_id = "targets_secrets", tag = "targets",
    params(("target" = String, Path)),
    responses((status = 200, body = TargetSecrets), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn secrets(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    _: Params<NoParams>,
) -> HandlerResult {
    let row = target::require(&mut ctx.read_view().await?, &name).await?;
    let (name, outcome) = (format!("read the secrets of target {name}"), None);
    ctx.propose(Action::Note(Note { name, outcome })).await??;
    let initiators = row.spec.initiators.into_iter();
    let body = TargetSecrets {
        secrets: initiators
            .filter_map(|(name, secret)| Some((name, secret?)))
            .collect(),
    };
    Ok((
        [(header::CACHE_CONTROL, "no-store")],
        object(StatusCode::OK, row.revision, &body),
    )
        .into_response())
}

/// Export a detached volume over iSCSI or NVMe/TCP.
///
/// The target is `creating` until a gateway serves it. If that fails, the target is deleted, and the event
/// `target-failed` gives the reason.
#[utoipa::path(post, path = "/api/v1/targets", operation_id = "targets_create", tag = "targets", params(MutationOptions),
    request_body = TargetSpec,
    responses((status = 201, body = Target), (status = 200, body = Target, description = "The target already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn create(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
    Body(request): Body<TargetSpec>,
) -> HandlerResult {
    let action = target::draft_create(&ctx, &request).await?;
    let TargetSpec {
        name,
        volume,
        address,
        ..
    } = &request;
    let step = format!("export volume {volume} as target {name} at {}", address.trim());
    change(&ctx, options, action, step, |outcome| {
        show(&ctx, name, created(&outcome))
    })
    .await
}

/// Change the initiators, the secrets or the nodes of a target.
#[utoipa::path(patch, path = "/api/v1/targets/{target}", operation_id = "targets_set", tag = "targets",
    params(("target" = String, Path), MutationOptions), request_body = TargetChange,
    responses((status = 200, body = Target), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn set(
    ObjectChange {
        ctx,
        name,
        options,
        expect,
    }: ObjectChange,
    Body(request): Body<TargetChange>,
) -> HandlerResult {
    let action = target::draft_change(&ctx, &name, &request, expect).await?;
    let step = format!("change target {name}");
    change(&ctx, options, action, step, |_| show(&ctx, &name, StatusCode::OK)).await
}

/// Move a target to another gateway. Its initiators pause and reconnect.
#[utoipa::path(post, path = "/api/v1/targets/{target}/move", operation_id = "targets_move", tag = "targets",
    params(("target" = String, Path), MutationOptions), request_body = TargetMove,
    responses((status = 202, body = Target), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn move_to(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    Body(request): Body<TargetMove>,
) -> HandlerResult {
    let action = target::draft_move(&ctx, &name, &request.node).await?;
    let step = format!("move target {name} to node {}", request.node);
    change(&ctx, options, action, step, |_| {
        show(&ctx, &name, StatusCode::ACCEPTED)
    })
    .await
}

/// Delete a target and keep its volume. With `force`, the gateway is fenced instead of being asked to stop.
#[utoipa::path(delete, path = "/api/v1/targets/{target}", operation_id = "targets_delete", tag = "targets",
    params(("target" = String, Path), MutationOptions),
    responses((status = 202, description = "The deletion has finished when the target is not found"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn delete(
    ObjectChange {
        ctx,
        name,
        options,
        expect,
    }: ObjectChange,
) -> HandlerResult {
    target::require(&mut ctx.read_view().await?, &name).await?;
    let step = format!("disconnect the initiators of target {name}, delete it and keep its volume");
    let action = Action::DeleteTarget(DeleteTarget {
        name,
        expect,
        force: options.force,
    });
    change(&ctx, options, action, step, |_| async {
        Ok(StatusCode::ACCEPTED.into_response())
    })
    .await
}
