//! Handlers for the backups that users have deleted, while that can be undone.

use axum::response::IntoResponse;
use axum::{Extension, Json};
use stor_api::objects::Page;
use stor_cluster::operations::backups::backup::{self, Address, Shelf};
use stor_cluster::operations::backups::backup_deletion;
use stor_decisions::status;

use crate::auth::authorize::Authorized;
use crate::extract::{List, PathParams};
use crate::handlers::backups::volume_backups::{OnBackup, query, require_admin_for_catalogue, respond, show};
use crate::response::{HandlerResult, applied};

fn in_trash(address: Address<'_>) -> Address<'_> {
    Address {
        shelf: Shelf::Deleted,
        ..address
    }
}

pub(super) async fn list(List(ctx, list): List, PathParams(remote): PathParams<String>) -> HandlerResult {
    let listing = backup::list(&ctx, &remote, query(list), Shelf::Deleted).await?;
    let deleted = stor_catalogue::backup::deleted(ctx.read_view().await?.rows(), &remote).await?;
    let items = listing.entries.into_iter();
    let items = items.map(|entry| status::backup::deleted_backup(&remote, entry, &deleted));
    Ok(Json(Page {
        items: super::volume_backups::with_cluster_names(&ctx, items.collect()).await?,
        next: listing.next,
    })
    .into_response())
}

pub(super) async fn undelete(request: OnBackup) -> HandlerResult {
    let (ctx, address) = (&request.ctx, request.address());
    applied(backup_deletion::undelete(ctx, in_trash(address), request.options).await?)?;
    show(ctx, address).await
}

pub(super) async fn purge(Extension(caller): Extension<Authorized>, request: OnBackup) -> HandlerResult {
    let (ctx, address) = (&request.ctx, in_trash(request.address()));
    require_admin_for_catalogue(address.volume, caller)?;
    Ok(respond(
        ctx,
        backup_deletion::delete(ctx, address, request.options).await?,
    ))
}
