//! Handlers for the cluster status and the consistency findings.

use axum::response::IntoResponse;
use axum::{Extension, Json};
use stor_api::objects::{Check, Page, Status, Volume};
use stor_api::problem::Problem;
use stor_catalogue::command::EvacuationMode;
use stor_catalogue::load::{self, VolumeFilter};
use stor_catalogue::{backup, snapshot};
use stor_cluster::cluster::{Cluster, Context, Triage};
use stor_cluster::operations::{engine_rollout, target};
use stor_cluster::reconcile;
use stor_cluster::security::ca_rotation;
use stor_decisions::placement::evacuation;
use stor_decisions::status;

use super::controllers::controllers;
use crate::extract::{ListParams, NoParams, Params};
use crate::problem::Failure;
use crate::response::{HandlerResult, paginate};

/// Get a summary of the cluster's status.
#[utoipa::path(get, path = "/api/v1/status", operation_id = "controllers_status", tag = "cluster",
    responses((status = 200, body = Status), (status = "default", body = Problem)))]
pub(super) async fn status(Extension(ctx): Extension<Context>, _: Params<NoParams>) -> HandlerResult {
    let mut triage = ctx.cluster().triage(ctx.read_view().await?).await?;
    let (status, _) = summarize(ctx.cluster(), &mut triage).await?;
    Ok(Json(status).into_response())
}

/// Builds the status of the whole cluster. Also returns the volumes that may need attention.
pub(super) async fn summarize(
    cluster: &Cluster,
    triage: &mut Triage,
) -> Result<(Status, Vec<Volume>), Failure> {
    let view = &mut triage.view;
    let cluster_id = load::cluster_id(view.rows())
        .await?
        .map(|id| id.to_string())
        .unwrap_or_default();
    let nodes = load::nodes(view.rows()).await?;
    let pools = load::pools(view.rows()).await?;
    let timeline = load::timeline(view.rows()).await?;
    let rows = if timeline.as_ref().is_some_and(|timeline| timeline.in_recovery) {
        // During a recovery, every served replica without a row is reported as unknown.
        load::volumes_matching(view.rows(), VolumeFilter::All).await?
    } else {
        load::volumes(view.rows(), &triage.notable).await?
    };
    let tombstones = load::tombstones(view.rows(), None).await?;
    let snapshots =
        snapshot::snapshots(view.rows(), snapshot::SnapshotFilter::Volumes(&triage.notable)).await?;
    let schedules = super::schedules::summaries(view).await?;
    let mirrors = stor_cluster::operations::mirror::summaries(view).await?;
    let targets = target::summaries(view).await?;
    let damaged_backups = backup::damaged(view.rows(), None).await?;
    let leaving = nodes.iter().filter_map(|node| {
        let lost = node.evacuation? == EvacuationMode::Lost;
        let node = node.name.clone();
        Some(evacuation::EvacuatedNode { node, lost })
    });
    let leaving: Vec<_> = leaving.collect();
    let failures = reconcile::failures(cluster, view).await?;
    let evacuation_steps = reconcile::plan_evacuation(view, &leaving, &failures).await?;
    let ca_progress = ca_rotation::progress(cluster, view).await?;
    let engine_rollout = engine_rollout::summary(view).await?;
    let observed = &view.observations;
    let volumes: Vec<_> = rows.iter().map(|row| status::volume(row, observed)).collect();
    let status = status::status(status::StatusInputs {
        cluster_id,
        controllers: controllers(cluster),
        nodes: &nodes
            .iter()
            .map(|row| status::node(row, observed))
            .collect::<Vec<_>>(),
        pools: &pools
            .iter()
            .map(|row| status::pool(row, observed))
            .collect::<Vec<_>>(),
        pool_rows: &pools,
        rows: &rows,
        quiet_volumes: triage.volumes.saturating_sub(rows.len() as u64),
        volumes: &volumes,
        tombstones: &tombstones
            .iter()
            .map(|row| status::tombstone(row, observed))
            .collect::<Vec<_>>(),
        snapshots: &snapshots,
        schedules: &schedules,
        targets: &targets,
        mirrors: &mirrors,
        damaged_backups: &damaged_backups,
        observed,
        node_rows: &nodes,
        evacuation: &evacuation_steps,
        timeline,
        ca_rotation: Some(&ca_progress),
        engine_rollout,
    });
    Ok((status, volumes))
}

/// List inconsistencies between the catalogue and the data on the nodes, each with a remedy.
#[utoipa::path(get, path = "/api/v1/differences", operation_id = "controllers_differences", tag = "cluster", params(ListParams),
    responses((status = 200, body = Page<Check>), (status = "default", body = Problem)))]
pub(super) async fn differences(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let nodes = load::nodes(view.rows()).await?;
    let mut volumes = load::volumes_matching(view.rows(), VolumeFilter::All).await?;
    // A replica may be as large as the target of any resize, including a cancelled one.
    let cancelled = load::cancelled_sizes(view.rows()).await?;
    for volume in &mut volumes {
        volume.grow_to = volume.grow_to.max(cancelled.get(&volume.name).copied());
    }
    let snapshots = snapshot::snapshots(view.rows(), snapshot::SnapshotFilter::All).await?;
    let found = status::consistency_findings(&nodes, &volumes, &snapshots, &view.observations);
    Ok(paginate(found, &list, status::sort_key))
}
