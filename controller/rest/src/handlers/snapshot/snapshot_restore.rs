//! Handler for restoring a snapshot to a new volume.

use stor_api::objects::RestoreSpec;
use stor_cluster::operations::snapshots::restore;

use crate::extract::{Body, Change};
use crate::handlers::volume::volumes::show_volume;
use crate::response::{HandlerResult, applied, created};

pub(super) async fn restore(
    Change(ctx, (volume, name), options, _): Change<(String, String)>,
    Body(request): Body<RestoreSpec>,
) -> HandlerResult {
    let new = request.name.clone();
    let result = restore::restore(&ctx, &volume, &name, request, options).await?;
    show_volume(&ctx, &new, created(&applied(result)?)).await
}
