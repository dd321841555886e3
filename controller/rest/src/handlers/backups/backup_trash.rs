//! Handlers for the backups that users have deleted, while that can be undone.

use axum::response::IntoResponse;
use axum::{Extension, Json};
use stor_api::objects::{Backup, BackupJob, Page};
use stor_api::problem::Problem;
use stor_cluster::cluster::Context;
use stor_cluster::operations::backups::backup::{self, Address, Shelf};
use stor_cluster::operations::backups::backup_deletion;
use stor_decisions::status;

use crate::auth::authorize::Authorized;
use crate::extract::{ListParams, Params, PathParams};
use crate::handlers::backups::volume_backups::{
    BackupPath, JobParams, address, query, require_admin_for_catalogue, respond, show,
};
use crate::response::{HandlerResult, finish};

fn in_trash(address: Address<'_>) -> Address<'_> {
    Address {
        shelf: Shelf::Deleted,
        ..address
    }
}

/// List the deleted backups that a remote still has. A page may be empty although more follow.
#[utoipa::path(get, path = "/api/v1/remotes/{remote}/trash", operation_id = "backups_trash", tag = "backups",
    params(("remote" = String, Path), ListParams),
    responses((status = 200, body = Page<Backup>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn list(
    Extension(ctx): Extension<Context>,
    PathParams(remote): PathParams<String>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let listing = backup::list(&ctx, &remote, query(list), Shelf::Deleted).await?;
    let deleted = stor_catalogue::backup::deleted(ctx.read_view().await?.rows(), &remote).await?;
    let items = listing.entries.into_iter();
    let items = items.map(|entry| status::backup::deleted_backup(&remote, entry, &deleted));
    Ok(Json(Page {
        items: items.collect(),
        next: listing.next,
    })
    .into_response())
}

/// Take a backup out of the trash.
#[utoipa::path(post, path = "/api/v1/remotes/{remote}/trash/{volume}/{name}/undelete", operation_id = "backups_undelete",
    tag = "backups", params(("remote" = String, Path), ("volume" = String, Path), ("name" = String, Path), JobParams),
    responses((status = 200, body = Backup), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn undelete(
    Extension(ctx): Extension<Context>,
    PathParams(path): PathParams<BackupPath>,
    Params(params): Params<JobParams>,
) -> HandlerResult {
    let address = address(&path, params.tenant.as_deref());
    let done = backup_deletion::undelete(&ctx, in_trash(address), params.options()).await?;
    finish(done, |_| show(&ctx, address)).await
}

/// Start a job that removes a backup in the trash, and the data that no other backup uses.
#[utoipa::path(delete, path = "/api/v1/remotes/{remote}/trash/{volume}/{name}", operation_id = "backups_purge",
    tag = "backups", params(("remote" = String, Path), ("volume" = String, Path), ("name" = String, Path), JobParams),
    responses((status = 202, body = BackupJob), (status = 200, body = BackupJob, description = "The job already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn purge(
    Extension(ctx): Extension<Context>,
    Extension(caller): Extension<Authorized>,
    PathParams(path): PathParams<BackupPath>,
    Params(params): Params<JobParams>,
) -> HandlerResult {
    let address = in_trash(address(&path, params.tenant.as_deref()));
    require_admin_for_catalogue(address.volume, caller)?;
    Ok(respond(
        &ctx,
        backup_deletion::delete(&ctx, address, params.options()).await?,
    ))
}
