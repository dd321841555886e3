//! Handlers for the backups in a remote, and for backup jobs.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::{Extension, Json};
use serde::Deserialize;
use stor_api::objects::{BackupJob, BackupSpec, CATALOGUE_VOLUME, Page, RestoreInto, RestoreSpec};
use stor_backup::Query;
use stor_catalogue::api_token::Role;
use stor_catalogue::outcome::Kind;
use stor_catalogue::{Action, Outcome, backup as rows};
use stor_cluster::cluster::Context;
use stor_cluster::operations::Options;
use stor_cluster::operations::backups::backup::{self, Address, Queued, Shelf};
use stor_cluster::operations::{backups::backup_deletion, backups::restore_in_place};
use stor_decisions::status;

use crate::auth::authorize::{Authorized, Requirement};
use crate::extract::{Body, Change, List, ListParams, Named, Params, PathParams, flag};
use crate::problem::Failure;
use crate::response::{HandlerResult, change, dry_run, page};

/// The remote, the volume name and the backup name.
pub(in crate::handlers) type BackupPath = (String, String, String);

/// Query parameters that identify a backup.
#[derive(Clone, Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(in crate::handlers) struct OwnerParams {
    /// The tenant that owns the backup. Needed only if several have one with these names.
    #[param(required = false)]
    tenant: Option<String>,
}

/// Query parameters of a request for a job on a backup.
#[derive(Clone, Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(in crate::handlers) struct JobParams {
    /// The tenant that owns the backup. Needed only if several have one with these names.
    #[param(required = false)]
    pub(in crate::handlers) tenant: Option<String>,
    /// Change nothing, and return a Plan of what would happen.
    #[serde(default, deserialize_with = "flag")]
    #[param(value_type = bool, required = false)]
    dry_run: bool,
}

impl JobParams {
    pub(in crate::handlers) fn options(&self) -> Options {
        Options {
            dry_run: self.dry_run,
            force: false,
        }
    }
}

pub(in crate::handlers) fn address<'a>(
    (remote, volume, name): &'a BackupPath,
    tenant: Option<&'a str>,
) -> Address<'a> {
    Address {
        remote,
        volume,
        name,
        tenant,
        shelf: Shelf::Kept,
    }
}

/// Only an administrator can have the catalogue backed up, so no other role may undo that.
pub(in crate::handlers) fn require_admin_for_catalogue(
    volume: &str,
    caller: Authorized,
) -> Result<(), Failure> {
    if volume == CATALOGUE_VOLUME {
        Requirement::role(Role::Admin).check(caller)?;
    }
    Ok(())
}

pub(in crate::handlers) fn respond(ctx: &Context, queued: Queued) -> axum::response::Response {
    match queued {
        Queued::Planned(planned) => dry_run(&planned),
        Queued::Job(job, outcome) => {
            let code = if outcome == Outcome::Unchanged {
                StatusCode::OK
            } else {
                StatusCode::ACCEPTED
            };
            let job = status::backup::job(*job, &ctx.cluster().observed.snapshot(), ctx.tenant());
            (code, Json(job)).into_response()
        }
    }
}

pub(in crate::handlers) fn query(list: ListParams) -> Query {
    Query {
        limit: usize::try_from(list.limit()).unwrap_or(usize::MAX),
        volume: list.volume,
        name: None,
        tenant: list.tenant,
        after: list.after,
    }
}

pub(super) async fn list(List(ctx, list): List, PathParams(remote): PathParams<String>) -> HandlerResult {
    let listing = backup::list(&ctx, &remote, query(list), Shelf::Kept).await?;
    let damaged = rows::damaged(ctx.read_view().await?.rows(), Some(&remote)).await?;
    let items = listing
        .entries
        .into_iter()
        .map(|entry| status::backup::backup(&remote, entry, &damaged));
    Ok(Json(Page {
        items: items.collect(),
        next: listing.next,
    })
    .into_response())
}

pub(super) async fn create(
    Change(ctx, remote, options, _): Change,
    Body(spec): Body<BackupSpec>,
) -> HandlerResult {
    Ok(respond(
        &ctx,
        backup::create(&ctx, &remote, &spec, options).await?,
    ))
}

