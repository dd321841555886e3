//! Handlers for remotes.

use axum::http::StatusCode;
use stor_api::objects::{HandOver, Remote, RemoteChange, RemoteSpec};
use stor_catalogue::remote::DeleteRemote;
use stor_cluster::cluster::Context;
use stor_cluster::operations::{backups::backup_deletion, backups::backup_owners, backups::remote};
use stor_decisions::status;

use crate::extract::{Body, Change, List, Mutation, Named};
use crate::response::{HandlerResult, applied, created, no_content, object, paginate};

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let rows = stor_catalogue::remote::remotes(ctx.read_view().await?.rows()).await?;
    let granted = rows.iter().filter(|row| row.is_granted_to(ctx.tenant()));
    let items = granted
        .map(|row| status::backup::remote(row, ctx.tenant()))
        .collect();
    Ok(paginate(items, &list, |item: &Remote| item.name.clone()))
}

pub(super) async fn get(Named(ctx, name): Named) -> HandlerResult {
    show(&ctx, &name, StatusCode::OK, None).await
}

async fn show(ctx: &Context, name: &str, code: StatusCode, warning: Option<String>) -> HandlerResult {
    let row = remote::require(&mut ctx.read_view().await?, name).await?;
    let mut remote = status::backup::remote(&row, ctx.tenant());
    remote.warning = warning;
    Ok(object(code, row.revision, &remote))
}

pub(super) async fn create(
    Mutation(ctx, options): Mutation,
    Body(request): Body<RemoteSpec>,
) -> HandlerResult {
    let name = request.name.clone();
    let (done, warning) = remote::create(&ctx, request, options).await?;
    show(&ctx, &name, created(&applied(done)?), warning).await
}

pub(super) async fn set(
    Change(ctx, name, options, expect): Change,
    Body(request): Body<RemoteChange>,
) -> HandlerResult {
    let (done, warning) = remote::change(&ctx, &name, request, expect, options).await?;
    applied(done)?;
    show(&ctx, &name, StatusCode::OK, warning).await
}

pub(super) async fn hand_over(
    Change(ctx, name, options, _): Change,
    Body(request): Body<HandOver>,
) -> HandlerResult {
    applied(backup_owners::hand_over(&ctx, &name, &request, options).await?)?;
    show(&ctx, &name, StatusCode::OK, None).await
}

pub(super) async fn delete(Change(ctx, name, options, expect): Change) -> HandlerResult {
    remote::require(&mut ctx.read_view().await?, &name).await?;
    applied(backup_deletion::delete_remote(&ctx, DeleteRemote { name, expect }, options).await?)?;
    Ok(no_content())
}
