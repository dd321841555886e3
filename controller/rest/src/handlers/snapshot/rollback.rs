//! Handlers for rolling a volume back to a snapshot and for cancelling a rollback.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use stor_api::size;
use stor_catalogue::snapshot::{RollBack, Snapshot, SnapshotReplica, UndoRollBack};
use stor_catalogue::volume;
use stor_catalogue::{Action, pool};
use stor_cluster::cluster::ReadView;
use stor_cluster::operations::lookup::{require_snapshot, require_unlocked, require_volume};
use stor_cluster::operations::snapshots::rollback::{
    adds_damage, draft, keep_seconds, reinstate, usable_sources,
};
use stor_replication::ids::ReplicaId;

use crate::extract::Change;
use crate::handlers::volume::volumes::show_volume;
use crate::problem::Failure;
use crate::response::{HandlerResult, applied, change};

pub(super) async fn begin(
    Change(ctx, (volume, name), options, _): Change<(String, String)>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, &volume).await?;
    if let Some(content) = row.overwritten.iter().find(|one| one.name == name) {
        drop(view);
        applied(reinstate(&ctx, &row, content.since, options).await?)?;
        return show_volume(&ctx, &volume, StatusCode::ACCEPTED).await;
    }
    let snapshot = require_snapshot(&mut view, &volume, &name).await?;
    require_unlocked(&row, &view)?;
    let observed = view.observations.clone();
    let sources = usable_sources(&row, &snapshot, &observed);
    if adds_damage(&row, &snapshot, &observed) {
        let title = format!("cannot roll back to snapshot {volume}@{name}");
        return Err(Failure::conflict("not-ready", title)
            .because("Every available replica of it is damaged, and the volume's current data would be lost.")
            .remedy(format!(
                "wait for its repair, or run storctl volume create NAME --from-snapshot {volume}@{name}"
            )));
    }
    check_free_space(&mut view, &row, &snapshot, &sources).await?;
    let action = Action::RollBack(RollBack {
        keep_seconds: keep_seconds(&ctx, &mut view, &row).await?,
        ..draft(&row, &snapshot, &view.observations)
    });
    drop(view);
    let step = format!("roll volume {volume} back to snapshot {volume}@{name}");
    change(&ctx, options, action, step).await?;
    show_volume(&ctx, &volume, StatusCode::ACCEPTED).await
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

/// Checks the free space for a rollback. The current data is kept until the new replicas are ready, so a pool
/// that cannot share blocks needs space for both.
async fn check_free_space(
    view: &mut ReadView,
    volume: &volume::Volume,
    snapshot: &Snapshot,
    sources: &BTreeMap<ReplicaId, &SnapshotReplica>,
) -> Result<(), Failure> {
    for (replica, copy) in sources {
        let Some(pool) = pool::pool(view.rows(), &copy.pool, &copy.node).await? else {
            continue;
        };
        let report = view
            .observations
            .node(&copy.node)
            .and_then(|report| report.pool(&pool));
        let Some(pool_report) = report.filter(|pool_report| pool_report.snapshots == "copy") else {
            continue;
        };
        let copied = view
            .observations
            .snapshot_replica(&copy.node, snapshot.id, *replica);
        let needed = copied.map_or(0, |copied| copied.allocated_bytes);
        if needed > pool_report.free_bytes {
            let (needed, free) = (size::format(needed), size::format(pool_report.free_bytes));
            let title = format!(
                "not enough free space to roll volume {} back to snapshot {}",
                volume.name,
                snapshot.full_name()
            );
            return Err(Failure::conflict("no-room", title)
                .because(format!(
                    "Pool {} on {} cannot share blocks. It has {free} free, but copying the snapshot needs \
                     {needed}, and the volume's current data is kept until the copy is complete.",
                    copy.pool, copy.node
                ))
                .remedy("free up space in that pool, or move the replica to another pool"));
        }
    }
    Ok(())
}
