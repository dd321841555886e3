//! Handlers for mirrors.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::{Extension, Json};
use stor_api::objects::{Mirror, MirrorSpec, MirrorSwitch, MirrorsSwitched, Page};
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::mirror::Switch;
use stor_catalogue::outcome::Kind;
use stor_cluster::cluster::Context;
use stor_cluster::operations::Done;
use stor_cluster::operations::mirror::{self, Switched};

use crate::extract::{Body, ListParams, MutationOptions, NoParams, Params, PathParams};
use crate::problem::Failure;
use crate::response::{HandlerResult, change, created, no_content, paginate};

async fn summaries(ctx: &Context) -> Result<Vec<Mirror>, Failure> {
    Ok(mirror::summaries(&mut ctx.read_view().await?).await?)
}

/// List mirrors, sorted by name.
#[utoipa::path(get, path = "/api/v1/mirrors", operation_id = "mirrors_list", tag = "mirrors", params(ListParams),
    responses((status = 200, body = Page<Mirror>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn list(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let mut items = summaries(&ctx).await?;
    items.retain(|item| {
        (list.tenant.is_none() || list.tenant == item.tenant)
            && list.volume.as_ref().is_none_or(|name| *name == item.name)
    });
    Ok(paginate(items, &list, |item: &Mirror| item.name.clone()))
}

/// Get a mirror.
#[utoipa::path(get, path = "/api/v1/mirrors/{mirror}", operation_id = "mirrors_get", tag = "mirrors",
    params(("mirror" = String, Path)), responses((status = 200, body = Mirror), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn get(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    _: Params<NoParams>,
) -> HandlerResult {
    show(&ctx, &name, StatusCode::OK).await
}

async fn show(ctx: &Context, name: &str, code: StatusCode) -> HandlerResult {
    let found = summaries(ctx).await?.into_iter().find(|one| one.name == name);
    Ok((
        code,
        Json(found.ok_or_else(|| Failure::not_found(Kind::Mirror, name))?),
    )
        .into_response())
}

/// Create a standby volume that follows the backups of another cluster's volume.
///
/// The mirror is `syncing` until it has a complete copy. A repeated request changes only `max_age_seconds`.
#[utoipa::path(post, path = "/api/v1/mirrors", operation_id = "mirrors_create", tag = "mirrors", params(MutationOptions),
    request_body = MirrorSpec,
    responses((status = 201, body = Mirror), (status = 200, body = Mirror, description = "The mirror already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn create(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
    Body(spec): Body<MirrorSpec>,
) -> HandlerResult {
    match mirror::create(&ctx, &spec, options.into()).await? {
        Done::Planned(plan) => Ok(Json(plan).into_response()),
        Done::Applied(outcome) => show(&ctx, &spec.name, created(&outcome)).await,
    }
}

/// Delete a mirror. Its volume, its snapshots and its backups are kept.
#[utoipa::path(delete, path = "/api/v1/mirrors/{mirror}", operation_id = "mirrors_delete", tag = "mirrors",
    params(("mirror" = String, Path), MutationOptions),
    responses((status = 204, description = "The mirror was deleted"), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn delete(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    let step = format!("stop mirroring volume {name}, and keep it");
    change(&ctx, options, Action::DeleteMirror { name }, step, async |_| {
        Ok(no_content())
    })
    .await
}

/// Make detached primaries standbys. They are `demoting` until their final backups are complete.
///
/// Without `force`, this is refused while the other clusters report that none of them is able to take over.
#[utoipa::path(post, path = "/api/v1/failover/demote", operation_id = "mirrors_demote", tag = "mirrors",
    params(MutationOptions), request_body = MirrorSwitch,
    responses((status = 202, body = MirrorsSwitched), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn demote(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
    Body(request): Body<MirrorSwitch>,
) -> HandlerResult {
    switch(&ctx, &request, Switch::Demote(None), options).await
}

/// Make standbys the primaries.
///
/// This needs the final backups of a demotion. With `force`, the volumes continue from their last complete
/// snapshots instead, and the remote is not needed.
#[utoipa::path(post, path = "/api/v1/failover/promote", operation_id = "mirrors_promote", tag = "mirrors",
    params(MutationOptions), request_body = MirrorSwitch,
    responses((status = 202, body = MirrorsSwitched), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn promote(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
    Body(request): Body<MirrorSwitch>,
) -> HandlerResult {
    let kind = if options.force {
        Switch::Force
    } else {
        Switch::Promote
    };
    switch(&ctx, &request, kind, options).await
}

/// Make detached volumes follow the primary of another cluster. Their diverged data is kept as snapshots.
#[utoipa::path(post, path = "/api/v1/failover/rejoin", operation_id = "mirrors_rejoin", tag = "mirrors",
    params(MutationOptions), request_body = MirrorSwitch,
    responses((status = 202, body = MirrorsSwitched), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn rejoin(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
    Body(request): Body<MirrorSwitch>,
) -> HandlerResult {
    switch(&ctx, &request, Switch::Rejoin, options).await
}

async fn switch(
    ctx: &Context,
    request: &MirrorSwitch,
    kind: Switch,
    options: MutationOptions,
) -> HandlerResult {
    let (names, warnings) = match mirror::switch(ctx, request, kind, options.into()).await? {
        Switched::Planned(plan) => return Ok(Json(plan).into_response()),
        Switched::Volumes(names, warnings) => (names, warnings),
    };
    let mut body = MirrorsSwitched {
        warnings,
        mirrors: summaries(ctx).await?,
    };
    body.mirrors.retain(|one| names.contains(&one.name));
    Ok((StatusCode::ACCEPTED, Json(body)).into_response())
}
