//! Handler for cloning a volume.

use axum::http::StatusCode;
use stor_api::name;
use stor_api::objects::RestoreSpec;
use stor_catalogue::mirror;
use stor_catalogue::snapshot::{CloneSpec, CloneVolume, NewSnapshot};
use stor_cluster::operations::group::Scope;
use stor_cluster::operations::lookup::{class_of, require_unlocked, require_volume};
use stor_cluster::operations::snapshots::restore::{clone, restore, volume_spec};
use stor_cluster::operations::volumes::ceiling::check_class;
use stor_cluster::operations::volumes::volume_create::first_properties;
use stor_replication::ids::{Lineage, SnapshotId, VolumeId};
use uuid::Uuid;

use crate::extract::{Body, Change};
use crate::handlers::snapshot::snapshots::show_snapshot;
use crate::problem::Failure;
use crate::response::{HandlerResult, applied, no_content};

pub(super) async fn create(
    Change(ctx, volume, options, _): Change,
    Body(spec): Body<RestoreSpec>,
) -> HandlerResult {
    let properties = first_properties(&spec.properties)?;
    // A clone is placed later, from the stored command alone.
    if spec.tenant.is_some() {
        return Err(Failure::invalid(
            "a clone belongs to the tenant of its source; omit the tenant",
        ));
    }
    if !spec.nodes.is_empty() {
        return Err(Failure::invalid("a clone cannot be placed on given nodes")
            .remedy("omit `nodes`, or create a snapshot and restore it with `nodes`"));
    }
    name::check(name::Kind::Volume, &spec.name).map_err(Failure::invalid)?;
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, &volume).await?;
    require_unlocked(&row, &view)?;
    if let Some(mirror) = mirror::of(view.rows(), row.row.volume)
        .await?
        .filter(|_| row.standby)
    {
        drop(view);
        let point = mirror
            .applied
            .filter(|_| mirror.lineage.marker.is_none())
            .ok_or_else(|| {
                Failure::conflict(
                    "not-ready",
                    format!("standby {volume} has no complete snapshot yet"),
                )
                .remedy("wait until `storctl mirror list` shows the state standby")
            })?;
        applied(
            restore(&ctx, (&volume, &point.name, Scope::One), spec, options)
                .await?
                .0,
        )?;
        let response = show_snapshot(&ctx, &volume, &point.name, StatusCode::ACCEPTED).await;
        return Ok(response.unwrap_or_else(|_| no_content()));
    }
    let wish = volume_spec(&spec, row.row.size, None)?;
    class_of(&mut view, &wish).await?;
    check_class(&mut view, row.spec.class.as_deref(), wish.class.as_deref()).await?;
    drop(view);
    let snapshot_name = name::of_clone(&spec.name);
    let command = CloneVolume {
        group: Uuid::now_v7(),
        snapshot: NewSnapshot {
            id: SnapshotId(Uuid::now_v7()),
            volume: volume.clone(),
            name: snapshot_name.clone(),
        },
        into: CloneSpec {
            id: VolumeId(Uuid::now_v7()),
            name: spec.name,
            lineage: Lineage(Uuid::new_v4()),
            replicas: wish.replicas,
            min_in_sync: wish.min_in_sync,
            size: spec.size_bytes.map(|_| wish.size),
            class: spec.class,
            pool: wish.pool,
            tags: wish.tags,
            anti_affinity: wish.anti_affinity,
            affinity: wish.affinity,
            properties,
        },
    };
    applied(clone(&ctx, command, options).await?)?;
    // The clone may already have finished, and its snapshot may be deleted.
    let response = show_snapshot(&ctx, &volume, &snapshot_name, StatusCode::ACCEPTED).await;
    Ok(response.unwrap_or_else(|_| no_content()))
}
