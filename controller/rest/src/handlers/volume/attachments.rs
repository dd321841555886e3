//! Handlers for attachments, which record the nodes that use a volume.

use axum::http::StatusCode;
use stor_api::objects::{Attachment, AttachmentSpec};
use stor_catalogue::volume::{self, Volume};
use stor_cluster::cluster::ReadView;
use stor_cluster::operations::lookup::require_volume;
use stor_cluster::operations::volumes::attach;
use stor_decisions::status;

use crate::extract::{Body, Change, List, Named, PathParams};
use crate::handlers::volume::volume_items::Items;
use crate::response::{HandlerResult, applied, created, no_content, object, paginate};

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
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

pub(super) async fn list_of(List(ctx, list): List, PathParams(name): PathParams<String>) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, &name).await?;
    let mut attachments = status::user_attachments(&row, &view.observations);
    // Pagination needs the order by name. Other responses list the serving attachment first.
    attachments.sort_by_key(key);
    Ok(paginate(attachments, &list, key))
}

pub(super) async fn get(Named(ctx, (name, node)): Named<(String, String)>) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, &name).await?;
    show_attachment(&row, &view, &node, StatusCode::OK)
}

fn show_attachment(row: &Volume, view: &ReadView, node: &str, status: StatusCode) -> HandlerResult {
    let attachment = attach::require_attachment(row, view, node)?;
    Ok(object(status, row.row.revision, &attachment))
}

pub(super) async fn create(
    Change(ctx, name, options, _): Change,
    Body(spec): Body<AttachmentSpec>,
) -> HandlerResult {
    let outcome = applied(attach::attach(&ctx, &name, &spec, options).await?)?;
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, &name).await?;
    show_attachment(&row, &view, &spec.node, created(&outcome))
}

pub(super) async fn delete(Change(ctx, (name, node), options, _): Change<(String, String)>) -> HandlerResult {
    applied(attach::detach(&ctx, &name, &node, options).await?)?;
    let mut view = ctx.read_view().await?;
    let Some(row) = volume::volume_named(view.rows(), &name).await? else {
        return Ok(no_content());
    };
    // The attachment may already be gone, because the detach finished or another node took over. Both count as
    // success.
    Ok(show_attachment(&row, &view, &node, StatusCode::ACCEPTED).unwrap_or_else(|_| no_content()))
}
