//! Handlers for changing an existing volume, which may be in use.

use axum::http::StatusCode;
use stor_api::objects::{ChecksumChange, NewOwner, ReplicaCountChange, VolumeChange, VolumeName};
use stor_catalogue::Action;
use stor_catalogue::checksums::SetChecksums;
use stor_catalogue::volume::CancelResize;
use stor_cluster::operations::{
    replicas::replica_count, volumes::checksums, volumes::give, volumes::trash, volumes::volume_update,
};

use crate::extract::{Body, Change};
use crate::handlers::volume::volumes::show_volume;
use crate::problem::Failure;
use crate::response::{self, HandlerResult, applied};

pub(super) async fn change(
    Change(ctx, name, options, expect): Change,
    Body(update): Body<VolumeChange>,
) -> HandlerResult {
    applied(volume_update::update(&ctx, &name, &update, expect, options).await?)?;
    show_volume(&ctx, &name, StatusCode::ACCEPTED).await
}

pub(super) async fn cancel_resize(Change(ctx, name, options, expect): Change) -> HandlerResult {
    let action = Action::CancelResize(CancelResize {
        name: name.clone(),
        expect,
    });
    let step = format!("cancel the resize of volume {name}");
    response::change(&ctx, options, action, step).await?;
    show_volume(&ctx, &name, StatusCode::OK).await
}

pub(super) async fn set_replica_count(
    Change(ctx, name, options, expect): Change,
    Body(change): Body<ReplicaCountChange>,
) -> HandlerResult {
    applied(replica_count::set(&ctx, &name, &change, expect, options).await?)?;
    show_volume(&ctx, &name, StatusCode::ACCEPTED).await
}

pub(super) async fn set_checksums(
    Change(ctx, name, options, expect): Change,
    Body(change): Body<ChecksumChange>,
) -> HandlerResult {
    let change = SetChecksums {
        name: name.clone(),
        expect,
        enabled: change.checksums.is_on(),
    };
    applied(checksums::set(&ctx, change, options).await?)?;
    show_volume(&ctx, &name, StatusCode::ACCEPTED).await
}

pub(super) async fn rename(
    Change(ctx, name, options, expect): Change,
    Body(body): Body<VolumeName>,
) -> HandlerResult {
    let (ctx, name) = (&ctx, &name);
    let new = body
        .name
        .ok_or_else(|| Failure::invalid("invalid request body: missing field `name`"))?;
    applied(trash::rename(ctx, (name, &new), expect, options).await?)?;
    show_volume(ctx, &new, StatusCode::OK).await
}

pub(super) async fn give(
    Change(ctx, name, options, expect): Change,
    Body(owner): Body<NewOwner>,
) -> HandlerResult {
    let (done, new) = give::give(&ctx, &name, &owner, expect, options).await?;
    applied(done)?;
    show_volume(&ctx, &new, StatusCode::OK).await
}
