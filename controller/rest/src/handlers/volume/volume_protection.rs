//! Handlers for protecting a volume.

use axum::http::StatusCode;
use stor_api::objects::Volume;
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::volume::ProtectVolume;

use crate::extract::{MutationOptions, ObjectChange};
use crate::handlers::volume::volumes::show_volume;
use crate::response::{HandlerResult, change};

/// Protect a volume against deletion and rollback, also with `force`.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/protect", operation_id = "volumes_protect", tag = "volumes",
    params(("volume" = String, Path), MutationOptions),
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn protect(request: ObjectChange) -> HandlerResult {
    set_protected(&request, true).await
}

/// Lift the protection of a volume.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/unprotect", operation_id = "volumes_unprotect", tag = "volumes",
    params(("volume" = String, Path), MutationOptions),
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn unprotect(request: ObjectChange) -> HandlerResult {
    set_protected(&request, false).await
}

/// Accept that no schedule backs up a volume whose name had scheduled backups. This clears `BACKUPS_ENDED`.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/accept-no-backups", operation_id = "volumes_accept_no_backups",
    tag = "volumes", params(("volume" = String, Path), MutationOptions),
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn accept_no_backups(request: ObjectChange) -> HandlerResult {
    let ObjectChange { ctx, name, .. } = &request;
    let action = Action::AcceptNoBackups { name: name.clone() };
    let step = format!("accept that no schedule backs up volume {name}");
    change(ctx, request.options, action, step, |_| {
        show_volume(ctx, name, StatusCode::OK)
    })
    .await
}

async fn set_protected(request: &ObjectChange, protected: bool) -> HandlerResult {
    let ObjectChange { ctx, name, .. } = request;
    let action = Action::ProtectVolume(ProtectVolume {
        name: name.clone(),
        expect: request.expect,
        protected,
    });
    let verb = if protected { "protect" } else { "stop protecting" };
    let step = format!("{verb} volume {name} against deletion and rollback");
    change(ctx, request.options, action, step, |_| {
        show_volume(ctx, name, StatusCode::OK)
    })
    .await
}
