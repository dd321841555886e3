//! Handlers for deleting volumes and listing their tombstones.

use axum::Extension;
use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde::Deserialize;
use stor_api::objects::{Deletion, Tombstone};
use stor_catalogue::replica;
use stor_catalogue::volume;
use stor_cluster::cluster::Context;
use stor_cluster::operations::Options;
use stor_cluster::operations::lookup::require_volume;
use stor_cluster::operations::volumes::volume_delete::{self, Request};
use stor_decisions::status;

use crate::extract::{Change, IfMatch, List, Params, PathParams, flag};
use crate::handlers::volume::volumes::show_volume;
use crate::problem::NOT_FOUND;
use crate::response::{HandlerResult, applied, no_content, paginate};

/// Query parameters of a volume's deletion.
#[derive(Clone, Copy, Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(in crate::handlers) struct DeleteOptions {
    /// Change nothing, and return a Plan of what would happen.
    #[serde(default, deserialize_with = "flag")]
    #[param(value_type = bool, required = false)]
    dry_run: bool,
    /// Do not wait for the volume's nodes.
    #[serde(default, deserialize_with = "flag")]
    #[param(value_type = bool, required = false)]
    force: bool,
    /// Also delete the volume's snapshots. If the request is rejected, they all remain.
    #[serde(default, deserialize_with = "flag")]
    #[param(value_type = bool, required = false)]
    snapshots: bool,
}

pub(super) async fn delete(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<DeleteOptions>,
    IfMatch(expect): IfMatch,
) -> HandlerResult {
    let DeleteOptions {
        dry_run,
        force,
        snapshots,
    } = options;
    let request = Request {
        name,
        expect,
        with_snapshots: snapshots,
        is_purge: false,
    };
    remove(&ctx, &request, Options { dry_run, force }).await
}

pub(in crate::handlers) async fn remove(ctx: &Context, request: &Request, options: Options) -> HandlerResult {
    let name = &request.name;
    if options.force {
        // The name is free afterwards.
        let row = require_volume(&mut ctx.read_view().await?, name).await?;
        applied(volume_delete::delete(ctx, request, options).await?)?;
        return left_behind(ctx, &row).await;
    }
    applied(volume_delete::delete(ctx, request, options).await?)?;
    // The volume may already be deleted.
    match show_volume(ctx, name, StatusCode::ACCEPTED).await {
        Err(failure) if failure.code() == NOT_FOUND => Ok(no_content()),
        response => response,
    }
}

pub(super) async fn retire(Change(ctx, name, options, expect): Change) -> HandlerResult {
    applied(volume_delete::retire(&ctx, &name, expect, options).await?)?;
    Ok(no_content())
}

/// The response to a forced deletion.
async fn left_behind(ctx: &Context, row: &volume::Volume) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let pending = replica::tombstones(view.rows(), None).await?;
    let deletion = Deletion {
        name: row.name.clone(),
        id: row.row.volume.to_string(),
        left_behind: pending
            .iter()
            .filter(|tombstone| tombstone.volume == row.row.volume && !tombstone.is_expendable)
            .map(|tombstone| status::tombstone(tombstone, &view.observations))
            .collect(),
    };
    Ok(Json(deletion).into_response())
}

pub(super) async fn tombstones(List(ctx, list): List) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let rows = replica::tombstones(view.rows(), list.node.as_deref()).await?;
    let pending = rows
        .iter()
        .filter(|row| !row.is_expendable && list.volume.as_ref().is_none_or(|name| *name == row.name))
        .map(|row| status::tombstone(row, &view.observations))
        .collect();
    Ok(paginate(pending, &list, |one: &Tombstone| {
        format!("{} {:010}", one.volume_id, one.replica)
    }))
}
