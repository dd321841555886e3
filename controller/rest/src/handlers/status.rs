//! The cluster's status and its consistency findings.

use axum::response::IntoResponse;
use axum::{Extension, Json};
use stor_api::objects::{Check, Page, Status};
use stor_api::problem::Problem;
use stor_catalogue::command::Leaving;
use stor_catalogue::load::{self, Which};
use stor_catalogue::snapshot;
use stor_cluster::cluster::Context;
use stor_cluster::placement::evacuation;
use stor_cluster::security::ca_rotation;
use stor_cluster::{reconcile, status};

use super::controllers::controllers;
use crate::extract::{List, Nothing, Params};
use crate::response::{Answer, cut};

/// The cluster on one screen.
#[utoipa::path(get, path = "/api/v1/status", operation_id = "controllers_status", tag = "cluster",
    responses((status = 200, body = Status), (status = "default", body = Problem)))]
pub(super) async fn status(Extension(ctx): Extension<Context>, _: Params<Nothing>) -> Answer {
    let mut look = ctx.look().await?;
    let cluster_id = load::cluster_id(look.rows())
        .await?
        .map(|id| id.to_string())
        .unwrap_or_default();
    let nodes = load::nodes(look.rows()).await?;
    let pools = load::pools(look.rows()).await?;
    let rows = load::volumes_which(look.rows(), Which::All).await?;
    let history = load::history(look.rows()).await?;
    let left = load::tombstones(look.rows(), None).await?;
    let snapshots = snapshot::snapshots(look.rows(), snapshot::Which::All).await?;
    let leaving = nodes.iter().filter_map(|node| {
        let lost = node.leaving? == Leaving::Lost;
        let node = node.name.clone();
        Some(evacuation::Empty { node, lost })
    });
    let leaving: Vec<_> = leaving.collect();
    let failures = reconcile::failures(ctx.cluster(), &mut look).await?;
    let emptying = reconcile::plan_emptying(&mut look, &leaving, &failures).await?;
    let authority = ca_rotation::progress(ctx.cluster(), &mut look).await?;
    let seen = &look.seen;
    let status = status::status(status::Facts {
        cluster_id,
        controllers: controllers(ctx.cluster()),
        nodes: &nodes
            .iter()
            .map(|row| status::node(row, seen))
            .collect::<Vec<_>>(),
        pools: &pools
            .iter()
            .map(|row| status::pool(row, seen))
            .collect::<Vec<_>>(),
        rows: &rows,
        volumes: &rows
            .iter()
            .map(|row| status::volume(row, seen))
            .collect::<Vec<_>>(),
        tombstones: &left
            .iter()
            .map(|row| status::tombstone(row, seen))
            .collect::<Vec<_>>(),
        snapshots: &snapshots,
        seen,
        node_rows: &nodes,
        emptying: &emptying,
        history,
        authority: Some(&authority),
    });
    Ok(Json(status).into_response())
}

/// Where the catalogue and what nodes hold are not the same, each with a remedy.
#[utoipa::path(get, path = "/api/v1/differences", operation_id = "controllers_differences", tag = "cluster", params(List),
    responses((status = 200, body = Page<Check>), (status = "default", body = Problem)))]
pub(super) async fn differences(Extension(ctx): Extension<Context>, Params(list): Params<List>) -> Answer {
    let mut look = ctx.look().await?;
    let nodes = load::nodes(look.rows()).await?;
    let mut volumes = load::volumes_which(look.rows(), Which::All).await?;
    // A replica may be as large as the target of any resize, including a cancelled one.
    let cancelled = load::cancelled_sizes(look.rows()).await?;
    for volume in &mut volumes {
        volume.grow_to = volume.grow_to.max(cancelled.get(&volume.name).copied());
    }
    let snapshots = snapshot::snapshots(look.rows(), snapshot::Which::All).await?;
    let found = status::differences(&nodes, &volumes, &snapshots, &look.seen);
    Ok(cut(found, &list, status::place))
}
