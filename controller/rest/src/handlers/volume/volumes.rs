//! Handlers for creating and reading volumes and their replicas.

use axum::Extension;
use axum::http::StatusCode;
use jiff::Timestamp;
use stor_api::objects::{Page, Replica, Volume, VolumeSpec};
use stor_api::problem::Problem;
use stor_catalogue::Outcome;
use stor_catalogue::volume::{self, VolumeFilter};
use stor_cluster::cluster::Context;
use stor_cluster::operations::lookup::require_volume;
use stor_cluster::operations::{Done, volumes::volume_create};
use stor_decisions::status;
use stor_input::duration;

use crate::backup_coverage::{Coverage, last_backup_time, needs_backups};
use crate::extract::{Body, ListParams, MutationOptions, NoParams, Params, PathParams};
use crate::handlers::volume::volume_items::Items;
use crate::problem::Failure;
use crate::response::{HandlerResult, created, dry_run, object, page, paginate};

/// Number of volumes that a filtered list loads at a time, until its page is full.
const FILTER_BATCH: u64 = 500;

/// List volumes, sorted by name. With `node`, lists only volumes with a replica or an attachment on that
/// node. Volumes in the trash have their own list.
#[utoipa::path(get, path = "/api/v1/volumes", operation_id = "volumes_list", tag = "volumes",
    params(ListParams, ("no_backup_within" = Option<String>, Query,
        description = "Return only volumes without a backup of data from this period, such as `24h`. Omits standbys.")),
    responses((status = 200, body = Page<Volume>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn list(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let cutoff = list.no_backup_within.as_deref().map(time_ago).transpose()?;
    let is_wanted =
        |volume: &Volume| cutoff.is_none() || needs_backups(volume) && last_backup_time(volume) < cutoff;
    let mut view = ctx.read_view().await?;
    let tenant = ctx.tenant().or(list.tenant.as_deref());
    let (mut items, mut last) = (Vec::new(), list.after.clone());
    let limit = if cutoff.is_some() {
        FILTER_BATCH
    } else {
        list.limit() + 1
    };
    while items.len() as u64 <= list.limit() {
        let after = last.as_str();
        let which = match (&list.node, tenant) {
            (Some(node), _) => VolumeFilter::Node(node),
            (None, Some(tenant)) => VolumeFilter::TenantPage { tenant, after, limit },
            (None, None) => VolumeFilter::Page { after, limit },
        };
        let mut rows = volume::volumes_matching(view.rows(), which).await?;
        let has_more = list.node.is_none() && rows.len() as u64 == limit;
        rows.retain(|row| row.name > last && (tenant.is_none() || row.spec.tenant.as_deref() == tenant));
        let coverage = Coverage::load(&mut view, ctx.tenant(), &rows).await?;
        items.extend(
            rows.iter()
                .filter(|row| !row.is_hidden())
                .map(|row| coverage.details(row, &view.observations))
                .filter(is_wanted),
        );
        match rows.pop() {
            Some(row) if has_more => last = row.name,
            _ => break,
        }
    }
    Ok(page(items, &list, |volume| volume.name.clone()))
}

fn time_ago(text: &str) -> Result<Timestamp, Failure> {
    let age = duration::parse(text, duration::SECOND)
        .map_err(|error| Failure::invalid(format!("no_backup_within: {error}")))?;
    Ok(Timestamp::now().checked_sub(age).unwrap_or(Timestamp::MIN))
}

/// Get a volume with its replicas and attachments.
#[utoipa::path(get, path = "/api/v1/volumes/{volume}", operation_id = "volumes_get", tag = "volumes", params(("volume" = String, Path)),
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn get(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    _: Params<NoParams>,
) -> HandlerResult {
    show_volume(&ctx, &name, StatusCode::OK).await
}

pub(in crate::handlers) async fn show_volume(ctx: &Context, name: &str, status: StatusCode) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, name).await?;
    let coverage = Coverage::load(&mut view, ctx.tenant(), std::slice::from_ref(&row)).await?;
    Ok(object(
        status,
        row.row.revision,
        &coverage.details(&row, &view.observations),
    ))
}

/// Builds the response to a volume operation: the plan of a dry run, or the volume with the HTTP status for
/// the outcome.
pub(in crate::handlers) async fn respond(
    ctx: &Context,
    name: &str,
    result: Done,
    status: fn(&Outcome) -> StatusCode,
) -> HandlerResult {
    match result {
        Done::Planned(planned) => Ok(dry_run(&planned)),
        Done::Applied(outcome) => show_volume(ctx, name, status(&outcome)).await,
    }
}

/// List the replicas of a volume.
#[utoipa::path(get, path = "/api/v1/volumes/{volume}/replicas", operation_id = "volumes_replicas_of", tag = "volumes",
    params(("volume" = String, Path), ListParams),
    responses((status = 200, body = Page<Replica>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn replicas_of(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, &name).await?;
    Ok(paginate(
        status::replicas(&row, &view.observations),
        &list,
        replica_key,
    ))
}

/// Returns the pagination key of a replica. The id is padded to ten digits, its maximum, so that keys sort
/// correctly as text.
fn replica_key(replica: &Replica) -> String {
    format!("{} {:010}", replica.volume, replica.id)
}

/// List replicas, sorted by volume and replica id.
#[utoipa::path(get, path = "/api/v1/replicas", operation_id = "volumes_replicas", tag = "volumes", params(ListParams),
    responses((status = 200, body = Page<Replica>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn replicas(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let replicas = Items {
        of: status::replicas,
        key: replica_key,
        node: |replica| &replica.node,
        needs_attachment: false,
    };
    replicas.list(&ctx, &list).await
}

/// Create a volume.
#[utoipa::path(post, path = "/api/v1/volumes", operation_id = "volumes_create", tag = "volumes", params(MutationOptions), request_body = VolumeSpec,
    responses((status = 201, body = Volume), (status = 200, body = Volume, description = "The volume already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn create(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
    Body(spec): Body<VolumeSpec>,
) -> HandlerResult {
    let name = spec.name.clone();
    let result = volume_create::create(&ctx, spec, options.into()).await?;
    respond(&ctx, &name, result, created).await
}
