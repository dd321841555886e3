//! Handlers for the trash. A path names a volume by its former name, its name in the trash or its ID.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::{Deletion, Page, Volume, VolumeName};
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::volume::{self, VolumeFilter};
use stor_cluster::cluster::Context;
use stor_cluster::operations::volumes::trash;
use stor_cluster::operations::volumes::volume_delete::Request;

use crate::backup_coverage::Coverage;
use crate::extract::{Body, ListParams, MutationOptions, NoParams, ObjectChange, Params, PathParams};
use crate::handlers::volume::volume_delete;
use crate::handlers::volume::volumes::show_volume;
use crate::response::{HandlerResult, change, page};

/// List the volumes in the trash, sorted by their names in it.
#[utoipa::path(get, path = "/api/v1/trash", operation_id = "trash_list", tag = "volumes", params(ListParams),
    responses((status = 200, body = Page<Volume>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn list(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let which = VolumeFilter::TrashPage {
        tenant: ctx.tenant().or(list.tenant.as_deref()),
        after: &list.after,
        limit: list.limit() + 1,
    };
    let rows = volume::volumes_matching(view.rows(), which).await?;
    let coverage = Coverage::load(&mut view, ctx.tenant(), &rows).await?;
    let items = rows.iter().map(|row| coverage.details(row, &view.observations));
    Ok(page(items.collect(), &list, |volume: &Volume| {
        volume.name.clone()
    }))
}

/// Get a volume in the trash. A former name that several volumes had is a conflict.
#[utoipa::path(get, path = "/api/v1/trash/{volume}", operation_id = "trash_get", tag = "volumes", params(("volume" = String, Path)),
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn get(
    Extension(ctx): Extension<Context>,
    PathParams(key): PathParams<String>,
    _: Params<NoParams>,
) -> HandlerResult {
    let row = trash::find(&mut ctx.read_view().await?, &key).await?;
    show_volume(&ctx, &row.name, StatusCode::OK).await
}

/// Take a volume and its snapshots out of the trash. A request that names the volume by its ID can be repeated.
#[utoipa::path(post, path = "/api/v1/trash/{volume}/undelete", operation_id = "trash_undelete", tag = "volumes",
    params(("volume" = String, Path), MutationOptions), request_body = VolumeName,
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn undelete(
    request: ObjectChange,
    Body(body): Body<VolumeName>,
) -> HandlerResult {
    let ctx = &request.ctx;
    let args = trash::draft_undelete(
        &mut ctx.read_view().await?,
        &request.name,
        body.name,
        request.expect,
    )
    .await?;
    let name = args.to.clone();
    let step = format!("take volume {} out of the trash as {name}", args.from);
    let done = change(ctx, request.options, Action::UndeleteVolume(args), step, |_| {
        show_volume(ctx, &name, StatusCode::OK)
    });
    done.await.map_err(|failure| match failure.code() {
        "exists" => failure.remedy("give the volume another name: storctl volume undelete NAME --as NEW"),
        _ => failure,
    })
}

/// Delete a volume in the trash and its snapshots for good. With `force`, do not wait for its nodes.
#[utoipa::path(delete, path = "/api/v1/trash/{volume}", operation_id = "trash_purge", tag = "volumes",
    params(("volume" = String, Path), MutationOptions),
    responses((status = 202, body = Volume, description = "The purge has finished when the volume is no longer found"),
        (status = 200, body = Deletion, description = "Purged with force"), (status = 204, description = "Purged"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn purge(request: ObjectChange) -> HandlerResult {
    let row = trash::find(&mut request.ctx.read_view().await?, &request.name).await?;
    let purge = Request {
        // A volume that waits for its snapshots would keep its name if it were undeleted meanwhile.
        expect: request.expect.or((!row.is_hidden()).then_some(row.row.revision)),
        name: row.name,
        with_snapshots: true,
        is_purge: true,
    };
    volume_delete::remove(&request.ctx, &purge, request.options.into()).await
}
