//! Handlers for rolling a volume back to a snapshot and for cancelling a rollback.

use axum::http::StatusCode;
use stor_catalogue::Action;
use stor_catalogue::snapshot::UndoRollBack;
use stor_cluster::operations::group::Scope;
use stor_cluster::operations::lookup::{require_snapshot, require_volume};
use stor_cluster::operations::snapshots::rollback;

use crate::extract::Change;
use crate::handlers::volume::volumes::{show_volume, show_volumes};
use crate::response::{HandlerResult, applied, change};

pub(super) async fn begin(
    Change(ctx, (volume, name), options, _): Change<(String, String)>,
) -> HandlerResult {
    applied(
        rollback::begin(&ctx, (&volume, &name, Scope::One), options)
            .await?
            .0,
    )?;
    show_volume(&ctx, &volume, StatusCode::ACCEPTED).await
}

pub(super) async fn begin_group(
    Change(ctx, (volume, name), options, _): Change<(String, String)>,
) -> HandlerResult {
    let (done, names) = rollback::begin(&ctx, (&volume, &name, Scope::Group), options).await?;
    applied(done)?;
    show_volumes(&ctx, &names).await
}

pub(super) async fn undo(Change(ctx, (volume, name), options, _): Change<(String, String)>) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, &volume).await?;
    require_snapshot(&mut view, &volume, &name).await?;
    drop(view);
    let action = Action::UndoRollBack(UndoRollBack {
        volume: row.row.volume,
        expect: row.row.view.epoch,
    });
    let step = format!("cancel the rollback of volume {volume} and restore its previous state");
    change(&ctx, options, action, step).await?;
    show_volume(&ctx, &volume, StatusCode::OK).await
}
