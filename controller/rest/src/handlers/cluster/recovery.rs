//! Handlers for the catalogue's metadata and for adopting volumes whose data is newer than the catalogue.

use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use stor_api::objects::{CatalogueInfo, VolumeAdoption};
use stor_catalogue::{Action, cluster};
use stor_cluster::operations::adoption;

use crate::extract::{Body, Change, Mutation, Plain};
use crate::handlers::volume::volumes::show_volume;
use crate::problem::Failure;
use crate::response::{HandlerResult, applied, change, no_content};

pub(super) async fn catalogue(Plain(ctx): Plain) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let (Some(id), Some(history)) = (
        cluster::cluster_id(view.rows()).await?,
        stor_catalogue::recovery::timeline(view.rows()).await?,
    ) else {
        return Err(Failure::no_leader());
    };
    let info = CatalogueInfo {
        cluster_id: id.to_string(),
        history: history.id.to_string(),
        generation: history.generation,
        restored: history.restored.as_ref().map(ToString::to_string),
        // The index is published once its rows are readable, so it is not older than the rows that were read.
        applied: *ctx.cluster().raft.applied().borrow(),
    };
    Ok(Json(info).into_response())
}

pub(super) async fn adopt(
    Change(ctx, name, options, _): Change,
    Body(spec): Body<VolumeAdoption>,
) -> HandlerResult {
    applied(adoption::adopt(&ctx, &name, &spec, options).await?)?;
    show_volume(&ctx, &name, StatusCode::OK).await
}

pub(super) async fn resume_access(Mutation(ctx, options): Mutation) -> HandlerResult {
    let step = "let the access of the restored catalogue work again".to_owned();
    change(&ctx, options, Action::ResumeAccess, step).await?;
    Ok(no_content())
}
