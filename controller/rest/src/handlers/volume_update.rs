//! Changes of a volume that is there, and may be in use.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::{Volume, VolumeChange};
use stor_api::problem::Problem;
use stor_cluster::cluster::Context;
use stor_cluster::operations::volume_update;

use super::volumes::respond;
use crate::extract::{At, Body, IfMatch, Manner, Params};
use crate::response::Answer;

/// Change a volume, one thing at a time: a larger size, how many replicas must be in sync, properties, limits, the class. It may
/// be in use; its replicas grow first, then the volume, then its device. Replicas that another class does not allow are replaced.
#[utoipa::path(patch, path = "/api/v1/volumes/{volume}", operation_id = "volumes_change", tag = "volumes",
    params(("volume" = String, Path), Manner), request_body = VolumeChange,
    responses((status = 202, body = Volume, description = "Done once the volume is as was asked for"),
        (status = "default", body = Problem)))]
pub(super) async fn change(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
    IfMatch(expect): IfMatch,
    Body(wanted): Body<VolumeChange>,
) -> Answer {
    let done = volume_update::update(&ctx, &name, &wanted, expect, manner.into()).await?;
    respond(&ctx, &name, done, |_| StatusCode::ACCEPTED).await
}
