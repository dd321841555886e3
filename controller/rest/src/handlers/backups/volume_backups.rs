//! Handlers for the backups in a remote, and for backup jobs.

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde::Deserialize;
use stor_api::objects::{
    Backup, BackupJob, BackupPin, BackupSpec, CATALOGUE_VOLUME, NbdImport, Page, RestoreInto, RestoreSpec,
    ViewSpec,
};
use stor_backup::Query;
use stor_catalogue::api_token::Role;
use stor_catalogue::cluster_name::Clusters;
use stor_catalogue::outcome::Kind;
use stor_catalogue::{Action, Outcome, backup as rows};
use stor_cluster::cluster::Context;
use stor_cluster::operations::Options;
use stor_cluster::operations::backups::backup::{self, Address, Queued, Shelf};
use stor_cluster::operations::backups::{backup_deletion, fill, pin, restore, restore_in_place};
use stor_cluster::operations::group::Scope;
use stor_decisions::status;

use crate::auth::authorize::{Authorized, Requirement};
use crate::extract::{Body, Change, List, ListParams, Mutation, Named, Params, PathParams, flag};
use crate::problem::Failure;
use crate::response::{HandlerResult, applied, change, dry_run, page};
use crate::routes::content::{Description, Input};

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
struct JobParams {
    /// The tenant that owns the backup. Needed only if several have one with these names.
    #[param(required = false)]
    tenant: Option<String>,
    /// Change nothing, and return a Plan of what would happen.
    #[serde(default, deserialize_with = "flag")]
    #[param(value_type = bool, required = false)]
    dry_run: bool,
}

/// A request that changes one backup, or starts a job on it.
pub(in crate::handlers) struct OnBackup {
    pub(super) ctx: Context,
    pub(super) options: Options,
    path: BackupPath,
    tenant: Option<String>,
}

impl OnBackup {
    pub(super) fn address(&self) -> Address<'_> {
        address(&self.path, self.tenant.as_deref())
    }
}

impl<S: Send + Sync> FromRequestParts<S> for OnBackup {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Response> {
        let (Extension(ctx), PathParams(path), Params(JobParams { tenant, dry_run })) =
            <(Extension<Context>, PathParams<BackupPath>, Params<JobParams>)>::from_request_parts(
                parts, state,
            )
            .await?;
        let options = Options {
            dry_run,
            force: false,
        };
        Ok(Self {
            ctx,
            options,
            path,
            tenant,
        })
    }
}

impl Input for OnBackup {
    fn describe(description: &mut Description<'_>) {
        Params::<JobParams>::describe(description);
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

pub(in crate::handlers) fn respond(ctx: &Context, queued: Queued) -> Response {
    let describe = |job| status::backup::job(job, &ctx.cluster().observed.snapshot(), ctx.tenant());
    match queued {
        Queued::Planned(planned) => dry_run(&planned),
        Queued::Job(job, Outcome::Unchanged) => Json(describe(*job)).into_response(),
        Queued::Job(job, _) => (StatusCode::ACCEPTED, Json(describe(*job))).into_response(),
        Queued::Group(jobs) => {
            let page = Page::of(jobs.into_iter().map(describe).collect());
            (StatusCode::ACCEPTED, Json(page)).into_response()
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
        items: with_cluster_names(&ctx, items.collect()).await?,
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
    let backup = status::backup::backup(address.remote, entry, &damaged);
    Ok(Json(with_cluster_names(ctx, vec![backup]).await?.pop()).into_response())
}

pub(super) async fn with_cluster_names(
    ctx: &Context,
    mut backups: Vec<Backup>,
) -> Result<Vec<Backup>, Failure> {
    let clusters = Clusters::load(ctx.read_view().await?.rows()).await?;
    for backup in backups.iter_mut().filter(|_| ctx.tenant().is_none()) {
        let name = backup.cluster_id.parse().ok().and_then(|id| clusters.name(id));
        backup.cluster_name = name.map(|name| name.text.clone());
    }
    Ok(backups)
}

pub(super) async fn delete(Extension(caller): Extension<Authorized>, request: OnBackup) -> HandlerResult {
    let (ctx, address) = (&request.ctx, request.address());
    require_admin_for_catalogue(address.volume, caller)?;
    Ok(respond(
        ctx,
        backup_deletion::delete(ctx, address, request.options).await?,
    ))
}

pub(super) async fn verify(request: OnBackup) -> HandlerResult {
    let queued = backup::verify(&request.ctx, request.address(), request.options);
    Ok(respond(&request.ctx, queued.await?))
}

pub(super) async fn restore(request: OnBackup, Body(spec): Body<RestoreSpec>) -> HandlerResult {
    let queued = restore::restore(
        &request.ctx,
        (request.address(), Scope::One),
        spec,
        request.options,
    );
    Ok(respond(&request.ctx, queued.await?))
}

pub(super) async fn open(request: OnBackup, Body(spec): Body<ViewSpec>) -> HandlerResult {
    let queued = fill::open(&request.ctx, request.address(), spec, request.options);
    Ok(respond(&request.ctx, queued.await?))
}

pub(super) async fn import_nbd(
    Mutation(ctx, options): Mutation,
    Body(request): Body<NbdImport>,
) -> HandlerResult {
    Ok(respond(&ctx, fill::import(&ctx, request, options).await?))
}

pub(super) async fn restore_group(request: OnBackup, Body(spec): Body<RestoreSpec>) -> HandlerResult {
    let queued = restore::restore(
        &request.ctx,
        (request.address(), Scope::Group),
        spec,
        request.options,
    );
    Ok(respond(&request.ctx, queued.await?))
}

pub(super) async fn restore_into(request: OnBackup, Body(into): Body<RestoreInto>) -> HandlerResult {
    let source = (request.address(), Scope::One);
    let queued = restore_in_place::restore(&request.ctx, source, &into.volume, request.options);
    Ok(respond(&request.ctx, queued.await?))
}

pub(super) async fn restore_group_into(request: OnBackup, Body(into): Body<RestoreInto>) -> HandlerResult {
    let source = (request.address(), Scope::Group);
    let queued = restore_in_place::restore(&request.ctx, source, &into.volume, request.options);
    Ok(respond(&request.ctx, queued.await?))
}

pub(super) async fn pin(
    Extension(caller): Extension<Authorized>,
    request: OnBackup,
    Body(wanted): Body<BackupPin>,
) -> HandlerResult {
    let (ctx, address) = (&request.ctx, request.address());
    require_admin_for_catalogue(address.volume, caller)?;
    let scope = if wanted.group { Scope::Group } else { Scope::One };
    let (done, address) = pin::set(ctx, (address, scope), wanted.pinned, request.options).await?;
    applied(done)?;
    show(ctx, address).await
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
