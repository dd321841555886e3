//! Handlers for the cluster status and the consistency findings.

use axum::response::IntoResponse;
use axum::{Extension, Json};
use stor_api::objects::{Check, Page, Status};
use stor_api::problem::Problem;
use stor_catalogue::volume::{self, VolumeFilter};
use stor_catalogue::{cluster, cluster_name, node, snapshot};
use stor_cluster::cluster::Context;
use stor_cluster::reconcile::status::summarize;
use stor_decisions::status;

use crate::extract::{ListParams, NoParams, Params};
use crate::handlers::access::tenants::require_tenant;
use crate::response::{HandlerResult, paginate};

/// Get a summary of the cluster's status. A tenant gets only its own volumes and their checks.
#[utoipa::path(get, path = "/api/v1/status", operation_id = "controllers_status", tag = "cluster",
    responses((status = 200, body = Status), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn status(
    Extension(ctx): Extension<Context>,
    _: Params<NoParams>,
) -> HandlerResult {
    let mut triage = ctx.cluster().triage(ctx.read_view().await?).await?;
    let name = cluster_name::own(triage.view.rows()).await?;
    let mut status = if let Some(tenant) = ctx.tenant() {
        let view = &mut triage.view;
        let id = cluster::cluster_id(view.rows())
            .await?
            .unwrap_or_default()
            .to_string();
        let total = require_tenant(view, tenant).await?.volumes;
        let mut rows = volume::volumes(view.rows(), &triage.notable).await?;
        rows.retain(|row| view.may_see(row.spec.tenant.as_ref()));
        status::tenant_status(id, &rows, total, &view.observations)
    } else {
        summarize(ctx.cluster(), &mut triage).await?.0
    };
    status.cluster_name = name;
    Ok(Json(status).into_response())
}

/// List inconsistencies between the catalogue and the data on the nodes, each with a remedy.
#[utoipa::path(get, path = "/api/v1/differences", operation_id = "controllers_differences", tag = "cluster", params(ListParams),
    responses((status = 200, body = Page<Check>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn differences(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let nodes = node::nodes(view.rows()).await?;
    let mut volumes = volume::volumes_matching(view.rows(), VolumeFilter::All).await?;
    // A replica may be as large as the target of any resize, including a cancelled one.
    let cancelled = volume::cancelled_sizes(view.rows()).await?;
    for volume in &mut volumes {
        volume.grow_to = volume.grow_to.max(cancelled.get(&volume.name).copied());
    }
    let snapshots = snapshot::snapshots(view.rows(), snapshot::SnapshotFilter::All).await?;
    let found = status::consistency_findings(&nodes, &volumes, &snapshots, &view.observations);
    Ok(paginate(found, &list, status::sort_key))
}
