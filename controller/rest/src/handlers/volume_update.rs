//! Changes of a volume that is there, and may be in use.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::{Volume, VolumeChange};
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_cluster::cluster::Context;
use stor_cluster::operations::volume_update;

use super::volumes::{respond, show_volume};
use crate::extract::{At, Body, IfMatch, Manner, Params};
use crate::response::{self, Answer};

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

/// Cancel a pending resize: the volume keeps its size. Does nothing if no resize is pending.
#[utoipa::path(delete, path = "/api/v1/volumes/{volume}/resize", operation_id = "volumes_resize_cancel", tag = "volumes",
    params(("volume" = String, Path), Manner),
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(super) async fn cancel_resize(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
    IfMatch(expect): IfMatch,
) -> Answer {
    let action = Action::CancelResize {
        name: name.clone(),
        expect,
    };
    // Keeps the command out of the log while an older controller could not decode it.
    ctx.look().await?.check(&action).await??;
    let step = format!("cancel the resize of volume {name}");
    response::change(&ctx, manner, action, step, |_| {
        show_volume(&ctx, &name, StatusCode::OK)
    })
    .await
}