pub(super) async fn get(
    Extension(ctx): Extension<Context>,
    PathParams(path): PathParams<BackupPath>,
    Params(params): Params<OwnerParams>,
) -> HandlerResult {
    show(&ctx, address(&path, params.tenant.as_deref())).await
}

pub(in crate::handlers) async fn show(ctx: &Context, address: Address<'_>) -> HandlerResult {
    let entry = backup::find(ctx, address).await?;
    let damaged = rows::damaged(ctx.read_view().await?.rows(), Some(address.remote)).await?;
    Ok(Json(status::backup::backup(address.remote, entry, &damaged)).into_response())
}

pub(super) async fn delete(
    Extension(ctx): Extension<Context>,
    Extension(caller): Extension<Authorized>,
    PathParams(path): PathParams<BackupPath>,
    Params(params): Params<JobParams>,
) -> HandlerResult {
    let address = address(&path, params.tenant.as_deref());
    require_admin_for_catalogue(address.volume, caller)?;
    Ok(respond(
        &ctx,
        backup_deletion::delete(&ctx, address, params.options()).await?,
    ))
}

pub(super) async fn verify(
    Extension(ctx): Extension<Context>,
    PathParams(path): PathParams<BackupPath>,
    Params(params): Params<JobParams>,
) -> HandlerResult {
    let address = address(&path, params.tenant.as_deref());
    Ok(respond(
        &ctx,
        backup::verify(&ctx, address, params.options()).await?,
    ))
}

pub(super) async fn restore(
    Extension(ctx): Extension<Context>,
    PathParams(path): PathParams<BackupPath>,
    Params(params): Params<JobParams>,
    Body(request): Body<RestoreSpec>,
) -> HandlerResult {
    let address = address(&path, params.tenant.as_deref());
    Ok(respond(
        &ctx,
        backup::restore(&ctx, address, request, params.options()).await?,
    ))
}

pub(super) async fn restore_into(
    Extension(ctx): Extension<Context>,
    PathParams(path): PathParams<BackupPath>,
    Params(params): Params<JobParams>,
    Body(into): Body<RestoreInto>,
) -> HandlerResult {
    let address = address(&path, params.tenant.as_deref());
    let queued = restore_in_place::restore(&ctx, address, &into.volume, params.options()).await?;
    Ok(respond(&ctx, queued))
}

pub(super) async fn jobs(List(ctx, list): List) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let filter = (ctx.tenant().or(list.tenant.as_deref()), list.volume.as_deref());
    let found = rows::jobs(view.rows(), filter, &list.after, list.limit() + 1).await?;
    let items = found
        .into_iter()
        .map(|job| status::backup::job(job, &view.observations, ctx.tenant()));
    Ok(page(items.collect(), &list, |job: &BackupJob| job.id.clone()))
}

async fn require_job(ctx: &Context, id: &str) -> Result<rows::Job, Failure> {
    let missing = || Failure::not_found(Kind::BackupJob, id);
    let mut view = ctx.read_view().await?;
    let found = rows::job(view.rows(), id.parse().map_err(|_| missing())?).await?;
    found
        .filter(|job| view.may_see(job.backup.tenant.as_ref()))
        .ok_or_else(missing)
}

async fn show_job(ctx: &Context, id: &str) -> HandlerResult {
    Ok(respond(
        ctx,
        Queued::Job(Box::new(require_job(ctx, id).await?), Outcome::Unchanged),
    ))
}

pub(super) async fn job(Named(ctx, id): Named) -> HandlerResult {
    show_job(&ctx, &id).await
}

pub(super) async fn cancel(
    Change(ctx, id, options, _): Change,
    Extension(caller): Extension<Authorized>,
) -> HandlerResult {
    let job = require_job(&ctx, &id).await?;
    require_admin_for_catalogue(&job.backup.volume, caller)?;
    let action = Action::CancelBackupJob { id: job.id };
    change(&ctx, options, action, format!("cancel backup job {id}")).await?;
    show_job(&ctx, &id).await
}
