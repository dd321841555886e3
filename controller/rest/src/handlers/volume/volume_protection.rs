//! Handlers for protecting a volume.

use axum::http::StatusCode;
use stor_catalogue::Action;
use stor_catalogue::volume::ProtectVolume;

use crate::extract::Change;
use crate::handlers::volume::volumes::show_volume;
use crate::response::{HandlerResult, change};

pub(super) async fn protect(request: Change) -> HandlerResult {
    set_protected(request, true).await
}

pub(super) async fn unprotect(request: Change) -> HandlerResult {
    set_protected(request, false).await
}

pub(super) async fn accept_no_backups(Change(ctx, name, options, _): Change) -> HandlerResult {
    let (ctx, name) = (&ctx, &name);
    let action = Action::AcceptNoBackups { name: name.clone() };
    let step = format!("accept that no schedule backs up volume {name}");
    change(ctx, options, action, step).await?;
    show_volume(ctx, name, StatusCode::OK).await
}

async fn set_protected(Change(ctx, name, options, expect): Change, protected: bool) -> HandlerResult {
    let (ctx, name) = (&ctx, &name);
    let action = Action::ProtectVolume(ProtectVolume {
        name: name.clone(),
        expect,
        protected,
    });
    let verb = if protected { "protect" } else { "stop protecting" };
    let step = format!("{verb} volume {name} against deletion and rollback");
    change(ctx, options, action, step).await?;
    show_volume(ctx, name, StatusCode::OK).await
}
