//! Handlers for snapshots.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use stor_api::name;
use stor_api::objects::{Page, Snapshot, SnapshotsSpec};
use stor_catalogue::outcome::Kind;
use stor_catalogue::snapshot::{
    self, CreateSnapshots, DeleteSnapshot, MAX_GROUP_SIZE, NewSnapshot, SnapshotFilter,
};
use stor_catalogue::{Action, volume};
use stor_cluster::cluster::{Context, ReadView};
use stor_cluster::operations::lookup::{require_snapshot, require_unlocked, require_volume};
use stor_cluster::operations::{Draft, submit};
use stor_decisions::status;
use stor_replication::ids::SnapshotId;
use uuid::Uuid;

use crate::extract::{Body, Change, List, Mutation, Named};
use crate::problem::Failure;
use crate::response::{HandlerResult, applied, change, created, no_content, object, page};

async fn to_api(view: &mut ReadView, rows: &[snapshot::Snapshot]) -> Result<Vec<Snapshot>, Failure> {
    let ids: BTreeSet<String> = rows.iter().map(|row| row.volume.to_string()).collect();
    let volumes = volume::volumes(view.rows(), &ids.into_iter().collect::<Vec<_>>()).await?;
    let volumes: BTreeMap<_, _> = volumes.iter().map(|volume| (volume.row.volume, volume)).collect();
    let volume_of = |row: &snapshot::Snapshot| volumes.get(&row.volume).copied();
    Ok(rows
        .iter()
        .map(|row| status::snapshot(row, volume_of(row), &view.observations))
        .collect())
}

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let which = SnapshotFilter::Page {
        after: &list.after,
        limit: list.limit() + 1,
        volume: list.volume.as_deref(),
        tenant: ctx.tenant().or(list.tenant.as_deref()),
        node: list.node.as_deref(),
    };
    let mut rows = snapshot::snapshots(view.rows(), which).await?;
    rows.retain(|row| list.tenant.is_none() || row.tenant == list.tenant);
    rows.sort_by_cached_key(snapshot::Snapshot::list_key);
    let items = to_api(&mut view, &rows).await?;
    Ok(page(items, &list, |item: &Snapshot| {
        let row = rows.iter().rfind(|row| row.id.to_string() == item.id);
        row.map_or_default(snapshot::Snapshot::list_key)
    }))
}

pub(super) async fn get(Named(ctx, (volume, name)): Named<(String, String)>) -> HandlerResult {
    show_snapshot(&ctx, &volume, &name, StatusCode::OK).await
}

pub(in crate::handlers) async fn show_snapshot(
    ctx: &Context,
    volume: &str,
    name: &str,
    status: StatusCode,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = require_snapshot(&mut view, volume, name).await?;
    let items = to_api(&mut view, std::slice::from_ref(&row)).await?;
    let one = items
        .first()
        .ok_or_else(|| Failure::not_found(Kind::Snapshot, format!("{volume}@{name}")))?;
    Ok(object(status, row.revision, one))
}

pub(super) async fn create(
    Mutation(ctx, options): Mutation,
    Body(spec): Body<SnapshotsSpec>,
) -> HandlerResult {
    check(&spec)?;
    let mut view = ctx.read_view().await?;
    for one in &spec.snapshots {
        let row = require_volume(&mut view, &one.volume).await?;
        require_unlocked(&row, &view)?;
    }
    let snapshots = spec.snapshots.iter().map(|one| NewSnapshot {
        id: SnapshotId(Uuid::now_v7()),
        volume: one.volume.clone(),
        name: one.name.clone(),
    });
    let action = Action::CreateSnapshots(CreateSnapshots {
        group: Uuid::now_v7(),
        snapshots: snapshots.collect(),
        freeze: spec.freeze,
    });
    drop(view);
    let freeze = if spec.freeze {
        " with its file system frozen"
    } else {
        ""
    };
    let steps = spec
        .snapshots
        .iter()
        .map(|one| format!("create snapshot {}@{}{freeze}", one.volume, one.name));
    let outcome = applied(submit(&ctx, options, Draft::new(action, steps.collect())).await?)?;
    let mut view = ctx.read_view().await?;
    let mut rows = Vec::new();
    for one in &spec.snapshots {
        rows.push(require_snapshot(&mut view, &one.volume, &one.name).await?);
    }
    let items = to_api(&mut view, &rows).await?;
    Ok((created(&outcome), Json(Page::of(items))).into_response())
}

fn check(spec: &SnapshotsSpec) -> Result<(), Failure> {
    if spec.snapshots.is_empty() || spec.snapshots.len() > MAX_GROUP_SIZE {
        let count = spec.snapshots.len();
        return Err(Failure::invalid(format!(
            "cannot create {count} snapshots: a request must contain 1 to {MAX_GROUP_SIZE}"
        )));
    }
    let mut volumes = BTreeSet::new();
    for one in &spec.snapshots {
        name::check(name::Kind::Snapshot, &one.name).map_err(Failure::invalid)?;
        if !volumes.insert(&one.volume) {
            return Err(Failure::invalid(format!(
                "volume {} is listed more than once",
                one.volume
            )));
        }
    }
    Ok(())
}

pub(super) async fn delete(
    Change(ctx, (volume, name), options, expect): Change<(String, String)>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = require_snapshot(&mut view, &volume, &name).await?;
    drop(view);
    let action = Action::DeleteSnapshot(DeleteSnapshot {
        snapshot: row.id,
        expect,
    });
    let step = format!("delete snapshot {volume}@{name}");
    change(&ctx, options, action, step).await?;
    // The snapshot may already be deleted.
    let response = show_snapshot(&ctx, &volume, &name, StatusCode::ACCEPTED).await;
    Ok(response.unwrap_or_else(|_| no_content()))
}
