//! Volumes made of what another volume holds.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::name;
use stor_api::objects::{RestoreSpec, Snapshot};
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::command::{CloneWish, NewSnapshot};
use stor_cluster::cluster::Context;
use stor_cluster::operations::lookup::{class_of, need_volume};
use stor_cluster::operations::restore::wish_of;
use stor_cluster::recovery;
use stor_replication::ids::{Lineage, SnapshotId, VolumeId};
use uuid::Uuid;

use super::snapshots::show_one;
use crate::extract::{At, Body, Manner, Params};
use crate::problem::Failure;
use crate::response::{Answer, change, done};

/// Make a volume of what another one holds at this moment. A snapshot is made for it, which goes when the volume is
/// there; until then it says how far it is, and for a minute what went wrong.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/clone", operation_id = "volumes_clone", tag = "volumes",
    params(("volume" = String, Path), Manner), request_body = RestoreSpec,
    responses((status = 202, body = Snapshot, description = "Done when the new volume is not in state creating any more"),
        (status = 204, description = "It was there already"), (status = "default", body = Problem)))]
pub(super) async fn create(
    Extension(ctx): Extension<Context>,
    At(volume): At<String>,
    Params(manner): Params<Manner>,
    Body(spec): Body<RestoreSpec>,
) -> Answer {
    name::check(name::Kind::Volume, &spec.name).map_err(Failure::invalid)?;
    let mut look = ctx.look().await?;
    let row = need_volume(&mut look, &volume).await?;
    if let Some(why) = recovery::in_short(&row, &look.seen) {
        return Err(Failure::behind(&row.name, &format!("It is known of it: {why}.")));
    }
    let wish = wish_of(&spec, row.row.size, None)?;
    class_of(&mut look, &wish).await?;
    drop(look);
    let of_it = name::of_clone(&spec.name);
    let step = format!("make volume {} of what volume {volume} holds then", spec.name);
    let action = Action::CloneVolume {
        batch: Uuid::now_v7(),
        snapshot: NewSnapshot {
            id: SnapshotId(Uuid::now_v7()),
            volume: volume.clone(),
            name: of_it.clone(),
        },
        into: CloneWish {
            id: VolumeId(Uuid::now_v7()),
            name: spec.name,
            lineage: Lineage(Uuid::new_v4()),
            replicas: wish.replicas,
            min_in_sync: wish.min_in_sync,
            size: spec.size_bytes.map(|_| wish.size),
            class: wish.class,
            pool: wish.pool,
            tags: wish.tags,
            spread: wish.spread,
            together: wish.together,
        },
    };
    change(&ctx, manner, action, step, async |_| {
        // It may be done with by now.
        let shown = show_one(&ctx, &volume, &of_it, StatusCode::ACCEPTED).await;
        Ok(shown.unwrap_or_else(|_| done()))
    })
    .await
}
