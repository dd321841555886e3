//! Handlers for attachments, which record the nodes that use a volume.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::{Attachment, AttachmentSpec, Page};
use stor_api::problem::Problem;
use stor_catalogue::volume::{self, Volume};
use stor_cluster::cluster::{Context, ReadView};
use stor_cluster::operations::lookup::require_volume;
use stor_cluster::operations::{Done, volumes::attach};
use stor_decisions::status;

use crate::extract::{Body, ListParams, MutationOptions, NoParams, Params, PathParams};
use crate::handlers::volume::volume_items::Items;
use crate::response::{HandlerResult, created, dry_run, no_content, object, paginate};

/// List attachments, optionally filtered by volume or node.
#[utoipa::path(get, path = "/api/v1/attachments", operation_id = "attachments_list", tag = "attachments", params(ListParams),
    responses((status = 200, body = Page<Attachment>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn list(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let attachments = Items {
        of: status::user_attachments,
        key,
        node: |attachment| &attachment.node,
        needs_attachment: true,
    };
    attachments.list(&ctx, &list).await
}

fn key(attachment: &Attachment) -> String {
    format!("{} {}", attachment.volume, attachment.node)
}

/// List the attachments of a volume.
#[utoipa::path(get, path = "/api/v1/volumes/{volume}/attachments", operation_id = "attachments_list_of", tag = "attachments",
    params(("volume" = String, Path), ListParams),
    responses((status = 200, body = Page<Attachment>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn list_of(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, &name).await?;
    let mut attachments = status::user_attachments(&row, &view.observations);
    // Pagination needs the order by name. Other responses list the serving attachment first.
    attachments.sort_by_key(key);
    Ok(paginate(attachments, &list, key))
}

/// Get an attachment.
#[utoipa::path(get, path = "/api/v1/volumes/{volume}/attachments/{node}", operation_id = "attachments_get", tag = "attachments",
    params(("volume" = String, Path), ("node" = String, Path)),
    responses((status = 200, body = Attachment), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn get(
    Extension(ctx): Extension<Context>,
    PathParams((name, node)): PathParams<(String, String)>,
    _: Params<NoParams>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, &name).await?;
    show_attachment(&row, &view, &node, StatusCode::OK)
}

fn show_attachment(row: &Volume, view: &ReadView, node: &str, status: StatusCode) -> HandlerResult {
    let attachment = attach::require_attachment(row, view, node)?;
    Ok(object(status, row.row.revision, &attachment))
}

/// Start attaching a volume to a node. This withdraws a detach from that node that waits for its device.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/attachments", operation_id = "attachments_create", tag = "attachments",
    params(("volume" = String, Path), MutationOptions), request_body = AttachmentSpec,
    responses((status = 201, body = Attachment, description = "Poll the attachment until its state is attached or failed"),
        (status = 200, body = Attachment, description = "The volume is already attached to the node"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn create(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    Body(spec): Body<AttachmentSpec>,
) -> HandlerResult {
    match attach::attach(&ctx, &name, &spec, options.into()).await? {
        Done::Planned(planned) => Ok(dry_run(&planned)),
        Done::Applied(outcome) => {
            let mut view = ctx.read_view().await?;
            let row = require_volume(&mut view, &name).await?;
            show_attachment(&row, &view, &spec.node, created(&outcome))
        }
    }
}

/// Start detaching a volume from a node. With `force`, the engine is fenced instead of being asked to stop.
#[utoipa::path(delete, path = "/api/v1/volumes/{volume}/attachments/{node}", operation_id = "attachments_delete", tag = "attachments",
    params(("volume" = String, Path), ("node" = String, Path), MutationOptions),
    responses((status = 202, body = Attachment, description = "The detach has finished when the volume no longer lists the attachment"),
        (status = 204, description = "Detached"), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn delete(
    Extension(ctx): Extension<Context>,
    PathParams((name, node)): PathParams<(String, String)>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    if let Done::Planned(planned) = attach::detach(&ctx, &name, &node, options.into()).await? {
        return Ok(dry_run(&planned));
    }
    let mut view = ctx.read_view().await?;
    let Some(row) = volume::volume_named(view.rows(), &name).await? else {
        return Ok(no_content());
    };
    // The attachment may already be gone, because the detach finished or another node took over. Both count as
    // success.
    Ok(show_attachment(&row, &view, &node, StatusCode::ACCEPTED).unwrap_or_else(|_| no_content()))
}
