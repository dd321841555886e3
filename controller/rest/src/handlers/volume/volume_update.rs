//! Handlers for changing an existing volume, which may be in use.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::{ChecksumChange, ReplicaCountChange, Volume, VolumeChange, VolumeName};
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::checksums::SetChecksums;
use stor_catalogue::volume::CancelResize;
use stor_cluster::cluster::Context;
use stor_cluster::operations::{
    replicas::replica_count, volumes::checksums, volumes::trash, volumes::volume_update,
};

use crate::extract::{Body, IfMatch, MutationOptions, ObjectChange, Params, PathParams};
use crate::handlers::volume::volumes::{respond, show_volume};
use crate::problem::Failure;
use crate::response::{self, HandlerResult};

/// Change one aspect of a volume: its size (growth only), minimum in-sync replicas, properties, limits or
/// class.
///
/// The volume may be in use. A resize grows the replicas first, then the volume, then its device. After a
/// class change, replicas that the new class does not allow are replaced.
#[utoipa::path(patch, path = "/api/v1/volumes/{volume}", operation_id = "volumes_change", tag = "volumes",
    params(("volume" = String, Path), MutationOptions), request_body = VolumeChange,
    responses((status = 202, body = Volume, description = "The change has finished when the volume matches the request"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn change(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    IfMatch(expect): IfMatch,
    Body(update): Body<VolumeChange>,
) -> HandlerResult {
    let result = volume_update::update(&ctx, &name, &update, expect, options.into()).await?;
    respond(&ctx, &name, result, |_| StatusCode::ACCEPTED).await
}

/// Cancel a pending resize: the volume keeps its size. Does nothing if no resize is pending.
#[utoipa::path(delete, path = "/api/v1/volumes/{volume}/resize", operation_id = "volumes_resize_cancel", tag = "volumes",
    params(("volume" = String, Path), MutationOptions),
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn cancel_resize(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    IfMatch(expect): IfMatch,
) -> HandlerResult {
    let action = Action::CancelResize(CancelResize {
        name: name.clone(),
        expect,
    });
    let step = format!("cancel the resize of volume {name}");
    response::change(&ctx, options, action, step, |_| {
        show_volume(&ctx, &name, StatusCode::OK)
    })
    .await
}

/// Set the number of replicas of a volume.
///
/// The volume may be in use. New replicas follow its placement rules; if any cannot be placed, nothing changes.
/// The least useful replicas are removed first.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/replica-count", operation_id = "volumes_replica_count", tag = "volumes",
    params(("volume" = String, Path), MutationOptions), request_body = ReplicaCountChange,
    responses((status = 202, body = Volume, description = "The change has finished when the new replicas are in sync and the surplus ones are gone"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn set_replica_count(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    IfMatch(expect): IfMatch,
    Body(change): Body<ReplicaCountChange>,
) -> HandlerResult {
    let result = replica_count::set(&ctx, &name, &change, expect, options.into()).await?;
    respond(&ctx, &name, result, |_| StatusCode::ACCEPTED).await
}

/// Turn the checksums of a volume on or off.
///
/// The volume may be in use. Turning them off while damage is known requires `force`.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/checksums", operation_id = "volumes_checksums", tag = "volumes",
    params(("volume" = String, Path), MutationOptions), request_body = ChecksumChange,
    responses((status = 202, body = Volume, description = "Poll the volume until its checksums are no longer converting"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn set_checksums(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    IfMatch(expect): IfMatch,
    Body(change): Body<ChecksumChange>,
) -> HandlerResult {
    let change = SetChecksums {
        name: name.clone(),
        expect,
        enabled: change.checksums.is_on(),
    };
    let result = checksums::set(&ctx, change, options.into()).await?;
    respond(&ctx, &name, result, |_| StatusCode::ACCEPTED).await
}

/// Rename a detached volume. Its snapshots, schedules and backups follow it.
///
/// A volume that Kubernetes, LINSTOR's API, a target or a mirror knows by its name is refused.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/rename", operation_id = "volumes_rename", tag = "volumes",
    params(("volume" = String, Path), MutationOptions), request_body = VolumeName,
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn rename(
    request: ObjectChange,
    Body(body): Body<VolumeName>,
) -> HandlerResult {
    let ObjectChange { ctx, name, .. } = &request;
    let new = body
        .name
        .ok_or_else(|| Failure::invalid("invalid request body: missing field `name`"))?;
    let result = trash::rename(ctx, (name, &new), request.expect, request.options.into()).await?;
    respond(ctx, &new, result, |_| StatusCode::OK).await
}
