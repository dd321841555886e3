//! Handlers for the catalogue's metadata and for adopting volumes whose data is newer than the catalogue.

use axum::Extension;
use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use stor_api::objects::{CatalogueInfo, Volume, VolumeAdoption};
use stor_api::problem::Problem;
use stor_catalogue::{Action, cluster};
use stor_cluster::cluster::Context;
use stor_cluster::operations::adoption;

use crate::extract::{Body, MutationOptions, NoParams, Params, PathParams};
use crate::handlers::volume::volumes::respond;
use crate::problem::Failure;
use crate::response::{HandlerResult, change, no_content};

/// Get the identity and the last applied log index of the leader's catalogue.
#[utoipa::path(get, path = "/api/v1/catalogue", operation_id = "catalogue_get", tag = "cluster",
    responses((status = 200, body = CatalogueInfo), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn catalogue(
    Extension(ctx): Extension<Context>,
    _: Params<NoParams>,
) -> HandlerResult {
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

/// Adopt a volume: update the catalogue to match the state that the volume's replicas report.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/adopt", operation_id = "volumes_adopt", tag = "volumes",
    params(("volume" = String, Path), MutationOptions), request_body = VolumeAdoption,
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn adopt(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    Body(spec): Body<VolumeAdoption>,
) -> HandlerResult {
    let done = adoption::adopt(&ctx, &name, &spec, options.into()).await?;
    respond(&ctx, &name, done, |_| StatusCode::OK).await
}

/// After a restore, let tokens, logins and initiators work without waiting for the storage nodes.
///
/// What was revoked since the backup is valid until a node that knows of it reports.
#[utoipa::path(post, path = "/api/v1/catalogue/resume-access", operation_id = "catalogue_resume_access",
    tag = "controller", params(MutationOptions), responses((status = 204), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn resume_access(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    let step = "let the access of the restored catalogue work again".to_owned();
    change(&ctx, options, Action::ResumeAccess, step, |_| async {
        Ok(no_content())
    })
    .await
}
