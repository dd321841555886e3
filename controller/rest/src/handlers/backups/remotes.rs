//! Handlers for remotes.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::{HandOver, Page, Remote, RemoteChange, RemoteSpec};
use stor_api::problem::Problem;
use stor_catalogue::remote::DeleteRemote;
use stor_cluster::cluster::Context;
use stor_cluster::operations::{Done, backups::backup_deletion, backups::backup_owners, backups::remote};
use stor_decisions::status;

use crate::extract::{Body, IfMatch, ListParams, MutationOptions, NoParams, Params, PathParams};
use crate::response::{HandlerResult, created, dry_run, finish, no_content, object, paginate};

/// List remotes, sorted by name.
#[utoipa::path(get, path = "/api/v1/remotes", operation_id = "remotes_list", tag = "remotes", params(ListParams),
    responses((status = 200, body = Page<Remote>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn list(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let rows = stor_catalogue::remote::remotes(ctx.read_view().await?.rows()).await?;
    let granted = rows.iter().filter(|row| row.is_granted_to(ctx.tenant()));
    let items = granted
        .map(|row| status::backup::remote(row, ctx.tenant()))
        .collect();
    Ok(paginate(items, &list, |item: &Remote| item.name.clone()))
}

/// Get a remote. No response contains its credentials or its passphrase.
#[utoipa::path(get, path = "/api/v1/remotes/{remote}", operation_id = "remotes_get", tag = "remotes",
    params(("remote" = String, Path)), responses((status = 200, body = Remote), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn get(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    _: Params<NoParams>,
) -> HandlerResult {
    show(&ctx, &name, StatusCode::OK, None).await
}

async fn show(ctx: &Context, name: &str, code: StatusCode, warning: Option<String>) -> HandlerResult {
    let row = remote::require(&mut ctx.read_view().await?, name).await?;
    let mut remote = status::backup::remote(&row, ctx.tenant());
    remote.warning = warning;
    Ok(object(code, row.revision, &remote))
}

/// Create a remote. The storage nodes test it first, and initialize it if it is empty.
#[utoipa::path(post, path = "/api/v1/remotes", operation_id = "remotes_create", tag = "remotes", params(MutationOptions),
    request_body = RemoteSpec,
    responses((status = 201, body = Remote), (status = 200, body = Remote, description = "The remote already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn create(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
    Body(request): Body<RemoteSpec>,
) -> HandlerResult {
    let name = request.name.clone();
    match remote::create(&ctx, request, options.into()).await? {
        (Done::Planned(planned), _) => Ok(dry_run(&planned)),
        (Done::Applied(outcome), warning) => show(&ctx, &name, created(&outcome), warning).await,
    }
}

/// Change the connection, the credentials, the bandwidth limit or the tenants of a remote.
#[utoipa::path(patch, path = "/api/v1/remotes/{remote}", operation_id = "remotes_set", tag = "remotes",
    params(("remote" = String, Path), MutationOptions), request_body = RemoteChange,
    responses((status = 200, body = Remote), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn set(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    IfMatch(expect): IfMatch,
    Body(request): Body<RemoteChange>,
) -> HandlerResult {
    match remote::change(&ctx, &name, request, expect, options.into()).await? {
        (Done::Planned(planned), _) => Ok(dry_run(&planned)),
        (Done::Applied(_), warning) => show(&ctx, &name, StatusCode::OK, warning).await,
    }
}

/// Grant a remote to a tenant, with the backups that another tenant of its name has made.
#[utoipa::path(post, path = "/api/v1/remotes/{remote}/hand-over", operation_id = "remotes_hand_over", tag = "remotes",
    params(("remote" = String, Path), MutationOptions), request_body = HandOver,
    responses((status = 200, body = Remote), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn hand_over(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    Body(request): Body<HandOver>,
) -> HandlerResult {
    let done = backup_owners::hand_over(&ctx, &name, &request, options.into()).await?;
    finish(done, |_| show(&ctx, &name, StatusCode::OK, None)).await
}

/// Remove a remote from the cluster. Its backups are kept, except those in the trash.
#[utoipa::path(delete, path = "/api/v1/remotes/{remote}", operation_id = "remotes_delete", tag = "remotes",
    params(("remote" = String, Path), MutationOptions), responses((status = 204), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn delete(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    IfMatch(expect): IfMatch,
) -> HandlerResult {
    remote::require(&mut ctx.read_view().await?, &name).await?;
    let done = backup_deletion::delete_remote(&ctx, DeleteRemote { name, expect }, options.into()).await?;
    finish(done, |_| async { Ok(no_content()) }).await
}
