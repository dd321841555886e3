//! Snapshots.

use std::collections::BTreeSet;

use axum::Extension;
use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use stor_api::name;
use stor_api::objects::{Page, Snapshot, SnapshotsSpec};
use stor_api::problem::Problem;
use stor_catalogue::command::NewSnapshot;
use stor_catalogue::snapshot::{self, MOST_AT_ONCE, Which};
use stor_catalogue::{Action, Outcome, load};
use stor_cluster::cluster::{Context, Look};
use stor_cluster::operations::lookup::need_snapshot;
use stor_cluster::operations::lookup::need_volume;
use stor_cluster::recovery;
use stor_cluster::status;
use stor_replication::ids::SnapshotId;
use uuid::Uuid;

use crate::extract::{At, Body, IfMatch, List, Manner, Nothing, Params};
use crate::problem::Failure;
use crate::response::{Answer, change, created, cut, done, object, plan};

async fn shown(look: &mut Look, rows: &[snapshot::Snapshot]) -> Result<Vec<Snapshot>, Failure> {
    let ids: BTreeSet<String> = rows.iter().map(|row| row.volume.to_string()).collect();
    let volumes = load::volumes(look.rows(), &ids.into_iter().collect::<Vec<_>>()).await?;
    let of = |row: &snapshot::Snapshot| volumes.iter().find(|volume| volume.row.volume == row.volume);
    Ok(rows
        .iter()
        .map(|row| status::snapshot(row, of(row), &look.seen))
        .collect())
}

/// Snapshots, by volume and in the order in which they were asked for; with `volume`, its own.
#[utoipa::path(get, path = "/api/v1/snapshots", operation_id = "snapshots_list", tag = "snapshots", params(List),
    responses((status = 200, body = Page<Snapshot>), (status = "default", body = Problem)))]
pub(super) async fn list(Extension(ctx): Extension<Context>, Params(list): Params<List>) -> Answer {
    let mut look = ctx.look().await?;
    let which = list.volume.as_deref().map_or(Which::All, Which::Named);
    let mut rows = snapshot::snapshots(look.rows(), which).await?;
    let key = |row: &snapshot::Snapshot| format!("{} {:020} {}", row.volume_name, row.queued, row.id);
    rows.sort_by_key(key);
    rows.retain(|row| {
        look.may_see(row.tenant.as_ref()) && (list.tenant.is_none() || row.tenant == list.tenant)
    });
    let node = list.node.as_ref();
    rows.retain(|row| node.is_none_or(|node| row.copies.values().any(|copy| copy.node == *node)));
    let keys: Vec<(String, String)> = rows.iter().map(|row| (row.id.to_string(), key(row))).collect();
    let items = shown(&mut look, &rows).await?;
    Ok(cut(items, &list, |item: &Snapshot| {
        let of = keys.iter().find(|(id, _)| *id == item.id);
        of.map(|(_, key)| key.clone()).unwrap_or_default()
    }))
}

/// One snapshot with its copies.
#[utoipa::path(get, path = "/api/v1/snapshots/{volume}/{name}", operation_id = "snapshots_get", tag = "snapshots",
    params(("volume" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = Snapshot), (status = "default", body = Problem)))]
pub(super) async fn get(
    Extension(ctx): Extension<Context>,
    At((volume, name)): At<(String, String)>,
    _: Params<Nothing>,
) -> Answer {
    show_one(&ctx, &volume, &name, StatusCode::OK).await
}

pub(super) async fn show_one(ctx: &Context, volume: &str, name: &str, status: StatusCode) -> Answer {
    let mut look = ctx.look().await?;
    let row = need_snapshot(&mut look, volume, name).await?;
    let items = shown(&mut look, std::slice::from_ref(&row)).await?;
    let one = items
        .first()
        .ok_or_else(|| Failure::not_found(format!("snapshot {volume}@{name}")))?;
    Ok(object(status, row.revision, one))
}

