//! Handlers for restoring snapshots to new volumes.

use stor_api::objects::RestoreSpec;
use stor_cluster::operations::group::Scope;
use stor_cluster::operations::snapshots::restore;

use crate::extract::{Body, Change};
use crate::handlers::volume::volumes::{show_volume, show_volumes};
use crate::response::{HandlerResult, applied, created};

pub(super) async fn restore(
    Change(ctx, (volume, name), options, _): Change<(String, String)>,
    Body(request): Body<RestoreSpec>,
) -> HandlerResult {
    let new = request.name.clone();
    let (result, _) = restore::restore(&ctx, (&volume, &name, Scope::One), request, options).await?;
    show_volume(&ctx, &new, created(&applied(result)?)).await
}

pub(super) async fn restore_group(
    Change(ctx, (volume, name), options, _): Change<(String, String)>,
    Body(request): Body<RestoreSpec>,
) -> HandlerResult {
    let (done, names) = restore::restore(&ctx, (&volume, &name, Scope::Group), request, options).await?;
    applied(done)?;
    show_volumes(&ctx, &names).await
}
