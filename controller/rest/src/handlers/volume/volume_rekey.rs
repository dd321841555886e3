//! Handler for changing the key of an encrypted volume.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::{Rekey, Volume};
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::volume::RekeyVolume;
use stor_cluster::cluster::Context;
use stor_cluster::operations::lookup::{require_unlocked, require_volume};
use stor_cluster::operations::volumes::volume_format::check_wrapped_key;

use crate::extract::{Body, MutationOptions, Params, PathParams};
use crate::handlers::volume::volumes::show_volume;
use crate::response::{HandlerResult, change};

/// Replace the wrapped key of an encrypted volume. The client unwraps the data key and wraps it again; no data is
/// rewritten.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/rekey", operation_id = "volumes_rekey", tag = "volumes",
    params(("volume" = String, Path), MutationOptions), request_body = Rekey,
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn rekey(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    Body(request): Body<Rekey>,
) -> HandlerResult {
    check_wrapped_key(&request.old_wrapped_key)?;
    check_wrapped_key(&request.new_wrapped_key)?;
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, &name).await?;
    // The replicas would not record the new key, and the adoption would replace it with theirs.
    require_unlocked(&row, &view)?;
    drop(view);
    let action = Action::RekeyVolume(RekeyVolume {
        name: name.clone(),
        old: request.old_wrapped_key,
        new: request.new_wrapped_key,
    });
    let step = format!("replace the wrapped key of volume {name}");
    change(&ctx, options, action, step, |_| {
        show_volume(&ctx, &name, StatusCode::OK)
    })
    .await
}
