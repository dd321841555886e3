//! Handlers for deleting volumes and listing their tombstones.

use axum::Extension;
use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde::Deserialize;
use stor_api::objects::{Deletion, Page, Tombstone, Volume};
use stor_api::problem::Problem;
use stor_catalogue::replica;
use stor_catalogue::volume;
use stor_cluster::cluster::Context;
use stor_cluster::operations::Options;
use stor_cluster::operations::lookup::require_volume;
use stor_cluster::operations::volumes::volume_delete::{self, Request};
use stor_decisions::status;

use crate::extract::{IfMatch, ListParams, MutationOptions, Params, PathParams, flag};
use crate::handlers::volume::volumes::show_volume;
use crate::problem::NOT_FOUND;
use crate::response::{HandlerResult, finish, no_content, paginate};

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

/// Delete a detached volume.
///
/// The volume is moved to the trash, unless its class or its property `stor/keep-deleted` has turned that off.
///
/// With `force`, the volume is deleted immediately, without waiting for its nodes. It may then also be
/// attached on an offline node, whose engine is fenced.
#[utoipa::path(delete, path = "/api/v1/volumes/{volume}", operation_id = "volumes_delete", tag = "volumes", params(("volume" = String, Path), DeleteOptions),
    responses((status = 202, body = Volume, description = "The deletion has finished when the volume is no longer found"),
        (status = 200, body = Deletion, description = "Deleted with force"), (status = 204, description = "Deleted"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn delete(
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
        let done = volume_delete::delete(ctx, request, options).await?;
        return finish(done, |_| left_behind(ctx, &row)).await;
    }
    let done = volume_delete::delete(ctx, request, options).await?;
    // The volume may already be deleted.
    match finish(done, |_| show_volume(ctx, name, StatusCode::ACCEPTED)).await {
        Err(failure) if failure.code() == NOT_FOUND => Ok(no_content()),
        response => response,
    }
}

/// Delete a detached volume but keep its snapshots.
///
/// The volume can no longer be attached and is removed with its last snapshot. Its name stays in use until
/// then.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/retire", operation_id = "volumes_retire", tag = "volumes",
    params(("volume" = String, Path), MutationOptions),
    responses((status = 204, description = "The volume is kept for its snapshots, or its replicas are being removed"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn retire(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    IfMatch(expect): IfMatch,
) -> HandlerResult {
    let done = volume_delete::retire(&ctx, &name, expect, options.into()).await?;
    finish(done, async |_| Ok(no_content())).await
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

/// List tombstones: replicas of deleted volumes that await removal. With `volume`, lists only those of
/// volumes that had this name.
#[utoipa::path(get, path = "/api/v1/tombstones", operation_id = "volumes_tombstones", tag = "volumes", params(ListParams),
    responses((status = 200, body = Page<Tombstone>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn tombstones(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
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
