//! Handlers for the backups in a remote, and for backup jobs.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::{Extension, Json};
use serde::Deserialize;
use stor_api::objects::{Backup, BackupJob, BackupSpec, CATALOGUE_VOLUME, Page, RestoreInto, RestoreSpec};
use stor_api::problem::Problem;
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
use crate::extract::{Body, ListParams, MutationOptions, NoParams, Params, PathParams, flag};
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

/// List the complete backups in a remote, including those of other clusters. A page has at most 100.
#[utoipa::path(get, path = "/api/v1/remotes/{remote}/backups", operation_id = "backups_list", tag = "backups",
    params(("remote" = String, Path), ListParams),
    responses((status = 200, body = Page<Backup>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn list(
    Extension(ctx): Extension<Context>,
    PathParams(remote): PathParams<String>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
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

/// Start a job that backs up a snapshot. The snapshot is taken if it does not exist.
#[utoipa::path(post, path = "/api/v1/remotes/{remote}/backups", operation_id = "backups_create", tag = "backups",
    params(("remote" = String, Path), MutationOptions), request_body = BackupSpec,
    responses((status = 202, body = BackupJob), (status = 200, body = BackupJob, description = "The job already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn create(
    Extension(ctx): Extension<Context>,
    PathParams(remote): PathParams<String>,
    Params(options): Params<MutationOptions>,
    Body(spec): Body<BackupSpec>,
) -> HandlerResult {
    Ok(respond(
        &ctx,
        backup::create(&ctx, &remote, &spec, options.into()).await?,
    ))
}

/// Get a backup.
#[utoipa::path(get, path = "/api/v1/remotes/{remote}/backups/{volume}/{name}", operation_id = "backups_get",
    tag = "backups", params(("remote" = String, Path), ("volume" = String, Path), ("name" = String, Path), OwnerParams),
    responses((status = 200, body = Backup), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn get(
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

/// Delete a backup. It is moved to the trash, so its job has finished at once.
///
/// If it is damaged, or its volume had the trash turned off, the job removes it and the data that no other backup uses.
#[utoipa::path(delete, path = "/api/v1/remotes/{remote}/backups/{volume}/{name}", operation_id = "backups_delete",
    tag = "backups", params(("remote" = String, Path), ("volume" = String, Path), ("name" = String, Path), JobParams),
    responses((status = 202, body = BackupJob), (status = 200, body = BackupJob, description = "The job already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn delete(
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

/// Start a job that downloads a backup and checks every chunk. The job fails if one is damaged.
#[utoipa::path(post, path = "/api/v1/remotes/{remote}/backups/{volume}/{name}/verify", operation_id = "backups_verify",
    tag = "backups", params(("remote" = String, Path), ("volume" = String, Path), ("name" = String, Path), JobParams),
    responses((status = 202, body = BackupJob), (status = 200, body = BackupJob, description = "The job already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn verify(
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

/// Create a volume from a backup. The volume is `creating` until its job is done, and is deleted if the job fails.
#[utoipa::path(post, path = "/api/v1/remotes/{remote}/backups/{volume}/{name}/restore",
    operation_id = "backups_restore", tag = "backups", request_body = RestoreSpec,
    params(("remote" = String, Path), ("volume" = String, Path), ("name" = String, Path), JobParams),
    responses((status = 202, body = BackupJob), (status = 200, body = BackupJob, description = "The job already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn restore(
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

/// Restore a backup into an existing, detached volume, and keep its previous content in a snapshot.
///
/// Only the chunks that differ are downloaded. The volume cannot be attached until a restore or a rollback completes.
#[utoipa::path(post, path = "/api/v1/remotes/{remote}/backups/{volume}/{name}/restore-into",
    operation_id = "backups_restore_into", tag = "backups", request_body = RestoreInto,
    params(("remote" = String, Path), ("volume" = String, Path), ("name" = String, Path), JobParams),
    responses((status = 202, body = BackupJob), (status = 200, body = BackupJob, description = "The job already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn restore_into(
    Extension(ctx): Extension<Context>,
    PathParams(path): PathParams<BackupPath>,
    Params(params): Params<JobParams>,
    Body(into): Body<RestoreInto>,
) -> HandlerResult {
    let address = address(&path, params.tenant.as_deref());
    let queued = restore_in_place::restore(&ctx, address, &into.volume, params.options()).await?;
    Ok(respond(&ctx, queued))
}

/// List the unfinished and the recent backup jobs, oldest first.
#[utoipa::path(get, path = "/api/v1/backup-jobs", operation_id = "backups_jobs", tag = "backups", params(ListParams),
    responses((status = 200, body = Page<BackupJob>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn jobs(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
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

/// Get a backup job.
#[utoipa::path(get, path = "/api/v1/backup-jobs/{job}", operation_id = "backups_job", tag = "backups",
    params(("job" = String, Path)), responses((status = 200, body = BackupJob), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn job(
    Extension(ctx): Extension<Context>,
    PathParams(id): PathParams<String>,
    _: Params<NoParams>,
) -> HandlerResult {
    show_job(&ctx, &id).await
}

/// Cancel a backup job. A cancelled restore deletes its volume. A finished job is returned unchanged.
#[utoipa::path(delete, path = "/api/v1/backup-jobs/{job}", operation_id = "backups_cancel", tag = "backups",
    params(("job" = String, Path), MutationOptions),
    responses((status = 200, body = BackupJob), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn cancel(
    Extension(ctx): Extension<Context>,
    Extension(caller): Extension<Authorized>,
    PathParams(id): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    let job = require_job(&ctx, &id).await?;
    require_admin_for_catalogue(&job.backup.volume, caller)?;
    let action = Action::CancelBackupJob { id: job.id };
    change(&ctx, options, action, format!("cancel backup job {id}"), |_| {
        show_job(&ctx, &id)
    })
    .await
}
