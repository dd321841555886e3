//! Handler for changing the key of an encrypted volume.

use axum::http::StatusCode;
use stor_api::objects::Rekey;
use stor_catalogue::Action;
use stor_catalogue::volume::RekeyVolume;
use stor_cluster::operations::lookup::{require_unlocked, require_volume};
use stor_cluster::operations::volumes::volume_format::{check_key_name, check_wrapped_key};

use crate::extract::{Body, Change};
use crate::handlers::volume::volumes::show_volume;
use crate::response::{HandlerResult, change};

pub(super) async fn rekey(
    Change(ctx, name, options, _): Change,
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
        key_name: check_key_name(request.key_name)?,
    });
    let step = format!("replace the wrapped key of volume {name}");
    change(&ctx, options, action, step).await?;
    show_volume(&ctx, &name, StatusCode::OK).await
}
