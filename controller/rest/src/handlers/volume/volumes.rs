//! Handlers for creating and reading volumes and their replicas.

use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use jiff::Timestamp;
use stor_api::objects::{Page, Replica, Volume, VolumeSpec};
use stor_catalogue::volume::{self, VolumeFilter};
use stor_cluster::cluster::Context;
use stor_cluster::operations::lookup::require_volume;
use stor_cluster::operations::volumes::volume_create;
use stor_decisions::status;
use stor_input::duration;

use crate::backup_coverage::{Coverage, last_backup_time, needs_backups};
use crate::extract::{Body, List, Mutation, Named, PathParams};
use crate::handlers::volume::volume_items::Items;
use crate::problem::Failure;
use crate::response::{HandlerResult, applied, created, object, page, paginate};

/// Number of volumes that a filtered list loads at a time, until its page is full.
const FILTER_BATCH: u64 = 500;

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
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

pub(super) async fn get(Named(ctx, name): Named) -> HandlerResult {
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

/// Responds with the volumes on which a change has begun.
pub(in crate::handlers) async fn show_volumes(ctx: &Context, names: &[String]) -> HandlerResult {
    let (mut view, mut rows) = (ctx.read_view().await?, Vec::new());
    for name in names {
        rows.push(require_volume(&mut view, name).await?);
    }
    let coverage = Coverage::load(&mut view, ctx.tenant(), &rows).await?;
    let items = rows.iter().map(|row| coverage.details(row, &view.observations));
    Ok((StatusCode::ACCEPTED, Json(Page::of(items.collect()))).into_response())
}

pub(super) async fn replicas_of(
    List(ctx, list): List,
    PathParams(name): PathParams<String>,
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

pub(super) async fn replicas(List(ctx, list): List) -> HandlerResult {
    let replicas = Items {
        of: status::replicas,
        key: replica_key,
        node: |replica| &replica.node,
        needs_attachment: false,
    };
    replicas.list(&ctx, &list).await
}

pub(super) async fn create(Mutation(ctx, options): Mutation, Body(spec): Body<VolumeSpec>) -> HandlerResult {
    let name = spec.name.clone();
    let result = volume_create::create(&ctx, spec, options).await?;
    show_volume(&ctx, &name, created(&applied(result)?)).await
}