/// Begin to make snapshots. Several are of one moment: the writes of all volumes are held at once, for 5 s at most.
#[utoipa::path(post, path = "/api/v1/snapshots", operation_id = "snapshots_create", tag = "snapshots", params(Manner),
    request_body = SnapshotsSpec,
    responses((status = 201, body = Page<Snapshot>, description = "Look at them until they are ready or failed"),
        (status = 200, body = Page<Snapshot>, description = "They were there already"),
        (status = "default", body = Problem)))]
pub(super) async fn create(
    Extension(ctx): Extension<Context>,
    Params(manner): Params<Manner>,
    Body(spec): Body<SnapshotsSpec>,
) -> Answer {
    check(&spec)?;
    let mut look = ctx.look().await?;
    for one in &spec.snapshots {
        let row = need_volume(&mut look, &one.volume).await?;
        if let Some(why) = recovery::in_short(&row, &look.seen) {
            return Err(Failure::behind(&row.name, &format!("It is known of it: {why}.")));
        }
    }
    let snapshots = spec.snapshots.iter().map(|one| NewSnapshot {
        id: SnapshotId(Uuid::now_v7()),
        volume: one.volume.clone(),
        name: one.name.clone(),
    });
    let action = Action::CreateSnapshots {
        batch: Uuid::now_v7(),
        snapshots: snapshots.collect(),
    };
    if manner.dry_run {
        let steps = match look.check(&action).await?? {
            Outcome::Unchanged => Vec::new(),
            Outcome::Created | Outcome::Changed | Outcome::Row(_) => {
                let step = |one: &stor_api::objects::SnapshotSpec| {
                    format!("make snapshot {}@{}", one.volume, one.name)
                };
                spec.snapshots.iter().map(step).collect()
            }
        };
        return Ok(plan(steps, Vec::new()));
    }
    drop(look);
    let outcome = ctx.propose(action).await??;
    let mut look = ctx.look().await?;
    let mut rows = Vec::new();
    for one in &spec.snapshots {
        rows.push(need_snapshot(&mut look, &one.volume, &one.name).await?);
    }
    let items = shown(&mut look, &rows).await?;
    Ok((created(&outcome), Json(Page { items, next: None })).into_response())
}

fn check(spec: &SnapshotsSpec) -> Result<(), Failure> {
    if spec.snapshots.is_empty() || spec.snapshots.len() > MOST_AT_ONCE {
        let count = spec.snapshots.len();
        return Err(Failure::invalid(format!(
            "{count} snapshots; 1 to {MOST_AT_ONCE} can be made at once"
        )));
    }
    let mut volumes = BTreeSet::new();
    for one in &spec.snapshots {
        name::check(name::Kind::Snapshot, &one.name).map_err(Failure::invalid)?;
        if !volumes.insert(&one.volume) {
            return Err(Failure::invalid(format!(
                "volume {} is named more than once",
                one.volume
            )));
        }
    }
    Ok(())
}

/// Delete a snapshot. Volumes that were made of it stay as they are.
#[utoipa::path(delete, path = "/api/v1/snapshots/{volume}/{name}", operation_id = "snapshots_delete", tag = "snapshots",
    params(("volume" = String, Path), ("name" = String, Path), Manner),
    responses((status = 202, body = Snapshot, description = "Gone once it is not found any more"),
        (status = 204, description = "Gone"), (status = "default", body = Problem)))]
pub(super) async fn delete(
    Extension(ctx): Extension<Context>,
    At((volume, name)): At<(String, String)>,
    Params(manner): Params<Manner>,
    IfMatch(expect): IfMatch,
) -> Answer {
    let mut look = ctx.look().await?;
    let row = need_snapshot(&mut look, &volume, &name).await?;
    drop(look);
    let action = Action::DeleteSnapshot {
        snapshot: row.id,
        expect,
    };
    let step = format!("delete snapshot {volume}@{name}");
    change(&ctx, manner, action, step, async |_| {
        // It may be gone by now.
        let shown = show_one(&ctx, &volume, &name, StatusCode::ACCEPTED).await;
        Ok(shown.unwrap_or_else(|_| done()))
    })
    .await
}
